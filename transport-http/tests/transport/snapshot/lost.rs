//! Lost snapshot messages. Raft sends a member nothing until it learns the outcome of that member's snapshot.

use super::*;
use crate::common::raw::fake_peer;

#[tokio::test]
async fn a_snapshot_message_to_an_unknown_member_is_reported_as_failed() {
    let mut a = Member::start(1).await;
    a.transport.send(vec![snapshot(1, 9, 7)]);
    a.expect_snapshot_report(9, SnapshotStatus::Failure).await;
    a.stop().await;
}

#[tokio::test]
async fn snapshot_messages_to_a_peer_that_is_removed_are_reported_once() {
    // More than can be posted concurrently.
    const COUNT: usize = 10;
    let (_silent_listener, urls) = fake_peer().await;
    let mut a = Member::start(1).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    a.transport.send(vec![snapshot(1, 2, 7); COUNT]);
    tokio::task::yield_now().await;
    a.transport.remove_peer(MemberId(2));
    let failure_report = Report::Snapshot(MemberId(2), SnapshotStatus::Failure);
    for _ in 0..COUNT {
        assert_eq!(a.next_report().await, failure_report);
    }
    a.transport.stop().await;
    assert!(a.reports.try_recv().is_err());
    a.stop().await;
}
