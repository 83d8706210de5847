//! Builders for transaction comparisons and operations on single keys.

use bytes::Bytes;
use kvstore_pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

pub(crate) fn range(key: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        ..Default::default()
    }
}

/// Compares a key's create revision. Revision 0 matches a key that does not exist.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> Compare {
    equal(
        key.clone(),
        CompareTarget::Create,
        TargetUnion::CreateRevision(revision),
    )
}

pub(crate) fn equal(key: Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare {
        key,
        result: CompareResult::Equal as i32,
        target: target as i32,
        target_union: Some(value),
        ..Default::default()
    }
}

pub(crate) fn get(request: RangeRequest) -> RequestOp {
    operation(Request::RequestRange(request))
}

pub(crate) fn put(key: &Bytes, lease: i64, value: Bytes) -> RequestOp {
    operation(Request::RequestPut(PutRequest {
        key: key.clone(),
        value,
        lease,
        ..Default::default()
    }))
}

pub(crate) fn delete(key: Bytes) -> RequestOp {
    operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        ..Default::default()
    }))
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}
