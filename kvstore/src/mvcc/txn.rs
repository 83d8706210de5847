//! The Put, DeleteRange and Txn operations on an open transaction.
//!
//! A transaction runs in three steps (etcd: server/etcdserver/txn/{txn,put,delete}.go). First, all comparisons are
//! evaluated against the state before the transaction. Then the chosen branches are validated, and finally they are
//! executed. Once validation has passed, the request itself can no longer cause an error.

use bytes::Bytes;

use super::{
    deferred::Reads,
    interval::KeyInterval,
    intervals::KeySet,
    range::header,
    revision::Revision,
    view::{CACHED_READ_ROWS, ReadView},
    write::WriteTxn,
};
use crate::{
    error::ApplyError,
    lease::Leases,
    pb::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
            RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
            TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
            response_op::Response,
        },
        mvccpb::KeyValue,
    },
};

/// Checks and executes a put.
pub(crate) fn put(
    txn: &mut WriteTxn<'_>,
    request: &PutRequest,
    reads: &mut Reads,
) -> Result<PutResponse, ApplyError> {
    check_lease(request, |lease| txn.leases.read().exists(lease))?;
    let existing = if ignores_value_or_lease(request) {
        txn.view().get(&request.key, txn.revision())?
    } else {
        None
    };
    let mut value = &request.value;
    let mut lease = request.lease;
    if ignores_value_or_lease(request) {
        let existing = existing.as_ref().ok_or(ApplyError::KeyNotFound)?;
        if request.ignore_value {
            value = &existing.value;
        }
        if request.ignore_lease {
            lease = existing.lease;
        }
    }
    let prev_kv = if request.prev_kv {
        read_prev_kvs(txn, &request.key, &Bytes::new(), reads)?.pop()
    } else {
        None
    };
    txn.put(&request.key, value, lease);
    Ok(PutResponse {
        header: header(txn.revision()),
        prev_kv,
    })
}

/// Executes a delete.
pub(crate) fn delete_range(
    txn: &mut WriteTxn<'_>,
    request: &DeleteRangeRequest,
    reads: &mut Reads,
) -> Result<DeleteRangeResponse, ApplyError> {
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let prev_kvs = if request.prev_kv {
        read_prev_kvs(txn, &request.key, &request.range_end, reads)?
    } else {
        Vec::new()
    };
    let deleted = txn.delete(interval) as i64;
    Ok(DeleteRangeResponse {
        header: header(txn.revision()),
        deleted,
        prev_kvs,
    })
}

/// Reads the records that the next change will replace or delete.
fn read_prev_kvs(
    txn: &WriteTxn<'_>,
    key: &Bytes,
    range_end: &Bytes,
    reads: &mut Reads,
) -> Result<Vec<KeyValue>, ApplyError> {
    let request = RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        ..Default::default()
    };
    Ok(range(txn, &request, reads)?.kvs)
}

/// Executes a range that sees the transaction's changes so far.
pub(crate) fn range(
    txn: &WriteTxn<'_>,
    request: &RangeRequest,
    reads: &mut Reads,
) -> Result<RangeResponse, ApplyError> {
    reads.range(&mut txn.view(), txn.next_revision(), request)
}

fn ignores_value_or_lease(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

fn check_lease(request: &PutRequest, exists: impl Fn(i64) -> bool) -> Result<(), ApplyError> {
    if request.lease != 0 && !exists(request.lease) {
        return Err(ApplyError::LeaseNotFound);
    }
    Ok(())
}

/// The branches that a transaction and its nested transactions take, in order of execution.
pub(crate) struct TxnPath {
    succeeded: bool,
    nested: Vec<TxnPath>,
}

impl TxnPath {
    /// Evaluates the comparisons against `view` to determine which branches run.
    pub(crate) fn evaluate(
        view: &ReadView<'_>,
        request: &TxnRequest,
    ) -> Result<TxnPath, ApplyError> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !compare_succeeds(view, compare)? {
                succeeded = false;
                break;
            }
        }
        let mut path = TxnPath {
            succeeded,
            nested: Vec::new(),
        };
        for op in path.branch(request) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                path.nested.push(TxnPath::evaluate(view, nested)?);
            }
        }
        Ok(path)
    }

    /// Returns the operations on this path in execution order, with nested transactions expanded in place.
    pub(crate) fn operations<'r>(&self, request: &'r TxnRequest) -> Vec<&'r Request> {
        let mut nested = self.nested.iter();
        let mut operations = Vec::new();
        for op in self.branch(request).iter().flat_map(|op| &op.request) {
            match op {
                Request::RequestTxn(txn) => {
                    operations.extend(
                        nested
                            .next()
                            .into_iter()
                            .flat_map(|path| path.operations(txn)),
                    );
                }
                _ => operations.push(op),
            }
        }
        operations
    }

    /// Appends whether the comparisons succeeded, for this transaction and then for each nested one.
    pub(crate) fn list_branches(&self, branches: &mut Vec<bool>) {
        branches.push(self.succeeded);
        for nested in &self.nested {
            nested.list_branches(branches);
        }
    }

    fn branch<'r>(&self, request: &'r TxnRequest) -> &'r [RequestOp] {
        if self.succeeded {
            &request.success
        } else {
            &request.failure
        }
    }

    /// Validates the chosen operations against the state before the transaction.
    ///
    /// `deleted` collects the keys that earlier operations delete. Proposers normally reject a transaction that puts
    /// and deletes the same key. Like etcd, however, they miss the conflict if the delete is open-ended (a `range_end`
    /// of one zero byte).
    fn check<'r>(
        &self,
        view: &ReadView<'_>,
        leases: &Leases,
        request: &'r TxnRequest,
        deleted: &mut KeySet<'r>,
    ) -> Result<(), ApplyError> {
        let mut nested = self.nested.iter();
        for op in self.branch(request) {
            match &op.request {
                Some(Request::RequestRange(range)) => check_range(view, range)?,
                Some(Request::RequestPut(put)) => {
                    if ignores_value_or_lease(put)
                        && (deleted.contains(&put.key)
                            || view.get(&put.key, view.current)?.is_none())
                    {
                        return Err(ApplyError::KeyNotFound);
                    }
                    // This is the order in which etcd runs the two checks. For a standalone put, the order is reversed.
                    check_lease(put, |lease| leases.exists(lease))?;
                }
                Some(Request::RequestTxn(txn)) => {
                    if let Some(path) = nested.next() {
                        path.check(view, leases, txn, deleted)?;
                    }
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    deleted.add(KeyInterval::new(&delete.key, &delete.range_end));
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Chooses a transaction's branches and validates them. Proposers call this too, because different etcd versions
/// disagree on how to apply a write transaction that contains a range at an unreadable revision.
pub(crate) fn check(
    view: &ReadView<'_>,
    leases: &Leases,
    request: &TxnRequest,
) -> Result<TxnPath, ApplyError> {
    let path = TxnPath::evaluate(view, request)?;
    path.check(view, leases, request, &mut KeySet::default())?;
    Ok(path)
}

/// Checks a range's revision. Within a transaction, only 0 means "current", and negative revisions count as compacted.
fn check_range(view: &ReadView<'_>, request: &RangeRequest) -> Result<(), ApplyError> {
    match request.revision {
        0 => Ok(()),
        revision if revision > view.current => Err(ApplyError::FutureRevision),
        revision if revision < view.compacted => Err(ApplyError::Compacted),
        _ => Ok(()),
    }
}

/// Chooses and validates the branches of a transaction that may write. An error is returned to the client.
pub(crate) fn prepare(txn: &WriteTxn<'_>, request: &TxnRequest) -> Result<TxnPath, ApplyError> {
    check(&txn.view(), &txn.leases.read(), request)
}

/// Executes a prepared transaction and returns a response with an empty header. Any error is fatal to the store,
/// because the transaction may be partly written or the store may be corrupt.
pub(crate) fn execute(
    txn: &mut WriteTxn<'_>,
    path: &TxnPath,
    request: &TxnRequest,
    reads: &mut Reads,
) -> Result<TxnResponse, ApplyError> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::with_capacity(path.branch(request).len());
    for op in path.branch(request) {
        reads.start_operation();
        let response = match &op.request {
            Some(Request::RequestRange(request)) => {
                Some(Response::ResponseRange(range(txn, request, reads)?))
            }
            Some(Request::RequestPut(request)) => {
                Some(Response::ResponsePut(put(txn, request, reads)?))
            }
            Some(Request::RequestDeleteRange(request)) => Some(Response::ResponseDeleteRange(
                delete_range(txn, request, reads)?,
            )),
            Some(Request::RequestTxn(request)) => match nested.next() {
                Some(path) => Some(Response::ResponseTxn(execute(txn, path, request, reads)?)),
                None => None,
            },
            None => None,
        };
        responses.push(ResponseOp { response });
    }
    Ok(TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded: path.succeeded,
        responses,
    })
}

/// Executes a transaction for which [`is_read_only`] holds. Any other operation gets an empty response.
pub(crate) fn txn_read_only(
    view: &mut ReadView<'_>,
    request: &TxnRequest,
    reads: &mut Reads,
) -> Result<TxnResponse, ApplyError> {
    let path = TxnPath::evaluate(view, request)?;
    for op in path.branch(request) {
        if let Some(Request::RequestRange(range)) = &op.request {
            check_range(view, range)?;
        }
    }
    let current = view.current;
    let run = |op: &RequestOp| {
        reads.start_operation();
        let response = match &op.request {
            Some(Request::RequestRange(request)) => {
                let response = reads.range(view, Revision::after(current), request)?;
                Some(Response::ResponseRange(response))
            }
            _ => None,
        };
        Ok(ResponseOp { response })
    };
    Ok(TxnResponse {
        header: header(current),
        succeeded: path.succeeded,
        responses: path
            .branch(request)
            .iter()
            .map(run)
            .collect::<Result<_, ApplyError>>()?,
    })
}

/// Returns whether a transaction consists only of ranges, and so does not need to go through the raft log. A nested
/// transaction always counts as a write (etcd: txn.go, `IsTxnReadonly`).
pub fn is_read_only(request: &TxnRequest) -> bool {
    let is_range = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    request.success.iter().all(is_range) && request.failure.iter().all(is_range)
}

/// Returns whether `compare` holds for every key in its range. A missing key is treated as having all fields zero,
/// except that value comparisons always fail for it.
fn compare_succeeds(view: &ReadView<'_>, compare: &Compare) -> Result<bool, ApplyError> {
    let interval = KeyInterval::new(&compare.key, &compare.range_end);
    let target = CompareTarget::try_from(compare.target);
    let mut is_empty = true;
    let mut succeeds = true;
    // The index has every field but the value and the lease ID, so most comparisons read no row.
    let mut undecided = Vec::new();
    view.for_each_head(interval, |head| {
        is_empty = false;
        let needs_row = match target {
            Ok(CompareTarget::Value) => true,
            Ok(CompareTarget::Lease) => head.shape.has_lease,
            Ok(CompareTarget::Create | CompareTarget::Version) => head.generation.is_none(),
            Ok(CompareTarget::Mod) | Err(_) => false,
        };
        if needs_row {
            undecided.push(head.revision);
            return true;
        }
        let generation = head.generation.unwrap_or_default();
        let kv = KeyValue {
            create_revision: generation.create,
            mod_revision: head.revision.main,
            version: generation.version,
            ..Default::default()
        };
        succeeds = compare_record(compare, &kv);
        succeeds
    })?;
    if is_empty {
        return Ok(
            target != Ok(CompareTarget::Value) && compare_record(compare, &KeyValue::default())
        );
    }
    // In this order, the rows of one page are read together.
    undecided.sort_unstable();
    let use_cache = undecided.len() <= CACHED_READ_ROWS;
    for revisions in undecided.chunks(CACHED_READ_ROWS) {
        if !succeeds {
            break;
        }
        view.for_each_put(revisions.iter().copied(), use_cache, &mut |index, row| {
            let kv = view.read_state().decode(revisions[index], row.to_bytes())?;
            succeeds &= compare_record(compare, &kv);
            Ok(())
        })?;
    }
    Ok(succeeds)
}

fn compare_record(compare: &Compare, kv: &KeyValue) -> bool {
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let operand = compare.target_union.as_ref();
    // If the request supplies a value for a different comparison target, compare against zero.
    let ordering = match (CompareTarget::try_from(compare.target), operand) {
        (Ok(CompareTarget::Version), Some(Version(version))) => kv.version.cmp(version),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(CreateRevision(revision))) => {
            kv.create_revision.cmp(revision)
        }
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(ModRevision(revision))) => kv.mod_revision.cmp(revision),
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(Lease(lease))) => kv.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        (Ok(CompareTarget::Value), Some(Value(value))) => kv.value.cmp(value),
        (Ok(CompareTarget::Value), _) => kv.value[..].cmp(b""),
        // If the comparison target is unknown, etcd treats the two sides as equal.
        (Err(_), _) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
