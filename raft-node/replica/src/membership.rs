//! Cluster membership and the rules for changing it. A new member catches up as a learner (Raft thesis, §4.2.1).
//!
//! Invariants: a cluster always has at least one voter, IDs are never reused, and only a learner can be promoted to
//! voter.

use std::fmt;

use bytes::Bytes;
use prost::Message;
use raft_node::{ConfChange, ConfChangeType, ConfState, MemberId};
use transport_http::net::PeerUrl;

/// Maximum number of members in a cluster.
const MAX_MEMBERS: usize = 64;
/// Maximum length of a member's URL, in bytes.
const MAX_URL_BYTES: usize = 300;

/// A member of the cluster.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The member's ID. It is displayed in hexadecimal, including in logs. Error messages, however, show the decimal
    /// number `id.0`.
    pub id: MemberId,
    /// The URL at which other members reach this member.
    pub url: String,
    /// Whether the member is a learner. A learner receives all commands and serves proposals and reads, but does not
    /// vote or count toward a quorum.
    pub is_learner: bool,
    /// Whether the member has ever run in the cluster. If so, it can no longer start with an empty directory.
    pub has_started: bool,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("id", &self.id.0)
            .field("url", &self.url)
            .field("is_learner", &self.is_learner)
            .field("has_started", &self.has_started)
            .finish()
    }
}

/// The reason why a membership change was rejected.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The cluster has no such member.
    #[error("the cluster has no member {}", .0.0)]
    Unknown(MemberId),
    /// The ID is 0, or belongs to a current or removed member.
    #[error("member ID {} is not available; choose a nonzero ID that this cluster has never used", .0.0)]
    IdTaken(MemberId),
    /// The URL is malformed, uses a different scheme than the other members, or belongs to another member.
    #[error("{0}")]
    Url(String),
    /// The cluster already has the maximum of 64 members.
    #[error("a cluster can have at most {MAX_MEMBERS} members")]
    TooMany,
    /// The member is the only voter.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// The member is a learner, so it cannot become the leader.
    #[error("member {} is a learner; promote it first", .0.0)]
    NotVoter(MemberId),
    /// The learner is not running or has not caught up yet.
    #[error("learner {} has not caught up; start it, or try again later", .0.0)]
    LearnerBehind(MemberId),
    /// After the change, the healthy voters would not form a majority. Lists the voters that are unresponsive or
    /// unhealthy.
    #[error(
        "the change would lose the quorum, because voters [{}] are unreachable or unhealthy; start, repair or remove \
         them first",
        .0.iter().map(|id| id.0.to_string()).collect::<Vec<_>>().join(", ")
    )]
    NoMajority(Vec<MemberId>),
}

/// A membership change for one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Adds one of the initial voters at bootstrap.
    Bootstrap(String),
    AddLearner(String),
    Promote,
    UpdateUrl(String),
    Remove,
}

/// The data stored in the `context` field of a raft configuration change.
#[derive(Clone, PartialEq, Message)]
struct Context {
    #[prost(string, tag = "1")]
    url: String,
    #[prost(uint64, optional, tag = "2")]
    version: Option<u64>,
}

impl Change {
    /// Encodes this as a raft configuration change. If `version` is set, the change applies only to that membership
    /// version.
    pub(crate) fn encode(&self, request_id: u64, id: MemberId, version: Option<u64>) -> ConfChange {
        let (kind, url) = match self.clone() {
            Change::Bootstrap(url) => (ConfChangeType::AddNode, url),
            Change::AddLearner(url) => (ConfChangeType::AddLearnerNode, url),
            Change::Promote => (ConfChangeType::AddNode, String::new()),
            Change::UpdateUrl(url) => (ConfChangeType::UpdateNode, url),
            Change::Remove => (ConfChangeType::RemoveNode, String::new()),
        };
        ConfChange {
            id: request_id,
            change_type: kind as i32,
            node_id: id.0,
            context: Bytes::from(Context { url, version }.encode_to_vec()),
        }
    }

    /// Decodes a change and its version. Returns `None` if it was not written by a replica.
    pub(crate) fn decode(change: &ConfChange) -> Option<(Change, Option<u64>)> {
        let Context { url, version } = Context::decode(&change.context[..]).ok()?;
        let change = match change.kind()? {
            ConfChangeType::AddNode if url.is_empty() => Change::Promote,
            ConfChangeType::AddNode => Change::Bootstrap(url),
            ConfChangeType::AddLearnerNode => Change::AddLearner(url),
            ConfChangeType::UpdateNode => Change::UpdateUrl(url),
            ConfChangeType::RemoveNode => Change::Remove,
        };
        Some((change, version))
    }
}

/// The cluster membership at one position in the log.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Membership {
    /// The number of accepted changes. Each proposed change carries the version that it was validated against.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Sorted by ID.
    #[prost(message, repeated, tag = "2")]
    members: Vec<MemberRecord>,
    #[prost(uint64, repeated, tag = "3")]
    removed: Vec<u64>,
    /// A random history ID that distinguishes this cluster from an earlier one with the same cluster ID. It is 0 until
    /// a member has started.
    #[prost(fixed64, tag = "4")]
    pub history_id: u64,
    #[prost(message, required, tag = "5")]
    pub bootstrap_record: BootstrapRecord,
}

/// How the cluster was bootstrapped. Empty for clusters bootstrapped by an earlier release.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BootstrapRecord {
    /// Fingerprint of the initial state. Equal states have the same fingerprint. It is 0 if there was only one initial
    /// member.
    #[prost(fixed64, tag = "1")]
    pub fingerprint: u64,
    /// Checksum of the initial snapshot. Equal states may have different checksums.
    #[prost(fixed32, tag = "2")]
    pub checksum: u32,
    /// Whether the initial state came from a backup, a surviving member or an earlier cluster's storage.
    #[prost(bool, tag = "3")]
    pub has_inherited_state: bool,
    /// IDs of the clusters that lost quorum and that this cluster replaces.
    #[prost(fixed64, repeated, tag = "4")]
    pub replaced_clusters: Vec<u64>,
}

/// The stored form of a [`Member`].
#[derive(Clone, PartialEq, Message)]
struct MemberRecord {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    url: String,
    #[prost(bool, tag = "3")]
    is_learner: bool,
    #[prost(bool, tag = "4")]
    has_started: bool,
}

impl Membership {
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> {
        self.members.iter().map(|record| Member {
            id: MemberId(record.id),
            url: record.url.clone(),
            is_learner: record.is_learner,
            has_started: record.has_started,
        })
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = Member> {
        self.members().filter(|member| !member.is_learner)
    }

    pub(crate) fn member(&self, id: MemberId) -> Option<Member> {
        self.members().find(|member| member.id == id)
    }

    pub(crate) fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id.0)
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let ids = |are_learners| {
            let records = self
                .members
                .iter()
                .filter(|record| record.is_learner == are_learners);
            records.map(|record| record.id).collect()
        };
        ConfState {
            voters: ids(false),
            learners: ids(true),
            ..ConfState::default()
        }
    }

    /// Records that a member has run. This is not a membership change, so the version stays the same.
    pub(crate) fn mark_started(&mut self, id: MemberId, history_id: u64) {
        if self.history_id == 0 {
            self.history_id = history_id;
        }
        if let Ok(record) = self.record_mut(id) {
            record.has_started = true;
        }
    }

    /// Returns whether the membership already reflects this change.
    pub(crate) fn reflects(&self, id: MemberId, change: &Change) -> bool {
        match (change, self.member(id)) {
            (Change::Remove, _) => self.is_removed(id),
            (Change::Promote, Some(member)) => !member.is_learner,
            (
                Change::Bootstrap(url) | Change::AddLearner(url) | Change::UpdateUrl(url),
                Some(member),
            ) => member.url == *url,
            (_, None) => false,
        }
    }

    /// Validates a change and returns the resulting membership.
    pub(crate) fn with_change(
        &self,
        id: MemberId,
        change: &Change,
    ) -> Result<Membership, Rejection> {
        let mut next = self.clone();
        next.version += 1;
        match change {
            Change::Bootstrap(url) | Change::AddLearner(url) => {
                if id.0 == 0 || self.is_removed(id) || self.member(id).is_some() {
                    return Err(Rejection::IdTaken(id));
                } else if self.members.len() >= MAX_MEMBERS {
                    return Err(Rejection::TooMany);
                }
                self.check_url_unused(url)?;
                next.members.push(MemberRecord {
                    id: id.0,
                    url: url.clone(),
                    is_learner: matches!(change, Change::AddLearner(_)),
                    has_started: false,
                });
                next.members.sort_by_key(|record| record.id);
            }
            Change::Promote => next.record_mut(id)?.is_learner = false,
            Change::UpdateUrl(url) => {
                next.record_mut(id)?.url.clone_from(url);
                self.check_url_unused(url)?;
            }
            Change::Remove => {
                next.record_mut(id)?;
                next.members.retain(|record| record.id != id.0);
                next.removed.push(id.0);
                next.voters().next().ok_or(Rejection::LastVoter)?;
            }
        }
        Ok(next)
    }

    fn record_mut(&mut self, id: MemberId) -> Result<&mut MemberRecord, Rejection> {
        let found = self.members.iter_mut().find(|record| record.id == id.0);
        found.ok_or(Rejection::Unknown(id))
    }

    fn check_url_unused(&self, url: &str) -> Result<(), Rejection> {
        match self.members().find(|member| member.url == url) {
            Some(owner) => Err(Rejection::Url(format!(
                "{url} is already the URL of member {}",
                owner.id.0
            ))),
            None => Ok(()),
        }
    }
}

/// Checks that other members could connect to this URL, given whether the cluster uses TLS.
pub(crate) fn check_url(url: &str, has_tls: bool) -> Result<PeerUrl, Rejection> {
    if url.len() > MAX_URL_BYTES {
        return Err(Rejection::Url(format!(
            "a URL must not exceed {MAX_URL_BYTES} bytes"
        )));
    }
    let parsed = PeerUrl::parse(url).map_err(|error| Rejection::Url(error.to_string()))?;
    let is_unspecified = parsed
        .host()
        .parse()
        .is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified());
    let problem = match (parsed.is_https(), has_tls) {
        _ if parsed.socket().is_some() => "names a Unix socket; members use TCP",
        _ if is_unspecified || parsed.port() == 0 => {
            "is not an address that other members can connect to; to listen on all addresses, use `bind`"
        }
        (true, false) => "needs TLS, and this member has no certificate",
        (false, true) => "does not use TLS, but this member does; use https",
        _ => return Ok(parsed),
    };
    Err(Rejection::Url(format!("{url} {problem}")))
}
