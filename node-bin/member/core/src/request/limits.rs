//! Limits for proposals: request size and apply lag (etcd: etcdserver/v3_server.go).
//!
//! Invariant: an accepted request fits into one raft entry and one gRPC message.

use kvstore::Request;

use crate::error::{Result, ServerError};

/// Maximum number of committed but unapplied entries. If it is exceeded, proposals are rejected.
pub const MAX_APPLY_GAP: u64 = 5000;

/// Maximum number of committed but unapplied entries for [urgent](is_urgent) proposals (etcd 3.7: the feature gate
/// `PriorityRequest`).
pub const MAX_URGENT_APPLY_GAP: u64 = 2 * MAX_APPLY_GAP;

/// Allowance for gRPC message overhead on top of the request size (etcd: server/config/config.go).
const GRPC_OVERHEAD_BYTES: u64 = 512 * 1024;

/// Maximum size of a gRPC message from a client, for a given `--max-request-bytes`.
pub fn receive_max(max_request_bytes: u64) -> usize {
    usize::try_from(max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)).unwrap_or(usize::MAX)
}

/// Whether a request frees resources or protects the cluster, and so must be admitted even when others are rejected.
pub fn is_urgent(request: &Request) -> bool {
    matches!(
        request,
        Request::LeaseRevoke(_)
            | Request::LeaseCheckpoint(_)
            | Request::Compaction(_)
            | Request::Alarm(_)
    )
}

/// Like [`may_propose`], but for an urgent request.
pub(crate) fn check_urgent_proposal(
    encoded_len: usize,
    max_request_bytes: u64,
    committed: u64,
    applied: u64,
) -> Result<()> {
    let committed = committed.saturating_sub(MAX_URGENT_APPLY_GAP - MAX_APPLY_GAP);
    may_propose(encoded_len, max_request_bytes, committed, applied)
}

/// Checks whether a request of this size may be proposed now.
pub fn may_propose(
    encoded_len: usize,
    max_request_bytes: u64,
    committed: u64,
    applied: u64,
) -> Result<()> {
    if committed > applied.saturating_add(MAX_APPLY_GAP) {
        return Err(ServerError::TooManyRequests);
    }
    if encoded_len as u64 > max_request_bytes {
        return Err(ServerError::RequestTooLarge);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_are_inclusive() {
        assert_eq!(may_propose(100, 100, 5000, 0), Ok(()));
        assert_eq!(
            may_propose(101, 100, 0, 0),
            Err(ServerError::RequestTooLarge)
        );
        assert_eq!(
            may_propose(1, 100, 5001, 0),
            Err(ServerError::TooManyRequests)
        );
        assert_eq!(may_propose(1, 100, 3, 7), Ok(()));
        assert_eq!(check_urgent_proposal(1, 100, 10_007, 7), Ok(()));
        assert_eq!(
            check_urgent_proposal(1, 100, 10_008, 7),
            Err(ServerError::TooManyRequests)
        );
        assert_eq!(receive_max(1_572_864), 2 * 1024 * 1024);
        assert_eq!(receive_max(u64::MAX), usize::MAX);
    }
}
