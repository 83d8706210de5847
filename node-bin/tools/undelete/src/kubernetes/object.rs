//! Reads fields from stored Kubernetes objects. This module performs no I/O.
//!
//! The API server stores built-in resources as protobuf by default, and custom resources as JSON or CBOR. Any other
//! value is unreadable. That includes objects that are encrypted at rest, whose values start with `k8s:enc:`.

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

use super::cbor;

const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
/// The self-described CBOR tag.
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";

/// Whether an object has a `deletionTimestamp`, or `None` if it is unreadable.
pub(crate) fn is_marked_for_deletion(value: &[u8]) -> Option<bool> {
    Some(match Encoded::parse(value)? {
        Encoded::Protobuf(raw) => {
            let metadata = Object::decode(raw).ok()?.metadata?;
            // The zero time is encoded as an empty message.
            !metadata.deletion_timestamp.is_empty()
        }
        Encoded::Json(object) => !object.get("metadata")?["deletionTimestamp"].is_null(),
        Encoded::Cbor(map) => {
            cbor::field(cbor::field(map, "metadata")??, "deletionTimestamp")?.is_some()
        }
    })
}

/// Returns `spec.leaseDurationSeconds` of a Lease object.
pub(super) fn lease_duration_s(value: &[u8]) -> Option<u64> {
    match Encoded::parse(value)? {
        Encoded::Protobuf(raw) => Lease::decode(raw).ok()?.spec?.duration_s,
        Encoded::Json(object) => object["spec"]["leaseDurationSeconds"].as_u64(),
        Encoded::Cbor(map) => {
            let spec = cbor::field(map, "spec")??;
            cbor::unsigned(cbor::field(spec, "leaseDurationSeconds")??)
        }
    }
}

/// An object without its envelope.
enum Encoded<'a> {
    Protobuf(Bytes),
    Json(Value),
    Cbor(&'a [u8]),
}

impl Encoded<'_> {
    fn parse(value: &[u8]) -> Option<Encoded<'_>> {
        if let Some(envelope) = value.strip_prefix(PROTOBUF_MAGIC) {
            Some(Encoded::Protobuf(Envelope::decode(envelope).ok()?.raw))
        } else if let Some(map) = value.strip_prefix(CBOR_MAGIC) {
            Some(Encoded::Cbor(map))
        } else {
            serde_json::from_slice(value).ok().map(Encoded::Json)
        }
    }
}

/// Kubernetes: `runtime.Unknown`.
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

/// Every stored kind has its metadata in field 1.
#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(bytes = "bytes", tag = "9")]
    deletion_timestamp: Bytes,
}

#[derive(Message)]
struct Lease {
    #[prost(message, optional, tag = "2")]
    spec: Option<LeaseSpec>,
}

#[derive(Message)]
struct LeaseSpec {
    #[prost(uint64, optional, tag = "2")]
    duration_s: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a length-delimited protobuf field.
    fn field(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[(tag << 3) | 2, content.len() as u8], content].concat()
    }

    fn protobuf(raw: &[u8]) -> Vec<u8> {
        [PROTOBUF_MAGIC, &field(1, &field(1, b"v1")), &field(2, raw)].concat()
    }

    #[test]
    fn an_object_is_terminating_only_if_its_metadata_has_a_deletion_timestamp() {
        let time = b"\x08\x80\xc2\xd7\x2f\x10\0";
        let metadata = |tag| field(1, &[field(1, b"Terminating"), field(tag, time)].concat());
        let in_spec = [metadata(8), field(2, &field(9, time))].concat();
        let cases: [(&[u8], _); 12] = [
            (&protobuf(&metadata(9)), Some(true)),
            (&protobuf(&in_spec), Some(false)),
            (br#"{"metadata":{"deletionTimestamp":"2026"}}"#, Some(true)),
            (br#"{"metadata":{"deletionTimestamp":null}}"#, Some(false)),
            (br#"{"metadata":{},"deletionTimestamp":"1"}"#, Some(false)),
            (
                b"\xd9\xd9\xf7\xa1\x48metadata\xa1\x51deletionTimestamp\x442026",
                Some(true),
            ),
            (
                b"\xd9\xd9\xf7\xa2\x51deletionTimestamp\x442026\x48metadata\xa0",
                Some(false),
            ),
            (b"k8s:enc:aescbc:v1:key1:\x01\x02", None),
            (b"k8s\0\x12\x7f", None),
            (b"k8s\0", None),
            (b"[1]", None),
            (b"", None),
        ];
        for (value, expected) in cases {
            let escaped = value.escape_ascii();
            assert_eq!(is_marked_for_deletion(value), expected, "{escaped}");
        }
    }

    #[test]
    fn the_lease_duration_is_read_from_each_encoding() {
        for value in [
            &protobuf(&field(2, b"\x0a\x01a\x10\x3c"))[..],
            br#"{"spec":{"leaseDurationSeconds":60}}"#,
            b"\xd9\xd9\xf7\xa1\x44spec\xa1\x54leaseDurationSeconds\x18\x3c",
        ] {
            assert_eq!(lease_duration_s(value), Some(60));
        }
    }
}
