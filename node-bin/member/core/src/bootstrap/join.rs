//! HTTP requests to other members before this one bootstraps or joins a cluster (etcd: etcdserver/cluster_util.go).
//!
//! Requests go through [`HttpGet`], so the rules can be tested without a network. Invariant: a malformed response is
//! treated like no response.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use go_fmt::quoted;
use http::{Response, StatusCode};
use kvstore::{
    membership::{Member, json},
    version::Version,
};
use transport_core::{ClusterId, MemberId};

use super::cluster_version::{self, Incompatible};
use crate::peers::{endpoints::CLUSTER_ID, peer_client::HttpGet, versions::Versions};

/// Timeout for the request that lists the members of a running cluster.
pub const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for asking whether a running cluster already knows this member.
pub const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The log message for a request to another member that gets no response.
const UNREACHABLE: &str = "failed to reach the peer URL";

/// An error from joining a cluster. The messages start with the same text as etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// No member responded.
    #[error(
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
    )]
    NoResponse,
    /// The first member that responded has an empty member list.
    #[error(
        "cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the given URLs"
    )]
    NoMembers,
    /// This member's version is incompatible with the cluster.
    #[error("incompatible with current running cluster: {0}")]
    Incompatible(#[source] Incompatible),
    /// The cluster has more learners than `--max-learners`.
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
}

/// A running cluster as described by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteCluster {
    /// The cluster ID.
    pub id: ClusterId,
    /// The cluster's members.
    pub members: Vec<Member>,
}

impl RemoteCluster {
    /// Returns each member's ID and peer URLs, in the form that `InitialCluster::join` expects.
    pub fn peers(&self) -> Vec<(MemberId, Vec<String>)> {
        self.members
            .iter()
            .map(|member| (member.id, member.peer_urls.clone()))
            .collect()
    }

    /// Whether the member has published its client URLs, which means that it has run before.
    pub(super) fn has_started(&self, id: MemberId) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.id == id && !member.client_urls.is_empty())
    }

    /// Checks the number of learners against `--max-learners`.
    pub fn check_learners(&self, max_learners: usize) -> Result<(), JoinError> {
        let learners = self
            .members
            .iter()
            .filter(|member| member.is_learner)
            .count();
        if learners > max_learners {
            Err(JoinError::TooManyLearners)
        } else {
            Ok(())
        }
    }
}

/// Requests the member list from the URLs in order and returns the first usable response.
pub async fn remote_cluster(
    peers: &impl HttpGet,
    urls: &[String],
    timeout: Duration,
) -> Result<RemoteCluster, JoinError> {
    for url in urls {
        let address = format!("{url}/members");
        let response = peers.get(&address, timeout).await;
        let parsed = response.and_then(|response| {
            parse_cluster(&response).map_err(|malformed| malformed.log(&address))
        });
        match parsed {
            Ok(cluster) if cluster.members.is_empty() => return Err(JoinError::NoMembers),
            Ok(cluster) => return Ok(cluster),
            Err(error) => tracing::warn!(address, error, "failed to get cluster response"),
        }
    }
    Err(JoinError::NoResponse)
}

/// Fetches the cluster as described by the member at `url`, without logging failures.
pub async fn fetch_cluster(
    peers: &impl HttpGet,
    url: &str,
    timeout: Duration,
) -> Option<RemoteCluster> {
    parse_cluster(&peers.get(&format!("{url}/members"), timeout).await.ok()?).ok()
}

/// What is wrong with a response to `/members`.
#[derive(Debug)]
pub(super) enum Malformed {
    Body(String),
    ClusterId { header: String, error: String },
}

impl Malformed {
    pub(super) fn into_text(self) -> String {
        let (Malformed::Body(error) | Malformed::ClusterId { error, .. }) = self;
        error
    }

    /// Logs etcd's warning for this case, and returns the error text.
    fn log(self, address: &str) -> String {
        match self {
            Malformed::Body(error) => {
                tracing::warn!(address, error, "failed to unmarshal cluster response");
                error
            }
            Malformed::ClusterId { header, error } => {
                tracing::warn!(address, header, error, "failed to parse cluster ID");
                error
            }
        }
    }
}

pub(super) fn parse_cluster(response: &Response<Bytes>) -> Result<RemoteCluster, Malformed> {
    let status = response.status().as_u16();
    if status == 404 {
        let error =
            "status 404: this is not a peer URL; check that it does not use the client port";
        return Err(Malformed::Body(error.into()));
    }
    let members = json::parse_members(response.body())
        .map_err(|error| Malformed::Body(format!("status {status}: {error}")))?;
    let header = response.headers().get(CLUSTER_ID);
    let header = header.and_then(|id| id.to_str().ok()).unwrap_or_default();
    let id = header.parse().map_err(|error| Malformed::ClusterId {
        header: header.into(),
        error: format!("cluster id {}: {error}", quoted(header)),
    })?;
    Ok(RemoteCluster { id, members })
}

/// Whether the running cluster lists this member with client URLs, which means that it has run before. Returns false if
/// no member responds.
#[doc(alias = "isMemberBootstrapped")]
pub async fn is_bootstrapped(peers: &impl HttpGet, urls: &[String], local_id: MemberId) -> bool {
    for url in urls {
        if let Some(cluster) = fetch_cluster(peers, url, BOOTSTRAP_TIMEOUT).await {
            return cluster.has_started(local_id);
        }
    }
    false
}

/// Requests the versions of one member. Its URLs are tried in turn.
pub async fn versions(
    peers: &impl HttpGet,
    member: MemberId,
    peer_urls: &[String],
    timeout: Duration,
) -> Option<Versions> {
    for url in peers.by_preference(peer_urls) {
        let address = format!("{url}/version");
        let (message, error) = match peers.get(&address, timeout).await {
            Ok(response) => match Versions::parse(response.body()) {
                Ok(versions) => return Some(versions),
                Err(error) => ("failed to unmarshal response", error.to_string()),
            },
            Err(error) => (UNREACHABLE, error),
        };
        for message in [message, "failed to get version"] {
            tracing::warn!(address, remote_member_id = %member, error, "{message}");
        }
    }
    None
}

/// Asks one member whether a downgrade is in progress. Its URLs are tried in turn.
async fn downgrade_enabled(
    peers: &impl HttpGet,
    member: &Member,
    timeout: Duration,
) -> Option<bool> {
    let remote_member_id = member.id;
    let mut last_error = None;
    for url in peers.by_preference(&member.peer_urls) {
        let address = format!("{url}/downgrade/enabled");
        let (message, error) = match peers.get(&address, timeout).await {
            Ok(response) if response.status() == StatusCode::OK => {
                return Some(response.body() == "true");
            }
            Ok(response) => (
                "failed to convert response",
                format!("status {}", response.status()),
            ),
            Err(error) => (UNREACHABLE, error),
        };
        tracing::warn!(address, %remote_member_id, error, "{message}");
        last_error = Some(error);
    }
    tracing::warn!(%remote_member_id, error = last_error, "failed to get downgrade enabled status");
    None
}

/// Checks whether this member is compatible with the cluster that it is joining. It advertises the lowest version in
/// `supported`, and switches to the highest if the cluster is newer.
pub(super) async fn check_version_range(
    peers: &impl HttpGet,
    cluster: &RemoteCluster,
    local_id: MemberId,
    supported: RangeInclusive<Version>,
    timeout: Duration,
) -> Result<(), JoinError> {
    let others = || {
        cluster
            .members
            .iter()
            .filter(|member| member.id != local_id)
    };
    let mut reported_versions = Vec::new();
    for member in others() {
        let Some(versions) = versions(peers, member.id, &member.peer_urls, timeout).await else {
            continue;
        };
        if let Err(error) = versions.cluster.parse::<Version>() {
            tracing::warn!(
                remote_member_id = %member.id,
                remote_member_cluster_version = versions.cluster,
                %error,
                "failed to parse cluster version of remote member"
            );
        }
        reported_versions.push((member.id, versions));
    }
    let mut is_downgrading = false;
    for member in others() {
        // Every member knows whether a downgrade is in progress, so the first response is enough.
        if let Some(enabled) = downgrade_enabled(peers, member, timeout).await {
            is_downgrading = enabled;
            break;
        }
    }
    let check = |version| {
        let responses = reported_versions
            .iter()
            .map(|(_, versions)| Some(versions.clone()));
        cluster_version::may_join(version, responses, is_downgrading)
    };
    let result = match check(*supported.start()) {
        Err(Incompatible::TooHigh { .. }) => check(*supported.end()),
        result => result,
    };
    result
        .inspect_err(|error| log_incompatible(*error, &reported_versions))
        .map_err(JoinError::Incompatible)
}

/// Logs which member has reported a cluster version that this one does not support.
fn log_incompatible(error: Incompatible, reported_versions: &[(MemberId, Versions)]) {
    let reporter = |found| {
        let member = reported_versions
            .iter()
            .find(|(_, versions)| versions.cluster() == Some(found));
        member.map(|(id, _)| id.to_string())
    };
    match error {
        Incompatible::TooLow { found, min } => tracing::warn!(
            remote_member_id = reporter(found),
            remote_member_cluster_version = %found,
            minimum_cluster_version_supported = %min,
            "cluster version of remote member is not compatible; too low"
        ),
        Incompatible::TooHigh { found, max } => tracing::warn!(
            remote_member_id = reporter(found),
            remote_member_cluster_version = %found,
            maximum_cluster_version_supported = %max,
            "cluster version of remote member is not compatible; too high"
        ),
        Incompatible::Unknown => {}
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, collections::HashMap};

    use super::*;

    /// Responses by URL; all other URLs fail.
    #[derive(Default)]
    struct MockNetwork(HashMap<String, Response<Bytes>>);

    fn response(body: &str) -> Response<Bytes> {
        Response::builder()
            .header(CLUSTER_ID, "e4118c23a9498efd")
            .body(body.to_owned().into())
            .unwrap()
    }

    impl MockNetwork {
        fn with(mut self, url: &str, body: &str) -> MockNetwork {
            self.0.insert(url.into(), response(body));
            self
        }
    }

    impl HttpGet for MockNetwork {
        async fn get(&self, url: &str, _: Duration) -> Result<Response<Bytes>, String> {
            self.0
                .get(url)
                .cloned()
                .ok_or_else(|| "connection refused".into())
        }
    }

    const MEMBERS: &str = "[{\"id\":7,\"peerURLs\":[\"http://b\"],\"name\":\"b\",\"clientURLs\":[\"http://c\"]},\
                           {\"id\":8,\"peerURLs\":[\"http://a\"],\"isLearner\":true}]\n";

    fn urls(list: &[&str]) -> Vec<String> {
        list.iter().map(|url| url.to_string()).collect()
    }

    #[tokio::test]
    async fn the_first_valid_response_describes_the_cluster() {
        let net = MockNetwork::default()
            .with("http://a/members", "404 page not found")
            .with("http://b/members", MEMBERS);
        let cluster = remote_cluster(
            &net,
            &urls(&["http://x", "http://a", "http://b"]),
            MEMBERS_TIMEOUT,
        )
        .await
        .unwrap();
        assert_eq!(cluster.id.to_string(), "e4118c23a9498efd");
        assert_eq!(
            cluster.peers(),
            [
                (MemberId(7), urls(&["http://b"])),
                (MemberId(8), urls(&["http://a"]))
            ]
        );
        assert_eq!(cluster.check_learners(1), Ok(()));
        assert_eq!(cluster.check_learners(0), Err(JoinError::TooManyLearners));

        assert_eq!(
            remote_cluster(&net, &urls(&["http://x"]), MEMBERS_TIMEOUT).await,
            Err(JoinError::NoResponse)
        );
        let empty = MockNetwork::default().with("http://a/members", "[]");
        assert_eq!(
            remote_cluster(&empty, &urls(&["http://a"]), MEMBERS_TIMEOUT).await,
            Err(JoinError::NoMembers)
        );
    }

    #[tokio::test]
    async fn a_member_with_client_urls_counts_as_bootstrapped() {
        let net = MockNetwork::default().with("http://b/members", MEMBERS);
        let list = urls(&["http://x", "http://b"]);
        assert!(is_bootstrapped(&net, &list, MemberId(7)).await);
        assert!(!is_bootstrapped(&net, &list, MemberId(8)).await);
        assert!(!is_bootstrapped(&MockNetwork::default(), &list, MemberId(7)).await);
    }

    #[tokio::test]
    async fn incompatible_versions_cannot_join() {
        let cluster = parse_cluster(&response(MEMBERS)).unwrap();
        let check = async |net: MockNetwork| {
            check_version_range(
                &net,
                &cluster,
                MemberId(8),
                Version::new(3, 6, 16)..=Version::new(3, 6, 16),
                MEMBERS_TIMEOUT,
            )
            .await
        };
        let version =
            |cluster: &str| format!("{{\"etcdserver\":\"3.7.1\",\"etcdcluster\":\"{cluster}\"}}");
        assert_eq!(
            check(MockNetwork::default().with("http://b/version", &version("3.6.0"))).await,
            Ok(())
        );
        let newer_cluster = MockNetwork::default().with("http://b/version", &version("3.7.0"));
        assert_matches!(
            check(newer_cluster).await,
            Err(JoinError::Incompatible(Incompatible::TooHigh { .. }))
        );
        let downgrading_cluster = MockNetwork::default()
            .with("http://b/version", &version("3.7.0"))
            .with("http://b/downgrade/enabled", "true");
        assert_eq!(check(downgrading_cluster).await, Ok(()));
        assert_eq!(
            check(MockNetwork::default()).await.unwrap_err().to_string(),
            "incompatible with current running cluster: no member reported the cluster version"
        );
    }
}
