//! What a follower knows of the leader's commit index, so that it notices when it is behind.
//!
//! raft's own commit index never passes the end of the log here, and heartbeats tell no more. So a follower that needs a
//! snapshot, and cannot store it, would look as if it had everything.

use raft::StateRole;
use transport_core::raftpb::{Message, MessageType};

use super::Driver;
use crate::admit::DropReason;

/// Election timeouts without news after which a follower asks.
const ASK_AFTER_TIMEOUTS: usize = 2;

#[derive(Default)]
pub(super) struct LeadersCommit {
    /// The highest commit index that a leader has told.
    pub index: u64,
    /// Ticks since a leader has told one, or was asked.
    silent_ticks: usize,
}

impl Driver {
    /// Notices the commit index in a leader's message, also if this member cannot take its entries.
    pub(super) fn notice_commit(
        &mut self,
        message: &Message,
        verdict: Result<MessageType, DropReason>,
    ) {
        let told = match verdict {
            Ok(MessageType::Append) | Err(DropReason::ApplyBacklog | DropReason::WalBacklog)
                if message.kind() == Some(MessageType::Append) =>
            {
                message.commit
            }
            Ok(MessageType::ReadIndexResponse) => message.index,
            _ => return,
        };
        if message.term >= self.raw.raft.term {
            self.leaders_commit = LeadersCommit {
                index: self.leaders_commit.index.max(told),
                silent_ticks: 0,
            };
        }
    }

    /// Asks a leader that has only sent heartbeats for a while. Call it once per tick.
    pub(super) fn ask_for_commit(&mut self) {
        if self.raw.raft.state != StateRole::Follower || self.leader().is_none() {
            return;
        }
        self.leaders_commit.silent_ticks += 1;
        if self.leaders_commit.silent_ticks >= ASK_AFTER_TIMEOUTS * self.config.election_ticks {
            self.leaders_commit.silent_ticks = 0;
            self.raw.read_index(self.reads.unused_context());
        }
    }
}
