//! Finds the members of a cluster, and looks at each of them twice.
//!
//! Invariant: members are asked at the same time, and each request has a deadline. So one that hangs costs its own
//! answers only.

use std::{
    io,
    net::IpAddr,
    slice,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{StreamExt, future::join_all, stream::FuturesOrdered};
use http::{HeaderMap, StatusCode, header};
use jiff::fmt::rfc2822::DateTimeParser;
use kvstore::pb::etcdserverpb::{
    self as pb, HashKvRequest, MemberListRequest, RangeRequest, StatusRequest, StatusResponse,
};
use node_checks::{
    Alarm, Cluster, Hash, Member, Reading,
    text::{NAME_CHARS_MAX, list, printable},
};
use node_client::{Client, Error};
use tokio::time::{sleep, timeout};
use transport_http::{
    client::Client as HttpClient,
    net::{BoxFuture, BoxIo, Connector, PeerUrl},
    tls::TlsConnector,
};

use crate::{
    ToolError,
    client::{Connection, LONG, SHORT, each_member, explained},
    password::Input,
};

/// Time for a member to answer, unless `--command-timeout` is given. It is etcdctl's time for connecting.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest text of metrics; real ones have some hundred kB. Beyond it, they count as unreadable.
const METRICS_BYTES_MAX: usize = 16 << 20;
/// Longest reason from a member, in characters. Beyond it, the text is cut.
const REASON_CHARS_MAX: usize = 200;
const LIST: MemberListRequest = MemberListRequest {
    linearizable: false,
};

/// Knows the members of a cluster, and how to reach them.
pub(super) struct Observer<'a> {
    connection: &'a Connection,
    connector: TlsConnector,
    targets: Vec<Target>,
    strangers: Vec<String>,
}

struct Target {
    listed: pb::Member,
    /// Its own URLs, and then the given endpoints at which it has answered, such as a forwarded port.
    ways: Vec<(String, Client)>,
}

/// What a member has answered at one look.
struct Look<'a> {
    url: PeerUrl,
    client: &'a Client,
    revision: i64,
    reading: Reading,
    unread: Option<String>,
    clock_ahead: Option<f64>,
}

/// Why a request has failed, fit for a terminal.
pub(super) fn reason(error: &Error) -> String {
    match error {
        Error::Timeout(None) => "no answer in time".into(),
        _ => printable(error.cause().to_string(), REASON_CHARS_MAX),
    }
}

fn unix_time(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}

impl<'a> Observer<'a> {
    /// Asks each endpoint for its list of members. If they differ, that of the highest term counts.
    pub(super) async fn find_members(
        connection: &'a Connection,
    ) -> Result<Observer<'a>, ToolError> {
        let client = connection.client(PATIENCE, Input::Unused)?;
        let given = each_member(&client, connection.endpoints())?;
        let answers = join_all(given.iter().map(|(_, member)| member.call(LIST))).await;
        let lists = answers.iter().flatten();
        let Some(list) = lists.max_by_key(|list| {
            (
                list.header.unwrap_or_default().raft_term,
                list.members.len(),
            )
        }) else {
            let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
            let errors = errors.map(|error| printable(explained(error), REASON_CHARS_MAX));
            let errors = errors.collect::<Vec<_>>().join("; ");
            return Err(ToolError::Doctor(format!(
                "no member could be asked: {errors}"
            )));
        };
        let mut targets = Vec::new();
        for listed in list.members.iter().cloned() {
            let own = listed.client_urls.iter();
            let own = own.filter_map(|url| {
                Some((
                    url.clone(),
                    client.with_endpoints(slice::from_ref(url)).ok()?,
                ))
            });
            let ways = own.collect();
            targets.push(Target { listed, ways });
        }
        let (cluster_id, mut strangers) = (list.header.unwrap_or_default().cluster_id, Vec::new());
        for (way, answer) in given.into_iter().zip(&answers) {
            let Ok(answer) = answer else { continue };
            let header = answer.header.unwrap_or_default();
            let mut known = targets
                .iter_mut()
                .filter(|_| header.cluster_id == cluster_id);
            match known.find(|target| target.listed.id == header.member_id) {
                Some(target) if target.listed.client_urls.contains(&way.0) => {}
                Some(target) => target.ways.push(way),
                None => strangers.push(way.0),
            }
        }
        Ok(Observer {
            connector: connection.connector("http/1.1")?,
            connection,
            targets,
            strangers,
        })
    }

    /// The id of the only member with this name or id. The error says which members there are.
    pub(super) fn id_of(&self, wanted: &str) -> Result<String, String> {
        let all = self.targets.iter().map(|target| &target.listed);
        let id = |member: &pb::Member| format!("{:x}", member.id);
        let named: Vec<_> = all
            .clone()
            .filter(|member| member.name == wanted || id(member) == wanted)
            .collect();
        if let [only] = named[..] {
            return Ok(id(only));
        }
        let all = all.map(|member| {
            format!(
                "{} ({})",
                printable(&member.name, NAME_CHARS_MAX),
                id(member)
            )
        });
        Err(format!(
            "--restart={wanted} must name exactly one of {}",
            list(all)
        ))
    }

    /// Looks at all members, and again after `sample`. With `hashes` it then asks for the hashes of their data.
    pub(super) async fn watch(&self, sample: Duration, hashes: bool) -> Cluster {
        let look = || join_all(self.targets.iter().map(|target| self.look(target)));
        let before = look().await;
        sleep(sample).await;
        let now = look().await;
        let common = now.iter().flatten().map(|look| look.revision).min();
        let looks = self.targets.iter().zip(before).zip(now);
        let members = looks.map(|((target, before), now)| {
            self.member(&target.listed, before.ok(), now, common.filter(|_| hashes))
        });
        let mut cluster = Cluster::new(join_all(members).await);
        cluster.strangers = self.strangers.clone();
        cluster
    }

    async fn member(
        &self,
        listed: &pb::Member,
        before: Option<Look<'_>>,
        now: Result<Look<'_>, String>,
        hash_revision: Option<i64>,
    ) -> Member {
        let known = Member {
            id: format!("{:x}", listed.id),
            name: listed.name.clone(),
            is_learner: listed.is_learner,
            is_unstarted: listed.name.is_empty() && listed.client_urls.is_empty(),
            ..Member::default()
        };
        let now = match now {
            Ok(now) => now,
            Err(why) => {
                return Member {
                    silent: Some(why),
                    ..known
                };
            }
        };
        let hash = async {
            let (client, revision) = (now.client.with_timeout(LONG), hash_revision?);
            let answer = client.call(HashKvRequest { revision }).await;
            Some(answer.map_err(|error| reason(&error)).map(|answer| Hash {
                value: answer.hash,
                compact_revision: answer.compact_revision,
            }))
        };
        let (list, certificate_left, is_open, hash) = tokio::join!(
            now.client.call(LIST),
            self.certificate_left(&now.url),
            self.is_open(listed),
            hash
        );
        let ids = |members: Vec<pb::Member>| {
            members
                .iter()
                .map(|member| format!("{:x}", member.id))
                .collect()
        };
        Member {
            unread: now.unread,
            before: before.map(|look| look.reading),
            now: Some(now.reading),
            listed: list.ok().map(|list| ids(list.members)),
            clock_ahead: now.clock_ahead,
            certificate_left,
            is_open,
            hash,
            ..known
        }
    }

    /// Asks a member for its status and its metrics, on the first of its ways that works.
    async fn look<'t>(&self, target: &'t Target) -> Result<Look<'t>, String> {
        let ask = |(endpoint, client): &'t (String, Client)| async move {
            let status = client
                .call(StatusRequest {})
                .await
                .map_err(|error| reason(&error))?;
            let url = self
                .connection
                .url(endpoint)
                .map_err(|error| reason(&error))?;
            match status.header.unwrap_or_default().member_id == target.listed.id {
                true => Ok((url, client, status)),
                false => Err(format!("another member answers at {url}")),
            }
        };
        let mut answers: FuturesOrdered<_> = target.ways.iter().map(ask).collect();
        let mut first_error = None;
        let (url, client, status) = loop {
            match answers.next().await {
                Some(Ok(answer)) => break answer,
                Some(Err(why)) => first_error = first_error.or(Some(why)),
                None => {
                    return Err(first_error.unwrap_or_else(|| "it has no valid client URL".into()));
                }
            }
        };
        let (mut reading, unread, clock_ahead) = match self.metrics(&url, target.listed.id).await {
            Ok((reading, clock_ahead)) => (reading, None, clock_ahead),
            Err(why) => {
                let at = unix_time(SystemTime::now());
                (
                    Reading {
                        at,
                        ..Reading::default()
                    },
                    Some(why),
                    None,
                )
            }
        };
        add_status(&mut reading, &status);
        Ok(Look {
            url,
            client,
            revision: status.header.unwrap_or_default().revision,
            reading,
            unread,
            clock_ahead,
        })
    }

    /// The metrics of a member, and by how much its clock is ahead.
    async fn metrics(&self, url: &PeerUrl, id: u64) -> Result<(Reading, Option<f64>), String> {
        let client = HttpClient::over(Arc::new(Only(self.connector.clone(), url.clone())), SHORT);
        // The path of a socket does not fit into a request's URL.
        let base = url.socket().map_or(url.as_str(), |_| "http://localhost:0");
        let (asked, path) = (unix_time(SystemTime::now()), format!("{base}/metrics"));
        let answer = client
            .get(&path, HeaderMap::new(), SHORT, METRICS_BYTES_MAX)
            .await;
        let answered = unix_time(SystemTime::now());
        let (status, headers, body) =
            answer.map_err(|error| printable(error.to_string(), REASON_CHARS_MAX))?;
        if status != StatusCode::OK {
            return Err(format!("{url} answers {status}"));
        }
        let reading = Reading::from_metrics(&String::from_utf8_lossy(&body), answered);
        let reading = reading.filter(|reading| {
            reading
                .id
                .as_ref()
                .is_none_or(|own| *own == format!("{id:x}"))
        });
        let reading =
            reading.ok_or_else(|| format!("{url} does not show the metrics of this member"))?;
        let date = headers.get(header::DATE);
        let date =
            date.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
        // The header has whole seconds, and is from some moment of the request.
        let ahead = |date: f64| (date - answered).max(0.0) + (date + 1.0 - asked).min(0.0);
        Ok((reading, date.map(|date| ahead(date.as_second() as f64))))
    }

    async fn certificate_left(&self, url: &PeerUrl) -> Option<f64> {
        if !url.is_https() {
            return Some(f64::INFINITY);
        }
        let end = timeout(SHORT, self.connector.certificate_end(url, SHORT)).await;
        Some(unix_time(end.ok()?.ok()?) - unix_time(SystemTime::now()))
    }

    /// Whether a member has a plain URL for other machines, and lets a caller without a name read there.
    async fn is_open(&self, listed: &pb::Member) -> Option<bool> {
        let is_exposed = |url: &&String| {
            self.connection.url(url).is_ok_and(|url| {
                let is_local = url.host() == "localhost"
                    || url.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
                !url.is_https() && url.socket().is_none() && !is_local
            })
        };
        let Some(url) = listed.client_urls.iter().find(is_exposed) else {
            return Some(false);
        };
        let read = RangeRequest {
            key: "health".into(),
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        let nobody = Client::new(node_client::Config::new(url)).ok()?;
        match nobody.with_timeout(PATIENCE).call(read).await {
            Ok(_) => Some(true),
            Err(error) => (!error.is_transient()).then_some(false),
        }
    }
}

/// Adds what every member says in its status, also one whose metrics cannot be read.
fn add_status(reading: &mut Reading, status: &StatusResponse) {
    reading.has_leader = Some(status.leader != 0);
    reading.is_leader = Some(status.leader == status.header.unwrap_or_default().member_id);
    reading.applied = Some(status.raft_applied_index as f64);
    reading.version = Some(printable(&status.version, NAME_CHARS_MAX));
    reading.size = Some(status.db_size as f64);
    reading.size_in_use = Some(status.db_size_in_use as f64);
    // Only the metrics of 3.5 have it.
    if status.db_size_quota != 0 {
        reading.quota = Some(status.db_size_quota as f64);
    }
    reading.is_downgrading = status
        .downgrade_info
        .as_ref()
        .is_some_and(|info| info.enabled);
    // The method for alarms writes to the log, even to list them.
    reading.alarms = status
        .errors
        .iter()
        .filter_map(|error| alarm(error))
        .collect();
}

/// Parses an error such as `memberID:10 alarm:NOSPACE`.
fn alarm(error: &str) -> Option<Alarm> {
    let value = |name| error.split_once(name)?.1.split_whitespace().next();
    let member: u64 = value("memberID:").map_or(Ok(0), str::parse).ok()?;
    Some(Alarm {
        member: format!("{member:x}"),
        kind: value("alarm:")?.into(),
    })
}

/// Dials one URL, whatever a request names.
struct Only(TlsConnector, PeerUrl);

impl Connector for Only {
    fn connect<'a>(
        &'a self,
        _: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        self.0.connect(&self.1, user_timeout)
    }
}
