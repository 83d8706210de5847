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
const MAX_TEXT_BYTES: usize = 1024;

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
pub(super) fn string_attribute(key: &str, value: &[u8]) -> KeyValue {
    let value = &value[..value.len().min(MAX_TEXT_BYTES)];
    let value = String::from_utf8_lossy(value).into_owned();
    attribute(key, Value::StringValue(value))
}

pub(super) fn int_attribute(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn bool_attribute(key: &str, value: bool) -> KeyValue {
    attribute(key, Value::BoolValue(value))
}

fn len_attribute<T>(key: &str, items: &[T]) -> KeyValue {
    int_attribute(key, items.len() as i64)
}

impl Step for RangeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let (_, mut attributes) = Streamed(self).describe();
        attributes.push(bool_attribute("keys_only", self.keys_only));
        ("range", attributes)
    }
}

impl Step for Streamed<'_> {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            string_attribute("range_begin", &self.0.key),
            string_attribute("range_end", &self.0.range_end),
            int_attribute("rev", self.0.revision),
            int_attribute("limit", self.0.limit),
            bool_attribute("count_only", self.0.count_only),
        ];
        ("range_streaming", attributes)
    }
}

impl Step for PutRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("put", vec![string_attribute("key", &self.key)])
    }
}

impl Step for DeleteRangeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            string_attribute("range_begin", &self.key),
            string_attribute("range_end", &self.range_end),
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
            string_attribute("compare_first_key", first_compare_key.unwrap_or_default()),
            string_attribute("success_first_key", first_key.unwrap_or_default()),
            string_attribute("success_first_type", first.map_or("", op_type).as_bytes()),
            int_attribute("success_first_lease", first_lease.unwrap_or(-1)),
            len_attribute("compare_len", &self.compare),
            len_attribute("success_len", &self.success),
            len_attribute("failure_len", &self.failure),
            bool_attribute("read_only", is_read_only(self)),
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
            bool_attribute("is_physical", self.physical),
            int_attribute("rev", self.revision),
        ];
        ("compact", attributes)
    }
}

impl Step for LeaseGrantRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![int_attribute("id", self.id), int_attribute("ttl", self.ttl)];
        ("lease_grant", attributes)
    }
}

impl Step for LeaseRevokeRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("lease_revoke", vec![int_attribute("id", self.id)])
    }
}

impl Step for LeaseKeepAliveRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        ("lease_renew", vec![int_attribute("id", self.id)])
    }
}

impl Step for WatchCreateRequest {
    fn describe(&self) -> (&'static str, Vec<KeyValue>) {
        let attributes = vec![
            string_attribute("key", &self.key),
            string_attribute("range_end", &self.range_end),
            int_attribute("start_rev", self.start_revision),
            bool_attribute("progress_notify", self.progress_notify),
            bool_attribute("prev_kv", self.prev_kv),
            bool_attribute("fragment", self.fragment),
        ];
        ("watch", attributes)
    }
}
