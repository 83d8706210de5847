//! Clients that stop reading, long histories, and installed snapshots.

use std::time::Duration;

use testkit::{raftpb, wait::eventually};

use super::*;

/// Whether the rows of a compaction have been deleted.
fn is_compacted(watched: &Watched, revision: i64) -> bool {
    watched.store.reader().finished_compaction() >= revision
}

#[test]
fn a_client_that_stops_reading_has_a_bounded_queue_and_misses_nothing() {
    let mut watched = Watched::new();
    let stopped = watched.watch(watch("a", "", 0));
    let reading = watched.watch(watch("a", "", 0));
    let value = "v".repeat(2000);
    let mut seen = 0;
    for _ in 0..3000 {
        watched.put("a", &value);
        watched.settle();
        seen += taken(&reading).len();
        assert!(stopped.queue.bytes() <= Limits::default().queue_bytes + 4096);
    }
    assert_eq!(seen, 3001);
    let sent = watched.sent(&stopped);
    let events: usize = sent.iter().map(|sent| sent.matches("a=").count()).sum();
    assert_eq!(events, 3000);
    // The queued events came one by one, the others in batches.
    assert!((400..1000).contains(&sent.len()), "{}", sent.len());
    assert_eq!(watched.hub.inner.registry.lock().unsynced, 0);
}

#[test]
fn compaction_waits_only_for_synced_watchers() {
    let mut watched = Watched::new();
    watched.limit(Limits {
        queue_bytes: 500,
        ..Limits::default()
    });
    let stopped = watched.watch(watch("a", "", 0));
    let live = watched.watch(watch("a", "", 0));
    for value in 2..=20 {
        watched.put("a", &value.to_string());
        watched.settle();
        taken(&live);
    }
    watched.compact(20);
    watched.store.flush().unwrap();
    eventually("compacted", || is_compacted(&watched, 20));
    watched.put("a", "21");
    watched.put("a", "22");
    watched.compact(22);
    watched.store.flush().unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert!(!is_compacted(&watched, 22));
    assert_eq!(watched.sent(&live), ["0@22 a=21 a=22"]);
    eventually("compacted", || is_compacted(&watched, 22));
    let sent = watched.sent(&stopped);
    assert_eq!(sent.last().unwrap(), "0@0 compacted 22");
}

#[test]
fn compaction_does_not_wait_without_watchers() {
    let mut watched = Watched::new();
    let stream = watched.watch(watch("a", "", 0));
    watched.hub.open().create(watch("b", "a", 0), |_, _| Ok(()));
    drop(stream);
    watched.watch(watch("b", "a", 0));
    watched.put("a", "2");
    watched.put("a", "3");
    watched.compact(3);
    watched.store.flush().unwrap();
    eventually("compacted", || is_compacted(&watched, 3));
}

#[test]
fn revisions_with_very_many_watchers_are_delivered_in_steps_and_to_all_before_newer_ones() {
    let mut watched = Watched::new();
    let limits = Limits::default();
    let stream = watched.hub.open();
    let count = 2 * limits.step_notifications + 1;
    for _ in 0..count {
        stream.create(watch("a", "", 0), |_, _| Ok(()));
    }
    taken(&stream);
    watched.put("a", "2");
    watched.put("a", "3");
    stream.request_progress();
    assert!(watched.hub.deliver().unwrap());
    let first = taken(&stream);
    assert_eq!(first.len(), limits.step_notifications);
    assert!(first.iter().all(|sent| show(sent).ends_with("@3 a=2 a=3")));
    watched.put("a", "4");
    let rest = watched.sent(&stream);
    let (second, newer) = rest.split_at(count - first.len());
    assert!(second.iter().all(|sent| sent.ends_with("@3 a=2 a=3")));
    assert_eq!(newer[0], "-1@3 progress");
    assert_eq!(newer.len(), 1 + count);
    assert!(newer[1..].iter().all(|sent| sent.ends_with("@4 a=4")));
}

#[test]
fn watchers_continue_in_the_history_of_an_installed_snapshot() {
    let mut watched = Watched::new();
    let mut leader = Watched::new();
    let entries = [put("a", "2"), put("b", "3"), put("a", "4"), put("a", "5")];
    for entry in &entries {
        leader.run(entry.clone());
    }
    leader.compact(3);
    leader.store.flush().unwrap();
    let [live, other, future, behind] = [("a", 0), ("b", 0), ("a", 5), ("a", 2)]
        .map(|(key, start)| watched.watch(watch(key, "", start)));
    watched.run(entries[0].clone());
    watched.settle();
    let metadata = raftpb::metadata(leader.index, 1, None);
    watched
        .store
        .install_on(leader.backend.clone(), &metadata)
        .unwrap();
    watched.index = leader.index;
    assert_eq!(
        watched.sent(&live),
        ["0@1 created", "0@2 a=2", "0@5 a=4 a=5"]
    );
    assert_eq!(watched.sent(&other), ["0@1 created", "0@3 b=3"]);
    assert_eq!(watched.sent(&future), ["0@1 created", "0@5 a=5"]);
    assert_eq!(watched.sent(&behind).len(), 3);
    watched.put("a", "6");
    assert_eq!(watched.sent(&live), ["0@6 a=6"]);
}

#[test]
fn a_snapshot_that_was_compacted_beyond_a_watcher_ends_it() {
    let mut watched = Watched::new();
    let stream = watched.watch(watch("a", "", 0));
    watched.settle();
    let mut leader = Watched::new();
    for value in ["2", "3", "4"] {
        leader.put("a", value);
    }
    leader.compact(3);
    leader.store.flush().unwrap();
    let metadata = raftpb::metadata(leader.index, 1, None);
    let installed = watched.store.install_on(leader.backend.clone(), &metadata);
    installed.unwrap();
    assert_eq!(watched.sent(&stream), ["0@1 created", "0@0 compacted 3"]);
}

#[test]
fn a_waiting_sender_is_woken_and_so_is_the_owner_of_the_hub() {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
        task::{Context, Wake},
    };

    #[derive(Default)]
    struct Count(AtomicUsize);
    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
    let woken = |count: &Arc<Count>| count.0.swap(0, Ordering::SeqCst);
    let mut watched = Watched::new();
    let sender = Arc::<Count>::default();
    let owner = Arc::<Count>::default();
    let sender_waker = sender.clone().into();
    let owner_waker = owner.clone().into();
    let hub = watched.hub.clone();
    let mut published = pin!(hub.published());
    let mut owner_context = Context::from_waker(&owner_waker);
    assert!(published.as_mut().poll(&mut owner_context).is_pending());
    watched.put("a", "2");
    assert_eq!(woken(&owner), 0, "nobody watches");
    let stream = watched.watch(watch("a", "", 0));
    taken(&stream);
    let mut sender_context = Context::from_waker(&sender_waker);
    assert!(stream.poll_next(&mut sender_context).is_pending());
    assert_eq!(woken(&owner), 1);
    assert!(published.as_mut().poll(&mut owner_context).is_ready());
    watched.settle();
    let mut published = pin!(hub.published());
    assert!(published.as_mut().poll(&mut owner_context).is_pending());
    watched.put("a", "3");
    assert_eq!((woken(&owner), woken(&sender)), (1, 0));
    watched.settle();
    assert_eq!(woken(&sender), 1);
}
