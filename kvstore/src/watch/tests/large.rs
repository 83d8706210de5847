//! Revisions whose events stay in the store until they are sent.

use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::*;
use crate::pb::etcdserverpb::watch_create_request::FilterType;

/// Returns a store with `count` keys under `big/`, in which every revision with more than a few events is large.
fn fixture_with_keys(count: usize) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.hub.stream_revisions_above(1000);
    let puts =
        (0..count).map(|index| Request::RequestPut(request::put(format!("big/{index}"), "v")));
    fixture.apply_and_publish(txn(puts.collect()));
    fixture
}

fn watch_big(start_revision: i64) -> WatchCreateRequest {
    request::with_prev_kv(watch("big/", "big0", start_revision))
}

#[test]
fn a_stalled_stream_and_a_compaction_do_not_keep_a_large_delete_from_any_watcher() {
    // With these key counts, the delete has ordinary rows, one run of packed tombstones, and several runs.
    for (count, is_flushed) in [(50, false), (2000, false), (2000, true), (40_000, false)] {
        let mut fixture = fixture_with_keys(count);
        let [stalled, healthy] = [0, 0].map(|start| fixture.watch(watch_big(start)));
        let later_start = fixture.watch(watch_big(4));
        let one_key = fixture.watch(watch("big/7", "", 0));
        let unrelated = fixture.watch(watch("other", "", 0));
        assert_eq!(fixture.delete("big/", "big0"), 3);
        unrelated.request_progress();
        if is_flushed {
            fixture.store.flush().unwrap();
        }
        fixture.deliver_all();
        assert_eq!(fixture.hub.inner.registry.lock().batched_bytes.get(), 0);
        fixture.put("big/7", "new");
        fixture.compact(4);

        let received = |stream| fixture.receive_all(stream).split_off(1);
        assert_eq!(received(&later_start), ["0@4 big/7=new"]);
        assert_eq!(received(&one_key), ["0@3 -big/7", "0@4 big/7=new"]);
        assert_eq!(received(&unrelated), ["-1@3 progress"]);
        for stream in [&healthy, &stalled] {
            let received = received(stream);
            assert_eq!(received[0].matches("(v)").count(), count);
            assert_eq!(received[1..], ["0@4 big/7=new"]);
        }
        assert_eq!(
            fixture.receive_all(&fixture.watch(watch_big(3)))[1],
            "0@0 compacted 4"
        );
    }
}

#[test]
fn a_compaction_waits_for_a_large_revision_until_its_stream_has_stalled_for_too_long() {
    let mut fixture = fixture_with_keys(50);
    let stream = fixture.watch(watch_big(0));
    fixture.delete("big/", "big0");
    fixture.put("other", "v");
    fixture.deliver_all();
    let notification = drain(&stream).remove(1);
    let keyspace = fixture.hub.inner.shared.load().state.keyspace.clone();
    let compacts_after = |seconds| {
        let now = Instant::now() + Duration::from_secs(seconds);
        keyspace.index.raise_floor_at(4, now, true)
    };
    assert!(!compacts_after(0));
    assert_eq!(
        responses(&notification, usize::MAX).unwrap()[0]
            .events
            .len(),
        50
    );
    assert!(compacts_after(200));
    assert_eq!(
        responses(&notification, usize::MAX),
        Err(ApplyError::Compacted)
    );
}

#[test]
fn a_watcher_that_starts_at_the_compacted_revision_gets_no_previous_records() {
    let mut fixture = fixture_with_keys(50);
    fixture.delete("big/", "big0");
    fixture.compact(3);
    let reader = fixture.store.reader();
    testkit::wait::eventually_within(Duration::from_secs(60), "compacted", || {
        reader.finished_compaction() == 3
    });
    let events = fixture.receive_all(&fixture.watch(watch_big(3))).remove(1);
    assert_eq!(
        (events.matches("-big/").count(), events.contains('(')),
        (50, false)
    );
}

proptest! {
    #[test]
    fn the_messages_are_the_same_as_from_memory(
        old_sizes in proptest::collection::vec(0..200_usize, 0..12),
        // A put of this many bytes, or a delete.
        changes in proptest::collection::vec((0..12_usize, proptest::option::of(0..200_usize)), 1..12),
        (first, last) in (0..6_usize, 6..13_usize),
        filters in proptest::sample::subsequence(vec![FilterType::Noput as i32, FilterType::Nodelete as i32], 0..=2),
        (prev_kv, fragment, is_flushed) in any::<(bool, bool, bool)>(),
        fragment_bytes in 1..1500_usize,
    ) {
        let key = |number: usize| format!("{number:02}");
        let [from_memory, from_store] = [usize::MAX, 0].map(|large_bytes| {
            let mut fixture = Fixture::new();
            fixture.hub.stream_revisions_above(large_bytes);
            for (number, size) in old_sizes.iter().enumerate() {
                fixture.put(&key(number), &"o".repeat(*size));
            }
            let stream = fixture.watch(WatchCreateRequest {
                prev_kv,
                fragment,
                filters: filters.clone(),
                watch_id: 7,
                ..watch(key(first), key(last), 0)
            });
            let operations = changes.iter().map(|(number, size)| match size {
                Some(size) => Request::RequestPut(request::put(key(*number), "n".repeat(*size))),
                None => Request::RequestDeleteRange(request::delete(key(*number), key(number + 3))),
            });
            fixture.apply_and_publish(txn(operations.collect()));
            if is_flushed {
                fixture.store.flush().unwrap();
            }
            fixture.deliver_all();
            let notifications = drain(&stream).split_off(1);
            let is_large = |notification: &Notification| matches!(notification.content, Content::LargeRevision(_));
            assert!(notifications.iter().all(|notification| is_large(notification) == (large_bytes == 0)));
            let messages = notifications.iter().map(|notification| responses(notification, fragment_bytes));
            messages.collect::<Vec<_>>()
        });
        prop_assert_eq!(from_memory, from_store);
    }
}
