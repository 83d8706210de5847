//! Why a member did not do what was asked of it. The texts are etcd's, because clients tell errors apart by them.

use kvstore::{ApplyError, Response};
use raft_node::Trouble;

/// The result of a request to the running member.
pub type Result<T, E = MemberError> = std::result::Result<T, E>;

/// What the proposer of an entry receives once the entry is applied. A configuration change has an empty response.
pub type ProposalResult = Result<Response>;

/// Why a request to the running member failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The state machine refused the request, or would refuse it.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// Too few members were ever started for a safe membership change.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStartedMembers,
    /// The learner's log is too far behind the leader's.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The request exceeds `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// Too many committed entries are not applied yet.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The disk of this member is full. etcd has no such error: its server ends.
    #[error("etcdserver: {}", Trouble::DiskFull)]
    DiskFull,
    /// There is no leader.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// Only the leader can handle the request.
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The leader changed during the request.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// The member is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The request timed out.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The request timed out, and the leader was lost meanwhile.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutDueToLeaderFail,
    /// The request timed out, and members were unreachable.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutDueToConnectionLost,
    /// The request timed out while this member applied entries.
    #[error("etcdserver: request timed out, waiting for the applied index took too long")]
    TimeoutWaitAppliedIndex,
    /// The leadership transfer timed out.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    TimeoutLeaderTransfer,
    /// Too few members are connected for a safe membership change.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The member cannot become leader.
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    /// Any other error, with its own text.
    #[error("{0}")]
    Other(String),
}

/// Why a request has failed, with the causes that the exhaustive [`MemberError`] has only as texts.
///
/// The server decides by this type. A released function converts it, and has a twin `try_…` that does not.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// This member has a trouble. Another one may serve the request.
    #[error("etcdserver: {0}")]
    Unwell(Trouble),
    /// A request to another member got no usable answer. Another URL or leader may give one.
    #[error("{0}")]
    Unanswered(String),
    /// Any other cause.
    #[error(transparent)]
    Member(#[from] MemberError),
}

impl From<ApplyError> for CallError {
    fn from(error: ApplyError) -> Self {
        CallError::Member(error.into())
    }
}

impl From<CallError> for MemberError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Unwell(trouble) => trouble.into(),
            CallError::Unanswered(text) => MemberError::Other(text),
            CallError::Member(error) => error,
        }
    }
}

impl MemberError {
    /// Whether a [`Trouble`] of this member is the cause, so that another member may serve the request.
    pub fn is_trouble(&self) -> bool {
        matches!(self.clone().into_typed(), CallError::Unwell(_))
    }

    /// Restores the type of a trouble, for an error that comes in through the released API.
    #[doc(hidden)]
    pub fn into_typed(self) -> CallError {
        if !matches!(self, MemberError::DiskFull | MemberError::Other(_)) {
            return CallError::Member(self);
        }
        let is_it = |trouble: &&Trouble| MemberError::from(**trouble) == self;
        match Trouble::ALL.iter().find(is_it) {
            Some(trouble) => CallError::Unwell(*trouble),
            None => CallError::Member(self),
        }
    }
}

impl From<Trouble> for MemberError {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::DiskFull => MemberError::DiskFull,
            // A new variant would break the `match` of a caller.
            other => MemberError::Other(format!("etcdserver: {other}")),
        }
    }
}
