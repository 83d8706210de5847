//! Errors returned by the running member. The messages match etcd's, because clients use them to tell errors apart.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

mod compat;

use kvstore::{ApplyError, Response};
use raft_node::Fault;

/// The result of a request to the running member.
pub type Result<T, E = MemberError> = std::result::Result<T, E>;

/// What the proposer of an entry receives once the entry is applied. A configuration change has an empty response.
pub type ProposalResult = Result<Response>;

/// Why a request to the running member failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The state machine rejected the request, or would reject it.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// Too few members have started for the membership change to be safe.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStartedMembers,
    /// The learner's log is too far behind the leader's.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The request exceeds `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// Too many committed entries are waiting to be applied.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// This member's disk is full. etcd has no such error, because it exits instead.
    #[error("etcdserver: {}", Fault::DiskFull)]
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
    /// The request timed out, and the leader was lost while it was in flight.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutDueToLeaderFail,
    /// The request timed out, and members were unreachable.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutDueToConnectionLost,
    /// The request timed out while waiting for this member to apply entries.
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
    /// Any other error, with its message.
    #[error("{0}")]
    Other(String),
}

/// Why a request failed. [`MemberError`] is exhaustive and cannot gain variants, so it carries some causes only as
/// text. This type has a variant for each of those causes.
///
/// The server uses this type internally to decide how to handle an error. Converting it to `MemberError` loses the
/// type of those causes, so the server does that only for an error that it logs or sends to another member.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// This member is unhealthy. Another member may be able to serve the request.
    #[error("etcdserver: {0}")]
    Unhealthy(Fault),
    /// A request to another member got no usable response. Retrying with another URL or leader may succeed.
    #[error("{0}")]
    NoResponse(String),
    /// Any other cause.
    #[error(transparent)]
    Member(#[from] MemberError),
}

impl From<ApplyError> for RequestError {
    fn from(error: ApplyError) -> Self {
        RequestError::Member(error.into())
    }
}

impl From<RequestError> for MemberError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Unhealthy(fault) => fault.into(),
            RequestError::NoResponse(text) => MemberError::Other(text),
            RequestError::Member(error) => error,
        }
    }
}

impl From<Fault> for MemberError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::DiskFull => MemberError::DiskFull,
            // Adding a variant would break exhaustive matches in downstream code.
            other => MemberError::Other(format!("etcdserver: {other}")),
        }
    }
}
