//! Carries the `commit_term` of raft-rs in vote requests and responses.
//!
//! The field lets a member advance its commit index while there is no leader. Without it, a learner may never find out
//! that its promotion was committed, and a cluster that needs it as a candidate cannot elect a leader.
//!
//! etcd's format has no such field, so it is stored in `reject_hint`, which etcd and raft-rs use only in append
//! responses. Unlike wrapping, this needs no negotiation: a receiver that is unaware of it sees an ordinary vote.

use super::{Message, MessageType};

/// The bits of `reject_hint` that hold the term.
const TERM_MASK: u64 = (1 << 48) - 1;
/// The remaining bits, which distinguish a commit term from a value that the application has set. The result must stay
/// below 2^62, because `raft-node` drops messages with larger numbers.
const TAG: u64 = 0x0c71 << 48;

/// Stores `commit_term` in a vote whose `reject_hint` is unused. Leaves any other message unchanged.
#[inline]
pub(super) fn store(message: &mut Message, commit_term: u64) {
    if (1..=TERM_MASK).contains(&commit_term) && is_vote(message) && message.reject_hint == 0 {
        message.reject_hint = TAG | commit_term;
    }
}

/// Removes and returns the stored commit term, or 0 if there is none.
#[inline]
pub(super) fn take(message: &mut Message) -> u64 {
    if message.reject_hint & !TERM_MASK == TAG && is_vote(message) {
        std::mem::take(&mut message.reject_hint) & TERM_MASK
    } else {
        0
    }
}

/// Whether the message is a vote or pre-vote request, or a response to one.
pub(super) fn is_vote(message: &Message) -> bool {
    use MessageType::{RequestPreVote, RequestPreVoteResponse, RequestVote, RequestVoteResponse};
    matches!(
        message.kind(),
        Some(RequestVote | RequestVoteResponse | RequestPreVote | RequestPreVoteResponse)
    )
}

/// The field as raft-rs encodes it.
#[derive(prost::Message)]
pub(super) struct CommitTermField {
    #[prost(uint64, tag = "15")]
    pub(super) term: u64,
}
