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
fn range_fields_output_matches_etcdctl() {
    let response = RangeResponse {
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
    let lines = fields("/etcdserverpb.KV/Range", &response.encode_to_vec(), true);
    assert_eq!(lines.as_deref(), Some(expected));
}

#[test]
fn response_json_matches_the_go_client_types() {
    let header = Some(ResponseHeader {
        revision: 6,
        ..ResponseHeader::default()
    });
    let delete_response = DeleteRangeResponse {
        header,
        ..DeleteRangeResponse::default()
    };
    let txn = TxnResponse {
        responses: vec![ResponseOp {
            response: Some(Response::ResponseDeleteRange(delete_response)),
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
fn member_list_json_has_hexadecimal_ids_with_the_hex_flag() {
    let response = MemberListResponse {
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
    let json = json(MemberListRequest::PATH, &response.encode_to_vec(), true);
    assert_eq!(json.as_deref(), Some(expected));
}

#[test]
fn hex_json_of_membership_changes_matches_etcdctl_3_7() {
    const HEADER_JSON: &str = r#"{"header":{"cluster_id":"8efb8ae156cd2d46","member_id":"a6e7dad8478663ed","revision":4,"raft_term":2}"#;
    let member = Member {
        id: 0x1f,
        is_learner: true,
        ..Member::default()
    };
    let add_response = MemberAddResponse {
        header: Some(HEADER),
        member: Some(member.clone()),
        members: vec![member],
    };
    let member_json = r#"{"ID":"1f","isLearner":true}"#;
    assert_eq!(
        json(MemberAddRequest::PATH, &add_response.encode_to_vec(), true).unwrap(),
        format!(r#"{HEADER_JSON},"member":{member_json},"members":[{member_json}]}}"#)
    );
    // The other three responses have the same fields.
    let remove_response = MemberRemoveResponse {
        header: add_response.header,
        members: add_response.members,
    };
    for path in [
        MemberPromoteRequest::PATH,
        MemberRemoveRequest::PATH,
        MemberUpdateRequest::PATH,
    ] {
        let json = json(path, &remove_response.encode_to_vec(), true).unwrap();
        assert_eq!(
            json,
            format!(r#"{HEADER_JSON},"members":[{member_json}]}}"#)
        );
    }
}
