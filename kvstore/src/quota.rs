//! The space quota and the cost of requests.
//!
//! Each member enforces its own quota. If a request exceeds it, the member still executes the request, and proposes
//! the replicated NOSPACE alarm, which rejects later ones (etcd: server/storage/quota.go).

use crate::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};

/// The default quota in bytes.
pub const DEFAULT_QUOTA_BYTES: u64 = 2 * 1024 * 1024 * 1024;
/// Assumed size of a key's metadata in bytes.
const KEY_OVERHEAD: u64 = 256;
/// Assumed size of a lease in bytes.
pub const LEASE_COST: u64 = 64;

/// A limit on the size of the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    limit: Option<u64>,
}

impl Quota {
    /// Creates a quota from the value of `--quota-backend-bytes`. 0 selects the default, and a negative value disables
    /// it.
    pub fn new(bytes: i64) -> Self {
        Quota {
            limit: match bytes {
                ..0 => None,
                0 => Some(DEFAULT_QUOTA_BYTES),
                _ => Some(bytes as u64),
            },
        }
    }

    /// Returns the limit in bytes, or `None` if there is none.
    pub fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// Returns whether a request of this cost fits within the quota when `used` bytes are in use. A request with zero
    /// cost always fits.
    pub fn has_room(&self, used: u64, cost: u64) -> bool {
        cost == 0
            || self
                .limit
                .is_none_or(|limit| used.saturating_add(cost) < limit)
    }
}

/// Returns the cost of a put in bytes.
pub fn cost_of_put(put: &PutRequest) -> u64 {
    KEY_OVERHEAD + (put.key.len() + put.value.len()) as u64
}

/// Returns the cost of a transaction in bytes, which is the cost of its more expensive branch.
pub fn cost_of_txn(txn: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Request::RequestPut(put)) => cost_of_put(put),
                Some(Request::RequestTxn(txn)) => cost_of_txn(txn),
                _ => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::etcdserverpb::RangeRequest;

    fn put(value_len: usize) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: "k".into(),
                value: vec![0; value_len].into(),
                ..Default::default()
            })),
        }
    }

    #[test]
    fn a_transaction_costs_its_more_expensive_branch() {
        let nested = RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                failure: vec![put(1000)],
                ..Default::default()
            })),
        };
        let range = RequestOp {
            request: Some(Request::RequestRange(RangeRequest::default())),
        };
        let txn = TxnRequest {
            success: vec![put(10), put(20)],
            failure: vec![range.clone(), nested],
            ..Default::default()
        };
        assert_eq!(cost_of_txn(&txn), 257 + 1000);
        let reads = TxnRequest {
            success: vec![range],
            ..Default::default()
        };
        assert_eq!(cost_of_txn(&reads), 0);
    }

    #[test]
    fn the_quota_limits_the_size_after_a_write() {
        assert_eq!(Quota::new(0).limit(), Some(DEFAULT_QUOTA_BYTES));
        assert!(Quota::new(-1).has_room(u64::MAX, 1));
        let quota = Quota::new(1000);
        assert!(quota.has_room(742, 257));
        assert!(!quota.has_room(743, 257));
        assert!(quota.has_room(5000, 0));
    }
}
