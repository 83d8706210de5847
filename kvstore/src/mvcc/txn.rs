//! The Put, DeleteRange and Txn operations on an open transaction.
//!
//! A transaction runs in three steps (etcd: server/etcdserver/txn/{txn,put,delete}.go): all compares are evaluated on
//! the state before it, the chosen branches are validated, then they are executed. After the validation the request
//! itself cannot cause an error.

use bytes::Bytes;

use super::{
    deferred::Reads, interval::KeyInterval, intervals::KeySet, range::header, revision::Revision,
    view::ReadView, write::WriteTxn,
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
    let kept = match ignores(request) {
        true => txn.view().get(&request.key, txn.revision())?,
        false => None,
    };
    let (mut value, mut lease) = (&request.value, request.lease);
    if ignores(request) {
        let kept = kept.as_ref().ok_or(ApplyError::KeyNotFound)?;
        if request.ignore_value {
            value = &kept.value;
        }
        if request.ignore_lease {
            lease = kept.lease;
        }
    }
    let prev_kv = match request.prev_kv {
        true => previous(txn, &request.key, &Bytes::new(), reads)?.pop(),
        false => None,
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
        previous(txn, &request.key, &request.range_end, reads)?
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

/// The records that the next change replaces or deletes.
fn previous(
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

/// Executes a range on the keys with the changes so far.
pub(crate) fn range(
    txn: &WriteTxn<'_>,
    request: &RangeRequest,
    reads: &mut Reads,
) -> Result<RangeResponse, ApplyError> {
    reads.range(&mut txn.view(), txn.next(), request)
}

fn ignores(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

fn check_lease(request: &PutRequest, exists: impl Fn(i64) -> bool) -> Result<(), ApplyError> {
    if request.lease != 0 && !exists(request.lease) {
        return Err(ApplyError::LeaseNotFound);
    }
    Ok(())
}

/// The branches that a transaction and its nested transactions take, in order of execution.
pub(crate) struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

impl Path {
    /// Evaluates every compare against `view`.
    pub(crate) fn decide(view: &ReadView<'_>, request: &TxnRequest) -> Result<Path, ApplyError> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !holds(view, compare)? {
                succeeded = false;
                break;
            }
        }
        let mut path = Path {
            succeeded,
            nested: Vec::new(),
        };
        for op in path.branch(request) {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                path.nested.push(Path::decide(view, nested)?);
            }
        }
        Ok(path)
    }

    /// The operations on this path in order, with those of a nested transaction in its place.
    pub(crate) fn operations<'r>(&self, request: &'r TxnRequest) -> Vec<&'r Request> {
        let (mut nested, mut all) = (self.nested.iter(), Vec::new());
        for op in self.branch(request).iter().flat_map(|op| &op.request) {
            match op {
                Request::RequestTxn(txn) => {
                    all.extend(
                        nested
                            .next()
                            .into_iter()
                            .flat_map(|path| path.operations(txn)),
                    );
                }
                _ => all.push(op),
            }
        }
        all
    }

    /// Appends whether the compares held, and then the same for each nested transaction.
    pub(crate) fn list_branches(&self, all: &mut Vec<bool>) {
        all.push(self.succeeded);
        for nested in &self.nested {
            nested.list_branches(all);
        }
    }

    fn branch<'r>(&self, request: &'r TxnRequest) -> &'r [RequestOp] {
        if self.succeeded {
            &request.success
        } else {
            &request.failure
        }
    }

    /// Checks the chosen operations against the state before the transaction. `deleted` collects the keys that earlier
    /// operations delete: proposers reject a transaction that puts and deletes one key, but as in etcd they miss a
    /// deletion up to the last key (`range_end` of one zero byte).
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
                    if ignores(put)
                        && (deleted.contains(&put.key)
                            || view.get(&put.key, view.current)?.is_none())
                    {
                        return Err(ApplyError::KeyNotFound);
                    }
                    // etcd's order of the two checks; it is the other way round for a single put.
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

/// Decides and checks a transaction. Proposers call this, too: if a transaction writes and one of its ranges names a
/// revision that cannot be read, members of different versions apply it differently.
pub(crate) fn check(
    view: &ReadView<'_>,
    leases: &Leases,
    request: &TxnRequest,
) -> Result<Path, ApplyError> {
    let path = Path::decide(view, request)?;
    path.check(view, leases, request, &mut KeySet::default())?;
    Ok(path)
}

/// Within a transaction only revision 0 means "current". Negative revisions are compacted ones.
fn check_range(view: &ReadView<'_>, request: &RangeRequest) -> Result<(), ApplyError> {
    match request.revision {
        0 => Ok(()),
        revision if revision > view.current => Err(ApplyError::FutureRevision),
        revision if revision < view.compacted => Err(ApplyError::Compacted),
        _ => Ok(()),
    }
}

/// Decides and checks a transaction that may write. An error is the response to the request.
pub(crate) fn prepare(txn: &WriteTxn<'_>, request: &TxnRequest) -> Result<Path, ApplyError> {
    check(&txn.view(), &txn.leases.read(), request)
}

/// Executes a prepared transaction. An error is not a response: part of the transaction may be written, or the store is
/// damaged. The header of the response is empty.
pub(crate) fn execute(
    txn: &mut WriteTxn<'_>,
    path: &Path,
    request: &TxnRequest,
    reads: &mut Reads,
) -> Result<TxnResponse, ApplyError> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::with_capacity(path.branch(request).len());
    for op in path.branch(request) {
        reads.begin_operation();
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
    let path = Path::decide(view, request)?;
    for op in path.branch(request) {
        if let Some(Request::RequestRange(range)) = &op.request {
            check_range(view, range)?;
        }
    }
    let current = view.current;
    let run = |op: &RequestOp| {
        reads.begin_operation();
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

/// Whether a transaction consists only of ranges and need not go through the log. A nested transaction counts as a
/// write, whatever it holds (etcd: txn.go, `IsTxnReadonly`).
pub fn is_read_only(request: &TxnRequest) -> bool {
    let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    request.success.iter().all(reads) && request.failure.iter().all(reads)
}

/// Whether `compare` holds for every key it names. A missing key counts as a record of zeros, but no value comparison
/// holds for it.
fn holds(view: &ReadView<'_>, compare: &Compare) -> Result<bool, ApplyError> {
    let interval = KeyInterval::new(&compare.key, &compare.range_end);
    let (revisions, _) = view.revisions(interval, view.current, usize::MAX)?;
    if revisions.is_empty() {
        let by_value = compare.target == CompareTarget::Value as i32;
        return Ok(!by_value && compare_record(compare, &KeyValue::default()));
    }
    for revision in &revisions {
        let kv = if compare.target == CompareTarget::Mod as i32 {
            // Compares of the mod revision are the most common, and need no row.
            KeyValue {
                mod_revision: revision.main,
                ..Default::default()
            }
        } else {
            view.fetch_all(std::slice::from_ref(revision))?
                .swap_remove(0)
        };
        if !compare_record(compare, &kv) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn compare_record(compare: &Compare, kv: &KeyValue) -> bool {
    use TargetUnion::{CreateRevision, Lease, ModRevision, Value, Version};
    let given = compare.target_union.as_ref();
    // If the value belongs to another target, it counts as zero.
    let ordering = match (CompareTarget::try_from(compare.target), given) {
        (Ok(CompareTarget::Version), Some(Version(version))) => kv.version.cmp(version),
        (Ok(CompareTarget::Version), _) => kv.version.cmp(&0),
        (Ok(CompareTarget::Create), Some(CreateRevision(at))) => kv.create_revision.cmp(at),
        (Ok(CompareTarget::Create), _) => kv.create_revision.cmp(&0),
        (Ok(CompareTarget::Mod), Some(ModRevision(at))) => kv.mod_revision.cmp(at),
        (Ok(CompareTarget::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(CompareTarget::Lease), Some(Lease(lease))) => kv.lease.cmp(lease),
        (Ok(CompareTarget::Lease), _) => kv.lease.cmp(&0),
        (Ok(CompareTarget::Value), Some(Value(value))) => kv.value.cmp(value),
        (Ok(CompareTarget::Value), _) => kv.value[..].cmp(b""),
        // etcd treats an unknown target as equal.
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
