//! Errors returned by [`Node`](crate::Node).

use transport_core::MemberId;

use crate::Fault;

/// The reason why a proposal returned no result. Each variant states whether the entry may still be applied. The
/// outcome is also unknown if the caller drops the future, for example on a timeout.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// No leader was found in time. The entry was never proposed.
    #[error("no leader")]
    NoLeader,
    /// Too many entries, bytes or proposals are in progress. The entry was never proposed.
    #[error("too many requests")]
    TooManyRequests,
    /// The type of the configuration change is unknown. It was never proposed.
    #[error("unknown kind of configuration change: {0}")]
    InvalidConfChange(i32),
    /// This member's disk is full. The entry may still be applied.
    #[error("{}", Fault::DiskFull)]
    DiskFull,
    /// This member is [behind](crate::Health::Behind) for a reason other than a full disk. The entry may still be
    /// applied.
    #[error("{0}")]
    Behind(Fault),
    /// Another configuration change has not been applied yet. This one was never proposed.
    #[error("another configuration change is in progress")]
    ConfChangePending,
    /// The configuration change would remove the last voter. It was never proposed.
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// This member is not the leader in the requested term. The entry was never proposed.
    #[error("this member is no longer the leader of the requested term")]
    TermOver,
    /// A new leader has replaced the entry. It will never be applied.
    #[error("the proposal was overwritten by a new leader's entry")]
    Superseded,
    /// The entry was forwarded to a leader that has since been replaced. It was not committed, and never will be.
    #[error("the leader was lost after the proposal was forwarded to it")]
    LeaderLost,
    /// This member was removed from the cluster. The entry was never proposed.
    #[error("this member was removed from the cluster")]
    Removed,
    /// Another proposal with the same request ID is in progress. This one was never proposed.
    #[error("request id {0:x} is in use")]
    DuplicateId(u64),
    /// The node stopped. The entry may still be applied.
    #[error("the node is stopped")]
    Stopped,
    /// The entry was forwarded to a leader that has since been replaced, and had no result within the
    /// [request timeout](crate::NodeConfig::request_timeout). It may still be applied, because a leader that runs etcd
    /// or is transferring leadership can pass it on to its successor.
    #[error("the proposal timed out after a leader change")]
    Timeout,
}

impl From<Fault> for ProposeError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::DiskFull => ProposeError::DiskFull,
            other => ProposeError::Behind(other),
        }
    }
}

/// An error from [`change_members`](crate::Node::change_members). `R` is the state machine's response type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError<R> {
    /// The change was committed, but the state machine rejected it with this response, so it has no effect.
    #[error("the state machine rejected the membership change")]
    Refused(R),
    /// The proposal failed without a response from the state machine.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The reason why a linearizable read failed. It is safe to retry the read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// No leader confirmed an index in time.
    #[error("no leader confirmed the read in time")]
    Timeout,
    /// This member is [behind](crate::Health::Behind).
    #[error("{0}")]
    Behind(Fault),
    /// Too many reads are waiting.
    #[error("too many requests")]
    TooManyRequests,
    /// The node stopped.
    #[error("the node is stopped")]
    Stopped,
}

/// The reason why a message was rejected. `Ok` only means that the message was queued; validation may still drop it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StepError {
    /// The sender was removed from the cluster.
    #[error("sender {0} was removed from the cluster")]
    Removed(MemberId),
    /// The message is addressed to another member.
    #[error("message is addressed to member {0}")]
    NotForUs(MemberId),
    /// The inbox is full. Only [`try_step`](crate::Node::try_step) and [`step_now`](crate::Node::step_now) return
    /// this.
    #[error("the queue of incoming Raft messages is full")]
    Full,
    /// The node stopped.
    #[error("the node is stopped")]
    Stopped,
}

/// The reason why a leadership transfer did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This member is not the leader.
    #[error("not leader")]
    NotLeader,
    /// The target is not a voter.
    #[error("bad leader transferee {0}")]
    NotVoter(MemberId),
    /// The node stopped.
    #[error("the node is stopped")]
    Stopped,
}

/// The state machine failed to take or install a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("{action}: {reason}")]
pub struct SnapshotError {
    /// The operation that failed, and what it was operating on.
    pub action: String,
    /// What went wrong.
    pub reason: String,
}

impl SnapshotError {
    /// Creates an error from the failed operation and the reason.
    pub fn new(action: impl Into<String>, reason: impl ToString) -> Self {
        SnapshotError {
            action: action.into(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn unsupported(action: &str) -> Self {
        SnapshotError::new(action, "this state machine does not support snapshots")
    }
}
