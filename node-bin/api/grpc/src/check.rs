//! Stateless validation of KV requests (etcd: v3rpc/key.go).
//!
//! Invariant: whichever branches it takes, a valid transaction writes each key at most once. It never deletes a key and
//! then puts it with `ignore_value` or `ignore_lease`, and every member's protobuf decoder can read it. Members rely on
//! these properties when they apply the transaction.

mod duplicate_keys;
mod op_count;

use kvstore::{
    ApplyError, KeyInterval, is_valid_sort,
    pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
};

pub use self::op_count::encoded_txn;

/// Validates a range request.
#[inline]
pub fn range(request: &RangeRequest) -> Result<(), ApplyError> {
    if request.key.is_empty() {
        return Err(ApplyError::EmptyKey);
    }
    if is_valid_sort(request) {
        Ok(())
    } else {
        Err(ApplyError::InvalidSortOption)
    }
}

/// Validates a put request.
#[inline]
pub fn put(request: &PutRequest) -> Result<(), ApplyError> {
    if request.key.is_empty() {
        return Err(ApplyError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(ApplyError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(ApplyError::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
#[inline]
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), ApplyError> {
    if request.key.is_empty() {
        Err(ApplyError::EmptyKey)
    } else {
        Ok(())
    }
}

/// Maximum nesting depth of transactions, including the outermost. Protobuf decoders commonly allow 100 levels of
/// nested messages, and the log entry for a transaction of this depth has 99 levels.
pub const MAX_NESTING: usize = 48;

/// Validates a transaction and everything in it. `ops_max` is the value of `--max-txn-ops`.
pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), ApplyError> {
    check_structure(request, ops_max, MAX_NESTING)?;
    for branch in [&request.success, &request.failure] {
        duplicate_keys::check(branch)?;
        check_puts_after_open_deletes(branch, None)?;
    }
    Ok(())
}

/// Validates the number of operations and each individual operation. The operations at each level count against the
/// limit for the transactions nested in it.
fn check_structure(
    request: &TxnRequest,
    ops_max: usize,
    depth_max: usize,
) -> Result<(), ApplyError> {
    let Some(remaining_depth) = depth_max.checked_sub(1) else {
        return Err(ApplyError::TooManyOps);
    };
    let ops = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let Some(remaining_ops) = ops_max.checked_sub(ops) else {
        return Err(ApplyError::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ApplyError::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => {
                check_structure(request, remaining_ops, remaining_depth)?
            }
            None => return Err(ApplyError::KeyNotFound),
        }
    }
    Ok(())
}

/// Rejects a put with `ignore_value` or `ignore_lease` if an earlier deletion of an open-ended range covers its key.
/// Both `ops` and the transactions nested in it are checked. Upstream etcd accepts such requests and then crashes when
/// it applies them.
///
/// `deleted_from` is the lowest start key of any open-ended range deleted before `ops`. Returns the lowest such key
/// after `ops`.
fn check_puts_after_open_deletes<'a>(
    ops: &'a [RequestOp],
    deleted_from: Option<&'a [u8]>,
) -> Result<Option<&'a [u8]>, ApplyError> {
    let lower = |a: Option<&'a [u8]>, b: Option<&'a [u8]>| a.into_iter().chain(b).min();
    let mut lowest_deleted = deleted_from;
    for op in ops {
        match &op.request {
            Some(Request::RequestDeleteRange(request)) => {
                let deleted = KeyInterval::new(&request.key, &request.range_end);
                if let KeyInterval::From(key) = deleted {
                    lowest_deleted = lower(lowest_deleted, Some(key));
                }
            }
            Some(Request::RequestPut(put)) => {
                let needs_existing_key = put.ignore_value || put.ignore_lease;
                if needs_existing_key && lowest_deleted.is_some_and(|start| start <= &put.key[..]) {
                    return Err(ApplyError::DuplicateKey);
                }
            }
            Some(Request::RequestTxn(inner)) => {
                let success = check_puts_after_open_deletes(&inner.success, lowest_deleted)?;
                lowest_deleted = lower(
                    success,
                    check_puts_after_open_deletes(&inner.failure, lowest_deleted)?,
                );
            }
            Some(Request::RequestRange(_)) | None => {}
        }
    }
    Ok(lowest_deleted)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvstore::pb::etcdserverpb::Compare;

    use super::*;

    fn put_op(key: &'static str) -> RequestOp {
        let request = PutRequest {
            key: key.into(),
            ..Default::default()
        };
        RequestOp {
            request: Some(Request::RequestPut(request)),
        }
    }

    fn delete_op(key: &'static str, range_end: &'static [u8]) -> RequestOp {
        let request = DeleteRangeRequest {
            key: key.into(),
            range_end: Bytes::from_static(range_end),
            prev_kv: false,
        };
        RequestOp {
            request: Some(Request::RequestDeleteRange(request)),
        }
    }

    fn txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestTxn(TxnRequest {
                compare: vec![],
                success,
                failure,
            })),
        }
    }

    fn check_ops(success: Vec<RequestOp>) -> Result<(), ApplyError> {
        txn(
            &TxnRequest {
                success,
                ..Default::default()
            },
            128,
        )
    }

    #[test]
    fn invalid_range_put_and_delete_requests_are_rejected() {
        assert_eq!(range(&RangeRequest::default()), Err(ApplyError::EmptyKey));
        let invalid_sort = RangeRequest {
            key: "k".into(),
            sort_target: 9,
            ..Default::default()
        };
        assert_eq!(range(&invalid_sort), Err(ApplyError::InvalidSortOption));
        assert_eq!(put(&PutRequest::default()), Err(ApplyError::EmptyKey));
        let with_ignored_value = PutRequest {
            key: "k".into(),
            value: "v".into(),
            ignore_value: true,
            ..Default::default()
        };
        assert_eq!(put(&with_ignored_value), Err(ApplyError::ValueProvided));
        let with_ignored_lease = PutRequest {
            key: "k".into(),
            lease: 1,
            ignore_lease: true,
            ..Default::default()
        };
        assert_eq!(put(&with_ignored_lease), Err(ApplyError::LeaseProvided));
        assert_eq!(
            delete_range(&DeleteRangeRequest::default()),
            Err(ApplyError::EmptyKey)
        );
    }

    #[test]
    fn each_branch_writes_a_key_at_most_once() {
        let duplicate = Err(ApplyError::DuplicateKey);
        let cases = [
            (vec![put_op("a"), put_op("b")], Ok(())),
            (vec![put_op("a"), put_op("a")], duplicate.clone()),
            (vec![delete_op("a", b"c"), delete_op("b", b"d")], Ok(())),
            (vec![put_op("a"), delete_op("a", b"")], duplicate.clone()),
            (vec![put_op("ab"), delete_op("a", b"")], Ok(())),
            (vec![put_op("b"), delete_op("a", b"c")], duplicate.clone()),
            (vec![put_op("c"), delete_op("a", b"c")], Ok(())),
            (vec![put_op("b"), delete_op("c", b"a")], Ok(())),
            // etcd does not detect this overlap either.
            (vec![put_op("b"), delete_op("a", b"\0")], Ok(())),
            (vec![txn_op(vec![put_op("a")], vec![put_op("a")])], Ok(())),
            (
                vec![put_op("a"), txn_op(vec![put_op("a")], vec![])],
                duplicate.clone(),
            ),
            (
                vec![
                    txn_op(vec![put_op("a")], vec![]),
                    txn_op(vec![], vec![put_op("a")]),
                ],
                duplicate.clone(),
            ),
            (
                vec![delete_op("a", b"z"), txn_op(vec![], vec![put_op("b")])],
                duplicate.clone(),
            ),
            (
                vec![put_op("b"), txn_op(vec![delete_op("a", b"z")], vec![])],
                duplicate.clone(),
            ),
            (
                vec![
                    txn_op(vec![delete_op("a", b"z")], vec![]),
                    txn_op(vec![put_op("b")], vec![]),
                ],
                duplicate.clone(),
            ),
            (
                vec![txn_op(
                    vec![txn_op(vec![put_op("a"), put_op("a")], vec![])],
                    vec![],
                )],
                duplicate,
            ),
        ];
        for (ops, result) in cases {
            assert_eq!(check_ops(ops.clone()), result, "{ops:?}");
        }
        let in_failure_branch = TxnRequest {
            failure: vec![put_op("a"), put_op("a")],
            ..Default::default()
        };
        assert_eq!(txn(&in_failure_branch, 128), Err(ApplyError::DuplicateKey));
    }

    #[test]
    fn an_ignore_value_or_ignore_lease_put_after_a_from_key_delete_is_rejected() {
        let ignoring_put = |key: &'static str, ignore_value: bool| {
            let request = PutRequest {
                key: key.into(),
                ignore_value,
                ignore_lease: !ignore_value,
                ..Default::default()
            };
            RequestOp {
                request: Some(Request::RequestPut(request)),
            }
        };
        let delete_from_b = || delete_op("b", b"\0");
        let rejected = Err(ApplyError::DuplicateKey);
        let cases = [
            (
                vec![delete_from_b(), ignoring_put("b", true)],
                rejected.clone(),
            ),
            (
                vec![delete_from_b(), ignoring_put("c", false)],
                rejected.clone(),
            ),
            (vec![delete_from_b(), ignoring_put("a", true)], Ok(())),
            (vec![delete_from_b(), put_op("c")], Ok(())),
            (vec![ignoring_put("c", true), delete_from_b()], Ok(())),
            (
                vec![
                    delete_from_b(),
                    delete_op("x", b"\0"),
                    ignoring_put("c", true),
                ],
                rejected.clone(),
            ),
            (
                vec![
                    txn_op(vec![], vec![delete_from_b()]),
                    ignoring_put("c", true),
                ],
                rejected.clone(),
            ),
            (
                vec![
                    delete_from_b(),
                    txn_op(vec![txn_op(vec![], vec![ignoring_put("c", true)])], vec![]),
                ],
                rejected.clone(),
            ),
            // Only one of the two lists is executed.
            (
                vec![txn_op(vec![delete_from_b()], vec![ignoring_put("c", true)])],
                Ok(()),
            ),
            (
                vec![txn_op(
                    vec![delete_from_b(), ignoring_put("c", true)],
                    vec![],
                )],
                rejected,
            ),
        ];
        for (ops, result) in cases {
            assert_eq!(check_ops(ops.clone()), result, "{ops:?}");
        }
    }

    #[test]
    fn the_depth_of_nested_transactions_is_limited() {
        let nested =
            |depth: usize| (1..depth).fold(vec![put_op("a")], |ops, _| vec![txn_op(ops, vec![])]);
        assert_eq!(check_ops(nested(MAX_NESTING)), Ok(()));
        assert_eq!(
            check_ops(nested(MAX_NESTING + 1)),
            Err(ApplyError::TooManyOps)
        );
        let deepest = kvstore::pb::etcdserverpb::InternalRaftRequest {
            txn: Some(TxnRequest {
                success: nested(MAX_NESTING),
                ..Default::default()
            }),
            ..Default::default()
        };
        let data = prost::Message::encode_to_vec(&deepest);
        let decoded: Result<kvstore::pb::etcdserverpb::InternalRaftRequest, _> =
            prost::Message::decode(&data[..]);
        assert_eq!(decoded, Ok(deepest));
    }

    #[test]
    fn nested_transactions_share_the_limit_of_operations() {
        let nested = |ops: usize| vec![txn_op(vec![put_op("a"); ops], vec![])];
        let check_with_limit = |success, max| {
            check_structure(
                &TxnRequest {
                    success,
                    ..Default::default()
                },
                max,
                MAX_NESTING,
            )
        };
        assert_eq!(check_with_limit(nested(2), 3), Ok(()));
        assert_eq!(check_with_limit(nested(3), 3), Err(ApplyError::TooManyOps));
        let compare = vec![
            Compare {
                key: "k".into(),
                ..Default::default()
            };
            4
        ];
        assert_eq!(
            txn(
                &TxnRequest {
                    compare,
                    ..Default::default()
                },
                3
            ),
            Err(ApplyError::TooManyOps)
        );
        assert_eq!(
            txn(
                &TxnRequest {
                    compare: vec![Compare::default()],
                    ..Default::default()
                },
                3
            ),
            Err(ApplyError::EmptyKey)
        );
        assert_eq!(
            check_ops(vec![RequestOp::default()]),
            Err(ApplyError::KeyNotFound)
        );
        assert_eq!(check_ops(vec![]), Ok(()));
    }
}
