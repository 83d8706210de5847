//! Tests of the `json` and `fields` formats.

use kvstore::pb::{
    etcdserverpb::{
        DeleteRangeResponse, LeaseTimeToLiveResponse, Member, MemberAddResponse,
        MemberListResponse, MemberRemoveResponse, RangeResponse, ResponseHeader, ResponseOp,
        TxnResponse, WatchResponse, response_op::Response,
    },
    mvccpb::{Event, KeyValue},
};

use super::*;

const HEADER: ResponseHeader = ResponseHeader {
    cluster_id: 0x8efb_8ae1_56cd_2d46,
    member_id: 0xa6e7_dad8_4786_63ed,
    revision: 4,
    raft_term: 2,
};

// Output of etcdctl 3.6.16.
#[test]
fn a_range_has_the_fields_of_etcdctl() {
    let found = RangeResponse {
        header: Some(HEADER),
        kvs: vec![KeyValue {
            key: "foo".into(),
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            value: "bar2".into(),
            lease: 0,
        }],
        more: false,
        count: 1,
    };
    let expected = "\"ClusterID\" : 8efb8ae156cd2d46\n\"MemberID\" : a6e7dad8478663ed\n\"Revision\" : 4\n\
         \"RaftTerm\" : 2\n\"Key\" : \"foo\"\n\"CreateRevision\" : 2\n\"ModRevision\" : 3\n\"Version\" : 2\n\
         \"Value\" : \"bar2\"\n\"Lease\" : 0000000000000000\n\"More\" : false\n\"Count\" : 1\n";
    let lines = fields("/etcdserverpb.KV/Range", &found.encode_to_vec(), true);
    assert_eq!(lines.as_deref(), Some(expected));
}

#[test]
fn answers_have_the_json_of_gos_types() {
    let header = Some(ResponseHeader {
        revision: 6,
        ..ResponseHeader::default()
    });
    let deleted = DeleteRangeResponse {
        header,
        ..DeleteRangeResponse::default()
    };
    let txn = TxnResponse {
        responses: vec![ResponseOp {
            response: Some(Response::ResponseDeleteRange(deleted)),
        }],
        ..TxnResponse::default()
    };
    let lease = LeaseTimeToLiveResponse {
        header,
        id: 7,
        ttl: -1,
        ..LeaseTimeToLiveResponse::default()
    };
    let event = Event {
        r#type: 1,
        kv: Some(KeyValue {
            key: "k".into(),
            ..KeyValue::default()
        }),
        prev_kv: None,
    };
    let watch = WatchResponse {
        header,
        events: vec![event],
        ..WatchResponse::default()
    };
    for (path, bytes, expected) in [
        (
            "/etcdserverpb.KV/Txn",
            txn.encode_to_vec(),
            r#"{"responses":[{"Response":{"response_delete_range":{"header":{"revision":6}}}}]}"#,
        ),
        (
            "/etcdserverpb.Lease/LeaseTimeToLive",
            lease.encode_to_vec(),
            r#"{"revision":6,"id":7,"ttl":-1,"granted-ttl":0,"keys":null}"#,
        ),
        (
            "/etcdserverpb.Watch/Watch",
            watch.encode_to_vec(),
            r#"{"Header":{"revision":6},"Events":[{"type":1,"kv":{"key":"aw=="}}],"CompactRevision":0,"Canceled":false,"Created":false}"#,
        ),
    ] {
        assert_eq!(json(path, &bytes, false).as_deref(), Some(expected));
    }
}

#[test]
fn members_can_have_ids_in_hexadecimal() {
    let listed = MemberListResponse {
        header: Some(HEADER),
        members: vec![Member {
            id: 0x1f,
            name: r#"a"b"#.into(),
            peer_urls: vec!["http://a?b&c".into()],
            is_learner: true,
            ..Member::default()
        }],
    };
    let expected = r#"{"header":{"cluster_id":"8efb8ae156cd2d46","member_id":"a6e7dad8478663ed","raft_term":2},"members":[{"ID":"1f","name":"a\"b","peerURLs":["http://a?b\u0026c"],"clientURLs":null,"isLearner":true}]}"#;
    let json = json(MemberListRequest::PATH, &listed.encode_to_vec(), true);
    assert_eq!(json.as_deref(), Some(expected));
}

#[test]
fn membership_changes_have_the_hexadecimal_json_of_etcdctl_3_7() {
    const START: &str = r#"{"header":{"cluster_id":"8efb8ae156cd2d46","member_id":"a6e7dad8478663ed","revision":4,"raft_term":2}"#;
    let member = Member {
        id: 0x1f,
        is_learner: true,
        ..Member::default()
    };
    let added = MemberAddResponse {
        header: Some(HEADER),
        member: Some(member.clone()),
        members: vec![member],
    };
    let shown = r#"{"ID":"1f","isLearner":true}"#;
    assert_eq!(
        json(MemberAddRequest::PATH, &added.encode_to_vec(), true).unwrap(),
        format!(r#"{START},"member":{shown},"members":[{shown}]}}"#)
    );
    // The other three responses have the same fields.
    let changed = MemberRemoveResponse {
        header: added.header,
        members: added.members,
    };
    for path in [
        MemberPromoteRequest::PATH,
        MemberRemoveRequest::PATH,
        MemberUpdateRequest::PATH,
    ] {
        let json = json(path, &changed.encode_to_vec(), true).unwrap();
        assert_eq!(json, format!(r#"{START},"members":[{shown}]}}"#));
    }
}
