//! A panic of raft affects only the call in which it happens.

use std::sync::atomic::Ordering::SeqCst;

use crate::common::{Member, append, message, pair, raw, soon};
use transport_core::{
    MemberId,
    raftpb::{MessageType, encode_message},
};

/// Makes the next calls of this member's raft panic.
fn panics(member: &Member, calls: usize) {
    member.raft.panics.store(calls, SeqCst);
}

async fn panicked(member: &Member) {
    let panicking = async {
        while member.raft.panics.load(SeqCst) > 0 {
            tokio::task::yield_now().await;
        }
    };
    soon("a panic", panicking).await;
}

#[tokio::test]
async fn messages_after_one_that_raft_panicked_on_are_delivered() {
    let (a, mut b) = pair().await;
    for kind in [MessageType::Append, MessageType::Propose] {
        panics(&b, 1);
        a.transport.send(vec![message(kind, 1, 2); 3]);
        panicked(&b).await;
        assert_eq!(b.message().await, message(kind, 1, 2));
        assert_eq!(b.message().await, message(kind, 1, 2));
        a.send(message(kind, 1, 2));
        assert_eq!(b.message().await, message(kind, 1, 2));
    }
    let refused = "rafthttp_dropped_messages_total{Remote=1,queue=receive,reason=refused}";
    b.until_metric(refused, 1.0).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_post_that_raft_panics_on_is_answered() {
    let a = Member::start(1).await;
    panics(&a, 1);
    let mut body = bytes::BytesMut::new();
    encode_message(&append(2, 1, 1, 10), &mut body);
    let mut raw = raw::Raw::connect(a.address).await;
    let length = body.len().to_string();
    raw.write(raw::request(
        "POST",
        "/raft",
        &[("Content-Length", &length)],
    ))
    .await;
    raw.write(body).await;
    assert_eq!(raw.head().await.expect("an answer").status(), 500);
    a.stop().await;
}

#[tokio::test]
async fn a_panic_at_a_report_ends_no_worker_of_the_pipeline() {
    let a = Member::start(1).await;
    let mut b = Member::start(2).await;
    let nobody = "http://127.0.0.1:1".to_owned();
    a.transport.add_peer(MemberId(2), &[nobody]).unwrap();
    // One panic per worker.
    for index in 1..=4 {
        panics(&a, 1);
        a.send(append(1, 2, index, 1));
        panicked(&a).await;
    }
    a.transport.update_peer(MemberId(2), &b.urls()).unwrap();
    a.send(append(1, 2, 5, 1));
    assert_eq!(b.message().await, append(1, 2, 5, 1));
    a.stop().await;
    b.stop().await;
}
