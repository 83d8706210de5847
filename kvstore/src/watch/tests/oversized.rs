//! Revisions whose events do not fit in memory.

use super::*;

const LIMIT: usize = 64 << 10;

/// Returns a store with `count` keys under `big/`, whose hub allows [`LIMIT`] bytes per revision.
fn filled(count: usize, value: &str) -> Watched {
    let mut watched = Watched::new();
    watched.hub.limit_revisions(LIMIT);
    let puts = (0..count).map(|at| Request::RequestPut(request::put(format!("big/{at}"), value)));
    watched.run(txn(puts.collect()));
    watched
}

/// Returns what a stream has received since its watcher was created.
fn received(watched: &Watched, stream: &WatchStream) -> Vec<String> {
    watched.sent(stream).split_off(1)
}

/// Empties a stream's queue, and returns the number of events in it.
fn event_count(stream: &WatchStream) -> usize {
    taken(stream).iter().map(Notification::event_count).sum()
}

#[test]
fn only_the_watchers_of_a_large_delete_are_canceled() {
    // These are read from memory, from disk, and from disk for the watched intervals only.
    for count in [1000, 2000, 20_000] {
        let mut watched = filled(count, "v");
        let prefix = watched.watch(watch("big/", "big0", 0));
        let later = watched.watch(watch("big/", "big0", 4));
        let one_key = watched.watch(watch("big/7", "", 0));
        let unrelated = watched.watch(watch("other", "", 0));
        assert_eq!(watched.delete("big/", "big0"), 3);
        watched.settle();
        watched.put("big/7", "new");
        watched.put("other", "v");

        assert_eq!(received(&watched, &prefix), ["0@0 compacted 4"]);
        assert_eq!(received(&watched, &later), ["0@4 big/7=new"]);
        let expected = ["0@3 -big/7", "0@4 big/7=new"];
        assert_eq!(received(&watched, &one_key), expected);
        assert_eq!(received(&watched, &unrelated), ["0@5 other=v"]);

        let resumed = watched.watch(watch("big/", "big0", 3));
        assert_eq!(received(&watched, &resumed), ["0@0 compacted 4"]);
        let relisted = watched.watch(watch("big/", "big0", 4));
        assert_eq!(received(&watched, &relisted), ["0@4 big/7=new"]);
    }
}

#[test]
fn large_previous_values_cancel_only_the_watchers_that_want_them() {
    let mut watched = filled(100, &"v".repeat(1000));
    let with_values = watched.watch(WatchCreateRequest {
        prev_kv: true,
        ..watch("big/", "big0", 0)
    });
    let without = [("big/", "big0"), ("a", "z"), ("b", "c")]
        .map(|(key, end)| watched.watch(watch(key, end, 0)));
    watched.delete("big/", "big0");

    assert_eq!(received(&watched, &with_values), ["0@0 compacted 4"]);
    for stream in without {
        let events = received(&watched, &stream).concat();
        assert_eq!(events.matches("-big/").count(), 100);
    }
}

#[test]
fn a_watcher_receives_the_revisions_before_the_one_that_is_too_large() {
    for (count, value_bytes, prev_kv) in [(2000, 1, false), (100, 1000, true)] {
        let mut watched = filled(count, &"v".repeat(value_bytes));
        watched.put("big/new", "v");
        watched.delete("big/", "big0");
        let stream = watched.watch(WatchCreateRequest {
            prev_kv,
            ..watch("big/", "big0", 3)
        });
        let expected = ["0@3 big/new=v", "0@0 compacted 5"];
        assert_eq!(received(&watched, &stream), expected);
    }
}

#[test]
fn a_watcher_waits_for_the_copy_that_a_slow_watcher_holds() {
    let mut watched = filled(60, &"v".repeat(100_000));
    watched.hub.limit_revisions(7_000_000);
    watched.delete("big/", "big0");
    let resume = |watched: &Watched| {
        let stream = watched.watch(WatchCreateRequest {
            prev_kv: true,
            ..watch("big/", "big0", 3)
        });
        watched.settle();
        stream
    };
    let slow = resume(&watched);
    assert!(!slow.blocks_others());
    let waiting = resume(&watched);
    assert!(received(&watched, &waiting).is_empty());
    assert!(slow.blocks_others() && !waiting.blocks_others());

    let ordinary = watched.watch(watch("other", "", 0));
    watched.put("other", &"v".repeat(1_500_000));
    watched.settle();
    assert_eq!(event_count(&ordinary), 1);

    assert_eq!(event_count(&slow), 60);
    watched.settle();
    assert_eq!(event_count(&waiting), 60);
}

#[test]
fn a_watcher_that_is_still_receiving_one_large_delete_waits_for_the_next() {
    let mut watched = Watched::new();
    watched.hub.limit_revisions(7_000_000);
    for key in (0..60).flat_map(|at| [format!("big/a/{at}"), format!("big/b/{at}")]) {
        watched.put(&key, &"v".repeat(100_000));
    }
    let stream = watched.watch(WatchCreateRequest {
        prev_kv: true,
        ..watch("big/", "big0", 0)
    });
    taken(&stream);
    watched.delete("big/a/", "big/a0");
    watched.settle();
    let being_sent = stream.try_next().unwrap();
    assert_eq!(being_sent.event_count(), 60);

    watched.delete("big/b/", "big/b0");
    watched.settle();
    assert!(!stream.blocks_others());
    drop(being_sent);
    assert!(taken(&stream).is_empty());
    watched.settle();
    assert_eq!(event_count(&stream), 60);
}

#[test]
fn the_copies_for_different_ranges_share_the_limit() {
    let mut watched = filled(20_000, "v");
    // This fits the events, but not a copy of all of them.
    watched.hub.limit_revisions(3_000_000);
    let revision = watched.delete("big/", "big0");
    let served = |ranges: &[(&str, &str)]| {
        let streams: Vec<_> = (ranges.iter())
            .map(|&(key, end)| watched.watch(watch(key, end, revision)))
            .collect();
        watched.settle();
        let last = streams.iter().map(|stream| taken(stream).pop().unwrap());
        last.filter(|last| show(last) != "0@0 compacted 4").count()
    };
    let sharing = [("big/", "big0"), ("big", "bih"), ("a", "z"), ("big/7", "")];
    assert_eq!(served(&sharing), 4);
    let disjoint = [("big/", "big/15"), ("big/15", "big/2"), ("big/2", "big0")];
    assert_eq!(served(&disjoint), 1);
    // Even a range that shares the events needs its own list of matches.
    let many = ["c", "d", "e", "f", "g", "h", "i", "j", "k", "l"].map(|end| ("big/", end));
    assert_eq!(served(&many), 5);
}

#[test]
fn watchers_that_resume_at_different_revisions_hold_one_copy_of_a_large_delete() {
    let mut watched = filled(20_000, "v");
    watched.hub.limit_revisions(usize::MAX);
    for _ in 0..3 {
        watched.put("big/0", "new");
    }
    watched.delete("big/", "big0");
    let streams = [3, 4, 5].map(|start| watched.watch(watch("big/", "big0", start)));
    watched.settle();
    let batches = streams.map(|stream| match taken(&stream).pop().unwrap().content {
        Content::Events { batch, .. } => batch,
        other => panic!("{other:?}"),
    });
    assert_eq!(batches[0].events().len(), 20_000);
    assert!(batches.iter().all(|batch| Arc::ptr_eq(batch, &batches[0])));
}

#[test]
fn a_progress_request_does_not_wait_for_a_revision_that_is_too_large() {
    let mut watched = filled(2000, "v");
    let _prefix = watched.watch(watch("big/", "big0", 0));
    let unrelated = watched.watch(watch("other", "", 0));
    watched.delete("big/", "big0");
    unrelated.request_progress();
    watched.settle();
    assert_eq!(received(&watched, &unrelated), ["-1@3 progress"]);
}
