//! Fences, which tie a forwarded proposal to the term of the leader that it was sent to.
//!
//! A fenced proposal can only become an entry of that term. Once its origin has applied an entry of a later term, it can
//! therefore fail the proposal without waiting for a timeout. Without a fence, a deposed leader may still pass the
//! proposal on to its successor, where it would overwrite the client's later writes.
//!
//! Fences use fields that etcd and older releases ignore in these messages:
//!
//! | Message | Field | Meaning |
//! |---|---|---|
//! | Heartbeat | `log_term` | The leader of this term honours fences. |
//! | Proposal | `log_term`, `index` | The fence's term and token. |
//! | Response to a transfer announcement | `log_term` | The follower has lifted the fence with this token. |
//!
//! Invariants:
//!
//! * A proposal that failed with `LeaderLost` is never committed.
//! * A follower never uses a fence again after it has lifted it.
//!
//! The first invariant assumes that the old leader is not restarted as etcd or an older release while a proposal is in
//! transit.

use raft::{Raft, eraftpb};
use transport_core::{MemberId, priority_queue::TRANSFER_ANNOUNCEMENT, raftpb::Message};

use crate::log::Log;

/// The condition under which a forwarded proposal may be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fence {
    pub term: u64,
    /// Distinguishes a follower's fences within one term. It needs a new one after a restart or a failed transfer.
    pub token: u64,
}

impl Fence {
    /// Returns a proposal's fence, if it has one.
    pub(super) fn from_proposal(proposal: &Message) -> Option<Fence> {
        (proposal.log_term != 0).then_some(Fence {
            term: proposal.log_term,
            token: proposal.index,
        })
    }

    pub(super) fn add_to(self, proposal: &mut eraftpb::Message) {
        proposal.log_term = self.term;
        proposal.index = self.token;
    }

    pub(super) fn remove_from(proposal: &mut Message) {
        proposal.log_term = 0;
        proposal.index = 0;
    }

    /// Returns the fence that a response to a transfer announcement lifts.
    pub(super) fn lifted_by(response: &Message) -> Fence {
        Fence {
            term: response.term,
            token: response.log_term,
        }
    }

    /// Lifts this fence in the response to the announcement that raft has just handled. Raft sends no heartbeat response if
    /// the successor's vote request has overtaken the announcement, so this adds one in that case.
    pub(super) fn lift(self, raft: &mut Raft<Log>, leader: MemberId) {
        if raft.term > self.term {
            let mut response = eraftpb::Message::default();
            response.set_msg_type(eraftpb::MessageType::MsgHeartbeatResponse);
            response.from = raft.id;
            response.to = leader.0;
            response.term = self.term;
            response.context = TRANSFER_ANNOUNCEMENT.into();
            raft.msgs.push(response);
        }
        if let Some(response) = raft.msgs.last_mut()
            && response.context == TRANSFER_ANNOUNCEMENT
        {
            response.log_term = self.token;
        }
    }
}

/// Tells the recipient of a heartbeat that this leader honours fences.
pub(super) fn advertise(heartbeat: &mut Message) {
    heartbeat.log_term = heartbeat.term;
}

/// Returns whether the sender of a heartbeat honours fences.
pub(super) fn is_advertised(heartbeat: &Message) -> bool {
    heartbeat.log_term == heartbeat.term
}

#[cfg(test)]
mod tests;
