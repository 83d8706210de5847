//! Tests of clients that stop reading, long histories, and installed snapshots.

use std::time::Duration;

use testkit::{raftpb, wait::eventually};

use super::*;

/// Returns whether the compaction at `revision` has finished deleting its rows.
fn is_compacted(fixture: &Fixture, revision: i64) -> bool {
    fixture.store.reader().finished_compaction() >= revision
}

#[test]
fn a_client_that_stops_reading_has_a_bounded_queue_and_misses_nothing() {
    let mut fixture = Fixture::new();
    let stalled = fixture.watch(watch("a", "", 0));
    let active = fixture.watch(watch("a", "", 0));
    let value = "v".repeat(2000);
    let mut received_count = 0;
    for _ in 0..3000 {
        fixture.put("a", &value);
        fixture.deliver_all();
        received_count += drain(&active).len();
        assert!(stalled.queue.bytes() <= Limits::default().queue_bytes + 4096);
    }
    assert_eq!(received_count, 3001);
    let received = fixture.receive_all(&stalled);
    let events: usize = received
        .iter()
        .map(|message| message.matches("a=").count())
        .sum();
    assert_eq!(events, 3000);
    // The events that were queued arrived one by one, and the rest in batches.
    assert!((400..1000).contains(&received.len()), "{}", received.len());
    assert_eq!(fixture.hub.inner.registry.lock().unsynced_count, 0);
}

#[test]
fn compaction_waits_only_for_synced_watchers() {
    let mut fixture = Fixture::new();
    fixture.set_limits(Limits {
        queue_bytes: 500,
        ..Limits::default()
    });
    let stalled = fixture.watch(watch("a", "", 0));
    let live = fixture.watch(watch("a", "", 0));
    for value in 2..=20 {
        fixture.put("a", &value.to_string());
        fixture.deliver_all();
        drain(&live);
    }
    fixture.compact(20);
    fixture.store.flush().unwrap();
    eventually("compacted", || is_compacted(&fixture, 20));
    fixture.put("a", "21");
    fixture.put("a", "22");
    fixture.compact(22);
    fixture.store.flush().unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert!(!is_compacted(&fixture, 22));
    assert_eq!(fixture.receive_all(&live), ["0@22 a=21 a=22"]);
    eventually("compacted", || is_compacted(&fixture, 22));
    let received = fixture.receive_all(&stalled);
    assert_eq!(received.last().unwrap(), "0@0 compacted 22");
}

#[test]
fn compaction_does_not_wait_without_watchers() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(watch("a", "", 0));
    fixture.hub.open().create(watch("b", "a", 0), |_, _| Ok(()));
    drop(stream);
    fixture.watch(watch("b", "a", 0));
    fixture.put("a", "2");
    fixture.put("a", "3");
    fixture.compact(3);
    fixture.store.flush().unwrap();
    eventually("compacted", || is_compacted(&fixture, 3));
}

#[test]
fn a_revision_with_many_watchers_is_delivered_in_steps_before_newer_ones() {
    let mut fixture = Fixture::new();
    let limits = Limits::default();
    let stream = fixture.hub.open();
    let count = 2 * limits.step_notifications + 1;
    for _ in 0..count {
        stream.create(watch("a", "", 0), |_, _| Ok(()));
    }
    drain(&stream);
    fixture.put("a", "2");
    fixture.put("a", "3");
    stream.request_progress();
    assert!(fixture.hub.deliver().unwrap());
    let first = drain(&stream);
    assert_eq!(first.len(), limits.step_notifications);
    assert!(
        first
            .iter()
            .all(|notification| format_notification(notification).ends_with("@3 a=2 a=3"))
    );
    fixture.put("a", "4");
    let rest = fixture.receive_all(&stream);
    let (second, newer) = rest.split_at(count - first.len());
    assert!(second.iter().all(|message| message.ends_with("@3 a=2 a=3")));
    assert_eq!(newer[0], "-1@3 progress");
    assert_eq!(newer.len(), 1 + count);
    assert!(newer[1..].iter().all(|message| message.ends_with("@4 a=4")));
}

#[test]
fn watchers_catch_up_on_missed_events_after_a_snapshot_install() {
    let mut fixture = Fixture::new();
    let mut leader = Fixture::new();
    let entries = [put("a", "2"), put("b", "3"), put("a", "4"), put("a", "5")];
    for entry in &entries {
        leader.apply_and_publish(entry.clone());
    }
    leader.compact(3);
    leader.store.flush().unwrap();
    let [live, other, future, lagging] = [("a", 0), ("b", 0), ("a", 5), ("a", 2)]
        .map(|(key, start)| fixture.watch(watch(key, "", start)));
    fixture.apply_and_publish(entries[0].clone());
    fixture.deliver_all();
    let metadata = raftpb::metadata(leader.index, 1, None);
    fixture
        .store
        .install_on(leader.backend.clone(), &metadata)
        .unwrap();
    fixture.index = leader.index;
    assert_eq!(
        fixture.receive_all(&live),
        ["0@1 created", "0@2 a=2", "0@5 a=4 a=5"]
    );
    assert_eq!(fixture.receive_all(&other), ["0@1 created", "0@3 b=3"]);
    assert_eq!(fixture.receive_all(&future), ["0@1 created", "0@5 a=5"]);
    assert_eq!(fixture.receive_all(&lagging).len(), 3);
    fixture.put("a", "6");
    assert_eq!(fixture.receive_all(&live), ["0@6 a=6"]);
}

#[test]
fn installing_a_snapshot_cancels_watchers_behind_its_compact_revision() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(watch("a", "", 0));
    fixture.deliver_all();
    let mut leader = Fixture::new();
    for value in ["2", "3", "4"] {
        leader.put("a", value);
    }
    leader.compact(3);
    leader.store.flush().unwrap();
    let metadata = raftpb::metadata(leader.index, 1, None);
    let install_result = fixture.store.install_on(leader.backend.clone(), &metadata);
    install_result.unwrap();
    assert_eq!(
        fixture.receive_all(&stream),
        ["0@1 created", "0@0 compacted 3"]
    );
}

#[test]
fn new_events_wake_the_delivery_task_and_then_the_sender_task() {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
        task::{Context, Wake},
    };

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);
    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
    let take_wakeups = |count: &Arc<WakeCounter>| count.0.swap(0, Ordering::SeqCst);
    let mut fixture = Fixture::new();
    let sender = Arc::<WakeCounter>::default();
    let owner = Arc::<WakeCounter>::default();
    let sender_waker = sender.clone().into();
    let owner_waker = owner.clone().into();
    let hub = fixture.hub.clone();
    let mut published = pin!(hub.published());
    let mut owner_context = Context::from_waker(&owner_waker);
    assert!(published.as_mut().poll(&mut owner_context).is_pending());
    fixture.put("a", "2");
    assert_eq!(take_wakeups(&owner), 0, "nobody watches");
    let stream = fixture.watch(watch("a", "", 0));
    drain(&stream);
    let mut sender_context = Context::from_waker(&sender_waker);
    assert!(stream.poll_next(&mut sender_context).is_pending());
    assert_eq!(take_wakeups(&owner), 1);
    assert!(published.as_mut().poll(&mut owner_context).is_ready());
    fixture.deliver_all();
    let mut published = pin!(hub.published());
    assert!(published.as_mut().poll(&mut owner_context).is_pending());
    fixture.put("a", "3");
    assert_eq!((take_wakeups(&owner), take_wakeups(&sender)), (1, 0));
    fixture.deliver_all();
    assert_eq!(take_wakeups(&sender), 1);
}
