//! How a follower learns the leader's commit index.
//!
//! Neither raft's own commit index nor the one in a heartbeat ever exceeds the end of the follower's log. Without separate
//! tracking, a follower that needs a snapshot but cannot store it would appear to be up to date.
//!
//! Invariant: a follower responds to the first append after a heartbeat, and to one that commits a configuration change.

use std::mem;

use raft::{
    GetEntriesContext,
    eraftpb::{self, EntryType},
};
use transport_core::raftpb::{Message, MessageType};

use super::{context::Context, read_index::ReadIndex};
use crate::admit::DropReason;

/// Number of election timeouts without an update after which a follower requests the commit index.
const QUERY_AFTER_TIMEOUTS: usize = 2;

/// A follower's knowledge of the leader's commit index.
#[derive(Default)]
pub(super) struct LeaderCommit {
    index: u64,
    /// The last entry that was already committed when the leader sent it.
    last_catch_up_index: u64,
    /// Ticks since the index was last received or requested.
    silent_ticks: usize,
    /// Whether a heartbeat has arrived since the last append.
    follows_heartbeat: bool,
}

impl LeaderCommit {
    /// Returns the highest commit index that a leader has reported.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Returns whether this member is still catching up when it applies the entry at `index`. A follower that keeps up is
    /// sent each entry before it is committed.
    pub(super) fn is_catch_up_entry(&self, index: u64) -> bool {
        index <= self.last_catch_up_index
    }

    /// Records the commit index in a leader's message, even if this member cannot accept the message's entries.
    pub(super) fn observe(
        &mut self,
        cx: &Context,
        message: &Message,
        verdict: Result<MessageType, DropReason>,
    ) {
        self.follows_heartbeat |= verdict == Ok(MessageType::Heartbeat);
        let reported_commit = match verdict {
            Ok(MessageType::Append) | Err(DropReason::ApplyBacklog | DropReason::WalBacklog)
                if message.kind() == Some(MessageType::Append) =>
            {
                message.commit
            }
            Ok(MessageType::ReadIndexResponse) => message.index,
            _ => return,
        };
        if message.term >= cx.term() {
            self.index = self.index.max(reported_commit);
            let last = message
                .entries
                .last()
                .filter(|last| last.index <= message.commit);
            self.last_catch_up_index = self
                .last_catch_up_index
                .max(last.map_or(0, |last| last.index));
            self.silent_ticks = 0;
        }
    }

    /// Requests the commit index if the leader has only sent heartbeats for a while.
    pub(super) fn tick(&mut self, cx: &mut Context, reads: &mut ReadIndex) {
        if !cx.is_following() {
            return;
        }
        self.silent_ticks += 1;
        if self.silent_ticks >= QUERY_AFTER_TIMEOUTS * cx.config.election_ticks {
            self.silent_ticks = 0;
            cx.raw_node.read_index(reads.unused_context());
        }
    }

    /// Steps an append, and drops the response if the append has only raised the commit index.
    ///
    /// The leader does not need that response, because an entry of its own term arrived in an earlier append, which was
    /// acknowledged. If that acknowledgement was lost, the leader probes again after a heartbeat.
    pub(super) fn step_append(
        &mut self,
        cx: &mut Context,
        append: eraftpb::Message,
    ) -> raft::Result<()> {
        let may_be_probe = mem::take(&mut self.follows_heartbeat);
        let is_known = append.entries.is_empty() && append.log_term == append.term;
        let raft = &cx.raw_node.raft;
        let previous_commit = raft.raft_log.committed;
        let message_count = raft.msgs.len();
        cx.raw_node.step(append)?;
        let raft = &mut cx.raw_node.raft;
        let log = &raft.raft_log;
        if may_be_probe || !is_known || log.committed == previous_commit {
            return Ok(());
        }
        // A leader that removes itself waits for the commit index in the response; see `membership`.
        let is_normal = |entry: &eraftpb::Entry| entry.get_entry_type() == EntryType::EntryNormal;
        let committed = log.slice(
            previous_commit + 1,
            log.committed + 1,
            None,
            GetEntriesContext::empty(false),
        );
        if committed.is_ok_and(|entries| entries.iter().all(is_normal)) {
            raft.msgs.truncate(message_count);
        }
        Ok(())
    }
}
