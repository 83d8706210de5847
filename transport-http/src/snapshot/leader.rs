//! What the leader and the term mean for a snapshot on its way.

use transport_core::MemberId;

/// The last arguments of [`set_leader`](crate::Transport::set_leader). Term 0 without a call.
#[derive(Clone, Copy, Default)]
pub(crate) struct KnownLeader {
    pub(crate) term: u64,
    pub(crate) id: Option<MemberId>,
}

/// What has become of the sender of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderRole {
    /// It leads in this term.
    Leads(u64),
    /// No member leads, so it may be elected again.
    Waits,
    /// Another member leads.
    Replaced,
}

impl KnownLeader {
    /// The role of a member that has led in `term`.
    pub(crate) fn role_of(self, sender: MemberId, term: u64) -> SenderRole {
        match self.id {
            _ if self.term < term.max(1) => SenderRole::Leads(term),
            Some(id) if id == sender => SenderRole::Leads(self.term),
            Some(_) => SenderRole::Replaced,
            None => SenderRole::Waits,
        }
    }
}
