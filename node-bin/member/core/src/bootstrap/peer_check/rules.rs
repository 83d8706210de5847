//! Judges the answers of the peers before a dangerous start. One objection outweighs any majority.

use std::{collections::BTreeMap, fmt};

use kvstore::membership::Member;
use raft_node::wal::Metadata;
use transport_core::{ClusterId, MemberId};

use crate::bootstrap::join::RemoteCluster;

/// Why a start needs the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartKind {
    /// The member has no data, and is about to bootstrap.
    Empty,
    /// The member was restored from a snapshot, and has never run.
    Restored,
    /// The member is about to become the only voter, by a recovery or `--force-new-cluster`.
    Forced,
    /// The member has data, but cannot list its members until it has opened its files and replayed its WAL.
    Replaying,
}

impl StartKind {
    fn name(self) -> &'static str {
        match self {
            StartKind::Empty => "empty",
            StartKind::Restored => "restored",
            StartKind::Forced => "forced",
            StartKind::Replaying => "replaying",
        }
    }
}

/// What a starting member tells its peers, written as `KIND CLUSTER MEMBER`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The kind of start.
    pub kind: StartKind,
    /// The member that starts.
    pub ids: Metadata,
}

impl Announcement {
    pub(super) fn parse(text: &str) -> Option<Announcement> {
        let mut words = text.split(' ');
        let name = words.next()?;
        let kinds = [
            StartKind::Empty,
            StartKind::Restored,
            StartKind::Forced,
            StartKind::Replaying,
        ];
        Some(Announcement {
            kind: kinds.into_iter().find(|kind| kind.name() == name)?,
            ids: Metadata {
                cluster_id: words.next()?.parse().ok()?,
                node_id: words.next()?.parse().ok()?,
            },
        })
    }
}

impl fmt::Display for Announcement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.name();
        write!(f, "{kind} {} {}", self.ids.cluster_id, self.ids.node_id)
    }
}

/// What was found at a peer URL.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// There was no usable response, for this reason.
    Unreachable(String),
    Starting(Announcement),
    Running(RemoteCluster),
}

impl Reply {
    /// The ID that the running server lists for the member at `url`.
    pub(super) fn member_at(&self, url: &String) -> Option<MemberId> {
        let Reply::Running(cluster) = self else {
            return None;
        };
        let mut members = cluster.members.iter();
        Some(members.find(|member| member.peer_urls.contains(url))?.id)
    }

    /// The ID of the peer, if it is of this cluster and announces this kind of start.
    pub(super) fn announces(&self, kind: StartKind, cluster: ClusterId) -> Option<MemberId> {
        match self {
            Reply::Starting(start) if start.kind == kind && start.ids.cluster_id == cluster => {
                Some(start.ids.node_id)
            }
            _ => None,
        }
    }
}

/// The answers by peer URL.
pub(super) type Replies = BTreeMap<String, Reply>;

/// Why a member must not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    /// A peer of its cluster lists it as started.
    #[error("member {0} has already been bootstrapped")]
    Started(MemberId),
    /// Like `Started`, for a restored member.
    #[error(
        "this member was restored from a snapshot, but its cluster is still running at {0}. To keep that cluster, move \
         the data directory aside and replace this member. To return to the snapshot, stop all members and restore each \
         one. Runbook: node-bin/docs/runbooks/lost-data.md#restored-member-conflicts-with-old-data"
    )]
    RestoredAlone(String),
    /// A peer of its cluster no longer lists it.
    #[error(
        "this member has no data of its cluster, and the member at {0} reports that it was removed. Add it again with \
         `etcdctl member add`, and start it with an empty data directory and --initial-cluster-state=existing"
    )]
    Removed(String),
    /// A peer of its cluster is running, but no quorum.
    #[error(
        "becoming the only voter would split the cluster, because the member at {0} is running. If it serves \
         clients, keep its cluster and replace this member; otherwise, stop it first"
    )]
    PeerRunning(String),
    /// A peer runs a cluster with the same IDs that has never seen this member.
    #[error(
        "the member at {0} runs a cluster that was bootstrapped or restored again, and may lack this member's data. To \
         keep this data, stop all other members and move their data directories aside; to give it up, replace this member"
    )]
    PeerRecreated(String),
    /// A peer of its cluster is about to become the only voter too.
    #[error(
        "becoming the only voter would split the cluster, because the member at {0} is about to do the same. Recover or \
         force only one member"
    )]
    PeerForced(String),
}

/// The verdict on the first start of an empty or restored member.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FirstStart {
    Proceed,
    Wait(Wait),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Wait {
    /// Holds the URLs of the silent members, each with its last error.
    #[error(
        "waiting for a majority of the initial members, which must confirm that this member has not run before; no \
         answer from {}",
        Vec::from_iter(.0.keys().cloned()).join(", ")
    )]
    Majority(BTreeMap<String, String>),
    #[error(
        "waiting, because cluster {1} at {0} has a started member with this member's peer URL. If that cluster was \
         restored, restore or replace this member too; otherwise, stop that cluster"
    )]
    OtherCluster(String, ClusterId),
    #[error("waiting for the member at {0}, which has data of this cluster and is still starting")]
    Starting(String),
    #[error(
        "cluster ID mismatch: the member at {0} is of cluster {1}, and this one of cluster {2}. Give all members the same \
         --initial-cluster and --initial-cluster-token, or join a running cluster with --initial-cluster-state=existing"
    )]
    Mismatch(String, ClusterId, ClusterId),
}

impl Wait {
    pub(super) fn errors(&self) -> Option<String> {
        let Wait::Majority(errors) = self else {
            return None;
        };
        Some(Vec::from_iter(errors.values().cloned()).join("; "))
    }
}

fn has_started(member: &Member) -> bool {
    !member.client_urls.is_empty()
}

/// The running servers, with their URLs.
fn running(replies: &Replies) -> impl Iterator<Item = (&String, &RemoteCluster)> {
    replies.iter().filter_map(|(url, reply)| match reply {
        Reply::Running(cluster) => Some((url, cluster)),
        _ => None,
    })
}

/// Judges a first start. `is_overdue` is whether the silent members have had their time.
pub(super) fn judge_first_start(
    Announcement { kind, ids }: Announcement,
    members: &[Member],
    replies: &Replies,
    is_overdue: bool,
) -> Result<FirstStart, Objection> {
    let (local, peers): (Vec<&Member>, Vec<_>) =
        members.iter().partition(|member| member.id == ids.node_id);
    for (url, cluster) in running(replies).filter(|(_, cluster)| cluster.id == ids.cluster_id) {
        if cluster.has_started(ids.node_id) {
            return Err(match kind {
                StartKind::Restored => Objection::RestoredAlone(url.clone()),
                _ => Objection::Started(ids.node_id),
            });
        }
        // All initial members are added before any member starts, so a missing one was removed.
        let is_listed = (cluster.members.iter()).any(|member| member.id == ids.node_id);
        if !is_listed && cluster.members.iter().any(has_started) {
            return Err(Objection::Removed(url.clone()));
        }
    }
    let has_run_here = |member: &Member| {
        let mut local_urls = local.iter().flat_map(|local| &local.peer_urls);
        has_started(member) && local_urls.any(|url| member.peer_urls.contains(url))
    };
    if let Some((url, cluster)) =
        running(replies).find(|(_, cluster)| cluster.members.iter().any(has_run_here))
    {
        let wait = Wait::OtherCluster(url.clone(), cluster.id);
        return Ok(FirstStart::Wait(wait));
    }
    let has_unlisted_data = |reply: &Reply| {
        let kinds = [StartKind::Forced, StartKind::Replaying];
        (kinds.iter()).any(|kind| reply.announces(*kind, ids.cluster_id).is_some())
    };
    if let Some((url, _)) = replies.iter().find(|(_, reply)| has_unlisted_data(reply)) {
        return Ok(FirstStart::Wait(Wait::Starting(url.clone())));
    }
    let foreign_id = |reply: &Reply| {
        match reply {
            Reply::Unreachable(_) => None,
            Reply::Starting(start) => Some(start.ids.cluster_id),
            Reply::Running(cluster) => Some(cluster.id),
        }
        .filter(|id| *id != ids.cluster_id)
    };
    let error_at = |url: &String| match replies.get(url) {
        None => Some((url.clone(), "no response yet".into())),
        Some(Reply::Unreachable(error)) => Some((url.clone(), error.clone())),
        // A server of another cluster knows nothing about this member.
        Some(reply) => foreign_id(reply).map(|_| (url.clone(), String::new())),
    };
    let unreachable: Vec<Vec<(String, String)>> = (peers.iter())
        .filter_map(|peer| peer.peer_urls.iter().map(error_at).collect())
        .collect();
    let has_majority = 2 * unreachable.len() < members.len();
    Ok(if unreachable.is_empty() || (has_majority && is_overdue) {
        FirstStart::Proceed
    } else if let Some((url, id)) = replies
        .iter()
        .find_map(|(url, reply)| Some((url, foreign_id(reply)?)))
    {
        FirstStart::Wait(Wait::Mismatch(url.clone(), id, ids.cluster_id))
    } else {
        FirstStart::Wait(Wait::Majority(unreachable.into_iter().flatten().collect()))
    })
}

/// The verdict on a start that would make its member the only voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// No peer objects.
    Proceed,
    /// The cluster has a quorum with this member, which must start normally instead.
    QuorumExists,
}

pub(super) fn judge_takeover(
    ids: Metadata,
    members: &[Member],
    replies: &Replies,
) -> Result<Takeover, Objection> {
    let local = members.iter().find(|member| member.id == ids.node_id);
    let forced = |reply: &Reply| reply.announces(StartKind::Forced, ids.cluster_id);
    let with_data: BTreeMap<_, _> = running(replies)
        .filter(|(_, cluster)| cluster.id == ids.cluster_id)
        .filter(|(_, cluster)| cluster.members.iter().any(has_started))
        .collect();
    let reply_of = |member: &Member| member.peer_urls.iter().find_map(|url| with_data.get(url));
    // A cluster that was bootstrapped again on wiped disks has the same IDs, but has never seen this member start.
    let supports = |voter: &&Member| {
        let reply = reply_of(voter).filter(|cluster| cluster.has_started(ids.node_id));
        voter.id == ids.node_id || reply.is_some()
    };
    let voters = || members.iter().filter(|member| !member.is_learner);
    let has_quorum = 2 * voters().filter(supports).count() > voters().count();
    // If the member itself answers, this is a copy of its data, which must not join under its ID.
    let is_running_elsewhere = local.and_then(reply_of).is_some();
    // A sole voter is always a quorum, but a running learner may be ahead of it.
    let is_needed = voters().any(|voter| voter.id != ids.node_id);
    if has_quorum && is_needed && !is_running_elsewhere {
        return Ok(Takeover::QuorumExists);
    }
    let is_rival = |reply: &Reply| forced(reply).is_some_and(|id| id != ids.node_id);
    if let Some((url, _)) = replies.iter().find(|(_, reply)| is_rival(reply)) {
        return Err(Objection::PeerForced(url.clone()));
    }
    let is_replaying = |reply: &Reply| {
        reply
            .announces(StartKind::Replaying, ids.cluster_id)
            .is_some()
    };
    let replaying = replies.iter().filter(|(_, reply)| is_replaying(reply));
    let is_recreated = |cluster: &RemoteCluster| {
        let mut members = cluster.members.iter();
        members.any(|member| member.id == ids.node_id && !has_started(member))
    };
    if let Some((url, _)) = with_data.iter().find(|(_, cluster)| is_recreated(cluster)) {
        return Err(Objection::PeerRecreated((*url).clone()));
    }
    match with_data
        .into_keys()
        .chain(replaying.map(|(url, _)| url))
        .next()
    {
        Some(url) => Err(Objection::PeerRunning(url.clone())),
        None => Ok(Takeover::Proceed),
    }
}

#[cfg(test)]
mod tests;
