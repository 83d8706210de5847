//! Samples the status and metrics of each cluster member twice, a few seconds apart.
//!
//! Invariant: members are queried concurrently and every request has a deadline, so an unresponsive member does not
//! affect the results for the others.

mod discovery;
mod metrics;
mod roster;
mod security;

use std::time::Duration;

use futures_util::{StreamExt, future::join_all, stream::FuturesOrdered};
use kvstore::pb::etcdserverpb::{
    self as pb, HashKvRequest, MemberListRequest, StatusRequest, StatusResponse,
};
use node_checks::{
    Alarm, Cluster, Hash, Member, Reading,
    text::{MAX_NAME_CHARS, list, printable},
};
use node_cli::client::Connection;
use node_client::Error;
use tokio::time::sleep;
use transport_http::{net::PeerUrl, tls::TlsConnector};

pub use self::roster::{Roster, RosterMember};
use self::{
    discovery::{Route, Target},
    metrics::Scrape,
};

/// How long a member takes to report corruption after detecting it.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Timeout for a member's response, unless `--command-timeout` is set. It equals etcdctl's dial timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of an error message from a member, in characters. Longer messages are truncated.
const MAX_REASON_CHARS: usize = 300;
const MEMBER_LIST_REQUEST: MemberListRequest = MemberListRequest {
    linearizable: false,
};

/// The members of a cluster, and the URLs and clients through which `doctor` reaches them.
pub(super) struct Observer<'a> {
    connection: &'a Connection,
    connector: TlsConnector,
    targets: Vec<Target>,
    foreign_endpoints: Vec<Route>,
    /// If set, explains why only the specified endpoints are examined, rather than all members.
    pub unlisted_reason: Option<String>,
    /// Explains why some of the specified URLs did not reach a member.
    pub unused_url_reasons: Vec<String>,
}

/// One sample of a member's status and metrics.
struct Observation<'a> {
    /// The route over which the member returned its status, and the revision in that status. If only metrics are
    /// available, this holds the reason.
    status: Result<(&'a Route, i64), String>,
    scrape: Scrape,
    scrape_error: Option<String>,
}

/// Describes a failed request in a form that is safe to print to a terminal.
pub fn reason(error: &Error) -> String {
    match error {
        Error::Timeout(None) => "the request timed out".into(),
        _ => printable(error.cause().to_string(), MAX_REASON_CHARS),
    }
}

fn unix_time() -> f64 {
    node_go::clock::unix_time().as_secs_f64()
}

impl Observer<'_> {
    /// Returns the ID of the one member with this name or ID. The error lists the available members.
    pub(super) fn resolve_member_id(&self, name_or_id: &str) -> Result<String, String> {
        let members = self.targets.iter().map(|target| &target.member);
        let id = |member: &pb::Member| format!("{:x}", member.id);
        let matching: Vec<_> = members
            .clone()
            .filter(|member| member.name == name_or_id || id(member) == name_or_id)
            .collect();
        if let [only] = matching[..] {
            return Ok(id(only));
        }
        let members = members.map(|member| {
            format!(
                "{} ({})",
                printable(&member.name, MAX_NAME_CHARS),
                id(member)
            )
        });
        Err(format!(
            "--restart={name_or_id} must name exactly one of {}",
            list(members)
        ))
    }

    /// Samples all members twice, `sample` apart. If `with_hashes` is set, also requests the hashes of their data.
    pub(super) async fn sample_cluster(&self, sample: Duration, with_hashes: bool) -> Cluster {
        let observe_all = || join_all(self.targets.iter().map(|target| self.observe(target)));
        let before = observe_all().await;
        sleep(sample).await;
        let mut now = observe_all().await;
        let statuses = now
            .iter()
            .flatten()
            .flat_map(|observation| &observation.status);
        let hashes = match statuses.map(|(_, revision)| *revision).min() {
            Some(common_revision) if with_hashes => self.hashes(common_revision).await,
            _ => Vec::new(),
        };
        if hashes.iter().any(Result::is_err) {
            // If hashing uncovered corruption, the member reports it shortly afterwards.
            sleep(REPORT_DELAY).await;
            now = observe_all().await;
        }
        let mut hashes = hashes.into_iter();
        let observations = self.targets.iter().zip(before).zip(now);
        let members = observations.map(|((target, before), now)| {
            self.build_member(target, before.ok(), now, hashes.next())
        });
        let members = join_all(members).await;
        let mut cluster = Cluster {
            certificates: self.local_certificates().await,
            at: unix_time(),
            foreign_endpoints: join_all(self.foreign_endpoints.iter().map(foreign_revision)).await,
            unlisted: self.unlisted_reason.clone(),
            ..Cluster::new(members)
        };
        cluster.classify_unreachable();
        cluster
    }

    /// Requests each member's hash at a revision.
    pub(super) async fn hashes(&self, revision: i64) -> Vec<Result<Hash, String>> {
        let hash = async |target| {
            let (route, _) = self.observe(target).await?.status?;
            self.hash_at(route, revision).await
        };
        join_all(self.targets.iter().map(hash)).await
    }

    async fn hash_at(&self, route: &Route, revision: i64) -> Result<Hash, String> {
        let client = self.connection.long_running_client(&route.client);
        let response = client.call(HashKvRequest { revision }).await;
        response
            .map_err(|error| reason(&error))
            .map(|response| Hash {
                value: response.hash,
                compact_revision: response.compact_revision,
            })
    }

    async fn build_member(
        &self,
        target: &Target,
        before: Option<Observation<'_>>,
        now: Result<Observation<'_>, String>,
        hash: Option<Result<Hash, String>>,
    ) -> Member {
        let listed = &target.member;
        let observation = now.as_ref().ok();
        let route = observation.and_then(|observation| Some(observation.status.as_ref().ok()?.0));
        let reports_certificates = observation
            .is_some_and(|observation| !observation.scrape.reading.certificates.is_empty());
        let (list, (presented_certificates, is_complete), is_open) = tokio::join!(
            async { route?.client.call(MEMBER_LIST_REQUEST).await.ok() },
            self.presented_certificates(
                target,
                route.map(|route| &route.url),
                reports_certificates
            ),
            async { self.probe_anonymous_read(target, &route?.url).await },
        );
        let ids = |members: Vec<pb::Member>| {
            let ids = members.iter().map(|member| format!("{:x}", member.id));
            ids.collect()
        };
        let mut member = Member {
            id: format!("{:x}", listed.id),
            name: listed.name.clone(),
            is_learner: listed.is_learner,
            is_unstarted: listed.name.is_empty() && listed.client_urls.is_empty(),
            listed: list.map(|list| ids(list.members)),
            presented_certificates,
            has_all_certificates: is_complete || reports_certificates,
            is_open,
            hash,
            ..Member::default()
        };
        match now {
            Err(message) => member.unreachable = Some(message),
            Ok(now) => {
                member.scrape_error = now.scrape_error;
                member.no_status = now.status.err();
                member.clock_ahead = now.scrape.clock_ahead;
                member.now = Some(now.scrape.reading);
                member.before = before.map(|before| before.scrape.reading);
            }
        }
        member
    }

    /// Samples a member over the first route that works. If none does, falls back to its metrics URL.
    async fn observe<'t>(&self, target: &'t Target) -> Result<Observation<'t>, String> {
        let id = Some(target.member.id);
        let metrics = target.metrics.as_ref();
        let mut first_error = None;
        let advertised = target.advertised.iter().map(|route| &route.url);
        for routes in [&target.specified, &target.advertised] {
            let observations = routes.iter().map(async |route| {
                // Also try the advertised URLs for metrics. If `route` leads to a gateway, a second connection to it
                // may reach a different member.
                let others = advertised.clone().filter(|url| **url != route.url);
                let urls = metrics.into_iter().chain([&route.url]).chain(others);
                self.observe_route(route, id, &urls.collect::<Vec<_>>())
                    .await
            });
            let mut observations: FuturesOrdered<_> = observations.collect();
            while let Some(observation) = observations.next().await {
                match observation {
                    Ok(observation) => return Ok(observation),
                    Err(message) => first_error = first_error.or(Some(message)),
                }
            }
        }
        let message = first_error.unwrap_or_else(|| "the member has no valid client URL".into());
        match async { self.scrape_at(metrics?, id).await.ok() }.await {
            Some(scrape) => Ok(Observation::without_status(message, scrape)),
            None => Err(message),
        }
    }

    /// Requests the status and metrics of the member with this ID, or of any member if `id` is `None`. Metrics come
    /// from the first of `urls` that serves them, or from the route's URL if `urls` is empty.
    async fn observe_route<'t>(
        &self,
        route: &'t Route,
        id: Option<u64>,
        urls: &[&PeerUrl],
    ) -> Result<Observation<'t>, String> {
        let url = urls.first().copied().unwrap_or(&route.url);
        let status = match route.client.call(StatusRequest {}).await {
            Ok(status) => status,
            Err(error) => {
                let observation = self.observe_metrics_only(route, url, id, &error).await;
                return observation.ok_or_else(|| reason(&error));
            }
        };
        let header = status.header.unwrap_or_default();
        if id.is_some_and(|id| id != header.member_id) {
            return Err(format!("a different member responds at {}", route.url));
        }
        let mut scrape = self.scrape_at(url, Some(header.member_id)).await;
        for other in urls.iter().skip(1) {
            if let Err(first_error) = scrape {
                scrape = self
                    .scrape_at(other, Some(header.member_id))
                    .await
                    .or(Err(first_error));
            }
        }
        let scrape_error = scrape.as_ref().err().cloned();
        let mut scrape = scrape.unwrap_or_default();
        if scrape_error.is_some() {
            scrape.reading.at = unix_time();
        }
        add_status(&mut scrape.reading, &status);
        Ok(Observation {
            status: Ok((route, header.revision)),
            scrape,
            scrape_error,
        })
    }

    /// Samples only the metrics, which need no authentication. Used when a member rejects the status request, or cannot
    /// authenticate the user because it has no leader.
    async fn observe_metrics_only<'t>(
        &self,
        route: &Route,
        url: &PeerUrl,
        id: Option<u64>,
        error: &Error,
    ) -> Option<Observation<'t>> {
        let is_rejected = matches!(error, Error::Status { .. });
        let uses_password = route.is_trusted && self.connection.has_user();
        if !is_rejected && !uses_password {
            return None;
        }
        let scrape = self.scrape_at(url, id).await.ok()?;
        let message = if is_rejected && route.is_trusted {
            reason(error)
        } else if is_rejected {
            format!(
                "the password is not sent to {} unless it is listed in `--endpoints`, or `--cluster` is set",
                route.url
            )
        } else if scrape.reading.has_leader == Some(false) {
            "password authentication needs a leader".into()
        } else {
            return None;
        };
        Some(Observation::without_status(message, scrape))
    }
}

/// Returns the URL of a server of another cluster, and its revision if it reports one.
async fn foreign_revision(route: &Route) -> (String, Option<f64>) {
    let status = route.client.call(StatusRequest {}).await;
    let header = status.ok().and_then(|status| status.header);
    (
        route.url.to_string(),
        header.map(|header| header.revision as f64),
    )
}

impl Observation<'_> {
    fn without_status(message: String, scrape: Scrape) -> Self {
        Observation {
            status: Err(message),
            scrape,
            scrape_error: None,
        }
    }
}

/// Adds the data from the status response, which is available even if the metrics are not.
fn add_status(reading: &mut Reading, status: &StatusResponse) {
    reading.id = status
        .header
        .map(|header| format!("{:x}", header.member_id));
    reading.has_leader = Some(status.leader != 0);
    reading.is_leader = Some(status.leader == status.header.unwrap_or_default().member_id);
    reading.applied = Some(status.raft_applied_index as f64);
    reading.revision = status.header.map(|header| header.revision as f64);
    reading.version = Some(printable(&status.version, MAX_NAME_CHARS));
    reading.size = Some(status.db_size as f64);
    reading.size_in_use = Some(status.db_size_in_use as f64);
    // etcd 3.5 reports the quota only in its metrics.
    if status.db_size_quota != 0 {
        reading.quota = Some(status.db_size_quota as f64);
    }
    reading.is_downgrading = status
        .downgrade_info
        .as_ref()
        .is_some_and(|info| info.enabled);
    // Take the alarms from the status response, because the Alarm RPC appends to the Raft log even when it only lists
    // them.
    reading.alarms = status
        .errors
        .iter()
        .filter_map(|error| parse_alarm(error))
        .collect();
}

/// Parses an error such as `memberID:10 alarm:NOSPACE`.
fn parse_alarm(error: &str) -> Option<Alarm> {
    let value = |name| error.split_once(name)?.1.split_whitespace().next();
    let member: u64 = value("memberID:").map_or(Ok(0), str::parse).ok()?;
    Some(Alarm {
        member: format!("{member:x}"),
        kind: value("alarm:")?.into(),
    })
}
