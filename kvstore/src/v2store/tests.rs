//! Documents written by etcd are parsed, those written by node-bin are accepted by etcd, and corrupt ones are rejected.

use std::assert_matches;

use bytes::{Buf, Bytes};
use proptest::prelude::*;
use prost::encoding::decode_varint;
use testkit::raftpb;

use super::*;
use crate::version::Version;

const MINIMAL: &[u8] = include_bytes!("../../tests/fixtures/minimal-v2store.json");

/// Returns the document in a `.snap` file written by etcd 3.5.30. The file holds a checksum and, in field 2, the
/// snapshot.
fn etcd_document() -> Bytes {
    let mut file = Bytes::from_static(include_bytes!("../../tests/fixtures/member.snap"));
    assert_eq!(file.get_u8(), 0x08);
    decode_varint(&mut file).unwrap();
    assert_eq!(file.get_u8(), 0x12);
    let len = decode_varint(&mut file).unwrap();
    assert_eq!(len, file.len() as u64);
    transport_core::raftpb::decode_snapshot(file).unwrap().data
}

fn parse_text(text: &str) -> Result<Membership, V2StoreError> {
    parse(text.as_bytes())
}

#[test]
fn parses_v2store_json_written_by_etcd() {
    let membership = parse(&etcd_document()).unwrap();
    let members: Vec<_> = membership.members().cloned().collect();
    let member = |id, name: &str, port: u16| Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://127.0.0.1:{}", port + 1)],
        is_learner: false,
        name: name.into(),
        client_urls: vec![format!("http://127.0.0.1:{port}")],
    };
    assert_eq!(
        members,
        [
            member(0x5696_c2ec_878f_0ce2, "n0", 41300),
            member(0xa0d9_fd87_f918_8517, "n2", 41320),
            member(0xbab3_44ef_759b_e6ee, "n1", 41310),
        ]
    );
    let removed: Vec<_> = membership.removed().collect();
    assert_eq!(removed, [MemberId(0xd0dc_0b27_1fa1_c7df)]);
    assert_eq!(membership.cluster_version(), Some(Version::new(3, 4, 0)));
    assert!(!holds_client_keys(&etcd_document()).unwrap());
}

#[test]
fn rendered_v2store_json_matches_the_fixture_accepted_by_etcd() {
    let membership = parse(&etcd_document()).unwrap();
    let rendered = render(&membership);
    assert_eq!(
        String::from_utf8_lossy(&rendered),
        String::from_utf8_lossy(MINIMAL)
    );
    assert_eq!(parse(MINIMAL).unwrap(), membership);
}

#[test]
fn rendering_omits_unset_version_attributes_and_removed_members() {
    let unpublished_member = Member {
        id: MemberId(0x10),
        peer_urls: vec!["http://h/?a&b".into()],
        is_learner: true,
        ..Default::default()
    };
    // As text, "9" sorts after "10".
    let member_9 = Member {
        id: MemberId(9),
        ..Default::default()
    };
    let membership = Membership::new([unpublished_member, member_9], [], None);
    let rendered = String::from_utf8(render(&membership)).unwrap();
    assert!(!rendered.contains("version\""));
    assert!(!rendered.contains("removed_members"));
    assert!(!rendered.contains("\"attributes"));
    assert!(rendered.contains(
        r#""Value":"{\"peerURLs\":[\"http://h/?a\\u0026b\"],\"isLearner\":true}","Children":null"#
    ));
    assert!(rendered.find("\"10\"") < rendered.find("\"9\""));
    assert_eq!(parse_text(&rendered).unwrap(), membership);
    let empty = render(&Membership::default());
    assert_eq!(parse(&empty).unwrap(), Membership::default());
    assert!(String::from_utf8_lossy(&empty).contains(r#""Path":"/0/members""#));
}

#[test]
fn v2_keys_are_detected_and_dropped() {
    let deep = r#"{"Path":"/1/a","Value":"v","Children":{"b":[[{"x":[null,1e9]}]]}}"#;
    let text = format!(
        r#"{{"WatcherHub":[],"Root":{{"Children":{{"1":{{"Children":{{"a":{deep}}}}}}}}}}}"#
    );
    assert!(holds_client_keys(text.as_bytes()).unwrap());
    assert_eq!(parse_text(&text).unwrap(), Membership::default());
    for empty in [r#"{"Children":{}}"#, r#"{"Children":null}"#, "{}", "null"] {
        let text = format!(r#"{{"Root":{{"Children":{{"1":{empty}}}}}}}"#);
        assert!(!holds_client_keys(text.as_bytes()).unwrap(), "{empty}");
    }
    // Go's JSON decoder stops at 10 000 levels of nesting. This parser skips the subtree at any depth.
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    let text = format!(r#"{{"Root":{{"Children":{{"1":{{"Children":{{"a":{deep}}}}}}}}}}}"#);
    assert!(holds_client_keys(text.as_bytes()).unwrap());
}

#[test]
fn v2_users_count_as_client_data_but_empty_auth_directories_do_not() {
    let has_data = |users: &str| {
        let text = format!(
            r#"{{"Root":{{"Children":{{"2":{{"Children":{{
                "enabled":{{"Value":"false","Children":null}},"users":{{"Children":{users}}}}}}}}}}}}}"#
        );
        holds_client_keys(text.as_bytes()).unwrap()
    };
    assert!(has_data(r#"{"ann":{"Value":"{}","Children":null}}"#));
    assert!(!has_data("{}"));
}

#[test]
fn v2_client_writes_are_detected_in_the_raft_log() {
    // Encoded as by etcd 3.5: ID, method, path and value.
    let v2_entry = |method: &str, path: &str| {
        let field = |tag: u8, text: &str| [&[tag, text.len() as u8], text.as_bytes()].concat();
        let data = [
            &[8, 1][..],
            &field(0x12, method),
            &field(0x1a, path),
            &field(0x22, "1"),
        ];
        raftpb::proposal(data.concat())
    };
    let internal_entries = [
        v2_entry("QGET", ""),
        v2_entry("SYNC", ""),
        v2_entry("PUT", "/0/version"),
        Entry::default(),
    ];
    assert!(!log_holds_client_keys(None, &internal_entries).unwrap());
    assert!(log_holds_client_keys(None, &[v2_entry("PUT", "/1/a")]).unwrap());
    let snapshot = |data: &'static [u8]| Snapshot {
        data: data.into(),
        ..Snapshot::default()
    };
    for empty in [&b""[..], MINIMAL] {
        assert!(!log_holds_client_keys(Some(&snapshot(empty)), &internal_entries).unwrap());
    }
    let keys = br#"{"Root":{"Children":{"1":{"Children":{"a":{}}}}}}"#;
    assert!(log_holds_client_keys(Some(&snapshot(keys)), &internal_entries).unwrap());
}

fn parse_cluster(children: &str) -> Result<Membership, V2StoreError> {
    parse_text(&format!(
        r#"{{"Root":{{"Children":{{"0":{{"Children":{children}}}}}}}}}"#
    ))
}

#[test]
fn invalid_v2store_json_is_rejected_with_the_matching_error() {
    for bad in [
        "",
        "null",
        "{}",
        "[]",
        r#"{"Root":[]}"#,
        r#"{"Root":{"Children":[]}}"#,
    ] {
        assert_matches!(parse_text(bad), Err(V2StoreError::Json(_)), "{bad}");
    }
    let member = |files: &str| {
        parse_cluster(&format!(
            r#"{{"members":{{"Children":{{"7":{{"Children":{files}}}}}}}}}"#
        ))
    };
    assert_eq!(
        member(r#"{"attributes":{"Value":"{}"}}"#)
            .unwrap_err()
            .to_string(),
        "the v2store document has no valid raftAttributes of member 7"
    );
    assert!(member(r#"{"raftAttributes":{"Value":"{}"}}"#).is_ok());
    for bad in [
        r#"{}"#,
        r#"null"#,
        r#"{"raftAttributes":{"Value":""}}"#,
        r#"{"raftAttributes":{"Value":"7"}}"#,
        r#"{"raftAttributes":{"Value":"{}"},"attributes":{"Value":"x"}}"#,
    ] {
        assert_matches!(member(bad), Err(V2StoreError::Member { .. }), "{bad}");
    }
    let is_id_error = |children: &str| matches!(parse_cluster(children), Err(V2StoreError::Id(_)));
    assert!(is_id_error(r#"{"members":{"Children":{"x":{}}}}"#));
    assert!(is_id_error(r#"{"members":{"Children":{"":{}}}}"#));
    assert!(is_id_error(r#"{"removed_members":{"Children":{"+1":{}}}}"#));
    for bad in ["", "3.5", "3.5.x"] {
        let outcome = parse_cluster(&format!(r#"{{"version":{{"Value":"{bad}"}}}}"#));
        assert_matches!(outcome, Err(V2StoreError::Version(_)), "{bad}");
    }
}

#[test]
fn member_counts_are_bounded() {
    let named_nodes = |count: usize, node: &str| -> String {
        let nodes: Vec<_> = (0..count).map(|id| format!("\"{id:x}\":{node}")).collect();
        nodes.join(",")
    };
    let raft = r#"{"Children":{"raftAttributes":{"Value":"{}"}}}"#;
    let members = |count| {
        parse_cluster(&format!(
            r#"{{"members":{{"Children":{{{}}}}}}}"#,
            named_nodes(count, raft)
        ))
    };
    assert_eq!(members(MAX_MEMBERS).unwrap().members().len(), MAX_MEMBERS);
    assert!(members(MAX_MEMBERS + 1).is_err());
    let removed = |count| {
        parse_cluster(&format!(
            r#"{{"removed_members":{{"Children":{{{}}}}}}}"#,
            named_nodes(count, "{}")
        ))
    };
    assert_eq!(removed(MAX_REMOVED).unwrap().removed().len(), MAX_REMOVED);
    assert!(removed(MAX_REMOVED + 1).is_err());
}

fn any_membership() -> impl Strategy<Value = Membership> {
    let texts = || proptest::collection::vec(any::<String>(), 0..3);
    let member = (
        any::<u64>(),
        texts(),
        any::<bool>(),
        any::<String>(),
        texts(),
    )
        .prop_map(|(id, peer_urls, is_learner, name, client_urls)| Member {
            id: MemberId(id),
            peer_urls,
            is_learner,
            name,
            client_urls,
        });
    let version = (0..9u64, 0..9u64).prop_map(|(major, minor)| Version::new(major, minor, 0));
    (
        proptest::collection::vec(member, 0..4),
        proptest::collection::vec(any::<u64>().prop_map(MemberId), 0..4),
        proptest::option::of(version),
    )
        .prop_map(|(members, removed, version)| Membership::new(members, removed, version))
}

proptest! {
    #[test]
    fn any_membership_round_trips(membership in any_membership()) {
        let rendered = render(&membership);
        prop_assert_eq!(parse(&rendered).unwrap(), membership);
        // The output is valid JSON for other parsers, too.
        prop_assert!(serde_json::from_slice::<serde_json::Value>(&rendered).is_ok());
    }

    #[test]
    fn corrupt_v2store_json_never_panics_the_parser(
        position in any::<prop::sample::Index>(),
        bytes in proptest::collection::vec(any::<u8>(), 0..4),
        is_truncated in any::<bool>(),
    ) {
        let mut document = MINIMAL.to_vec();
        let position = position.index(document.len());
        let end = if is_truncated { document.len() } else { (position + bytes.len()).min(document.len()) };
        document.splice(position..end, bytes);
        drop(parse(&document));
        drop(holds_client_keys(&document));
    }
}
