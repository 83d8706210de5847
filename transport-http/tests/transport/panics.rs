//! A panic in raft affects only the call in which it happens.

use std::sync::atomic::Ordering::SeqCst;

use crate::common::{Member, append, message, raw, start_pair, with_timeout};
use transport_core::{
    MemberId,
    raftpb::{MessageType, encode_message},
};

/// Makes the next calls of this member's raft panic.
fn inject_panics(member: &Member, calls: usize) {
    member.raft.remaining_panics.store(calls, SeqCst);
}

async fn wait_for_panics(member: &Member) {
    let all_panicked = async {
        while member.raft.remaining_panics.load(SeqCst) > 0 {
            tokio::task::yield_now().await;
        }
    };
    with_timeout("a panic", all_panicked).await;
}

#[tokio::test]
async fn later_messages_are_delivered_after_raft_panics() {
    let (a, mut b) = start_pair().await;
    for kind in [MessageType::Append, MessageType::Propose] {
        inject_panics(&b, 1);
        a.transport.send(vec![message(kind, 1, 2); 3]);
        wait_for_panics(&b).await;
        assert_eq!(b.next_message().await, message(kind, 1, 2));
        assert_eq!(b.next_message().await, message(kind, 1, 2));
        a.send(message(kind, 1, 2));
        assert_eq!(b.next_message().await, message(kind, 1, 2));
    }
    let rejected_metric = "rafthttp_dropped_messages_total{Remote=1,queue=receive,reason=refused}";
    b.wait_for_metric(rejected_metric, 1.0).await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_post_that_raft_panics_on_gets_a_500_response() {
    let a = Member::start(1).await;
    inject_panics(&a, 1);
    let mut body = bytes::BytesMut::new();
    encode_message(&append(2, 1, 1, 10), &mut body);
    let mut raw = raw::RawConnection::connect(a.address).await;
    let length = body.len().to_string();
    raw.write(raw::request(
        "POST",
        "/raft",
        &[("Content-Length", &length)],
    ))
    .await;
    raw.write(body).await;
    assert_eq!(raw.read_head().await.expect("an answer").status(), 500);
    a.stop().await;
}

#[tokio::test]
async fn a_panic_in_report_unreachable_does_not_kill_a_pipeline_worker() {
    let a = Member::start(1).await;
    let mut b = Member::start(2).await;
    let dead_url = "http://127.0.0.1:1".to_owned();
    a.transport.add_peer(MemberId(2), &[dead_url]).unwrap();
    // One panic per worker.
    for index in 1..=4 {
        inject_panics(&a, 1);
        a.send(append(1, 2, index, 1));
        wait_for_panics(&a).await;
    }
    a.transport.update_peer(MemberId(2), &b.urls()).unwrap();
    a.send(append(1, 2, 5, 1));
    assert_eq!(b.next_message().await, append(1, 2, 5, 1));
    a.stop().await;
    b.stop().await;
}
