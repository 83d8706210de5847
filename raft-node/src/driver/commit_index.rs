//! Corrects a follower's commit index where it would otherwise yield an unsafe configuration.
//!
//! A membership change takes effect when it is applied, and raft does not campaign while a committed change is unapplied.
//! The commit index therefore decides which configuration a member campaigns with.
//!
//! Invariants:
//!
//! * A member never campaigns with a configuration that is more than one proposed change behind its log.
//! * The commit index never stops between the entries that add the initial members.

use raft::{GetEntriesContext, RaftLog, eraftpb};

use super::context::Context;
use crate::{bootstrap::BOOTSTRAP_TERM, log::Log, wal::commit::proven_by_changes};

/// Commits the entries that the membership changes in the log prove committed. Raft then writes the new commit index.
///
/// This is needed at startup, because a torn write can lose the commit index. It is also needed after an append, because
/// the leader may be an etcd member that has lost its own.
pub(super) fn commit_proven_entries(cx: &mut Context) {
    let log = &mut cx.raw_node.raft.raft_log;
    let uncommitted = log.entries(log.committed + 1, None, GetEntriesContext::empty(false));
    let changes = uncommitted
        .iter()
        .flatten()
        .filter(|entry| is_conf_change(entry));
    let proven_index = proven_by_changes(changes.map(|entry| (entry.index, &entry.data)));
    if proven_index > log.committed {
        tracing::info!(
            local_member_id = %cx.config.id,
            previous_commit_index = log.committed,
            commit_index = proven_index,
            "raised the commit index, because a later membership change proves that these entries are committed"
        );
        log.commit_to(proven_index);
    }
}

/// Resets the commit index to `previous_commit` if it may cover only some of the bootstrap entries. With just the first of these
/// entries applied, an initial member that joins late would consider itself the only voter.
///
/// The commit is only delayed, because every leader has an entry of its own term after them.
pub(super) fn avoid_partial_bootstrap_commit(cx: &mut Context, previous_commit: u64) {
    let term = cx.term();
    let log = &mut cx.raw_node.raft.raft_log;
    if log.committed > previous_commit && term > BOOTSTRAP_TERM && may_split_bootstrap(log) {
        log.committed = previous_commit;
    }
}

fn may_split_bootstrap(log: &RaftLog<Log>) -> bool {
    let index = log.committed;
    let has_bootstrap_term = |index| log.match_term(index, BOOTSTRAP_TERM);
    if !has_bootstrap_term(index) || !(index == log.last_index() || has_bootstrap_term(index + 1)) {
        return false;
    }
    let entry = log.slice(index, index + 1, None, GetEntriesContext::empty(false));
    entry.iter().flatten().any(is_conf_change)
}

pub(super) fn is_conf_change(entry: &eraftpb::Entry) -> bool {
    entry.get_entry_type() == eraftpb::EntryType::EntryConfChange
}
