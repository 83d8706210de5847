//! The state of a member according to its intact files, before Raft has replayed the WAL.

use std::collections::BTreeSet;

use kvstore::{
    backend::Batch,
    membership::{Member, Membership},
};
use raft_node::{DurableLog, wal::Metadata};
use transport_core::{
    MemberId,
    raftpb::{Entry, EntryType, decode_conf_change},
};

/// A member according to its database and its committed WAL entries.
#[derive(Clone, Debug)]
pub struct StoredMember {
    pub(super) ids: Metadata,
    /// Its latest peer URLs, or `None` if it has not yet received the entry that adds it.
    pub(super) peer_urls: Option<Vec<String>>,
    /// Whether it has applied its own removal. Until then, the remaining members may still need it.
    pub(super) is_removed: bool,
    pub(super) membership_index: u64,
    /// The peer URLs of all members of its cluster.
    pub(super) member_urls: BTreeSet<String>,
    /// The members after the committed entries.
    pub members: Vec<Member>,
    /// The members that these entries have removed.
    pub removed: Vec<MemberId>,
    /// The members after all entries, which is how a forced start finds them.
    pub final_members: Vec<Member>,
}

impl StoredMember {
    /// Replays the committed membership changes after `applied` on the membership at that index.
    pub fn replay(
        mut membership: Membership,
        applied: u64,
        log: &DurableLog,
        max_learners: usize,
    ) -> StoredMember {
        let ids = log.metadata();
        let local_urls =
            |membership: &Membership| Some(membership.member(ids.node_id)?.peer_urls.clone());
        let (mut peer_urls, is_removed) =
            (local_urls(&membership), membership.is_removed(ids.node_id));
        let apply = |membership: &mut Membership, entry: &Entry| {
            entry.index > applied
                && entry.kind() == Some(EntryType::ConfChange)
                && decode_conf_change(entry.data.clone()).is_ok_and(|change| {
                    membership.validate(&change, max_learners).is_ok()
                        && membership.apply(&change, &mut Batch::default()).is_ok()
                })
        };
        let committed = log.committed_entries(applied);
        for entry in committed {
            if apply(&mut membership, entry) {
                peer_urls = local_urls(&membership).or(peer_urls);
            }
        }
        let mut final_membership = membership.clone();
        for entry in &log.entries()[committed.len()..] {
            apply(&mut final_membership, entry);
        }
        StoredMember {
            ids,
            peer_urls,
            is_removed,
            membership_index: membership_index(&membership),
            member_urls: member_urls(&membership),
            members: membership.members().cloned().collect(),
            removed: membership.removed().collect(),
            final_members: final_membership.members().cloned().collect(),
        }
    }
}

pub(super) fn member_urls(membership: &Membership) -> BTreeSet<String> {
    let members = membership.members();
    members
        .flat_map(|member| member.peer_urls.clone())
        .collect()
}

/// Returns a number that grows with every addition, promotion and removal. An ID only ever advances from learner to
/// voter to removed, and the index is the sum of those stages.
///
/// The Raft index of the last change would also do, but neither etcd's database nor its snapshots store it.
pub(super) fn membership_index(membership: &Membership) -> u64 {
    let stages = membership
        .members()
        .map(|member| if member.is_learner { 1 } else { 2 });
    stages.sum::<u64>() + 3 * membership.removed().len() as u64
}
