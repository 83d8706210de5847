//! Spans for request handling, with the same names and attributes as etcd 3.7 (etcd: etcdserver/v3_server.go,
//! tracing.go).
//!
//! Invariant: the size of a span does not depend on the size of the request.

use kvstore::{
    is_read_only,
    pb::etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
        request_op::Request as Op,
    },
};
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value::Value};

/// Maximum length of a string attribute, in bytes.
const TEXT_BYTES_MAX: usize = 1024;

/// A request whose handling has a span of its own.
pub trait Step {
    /// Name and attributes of the span.
    fn describe(&self) -> (&'static str, Vec<KeyValue>);
}

/// A range request whose response is streamed in chunks.
pub struct Streamed<'a>(pub &'a RangeRequest);

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: Some(AnyValue { value: Some(value) }),
        ..Default::default()
    }
}

/// Builds a string attribute. Invalid UTF-8 is replaced, because a collector would reject it.
pub(super) fn text(key: &str, value: &[u8]) -> KeyValue {
    let value = &value[..value.len().min(TEXT_BYTES_MAX)];
    let value = String::from_utf8_lossy(value).into_owned();
    attribute(key, Value::StringValue(value))
}

pub(super) fn number(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn flag(key: &str, value: bool) -> KeyValue {
    attribute(key, Value::BoolValue(value))
}

fn count<T>(key: &str, items: &[T]) -> KeyValue {
    number(key, items.len() as i64)
}

impl Step for RangeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let (_, mut attributes) = Streamed(self).describe();
        attributes.push(flag("keys_only", self.keys_only));
        ("range", attributes)
    }
}

impl Step for Streamed<'_> {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            text("range_begin", &self.0.key),
            text("range_end", &self.0.range_end),
            number("rev", self.0.revision),
            number("limit", self.0.limit),
            flag("count_only", self.0.count_only),
        ];
        ("range_streaming", attributes)
    }
}

impl Step for PutRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("put", vec![text("key", &self.key)])
    }
}

impl Step for DeleteRangeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            text("range_begin", &self.key),
            text("range_end", &self.range_end),
        ];
        ("delete_range", attributes)
    }
}

impl Step for TxnRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let mut compare_keys = self.compare.iter().map(|compare| &*compare.key);
        let first_compare_key = compare_keys.find(|key| !key.is_empty());
        let mut operations = self.success.iter().filter_map(|op| op.request.as_ref());
        let first = operations.clone().next();
        let first_key = operations.clone().map(op_key).find(|key| !key.is_empty());
        let first_lease = operations.find_map(|op| match op {
            Op::RequestPut(put) => Some(put.lease),
            _ => None,
        });
        let attributes = vec![
            text("compare_first_key", first_compare_key.unwrap_or_default()),
            text("success_first_key", first_key.unwrap_or_default()),
            text("success_first_type", first.map_or("", op_type).as_bytes()),
            number("success_first_lease", first_lease.unwrap_or(-1)),
            count("compare_len", &self.compare),
            count("success_len", &self.success),
            count("failure_len", &self.failure),
            flag("read_only", is_read_only(self)),
        ];
        ("txn", attributes)
    }
}

fn op_key(operation: &Op) -> &[u8] {
    match operation {
        Op::RequestPut(put) => &put.key,
        Op::RequestRange(range) => &range.key,
        Op::RequestDeleteRange(deletion) => &deletion.key,
        Op::RequestTxn(_) => &[],
    }
}

fn op_type(operation: &Op) -> &'static str {
    match operation {
        Op::RequestPut(_) => "put",
        Op::RequestRange(_) => "range",
        Op::RequestDeleteRange(_) => "delete_range",
        Op::RequestTxn(_) => "txn",
    }
}

impl Step for CompactionRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            flag("is_physical", self.physical),
            number("rev", self.revision),
        ];
        ("compact", attributes)
    }
}

impl Step for LeaseGrantRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![number("id", self.id), number("ttl", self.ttl)];
        ("lease_grant", attributes)
    }
}

impl Step for LeaseRevokeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("lease_revoke", vec![number("id", self.id)])
    }
}

impl Step for LeaseKeepAliveRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("lease_renew", vec![number("id", self.id)])
    }
}

impl Step for WatchCreateRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            text("key", &self.key),
            text("range_end", &self.range_end),
            number("start_rev", self.start_revision),
            flag("progress_notify", self.progress_notify),
            flag("prev_kv", self.prev_kv),
            flag("fragment", self.fragment),
        ];
        ("watch", attributes)
    }
}
