//! Revisions whose events do not fit in memory.

use super::*;

const LIMIT: usize = 64 << 10;

/// Returns a store with `count` keys under `big/`, whose hub allows [`LIMIT`] bytes per revision.
fn fixture_with_keys(count: usize, value: &str) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.hub.limit_revisions(LIMIT);
    let puts =
        (0..count).map(|index| Request::RequestPut(request::put(format!("big/{index}"), value)));
    fixture.apply_and_publish(txn(puts.collect()));
    fixture
}

/// Returns what a stream has received since its watcher was created.
fn received_after_create(fixture: &Fixture, stream: &WatchStream) -> Vec<String> {
    fixture.receive_all(stream).split_off(1)
}

/// Empties a stream's queue, and returns the number of events in it.
fn event_count(stream: &WatchStream) -> usize {
    drain(stream).iter().map(Notification::event_count).sum()
}

#[test]
fn only_the_watchers_of_a_large_delete_are_canceled() {
    // With these key counts, the delete is read from memory, from disk, and from disk for the watched intervals only.
    for count in [1000, 2000, 20_000] {
        let mut fixture = fixture_with_keys(count, "v");
        let prefix = fixture.watch(watch("big/", "big0", 0));
        let later_start = fixture.watch(watch("big/", "big0", 4));
        let one_key = fixture.watch(watch("big/7", "", 0));
        let unrelated = fixture.watch(watch("other", "", 0));
        assert_eq!(fixture.delete("big/", "big0"), 3);
        fixture.deliver_all();
        fixture.put("big/7", "new");
        fixture.put("other", "v");

        assert_eq!(
            received_after_create(&fixture, &prefix),
            ["0@0 compacted 4"]
        );
        assert_eq!(
            received_after_create(&fixture, &later_start),
            ["0@4 big/7=new"]
        );
        let expected = ["0@3 -big/7", "0@4 big/7=new"];
        assert_eq!(received_after_create(&fixture, &one_key), expected);
        assert_eq!(received_after_create(&fixture, &unrelated), ["0@5 other=v"]);

        let resumed = fixture.watch(watch("big/", "big0", 3));
        assert_eq!(
            received_after_create(&fixture, &resumed),
            ["0@0 compacted 4"]
        );
        let relisted = fixture.watch(watch("big/", "big0", 4));
        assert_eq!(
            received_after_create(&fixture, &relisted),
            ["0@4 big/7=new"]
        );
    }
}

#[test]
fn large_previous_values_cancel_only_the_watchers_that_want_them() {
    let mut fixture = fixture_with_keys(100, &"v".repeat(1000));
    let with_values = fixture.watch(WatchCreateRequest {
        prev_kv: true,
        ..watch("big/", "big0", 0)
    });
    let without_values = [("big/", "big0"), ("a", "z"), ("b", "c")]
        .map(|(key, end)| fixture.watch(watch(key, end, 0)));
    fixture.delete("big/", "big0");

    assert_eq!(
        received_after_create(&fixture, &with_values),
        ["0@0 compacted 4"]
    );
    for stream in without_values {
        let events = received_after_create(&fixture, &stream).concat();
        assert_eq!(events.matches("-big/").count(), 100);
    }
}

#[test]
fn a_watcher_receives_the_revisions_before_the_one_that_is_too_large() {
    for (count, value_bytes, prev_kv) in [(2000, 1, false), (100, 1000, true)] {
        let mut fixture = fixture_with_keys(count, &"v".repeat(value_bytes));
        fixture.put("big/new", "v");
        fixture.delete("big/", "big0");
        let stream = fixture.watch(WatchCreateRequest {
            prev_kv,
            ..watch("big/", "big0", 3)
        });
        let expected = ["0@3 big/new=v", "0@0 compacted 5"];
        assert_eq!(received_after_create(&fixture, &stream), expected);
    }
}

#[test]
fn a_watcher_waits_while_a_slow_watcher_uses_the_memory_for_large_revisions() {
    let mut fixture = fixture_with_keys(60, &"v".repeat(100_000));
    fixture.hub.limit_revisions(7_000_000);
    fixture.delete("big/", "big0");
    let resume = |fixture: &Fixture| {
        let stream = fixture.watch(WatchCreateRequest {
            prev_kv: true,
            ..watch("big/", "big0", 3)
        });
        fixture.deliver_all();
        stream
    };
    let slow = resume(&fixture);
    assert!(!slow.blocks_others());
    let waiting = resume(&fixture);
    assert!(received_after_create(&fixture, &waiting).is_empty());
    assert!(slow.blocks_others() && !waiting.blocks_others());

    let ordinary = fixture.watch(watch("other", "", 0));
    fixture.put("other", &"v".repeat(1_500_000));
    fixture.deliver_all();
    assert_eq!(event_count(&ordinary), 1);

    assert_eq!(event_count(&slow), 60);
    fixture.deliver_all();
    assert_eq!(event_count(&waiting), 60);
}

#[test]
fn a_second_large_delete_is_deferred_until_the_watcher_has_received_the_first() {
    let mut fixture = Fixture::new();
    fixture.hub.limit_revisions(7_000_000);
    for key in (0..60).flat_map(|index| [format!("big/a/{index}"), format!("big/b/{index}")]) {
        fixture.put(&key, &"v".repeat(100_000));
    }
    let stream = fixture.watch(WatchCreateRequest {
        prev_kv: true,
        ..watch("big/", "big0", 0)
    });
    drain(&stream);
    fixture.delete("big/a/", "big/a0");
    fixture.deliver_all();
    let in_flight = stream.try_next().unwrap();
    assert_eq!(in_flight.event_count(), 60);

    fixture.delete("big/b/", "big/b0");
    fixture.deliver_all();
    assert!(!stream.blocks_others());
    drop(in_flight);
    assert!(drain(&stream).is_empty());
    fixture.deliver_all();
    assert_eq!(event_count(&stream), 60);
}

#[test]
fn watchers_of_different_ranges_share_the_memory_limit_for_large_revisions() {
    let mut fixture = fixture_with_keys(20_000, "v");
    // This limit is enough for the events, but not for a second copy of all of them.
    fixture.hub.limit_revisions(3_000_000);
    let revision = fixture.delete("big/", "big0");
    let count_served = |ranges: &[(&str, &str)]| {
        let streams: Vec<_> = (ranges.iter())
            .map(|&(key, end)| fixture.watch(watch(key, end, revision)))
            .collect();
        fixture.deliver_all();
        let last = streams.iter().map(|stream| drain(stream).pop().unwrap());
        last.filter(|last| format_notification(last) != "0@0 compacted 4")
            .count()
    };
    let overlapping_ranges = [("big/", "big0"), ("big", "bih"), ("a", "z"), ("big/7", "")];
    assert_eq!(count_served(&overlapping_ranges), 4);
    let disjoint_ranges = [("big/", "big/15"), ("big/15", "big/2"), ("big/2", "big0")];
    assert_eq!(count_served(&disjoint_ranges), 1);
    // Even a range that shares the events needs its own list of matches.
    let many_ranges = ["c", "d", "e", "f", "g", "h", "i", "j", "k", "l"].map(|end| ("big/", end));
    assert_eq!(count_served(&many_ranges), 5);
}

#[test]
fn watchers_that_resume_at_different_revisions_hold_one_copy_of_a_large_delete() {
    let mut fixture = fixture_with_keys(20_000, "v");
    fixture.hub.limit_revisions(usize::MAX);
    for _ in 0..3 {
        fixture.put("big/0", "new");
    }
    fixture.delete("big/", "big0");
    let streams = [3, 4, 5].map(|start| fixture.watch(watch("big/", "big0", start)));
    fixture.deliver_all();
    let batches = streams.map(|stream| match drain(&stream).pop().unwrap().content {
        Content::Events { batch, .. } => batch,
        other => panic!("{other:?}"),
    });
    assert_eq!(batches[0].events().len(), 20_000);
    assert!(batches.iter().all(|batch| Arc::ptr_eq(batch, &batches[0])));
}

#[test]
fn a_progress_request_does_not_wait_for_a_revision_that_is_too_large() {
    let mut fixture = fixture_with_keys(2000, "v");
    let _prefix = fixture.watch(watch("big/", "big0", 0));
    let unrelated = fixture.watch(watch("other", "", 0));
    fixture.delete("big/", "big0");
    unrelated.request_progress();
    fixture.deliver_all();
    assert_eq!(
        received_after_create(&fixture, &unrelated),
        ["-1@3 progress"]
    );
}
