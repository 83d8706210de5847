//! Determines how leader and term changes affect an in-flight snapshot.

use transport_core::MemberId;

/// The latest values passed to [`set_leader`](crate::Transport::set_leader). The term is 0 until the first call.
#[derive(Clone, Copy, Default)]
pub(crate) struct KnownLeader {
    pub(crate) term: u64,
    pub(crate) id: Option<MemberId>,
}

/// The current role of a snapshot's sender.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderRole {
    /// The sender is the leader in this term.
    Leader(u64),
    /// There is no leader, so the sender may be re-elected.
    AwaitingElection,
    /// Another member is the leader.
    Replaced,
}

impl KnownLeader {
    /// Returns the current role of a member that was the leader in `term`.
    pub(crate) fn role_of(self, sender: MemberId, term: u64) -> SenderRole {
        match self.id {
            _ if self.term < term.max(1) => SenderRole::Leader(term),
            Some(id) if id == sender => SenderRole::Leader(self.term),
            Some(_) => SenderRole::Replaced,
            None => SenderRole::AwaitingElection,
        }
    }
}
