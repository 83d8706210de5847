//! Compatibility with the way etcd up to 3.6 applies transactions that contain range requests.
//!
//! In those versions, a member that did not receive the transaction from the client strips the ranges from both
//! branches before applying it, because it has no client waiting for the result. It therefore performs the writes even
//! if a range would fail, for example because of a compacted revision or a missing permission. The member that did
//! receive the transaction rejects it, and its state diverges from then on.
//!
//! To stay consistent, this store always behaves like the members that did not receive the transaction. Ranges in
//! nested transactions are not stripped, so all members check them. From 3.7, every member checks every range (etcd:
//! etcdserver/server.go, `removeNeedlessRangeReqs`).

use crate::{
    error::ApplyError,
    mvcc::is_read_only,
    pb::etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
    version::Version,
};

/// The first cluster version in which every member validates a transaction's range requests instead of stripping them.
const RANGES_CHECKED_SINCE: Version = Version::new(3, 7, 0);

/// Returns a copy of `txn` without its range requests, if one of them may have caused the error `rejection`. Returns
/// `None` if the transaction has no ranges or is read-only, or if all members check all ranges at this cluster version.
pub(super) fn without_ranges(
    txn: &TxnRequest,
    rejection: &ApplyError,
    cluster_version: Option<Version>,
) -> Option<TxnRequest> {
    // These errors are raised before anything has been modified.
    let may_be_caused_by_range = matches!(
        rejection,
        ApplyError::Compacted
            | ApplyError::FutureRevision
            | ApplyError::PermissionDenied
            | ApplyError::AuthOldRevision
            | ApplyError::UserEmpty
    );
    let ranges_are_checked = cluster_version.is_some_and(|version| version >= RANGES_CHECKED_SINCE);
    let is_range = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    let mut ops = txn.success.iter().chain(&txn.failure);
    if !may_be_caused_by_range || ranges_are_checked || is_read_only(txn) || !ops.any(is_range) {
        return None;
    }
    let strip_ranges = |ops: &[RequestOp]| ops.iter().filter(|op| !is_range(op)).cloned().collect();
    Some(TxnRequest {
        compare: txn.compare.clone(),
        success: strip_ranges(&txn.success),
        failure: strip_ranges(&txn.failure),
    })
}
