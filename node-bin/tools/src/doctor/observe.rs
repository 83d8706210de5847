//! Looks at each member of a cluster twice.
//!
//! Invariant: members are asked at the same time, and each request has a deadline. So one that hangs costs its own
//! answers only.

mod find;

use std::{
    io,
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

use self::find::{Target, Way, is_local};
use crate::client::{Connection, LONG, SHORT};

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
    /// Why the targets are only the given endpoints, in sentences.
    pub unlisted: Option<String>,
}

/// What a member has answered at one look.
struct Look<'a> {
    way: &'a Way,
    /// From its status. The error says why it has shown only its metrics.
    revision: Result<i64, String>,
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

impl Observer<'_> {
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
        let common = now
            .iter()
            .flatten()
            .flat_map(|look| &look.revision)
            .min()
            .copied();
        let looks = self.targets.iter().zip(before).zip(now);
        let members = looks.map(|((target, before), now)| {
            self.member(&target.listed, before.ok(), now, common.filter(|_| hashes))
        });
        let mut cluster = Cluster::new(join_all(members).await);
        cluster.strangers = self.strangers.clone();
        cluster.unlisted = self.unlisted.clone();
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
            let (client, revision) = (now.way.client.with_timeout(LONG), hash_revision?);
            if let Err(why) = &now.revision {
                return Some(Err(why.clone()));
            }
            let answer = client.call(HashKvRequest { revision }).await;
            Some(answer.map_err(|error| reason(&error)).map(|answer| Hash {
                value: answer.hash,
                compact_revision: answer.compact_revision,
            }))
        };
        let list = async {
            now.revision.as_ref().ok()?;
            now.way.client.call(LIST).await.ok()
        };
        let (list, certificate_left, is_open, hash) = tokio::join!(
            list,
            self.certificate_left(&now.way.url),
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
            no_status: now.revision.err(),
            before: before.map(|look| look.reading),
            now: Some(now.reading),
            listed: list.map(|list| ids(list.members)),
            clock_ahead: now.clock_ahead,
            certificate_left,
            is_open,
            hash,
            ..known
        }
    }

    /// Looks at a member on the first of its ways that works.
    async fn look<'t>(&self, target: &'t Target) -> Result<Look<'t>, String> {
        let mut first_error = None;
        for ways in [&target.given, &target.own] {
            let looks = ways
                .iter()
                .map(|way| self.look_at(way, Some(target.listed.id)));
            let mut looks: FuturesOrdered<_> = looks.collect();
            while let Some(look) = looks.next().await {
                match look {
                    Ok(look) => return Ok(look),
                    Err(why) => first_error = first_error.or(Some(why)),
                }
            }
        }
        Err(first_error.unwrap_or_else(|| "it has no valid client URL".into()))
    }

    /// Asks for the status and the metrics of the member with this id, or of any.
    async fn look_at<'t>(&self, way: &'t Way, id: Option<u64>) -> Result<Look<'t>, String> {
        let status = match way.client.call(StatusRequest {}).await {
            Ok(status) => status,
            Err(error) => {
                return self
                    .only_metrics(way, id, &error)
                    .await
                    .ok_or_else(|| reason(&error));
            }
        };
        let header = status.header.unwrap_or_default();
        if id.is_some_and(|id| id != header.member_id) {
            return Err(format!("another member answers at {}", way.url));
        }
        let (mut reading, unread, clock_ahead) =
            match self.metrics(&way.url, Some(header.member_id)).await {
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
            way,
            revision: Ok(header.revision),
            reading,
            unread,
            clock_ahead,
        })
    }

    /// A look at a member that refuses its status, or has no leader for a login. Its metrics need no user.
    async fn only_metrics<'t>(
        &self,
        way: &'t Way,
        id: Option<u64>,
        error: &Error,
    ) -> Option<Look<'t>> {
        let is_refused = matches!(error, Error::Status { .. });
        let logs_in = way.is_trusted && self.connection.has_user();
        if !is_refused && !logs_in {
            return None;
        }
        let (reading, clock_ahead) = self.metrics(&way.url, id).await.ok()?;
        let why = match is_refused {
            true if way.is_trusted => reason(error),
            true => format!("{} gets no password unless `--endpoints` names it", way.url),
            false if reading.has_leader == Some(false) => "a login needs a leader".into(),
            false => return None,
        };
        Some(Look {
            way,
            revision: Err(why),
            reading,
            unread: None,
            clock_ahead,
        })
    }

    /// The metrics of the member with this id, or of any, and by how much its clock is ahead.
    async fn metrics(
        &self,
        url: &PeerUrl,
        id: Option<u64>,
    ) -> Result<(Reading, Option<f64>), String> {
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
            let ids = reading.id.as_ref().zip(id);
            ids.is_none_or(|(own, id)| *own == format!("{id:x}"))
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
        let is_everywhere = |url: &PeerUrl| matches!(url.host(), "0.0.0.0" | "::");
        let is_exposed = |url: &&String| {
            let url = self.connection.url(url);
            url.is_ok_and(|url| !url.is_https() && (!is_local(&url) || is_everywhere(&url)))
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
    reading.id = status
        .header
        .map(|header| format!("{:x}", header.member_id));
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

/// A connector that always dials this URL. It ignores the URL of the request.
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
