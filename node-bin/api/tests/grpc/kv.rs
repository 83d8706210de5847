//! Tests of the KV service.

use std::{assert_matches, sync::atomic::Ordering::SeqCst};

use kvstore::{
    pb::etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmType, Compare, DeleteRangeRequest, PutRequest,
        RangeRequest, RequestOp, ResponseHeader, TxnRequest, alarm_request::AlarmAction,
        response_op,
    },
    quota::Quota,
};
use testkit::{
    internal,
    request::{self, op},
    wait,
};
use tokio::sync::Semaphore;
use tonic::Code;

use super::{
    Server,
    backend::{CLUSTER, MAX_REQUEST_BYTES, MEMBER, TERM},
    rejection, server_options, service_options,
};

fn header_at(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: CLUSTER.0,
        member_id: MEMBER.0,
        revision,
        raft_term: TERM,
    })
}

#[tokio::test]
async fn responses_have_a_header_with_member_and_revision() {
    let (server, client) = Server::with_client().await;
    assert_eq!(client.put("a", "1").await.unwrap().header, header_at(2));
    assert_eq!(client.put("b", "2").await.unwrap().header, header_at(3));

    let range = client.get("a").await.unwrap();
    assert_eq!(
        (range.header, range.kvs.len(), range.count),
        (header_at(3), 1, 1)
    );
    assert_eq!(range.kvs[0].value, "1");

    let range = client.call(request::range("a", "z")).await.unwrap();
    assert_eq!((range.header, range.count), (header_at(3), 2));

    let delete = request::with_prev_kv(request::delete("a", "z"));
    let delete_response = client.call(delete).await.unwrap();
    assert_eq!(
        (
            delete_response.header,
            delete_response.deleted,
            delete_response.prev_kvs.len()
        ),
        (header_at(4), 2, 2)
    );
    server.stop().await;
}

#[tokio::test]
async fn only_serializable_reads_work_without_a_quorum() {
    let (server, client) = Server::with_client().await;
    let reads = || server.member.reads.load(SeqCst);
    client.get("a").await.unwrap();
    assert_eq!(reads(), 1);

    let serializable = request::serializable(request::get("a"));
    client.call(serializable.clone()).await.unwrap();
    assert_eq!(reads(), 1);

    let txn = |success: RangeRequest, failure: RangeRequest| TxnRequest {
        success: vec![op(success)],
        failure: vec![op(failure)],
        ..Default::default()
    };
    let both_serializable = txn(serializable.clone(), serializable.clone());
    client.call(both_serializable).await.unwrap();
    assert_eq!(reads(), 1);
    let one_linearizable = txn(serializable, request::get("a"));
    client.call(one_linearizable).await.unwrap();
    assert_eq!(reads(), 2);
    server.stop().await;
}

#[tokio::test]
async fn a_transaction_has_one_revision() {
    let (server, client) = Server::with_client().await;
    let txn = TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            ..Default::default()
        }],
        success: vec![op(request::put("a", "1")), op(request::range("a", "z"))],
        ..Default::default()
    };
    let response = client.call(txn).await.unwrap();
    assert_eq!((response.header, response.succeeded), (header_at(2), true));
    let Some(response_op::Response::ResponseRange(range)) = &response.responses[1].response else {
        panic!("{response:?}")
    };
    assert_eq!(range.kvs[0].value, "1");
    // Only the outer header identifies the member.
    assert_eq!(range.header.map(|header| header.member_id), Some(0));

    let read = request::txn([request::range("a", "z")]);
    let response = client.call(read).await.unwrap();
    assert_eq!(
        (
            response.header,
            response.succeeded,
            response.responses.len()
        ),
        (header_at(2), true, 1)
    );
    server.stop().await;
}

#[tokio::test]
async fn a_physical_compaction_returns_after_the_rows_are_deleted() {
    let (server, client) = Server::with_client().await;
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    let compaction = request::physical_compaction(3);
    let response = client.call(compaction).await.unwrap();
    assert_eq!(response.header, header_at(4));
    assert_eq!(
        node_member_core::backend::ServerBackend::reader(&*server.member).finished_compaction(),
        3
    );

    let repeat_result = client.call(compaction).await;
    assert_eq!(rejection(repeat_result).0, Code::OutOfRange);
    server.stop().await;
}

#[tokio::test]
async fn errors_for_invalid_requests_match_etcd() {
    let (server, client) = Server::with_client().await;
    for value in ["1", "2", "3"] {
        client.put("a", value).await.unwrap();
    }
    client.call(request::compaction(3)).await.unwrap();
    let range = |request: RangeRequest| client.call(request);
    let put = |request: PutRequest| client.call(request);
    let txn = |success: Vec<RequestOp>| client.call(request::txn(success));

    let empty_key_error = rejection(range(request::get("")).await);
    assert_eq!(
        empty_key_error,
        (
            Code::InvalidArgument,
            "etcdserver: key is not provided".into()
        )
    );
    assert_eq!(rejection(put(request::put("", "v")).await), empty_key_error);
    let empty_delete = DeleteRangeRequest::default();
    assert_eq!(rejection(client.call(empty_delete).await), empty_key_error);

    let get_at = |revision| request::get_at("a", revision);
    let invalid_sort = RangeRequest {
        sort_target: 9,
        ..request::get("a")
    };
    let cases = [
        (
            rejection(range(get_at(99)).await),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            rejection(range(get_at(2)).await),
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            rejection(range(invalid_sort).await),
            Code::InvalidArgument,
            "etcdserver: invalid sort option",
        ),
        (
            rejection(
                put(PutRequest {
                    ignore_value: true,
                    ..request::put("a", "v")
                })
                .await,
            ),
            Code::InvalidArgument,
            "etcdserver: value is provided",
        ),
        (
            rejection(
                put(PutRequest {
                    ignore_lease: true,
                    lease: 5,
                    ..request::put("a", "v")
                })
                .await,
            ),
            Code::InvalidArgument,
            "etcdserver: lease is provided",
        ),
        (
            rejection(
                put(PutRequest {
                    ignore_value: true,
                    ..request::put("new", "")
                })
                .await,
            ),
            Code::InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            rejection(put(request::leased_put("a", "v", 5)).await),
            Code::NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            rejection(txn(vec![op(request::get("a")); 5]).await),
            Code::InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
        (
            rejection(txn(vec![op(request::put("a", "")); 2]).await),
            Code::InvalidArgument,
            "etcdserver: duplicate key given in txn request",
        ),
        (
            rejection(txn(vec![RequestOp { request: None }]).await),
            Code::InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            rejection(client.put("a", &"x".repeat(MAX_REQUEST_BYTES)).await),
            Code::InvalidArgument,
            "etcdserver: request is too large",
        ),
    ];
    for (rejection, code, message) in cases {
        assert_eq!(rejection, (code, message.to_string()));
    }
    server.stop().await;
}

/// Members running etcd 3.6 or older handle such a transaction differently once it is in the log.
#[tokio::test]
async fn a_txn_that_reads_an_unavailable_revision_writes_nothing() {
    for version in ["3.5.0", "3.6.0", "3.7.0"] {
        let (server, client) = Server::with_client().await;
        server.member.set_cluster_version(version);
        for value in ["1", "2", "3"] {
            client.put("a", value).await.unwrap();
        }
        client.call(request::compaction(3)).await.unwrap();
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        let future = "etcdserver: mvcc: required revision is a future revision";
        for (revisions, message) in [([2, 0], compacted), ([4, 2], compacted), ([3, 5], future)] {
            for succeeds in [true, false] {
                let txn = write_and_read(&revisions, "a", succeeds);
                let rejection = rejection(client.call(txn).await);
                assert_eq!(rejection, (Code::OutOfRange, message.to_string()));
                assert_eq!(client.get("b").await.unwrap().count, 0, "{version}");
            }
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn a_txn_that_is_overtaken_by_a_compaction_writes_nothing() {
    for version in ["3.5.0", "3.6.0", "3.7.0"] {
        for succeeds in [true, false] {
            let (server, client) = Server::with_client().await;
            let member = &server.member;
            member.set_cluster_version(version);
            for value in ["1", "2"] {
                client.put("a", value).await.unwrap();
            }
            member.gate.forget_permits(Semaphore::MAX_PERMITS);
            let compact = async {
                wait::until_async("proposed", || async { member.waiting() == 1 }).await;
                member
                    .apply(internal!(compaction = request::compaction(3)))
                    .unwrap();
                member.gate.add_permits(1);
            };
            let (result, ()) =
                tokio::join!(client.call(write_and_read(&[3, 2], "a", succeeds)), compact);
            assert_eq!(rejection(result).0, Code::OutOfRange);
            assert_eq!(client.get("b").await.unwrap().count, 0, "{version}");
            server.stop().await;
        }
    }
}

/// Returns a transaction that puts `b` and reads `key` at these revisions. Its other branch reads a compacted revision.
fn write_and_read(revisions: &[i64], key: &str, succeeds: bool) -> TxnRequest {
    let reads = revisions
        .iter()
        .map(|&revision| op(request::get_at(key, revision)));
    let taken = [op(request::put("b", ""))]
        .into_iter()
        .chain(reads)
        .collect();
    let other = vec![op(request::get_at(key, 1))];
    let (success, failure) = if succeeds {
        (taken, other)
    } else {
        (other, taken)
    };
    // Without a target, this checks that the key does not exist.
    let compare = Compare {
        key: if succeeds { "missing" } else { "a" }.into(),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![compare],
        success,
        failure,
    }
}

#[tokio::test]
async fn a_txn_that_reads_available_revisions_gets_one_result_per_operation() {
    let (server, client) = Server::with_client().await;
    server.member.set_cluster_version("3.6.0");
    let large_value = "v".repeat(MAX_REQUEST_BYTES - 1000);
    client.put("a", "1").await.unwrap();
    client.put("large", &large_value).await.unwrap();
    client.call(request::compaction(2)).await.unwrap();
    // The last response is so large that it is read after the transaction has been applied.
    for (revisions, key) in [(&[0][..], "a"), (&[2, 3], "a"), (&[3; 3], "large")] {
        for succeeds in [true, false] {
            let response = client
                .call(write_and_read(revisions, key, succeeds))
                .await
                .unwrap();
            assert_eq!(response.succeeded, succeeds);
            let (_put, reads) = response.responses.split_first().unwrap();
            assert_eq!(reads.len(), revisions.len());
            for read in reads {
                assert_matches!(&read.response, Some(response_op::Response::ResponseRange(range)) if range.kvs.len() == 1);
            }
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn a_full_store_raises_one_alarm_and_still_allows_reads_and_deletes() {
    let mut options = service_options();
    options.quota = Quota::new(1);
    let server = Server::with_options(options, server_options()).await;
    let client = server.client().await;
    let no_space = (
        Code::ResourceExhausted,
        "etcdserver: mvcc: database space exceeded".to_string(),
    );
    let before = server.member.applied_index();
    assert_eq!(rejection(client.put("a", "1").await), no_space);
    assert_eq!(rejection(client.put("a", "1").await), no_space);
    assert_eq!(
        server.member.applied_index(),
        before + 1,
        "one alarm was proposed"
    );

    let alarms = client.call(AlarmRequest::default()).await.unwrap();
    let nospace_alarm = AlarmMember {
        member_id: MEMBER.0,
        alarm: 1,
    };
    assert_eq!(alarms.alarms, [nospace_alarm]);
    assert_eq!(client.get("a").await.unwrap().count, 0);
    client.call(request::delete("a", "")).await.unwrap();

    let disarm = request::alarm(AlarmAction::Deactivate, MEMBER.0, AlarmType::Nospace);
    let disarm_response = client.call(disarm).await.unwrap();
    assert_eq!(disarm_response.alarms, [nospace_alarm]);
    server.stop().await;
}
