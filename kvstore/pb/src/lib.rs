#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[allow(missing_docs, clippy::all)]
mod generated;
// Internal: shared by the server and the tools.
#[doc(hidden)]
pub mod key_text;
// Internal: shared by the server, the client and the proxy.
#[doc(hidden)]
#[macro_use]
pub mod method_table;
mod arithmetic;
pub mod methods;

#[doc(hidden)]
pub use generated::nodebinpb;
pub use generated::{authpb, etcdserverpb, leasepb, membershippb, mvccpb, v3electionpb, v3lockpb};

#[cfg(test)]
mod tests {
    use prost::{Message, bytes::Bytes};

    use super::authpb::{User, UserAddOptions};
    use super::etcdserverpb::{
        AlarmRequest, Compare, InternalRaftRequest, PutRequest, Request, RequestHeader, compare,
    };
    use super::membershippb::{Attributes, ClusterMemberAttrSetRequest};
    use super::mvccpb::KeyValue;

    #[test]
    fn fields_are_encoded_in_field_number_order() {
        let put = InternalRaftRequest {
            header: Some(RequestHeader {
                id: 7,
                ..Default::default()
            }),
            put: Some(PutRequest {
                key: "k".into(),
                value: "v".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            put.encode_to_vec(),
            b"\x22\x06\x0a\x01k\x12\x01v\xa2\x06\x02\x08\x07"
        );

        let compare = Compare {
            range_end: "z".into(),
            target_union: Some(compare::TargetUnion::Value("v".into())),
            ..Default::default()
        };
        assert_eq!(compare.encode_to_vec(), b"\x3a\x01v\x82\x04\x01z");
    }

    #[test]
    fn present_but_empty_messages_are_encoded() {
        let alarm = InternalRaftRequest {
            alarm: Some(AlarmRequest::default()),
            ..Default::default()
        };
        assert_eq!(alarm.encode_to_vec(), b"\x52\x00");

        let user = User {
            name: "u".into(),
            options: Some(UserAddOptions::default()),
            ..Default::default()
        };
        assert_eq!(user.encode_to_vec(), b"\x0a\x01u\x22\x00");
    }

    #[test]
    fn publish_request_field_numbers_match_etcd() {
        let publish = InternalRaftRequest {
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
                member_id: 1,
                member_attributes: Some(Attributes {
                    name: "n".into(),
                    client_urls: vec!["u".into()],
                }),
            }),
            ..Default::default()
        };
        assert_eq!(
            publish.encode_to_vec(),
            b"\xaa\x51\x0a\x08\x01\x12\x06\x0a\x01n\x12\x01u"
        );
    }

    #[test]
    fn a_v2_request_from_etcd_decodes_with_its_zero_fields() {
        let bytes = b"\x08\x01\x12\x03PUT\x1a\x0a/0/version\x22\x053.5.0\
            \x28\x00\x32\x00\x38\x00\x48\x00\x50\x00\x58\x00\x60\x00\x68\x00\x70\x00\x78\x00\x80\x01\x00";
        let request = Request::decode(&bytes[..]).unwrap();
        assert_eq!(
            (request.method(), request.path(), request.val()),
            ("PUT", "/0/version", "3.5.0")
        );
        assert_eq!((request.dir, request.prev_exist), (Some(false), None));
        assert_eq!(request.encode_to_vec(), bytes);
    }

    #[test]
    fn bytes_fields_are_decoded_without_copying() {
        let encoded = Bytes::from(
            KeyValue {
                value: vec![1; 100].into(),
                ..Default::default()
            }
            .encode_to_vec(),
        );
        let start = encoded.as_ptr() as usize;
        let end = start + encoded.len();
        let value = KeyValue::decode(encoded).unwrap().value;
        assert!((start..end).contains(&(value.as_ptr() as usize)));
    }

    #[test]
    fn nesting_beyond_the_limit_is_an_error_and_not_a_stack_overflow() {
        // A TxnRequest that holds a RequestOp that holds a TxnRequest, and so on.
        let mut bytes = Vec::new();
        for _ in 0..1000 {
            for field in [b"\x22", b"\x12"] {
                let mut outer = field.to_vec();
                prost::encoding::encode_varint(bytes.len() as u64, &mut outer);
                outer.append(&mut bytes);
                bytes = outer;
            }
        }
        assert!(super::etcdserverpb::TxnRequest::decode(&bytes[..]).is_err());
    }
}
