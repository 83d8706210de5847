//! Decodes the payload of a raft entry. It is empty, a v3 request, or a v2 request as written by etcd before 3.6.
//!
//! The two request formats share field numbers, and are distinguished by field 2. In a v2 request it holds the method
//! name. In a v3 request it holds a message, whose encoding can never equal a method name. etcd instead tries each
//! format in turn (server/etcdserver/apply_v2.go).
//!
//! Invariant: decoding arbitrary bytes returns a value or an error, using time and memory proportional to the input.

use bytes::Bytes;
use prost::Message;

use super::nested;
use crate::{
    auth::Identity,
    error::EntryError,
    fields::{Value, fields},
    pb::etcdserverpb::{
        InternalRaftRequest, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest,
        PutRequest, RequestHeader,
    },
    request::Request,
};

/// The content of an entry.
#[derive(Debug)]
pub(crate) enum Decoded {
    /// A new leader's no-op entry, or a configuration change that the leader rejected.
    Empty,
    /// A v2 API request, either bare or wrapped in a v3 message.
    V2(V2Request),
    V3 {
        /// The request ID that the proposer is waiting on.
        id: u64,
        user: Identity,
        request: Request,
    },
}

/// The fields of a v2 request that are still used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct V2Request {
    pub id: u64,
    pub method: Bytes,
    pub path: Bytes,
    pub val: Bytes,
}

const V2_METHODS: [&[u8]; 6] = [b"GET", b"PUT", b"POST", b"DELETE", b"QGET", b"SYNC"];

/// Decodes an entry's data.
pub(crate) fn decode(data: &Bytes) -> Result<Decoded, EntryError> {
    if data.is_empty() {
        return Ok(Decoded::Empty);
    }
    if let Some(put) = decode_put(data) {
        return Ok(put);
    }
    let mut field_2 = None;
    for field in fields(data) {
        let field = field.map_err(|_| EntryError::NotProtobuf)?;
        if let (2, Value::Bytes(bytes)) = (field.number, field.value) {
            field_2 = Some(data.slice_ref(bytes));
        }
    }
    if let Some(field_2) = field_2 {
        // Field 2 is either the method of a bare v2 request or a v2 request wrapped in a v3 message. Either way, the
        // fields are decoded as bytes, because v2 values need not be UTF-8.
        let is_bare = V2_METHODS.contains(&&field_2[..]);
        return decode_v2(if is_bare { data } else { &field_2 }).map(Decoded::V2);
    }
    let message = match InternalRaftRequest::decode(data.clone()) {
        Ok(message) => message,
        // The message is either malformed or just nested more deeply than prost allows.
        Err(error) => {
            nested::decode(data).map_err(|reason| EntryError::Nested(error, reason.into()))?
        }
    };
    let id = match (message.id, &message.header) {
        (0, Some(RequestHeader { id, .. })) => *id,
        (0, None) => return Err(EntryError::NoId),
        (id, _) => id,
    };
    let user = message.header.as_ref().map(Identity::from);
    Ok(Decoded::V3 {
        id,
        user: user.unwrap_or_default(),
        request: Request::new(message).ok_or(EntryError::UnknownRequest)?,
    })
}

/// Fast path for the most common entry: a put with a header and no other fields. `InternalRaftRequest` has a field for
/// every request type, so initializing and moving it takes longer than the put itself.
fn decode_put(data: &Bytes) -> Option<Decoded> {
    let mut fields = fields(data);
    let put = fields.next()?.ok()?;
    let header = fields.next()?.ok()?;
    let ((4, Value::Bytes(put)), (100, Value::Bytes(header)), None) = (
        (put.number, put.value),
        (header.number, header.value),
        fields.next(),
    ) else {
        return None;
    };
    // If either field is malformed, the general path reports the error.
    let put = PutRequest::decode(data.slice_ref(put)).ok()?;
    let header = RequestHeader::decode(data.slice_ref(header)).ok()?;
    Some(Decoded::V3 {
        id: header.id,
        user: Identity::from(&header),
        request: Request::Put(put),
    })
}

/// Returns whether an entry's payload is a v3 put. Members always encode the put as the first field.
fn is_put(data: &[u8]) -> bool {
    /// Field 4 of `InternalRaftRequest`, a message.
    const PUT: u8 = 4 << 3 | 2;
    data.first() == Some(&PUT)
}

/// Returns the IDs of the leases that an entry's payload grants, revokes or checkpoints. The check is cheap for entries
/// that do none of these.
pub fn changed_leases(data: &[u8]) -> Vec<i64> {
    if is_put(data) {
        return Vec::new();
    }
    // These are the field numbers in `InternalRaftRequest`.
    let lease_ids = (fields(data).flatten()).find_map(|field| match (field.number, field.value) {
        (8, Value::Bytes(grant)) => Some(vec![LeaseGrantRequest::decode(grant).ok()?.id]),
        (9, Value::Bytes(revoke)) => Some(vec![LeaseRevokeRequest::decode(revoke).ok()?.id]),
        (11, Value::Bytes(request)) => {
            let checkpoints = LeaseCheckpointRequest::decode(request).ok()?.checkpoints;
            Some(checkpoints.iter().map(|checkpoint| checkpoint.id).collect())
        }
        _ => None,
    });
    lease_ids.unwrap_or_default()
}

/// Returns whether an entry's payload is a v2 request, or sets the cluster version or a member's attributes. The check
/// is cheap for any other payload.
pub(crate) fn may_affect_cluster(data: &Bytes) -> bool {
    !is_put(data)
        && fields(data)
            .flatten()
            .any(|field| matches!(field.number, 2 | 1300 | 1301))
}

fn decode_v2(data: &Bytes) -> Result<V2Request, EntryError> {
    let mut request = V2Request::default();
    for field in fields(data) {
        let field = field.map_err(|_| EntryError::MalformedV2)?;
        match (field.number, field.value) {
            (1, Value::Number(id)) => request.id = id,
            (2, Value::Bytes(bytes)) => request.method = data.slice_ref(bytes),
            (3, Value::Bytes(bytes)) => request.path = data.slice_ref(bytes),
            (4, Value::Bytes(bytes)) => request.val = data.slice_ref(bytes),
            _ => {}
        }
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::pb::etcdserverpb::Request;

    fn v2_request(method: &str) -> Request {
        Request {
            id: Some(77),
            method: Some(method.into()),
            path: Some("/0/version".into()),
            val: Some("3.5.0".into()),
            ..Default::default()
        }
    }

    #[test]
    fn bare_and_wrapped_v2_requests_are_distinguished_from_v3() {
        for method in ["GET", "PUT", "POST", "DELETE", "QGET", "SYNC"] {
            let bare = v2_request(method).encode_to_vec();
            let wrapped = InternalRaftRequest {
                v2: Some(v2_request(method)),
                ..Default::default()
            };
            for data in [bare, wrapped.encode_to_vec()] {
                let Ok(Decoded::V2(request)) = decode(&data.into()) else {
                    panic!("{method} is not v2");
                };
                assert_eq!((request.id, &request.method[..]), (77, method.as_bytes()));
                assert_eq!(&request.val[..], b"3.5.0");
            }
        }
    }

    #[test]
    fn a_put_is_recognized_by_its_first_byte() {
        let header = Some(RequestHeader {
            id: 9,
            ..Default::default()
        });
        let put = InternalRaftRequest {
            header: header.clone(),
            put: Some(Default::default()),
            ..Default::default()
        };
        let range = InternalRaftRequest {
            header,
            range: Some(Default::default()),
            ..Default::default()
        };
        assert!(is_put(&put.encode_to_vec()));
        assert!(!is_put(&range.encode_to_vec()));
        assert!(!is_put(&[]));
    }

    #[test]
    fn v2_values_need_not_be_utf8() {
        let data = Bytes::from_static(b"\x08\x05\x12\x03PUT\x1a\x02/1\x22\x02\xff\xfe\x28\x00");
        assert_matches!(decode(&data), Ok(Decoded::V2(request)) if request.id == 5);
    }

    #[test]
    fn the_request_id_comes_from_the_legacy_field_or_the_header() {
        let put = |id, header: Option<u64>| {
            let request = InternalRaftRequest {
                id,
                header: header.map(|id| RequestHeader {
                    id,
                    ..Default::default()
                }),
                put: Some(PutRequest::default()),
                ..Default::default()
            };
            decode(&request.encode_to_vec().into())
        };
        assert_matches!(put(0, Some(9)), Ok(Decoded::V3 { id: 9, .. }));
        assert_matches!(put(8, Some(9)), Ok(Decoded::V3 { id: 8, .. }));
        assert_matches!(put(8, None), Ok(Decoded::V3 { id: 8, .. }));
        assert!(put(0, None).is_err());
        assert_matches!(decode(&Bytes::new()), Ok(Decoded::Empty));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            drop(decode(&data.into()));
        }
    }
}
