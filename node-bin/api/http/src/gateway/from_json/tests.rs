//! Tests of the JSON conversion in both directions.

use kvstore::pb::etcdserverpb::{
    CompactionRequest, Compare, HashKvResponse, MemberAddRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, compare::TargetUnion, request_op::Request,
};
use node_schema::Message;
use proptest::prelude::*;
use prost::Message as _;

use crate::gateway::{routes::method, to_json};

fn request(path: &str) -> &'static Message {
    method(path).unwrap().request
}

fn read<M: prost::Message + Default>(path: &str, json: &str) -> Result<M, String> {
    let encoded = super::read(request(path), json.as_bytes()).map_err(|error| error.to_string())?;
    Ok(M::decode(encoded).unwrap())
}

#[test]
fn equivalent_json_forms_are_accepted() {
    let expected = RangeRequest {
        key: "foo".into(),
        limit: 10,
        sort_order: 2,
        keys_only: true,
        ..Default::default()
    };
    for json in [
        r#"{"key":"Zm9v","limit":10,"sort_order":"DESCEND","keys_only":true}"#,
        r#" {"key":"Zm9v","limit":"10","sortOrder":2,"keysOnly":true} trailing text"#,
        r#"{"\u006bey":"Zm9v","limit":1e1,"sort_order":2.0,"keys_only":true,"revision":null}"#,
        r#"{"unknown":[{"key":1}],"key":"Zm9v","limit":"1e1","sort_order":2,"keys_only":true}"#,
    ] {
        assert_eq!(read("kv/range", json), Ok(expected.clone()), "{json}");
    }
    for json in ["", " \n", "{}", r#"{"key":null,"sort_order":"descend"}"#] {
        assert_eq!(
            read("kv/range", json),
            Ok(RangeRequest::default()),
            "{json}"
        );
    }
}

#[test]
fn base64_may_omit_padding_and_use_either_alphabet() {
    for (text, bytes) in [
        ("/+4=", &b"\xff\xee"[..]),
        ("_-4", b"\xff\xee"),
        ("Zm\\n9v", b"foo"),
        ("Zh", b"f"),
        ("", b""),
    ] {
        let put: PutRequest = read("kv/put", &format!("{{\"value\":\"{text}\"}}")).unwrap();
        assert_eq!(put.value, bytes, "{text}");
    }
}

#[test]
fn type_errors_name_the_field() {
    for (path, json, reason) in [
        (
            "kv/range",
            r#"{"key": 5}"#,
            "invalid value: integer `5`, expected base64 for field key at line 1 column 9",
        ),
        (
            "kv/range",
            r#"{"key":"***"}"#,
            "expected base64 for field key",
        ),
        (
            "kv/range",
            r#"{"limit":1.5}"#,
            "expected an integer in range for field limit",
        ),
        (
            "kv/range",
            r#"{"limit":9223372036854775808}"#,
            "for field limit",
        ),
        ("kv/range", r#"{"limit":"x"}"#, "for field limit"),
        (
            "kv/range",
            r#"{"keys_only":"true"}"#,
            "expected a bool for field keys_only",
        ),
        (
            "kv/range",
            r#"{"sort_order":4294967296}"#,
            "for field sort_order",
        ),
        (
            "kv/range",
            r#"{"key":"","key":""}"#,
            "duplicate field \"key\"",
        ),
        ("kv/range", r#"{"key":"#, "EOF"),
        ("kv/range", "5", "expected an object"),
        (
            "kv/txn",
            r#"{"success":{}}"#,
            "expected a list for field success",
        ),
        ("kv/txn", r#"{"success":[null]}"#, "for field success"),
        (
            "kv/txn",
            r#"{"success":[{"requestPut":{},"requestRange":{}}]}"#,
            "oneof is already set",
        ),
    ] {
        let error = read::<TxnRequest>(path, json).unwrap_err();
        assert!(error.contains(reason), "{json}: {error}");
    }
}

#[test]
fn nested_messages_lists_and_zeros_in_a_oneof_are_preserved() {
    let json = r#"{"compare":[{"key":"YQ==","version":"0"}],
        "success":[{"requestTxn":{"failure":[{"requestPut":{"key":"Yg=="}},{"requestPut":{}}]}}]}"#;
    let put = |key: &'static str| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: key.into(),
            ..Default::default()
        })),
    };
    let nested = TxnRequest {
        failure: vec![put("b"), put("")],
        ..Default::default()
    };
    let expected = TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Default::default()
        }],
        success: vec![RequestOp {
            request: Some(Request::RequestTxn(nested)),
        }],
        ..Default::default()
    };
    assert_eq!(read("kv/txn", json), Ok(expected));
    let urls = read("cluster/member/add", r#"{"peerURLs":["a","b"]}"#);
    let expected = MemberAddRequest {
        peer_urls: vec!["a".into(), "b".into()],
        ..Default::default()
    };
    assert_eq!(urls, Ok(expected));
}

#[test]
fn the_depth_of_a_document_is_limited() {
    let json = r#"{"success":[{"requestTxn":"#.repeat(10_000);
    let error = read::<TxnRequest>("kv/txn", &json).unwrap_err();
    assert!(error.contains("recursion limit"), "{error}");
}

#[test]
fn json_encodes_64_bit_integers_as_strings_and_32_bit_ones_as_numbers() {
    let hash = HashKvResponse {
        hash: u32::MAX,
        compact_revision: -1,
        ..Default::default()
    };
    let mut json = Vec::new();
    let response = method("maintenance/hashkv").unwrap().response;
    to_json::write(response, &hash.encode_to_vec(), &mut json).unwrap();
    assert_eq!(json, br#"{"hash":4294967295,"compact_revision":"-1"}"#);
}

proptest! {
    #[test]
    fn json_round_trip(revision: i64, physical: bool, key: Vec<u8>, limit: i64) {
        let compaction = CompactionRequest { revision, physical };
        let range = RangeRequest { key: key.into(), limit, ..Default::default() };
        for (path, message) in [
            ("kv/compaction", compaction.encode_to_vec()),
            ("kv/range", range.encode_to_vec()),
        ] {
            let mut json = Vec::new();
            to_json::write(request(path), &message, &mut json).unwrap();
            prop_assert_eq!(super::read(request(path), &json).unwrap(), message);
        }
    }

    #[test]
    fn arbitrary_input_does_not_panic(bytes: Vec<u8>, text in "[{}\\[\\]:,\"a-z0-9]*") {
        let mut json = Vec::new();
        let _ = to_json::write(request("kv/txn"), &bytes, &mut json);
        let _ = super::read(request("kv/txn"), &bytes);
        let _ = super::read(request("kv/txn"), text.as_bytes());
    }
}
