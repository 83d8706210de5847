//! The error of a request to a member, with the same messages and status codes as in etcd (etcd:
//! api/v3rpc/rpctypes/error.go, v3rpc/util.go). State machine errors are defined in kvstore.
//!
//! This crate is internal to `node-bin`, except that `node-embed` re-exports [`ServerError`].
//!
//! Invariant: the messages are identical to etcd's, because clients use them to tell errors apart.

#![forbid(unsafe_code)]

use kvstore::{ApplyError, Response};
use raft_node::Fault;
use tonic::{Code, Status};

/// What the proposer of an entry receives once the entry is applied. A configuration change has an empty response.
pub type ProposalResult = Result<Response>;

/// The result of an RPC or one of its steps.
pub type Result<T, E = ServerError> = std::result::Result<T, E>;

/// An error returned by an RPC.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The state machine rejected the request, or would reject it.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// Too few members have been started for the membership change to be safe.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStartedMembers,
    /// The learner's log is too far behind the leader's.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The request is addressed to a different cluster.
    #[error("etcdserver: cluster ID mismatch")]
    ClusterIdMismatch,
    /// The request exceeds `--max-request-bytes`.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The member is overloaded, for example because too many committed entries have not been applied yet.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// This member's disk is full. etcd has no such error, because it exits instead.
    #[error("etcdserver: {}", Fault::DiskFull)]
    DiskFull,
    /// This member has a fault other than a full disk. Another member may be able to serve the request.
    #[error("etcdserver: {0}")]
    Fault(Fault),
    /// A request to another member got no usable response. Retrying with another URL or leader may succeed.
    #[error("{0}")]
    NoResponse(String),
    /// There is no leader.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// Only the leader can handle the request.
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The leader changed during the request.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// The cluster version is too low for this feature.
    #[error("etcdserver: not capable")]
    NotCapable,
    /// The member is shutting down.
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
    /// The request timed out while waiting for this member to apply committed entries.
    #[error("etcdserver: request timed out, waiting for the applied index took too long")]
    TimeoutWaitAppliedIndex,
    /// The leadership transfer timed out.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    TimeoutLeaderTransfer,
    /// Too few members are connected for the membership change to be safe.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// A learner does not serve this method.
    #[error("etcdserver: rpc not supported for learner")]
    NotSupportedForLearner,
    /// The target of a leadership transfer is not eligible to become leader.
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    /// A downgrade was requested before the cluster version was known.
    #[error("etcdserver: cluster version not found during downgrade")]
    ClusterVersionUnavailable,
    /// The client's API version is not valid UTF-8.
    #[error("etcdserver: invalid client api version")]
    InvalidClientApiVersion,
    /// The watch was canceled.
    #[error("etcdserver: watch canceled")]
    WatchCanceled,
    /// The client canceled the RPC. This error and the next two use grpc-go's messages.
    #[error("context canceled")]
    Canceled,
    /// The client's deadline passed.
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    /// An error with an explicit status code, from the gRPC protocol layer or the health service.
    #[error("{1}")]
    Grpc(Code, String),
    /// Any other error, with a custom message.
    #[error("{0}")]
    Other(String),
}

impl ServerError {
    /// The gRPC code that etcd returns for this error.
    pub fn code(&self) -> Code {
        use ServerError::*;
        match self {
            Apply(error) => Code::from_i32(error.code() as i32),
            RequestTooLarge | InvalidClientApiVersion => Code::InvalidArgument,
            LearnerNotReady
            | ClusterIdMismatch
            | NotLeader
            | NotCapable
            | NotSupportedForLearner
            | BadLeaderTransferee
            | ClusterVersionUnavailable => Code::FailedPrecondition,
            DiskFull
            | Fault(_)
            | NoLeader
            | LeaderChanged
            | Stopped
            | Timeout
            | TimeoutDueToLeaderFail
            | TimeoutDueToConnectionLost
            | TimeoutWaitAppliedIndex
            | Unhealthy => Code::Unavailable,
            WatchCanceled | Canceled => Code::Cancelled,
            DeadlineExceeded => Code::DeadlineExceeded,
            Grpc(code, _) => *code,
            // etcd's error table has more specific codes for the first two variants. However, etcd's server returns the
            // client-side versions of those errors, which carry no code, so clients see `Unknown`.
            NotEnoughStartedMembers
            | TooManyRequests
            | TimeoutLeaderTransfer
            | NoResponse(_)
            | Other(_) => Code::Unknown,
        }
    }
}

impl From<Fault> for ServerError {
    fn from(fault: Fault) -> ServerError {
        match fault {
            Fault::DiskFull => ServerError::DiskFull,
            other => ServerError::Fault(other),
        }
    }
}

impl From<ServerError> for Status {
    fn from(error: ServerError) -> Status {
        Status::new(error.code(), error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use kvstore::ApplyError;
    use tonic::{Code, Status};

    use super::ServerError::*;

    #[test]
    fn messages_and_codes_match_etcd() {
        let table = [
            (
                Apply(ApplyError::EmptyKey),
                Code::InvalidArgument,
                "etcdserver: key is not provided",
            ),
            (
                Apply(ApplyError::LeaseNotFound),
                Code::NotFound,
                "etcdserver: requested lease not found",
            ),
            (
                Apply(ApplyError::Compacted),
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            ),
            (
                Apply(ApplyError::NoSpace),
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
            ),
            (
                Apply(ApplyError::PermissionDenied),
                Code::PermissionDenied,
                "etcdserver: permission denied",
            ),
            (
                Apply(ApplyError::InvalidAuthToken),
                Code::Unauthenticated,
                "etcdserver: invalid auth token",
            ),
            (
                Apply(ApplyError::Corrupt),
                Code::DataLoss,
                "etcdserver: corrupt cluster",
            ),
            (
                Apply(ApplyError::MemberExists),
                Code::FailedPrecondition,
                "etcdserver: member ID already exist",
            ),
            (
                NotEnoughStartedMembers,
                Code::Unknown,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            (
                LearnerNotReady,
                Code::FailedPrecondition,
                "etcdserver: can only promote a learner member which is in sync with leader",
            ),
            (
                ClusterIdMismatch,
                Code::FailedPrecondition,
                "etcdserver: cluster ID mismatch",
            ),
            (
                RequestTooLarge,
                Code::InvalidArgument,
                "etcdserver: request is too large",
            ),
            (
                TooManyRequests,
                Code::Unknown,
                "etcdserver: too many requests",
            ),
            (NoLeader, Code::Unavailable, "etcdserver: no leader"),
            (NoResponse("reset".into()), Code::Unknown, "reset"),
            (
                NotLeader,
                Code::FailedPrecondition,
                "etcdserver: not leader",
            ),
            (
                LeaderChanged,
                Code::Unavailable,
                "etcdserver: leader changed",
            ),
            (
                NotCapable,
                Code::FailedPrecondition,
                "etcdserver: not capable",
            ),
            (Stopped, Code::Unavailable, "etcdserver: server stopped"),
            (Timeout, Code::Unavailable, "etcdserver: request timed out"),
            (
                TimeoutDueToLeaderFail,
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            (
                TimeoutDueToConnectionLost,
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to connection lost",
            ),
            (
                TimeoutWaitAppliedIndex,
                Code::Unavailable,
                "etcdserver: request timed out, waiting for the applied index took too long",
            ),
            (
                TimeoutLeaderTransfer,
                Code::Unknown,
                "etcdserver: request timed out, leader transfer took too long",
            ),
            (
                Unhealthy,
                Code::Unavailable,
                "etcdserver: unhealthy cluster",
            ),
            (
                NotSupportedForLearner,
                Code::FailedPrecondition,
                "etcdserver: rpc not supported for learner",
            ),
            (
                BadLeaderTransferee,
                Code::FailedPrecondition,
                "etcdserver: bad leader transferee",
            ),
            (
                ClusterVersionUnavailable,
                Code::FailedPrecondition,
                "etcdserver: cluster version not found during downgrade",
            ),
            (
                InvalidClientApiVersion,
                Code::InvalidArgument,
                "etcdserver: invalid client api version",
            ),
            (WatchCanceled, Code::Cancelled, "etcdserver: watch canceled"),
            (Canceled, Code::Cancelled, "context canceled"),
            (
                DeadlineExceeded,
                Code::DeadlineExceeded,
                "context deadline exceeded",
            ),
            (
                Grpc(Code::NotFound, "unknown service".into()),
                Code::NotFound,
                "unknown service",
            ),
            (Other("lost".into()), Code::Unknown, "lost"),
        ];
        for (error, code, message) in table {
            let status = Status::from(error);
            assert_eq!((status.code(), status.message()), (code, message));
        }
    }
}
