//! Keeps a write transaction atomic if it also reads a past revision.
//!
//! Up to 3.6, members strip the top-level ranges from a transaction before they apply it, so its writes take effect even
//! if a range fails, for example because a compaction came first. All versions do check the ranges in nested
//! transactions. The proposed entry therefore repeats the revisions in a nested guard, which the client never sees.
//!
//! Invariant: a guard fails exactly if one of the ranges in its branch would fail because of its revision.

use kvstore::{
    Response,
    pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op::Request},
};

/// Which branches of a transaction end with a guard.
#[derive(Clone, Copy)]
pub(super) struct Guards {
    on_success: bool,
    on_failure: bool,
}

impl Guards {
    /// Appends a guard to each branch that reads at an explicit revision.
    pub(super) fn add_to(txn: &mut TxnRequest) -> Guards {
        Guards {
            on_success: add_guard(&mut txn.success),
            on_failure: add_guard(&mut txn.failure),
        }
    }

    /// Removes the guard's result from the transaction's response.
    pub(super) fn remove_from(self, response: &mut Response) {
        let txn = match response {
            Response::Txn(txn) => Some(txn),
            Response::Deferred(deferred) => deferred.txn_mut(),
            _ => None,
        };
        if let Some(txn) = txn
            && (txn.succeeded && self.on_success || !txn.succeeded && self.on_failure)
        {
            txn.responses.pop();
        }
    }
}

/// Returns whether the branch needed a guard. The oldest revision may be compacted, and the newest may not exist yet.
fn add_guard(branch: &mut Vec<RequestOp>) -> bool {
    let ranges = branch.iter().filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) if range.revision != 0 => Some(range),
        _ => None,
    });
    let oldest = ranges.clone().min_by_key(|range| range.revision);
    let Some((oldest, newest)) = oldest.zip(ranges.max_by_key(|range| range.revision)) else {
        return false;
    };
    let mut success = vec![probe(oldest)];
    success.extend((newest.revision != oldest.revision).then(|| probe(newest)));
    let guard = TxnRequest {
        success,
        ..Default::default()
    };
    branch.push(RequestOp {
        request: Some(Request::RequestTxn(guard)),
    });
    true
}

/// The cheapest read at the same revision. It uses the range's first key, so it needs no other permission.
fn probe(range: &RangeRequest) -> RequestOp {
    let probe = RangeRequest {
        key: range.key.clone(),
        revision: range.revision,
        count_only: true,
        ..Default::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(probe)),
    }
}
