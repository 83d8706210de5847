//! Tests of etcd's watch semantics.

use testkit::request;

use super::*;
use crate::pb::etcdserverpb::watch_create_request::FilterType;

#[test]
fn a_watch_sees_only_later_events() {
    let mut fixture = Fixture::new();
    fixture.put("a", "old");
    let stream = fixture.watch(watch("a", "", 0));
    fixture.put("b", "1");
    fixture.put("a", "2");
    fixture.deliver_all();
    fixture.delete("a", "");
    assert_eq!(
        fixture.receive_all(&stream),
        ["0@2 created", "0@4 a=2", "0@5 -a"]
    );
}

#[test]
fn a_watch_receives_changes_applied_before_but_published_after_its_creation() {
    let mut fixture = Fixture::new();
    fixture.apply(&put("a", "1"));
    let stream = fixture.watch(watch("a", "", 0));
    assert_eq!(fixture.receive_all(&stream), ["0@1 created"]);
    fixture.store.publish().unwrap();
    assert_eq!(fixture.receive_all(&stream), ["0@2 a=1"]);
}

#[test]
fn a_transaction_is_one_response_with_its_events_in_order() {
    let mut fixture = Fixture::new();
    fixture.put("b", "0");
    let stream = fixture.watch(watch("a", "z", 0));
    fixture.apply_and_publish(txn(vec![
        Request::RequestPut(request::put("c", "1")),
        Request::RequestDeleteRange(request::delete("b", "")),
        Request::RequestPut(request::put("a", "2")),
    ]));
    assert_eq!(
        fixture.receive_all(&stream),
        ["0@2 created", "0@3 c=1 -b a=2"]
    );
}

#[test]
fn history_is_read_from_any_revision_that_is_not_compacted() {
    let mut fixture = Fixture::new();
    for value in ["2", "3", "4", "5", "6"] {
        fixture.put("a", value);
    }
    fixture.compact(4);
    let cases: [(i64, &[&str]); 5] = [
        (0, &["0@6 created"]),
        (6, &["0@6 created", "0@6 a=6"]),
        (4, &["0@6 created", "0@6 a=4 a=5 a=6"]),
        (3, &["0@6 created", "0@0 compacted 4"]),
        (1, &["0@6 created", "0@0 compacted 4"]),
    ];
    for (start, expected) in cases {
        let stream = fixture.watch(watch("a", "", start));
        assert_eq!(fixture.receive_all(&stream), expected, "from {start}");
    }
}

#[test]
fn a_compaction_cancels_only_watches_that_still_need_the_history() {
    let mut fixture = Fixture::new();
    fixture.set_limits(Limits {
        queue_bytes: 500,
        batch_bytes: 1,
        ..Limits::default()
    });
    let live = fixture.watch(watch("a", "", 0));
    for value in 2..40 {
        fixture.put("a", &value.to_string());
        fixture.deliver_all();
        drain(&live);
    }
    let late = fixture.watch(watch("a", "", 2));
    fixture.deliver_all();
    fixture.compact(38);
    fixture.put("a", "40");
    let received = fixture.receive_all(&late);
    assert_eq!(received[..2], ["0@39 created", "0@2 a=2"]);
    assert_eq!(received.last().unwrap(), "0@0 compacted 38");
    assert!((4..30).contains(&received.len()), "{received:?}");
    assert_eq!(fixture.receive_all(&live), ["0@40 a=40"]);
}

#[test]
fn a_watch_canceled_by_compaction_can_be_canceled_once() {
    let mut fixture = Fixture::new();
    fixture.put("a", "2");
    fixture.put("a", "3");
    fixture.compact(3);
    let stream = fixture.watch(watch("a", "", 2));
    stream.request_progress();
    stream.create(watch("a", "", 0), |_, _| Ok(()));
    stream.request_progress();
    for id in [0, 0, 7] {
        stream.cancel(id);
    }
    assert_eq!(
        fixture.receive_all(&stream),
        [
            "0@3 created",
            "0@0 compacted 3",
            "1@3 created",
            "-1@3 progress",
            "0@3 canceled"
        ]
    );
}

#[test]
fn a_watch_from_a_future_revision_is_silent_until_then() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", 4)
    });
    fixture.put("a", "2");
    fixture.put("a", "3");
    fixture.deliver_all();
    stream.report_progress();
    stream.request_progress();
    assert_eq!(fixture.receive_all(&stream), ["0@1 created"]);
    fixture.put("a", "4");
    assert_eq!(fixture.receive_all(&stream), ["0@4 a=4"]);
    stream.request_progress();
    assert_eq!(fixture.receive_all(&stream), ["-1@4 progress"]);
}

#[test]
fn automatic_watch_ids_count_up_from_0_and_skip_ids_in_use() {
    let fixture = Fixture::new();
    let stream = fixture.hub.open();
    let create = |watch_id| {
        let request = WatchCreateRequest {
            watch_id,
            ..watch("a", "", 0)
        };
        stream.create(request, |_, _| Ok(()));
    };
    for id in [0, 1, 0, 0, 1, -1, -1] {
        create(id);
    }
    stream.cancel(1);
    stream.cancel(1);
    create(1);
    create(0);
    let duplicate = "-1@1 refused: mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(
        fixture.receive_all(&stream),
        [
            "0@1 created",
            "1@1 created",
            "2@1 created",
            "3@1 created",
            duplicate,
            "-1@1 created",
            duplicate,
            "1@1 canceled",
            "1@1 created",
            "4@1 created"
        ]
    );
}

#[test]
fn keys_and_range_ends_follow_etcd_rules() {
    // (key, range_end, which of the keys "\0", "a" and "b" are matched)
    let cases = [
        ("", "", "\0"),
        ("", "\0", "\0ab"),
        ("a", "", "a"),
        ("a", "\0", "ab"),
        ("a", "b", "a"),
    ];
    for (key, end, expected) in cases {
        let mut fixture = Fixture::new();
        let stream = fixture.watch(watch(key, end, 0));
        for key in ["\0", "a", "b"] {
            fixture.put(key, "");
            fixture.deliver_all();
        }
        let received = fixture.receive_all(&stream).split_off(1);
        let matched = received
            .iter()
            .map(|event| event[4..].trim_end_matches('='));
        assert_eq!(matched.collect::<String>(), expected, "{key:?} {end:?}");
    }
    for (key, end) in [("b", "b"), ("b", "a")] {
        let fixture = Fixture::new();
        let stream = fixture.watch(watch(key, end, 0));
        assert_eq!(
            fixture.receive_all(&stream),
            ["-1@1 refused: mvcc: watcher range is empty"]
        );
    }
}

#[test]
fn create_requests_are_validated_in_the_same_order_as_in_etcd() {
    let fixture = Fixture::new();
    let stream = fixture.hub.open();
    let reject = |key: &[u8], end: &[u8]| Err(format!("{key:?} {end:?}"));
    stream.create(watch("", "", -1), reject);
    stream.create(watch("", "\0", 0), reject);
    stream.create(watch("b", "a", 0), reject);
    assert_eq!(
        fixture.receive_all(&stream),
        [
            "-1@1 refused: etcdserver: mvcc: required revision has been compacted",
            "-1@1 refused: [0] [0]",
            "-1@1 refused: [98] [97]"
        ]
    );
    assert!(stream.is_idle());
}

#[test]
fn filters_drop_events_and_fully_filtered_revisions_send_nothing() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.open();
    let noput = FilterType::Noput as i32;
    let nodelete = FilterType::Nodelete as i32;
    for filters in [vec![noput], vec![nodelete, 9], vec![noput, nodelete]] {
        let request = WatchCreateRequest {
            filters,
            progress_notify: true,
            ..watch("a", "c", 0)
        };
        stream.create(request, |_, _| Ok(()));
    }
    fixture.put("a", "1");
    fixture.deliver_all();
    fixture.apply_and_publish(txn(vec![
        Request::RequestDeleteRange(request::delete("a", "")),
        Request::RequestPut(request::put("b", "2")),
    ]));
    let mut received = fixture.receive_all(&stream).split_off(3);
    received.sort();
    assert_eq!(received, ["0@3 -a", "1@2 a=1", "1@3 b=2"]);
    stream.report_progress();
    assert_eq!(fixture.receive_all(&stream), ["2@3 progress"]);
}

#[test]
fn events_contain_the_previous_record_if_there_is_one() {
    let mut fixture = Fixture::new();
    let request = request::with_prev_kv(watch("a", "", 0));
    let live = fixture.watch(request.clone());
    let plain = fixture.watch(watch("a", "", 0));
    for value in ["2", "3", "", "5", "6"] {
        match value {
            "" => fixture.delete("a", ""),
            value => fixture.put("a", value),
        };
        fixture.deliver_all();
    }
    let expected = [
        "0@2 a=2",
        "0@3 a=3(2)",
        "0@4 -a(3)",
        "0@5 a=5",
        "0@6 a=6(5)",
    ];
    assert_eq!(fixture.receive_all(&live)[1..], expected);
    assert_eq!(
        fixture.receive_all(&plain)[3..],
        ["0@4 -a", "0@5 a=5", "0@6 a=6"]
    );
    let late = WatchCreateRequest {
        start_revision: 3,
        ..request.clone()
    };
    let stream = fixture.watch(late.clone());
    assert_eq!(
        fixture.receive_all(&stream)[1..],
        ["0@6 a=3(2) -a(3) a=5 a=6(5)"]
    );
    // A previous record that was compacted does not delay the event.
    fixture.compact(3);
    fixture.store.flush().unwrap();
    while fixture.store.reader().finished_compaction() < 3 {
        std::thread::yield_now();
    }
    let stream = fixture.watch(late);
    assert_eq!(
        fixture.receive_all(&stream)[1..],
        ["0@6 a=3 -a(3) a=5 a=6(5)"]
    );
}

#[test]
fn progress_is_reported_only_if_no_events_were_sent_in_the_interval() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.open();
    for (key, progress_notify) in [("a", true), ("b", true), ("c", false)] {
        let request = WatchCreateRequest {
            progress_notify,
            ..watch(key, "", 0)
        };
        stream.create(request, |_, _| Ok(()));
    }
    fixture.put("a", "2");
    assert_eq!(fixture.receive_all(&stream).last().unwrap(), "0@2 a=2");
    stream.report_progress();
    assert_eq!(fixture.receive_all(&stream), ["1@2 progress"]);
    fixture.put("x", "3");
    fixture.deliver_all();
    stream.report_progress();
    let mut received = fixture.receive_all(&stream);
    received.sort();
    assert_eq!(received, ["0@3 progress", "1@3 progress"]);
}

#[test]
fn a_progress_request_gets_a_response_once_all_watchers_are_synced() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.open();
    stream.request_progress();
    assert_eq!(fixture.receive_all(&stream), Vec::<String>::new());
    stream.create(watch("a", "", 0), |_, _| Ok(()));
    stream.create(watch("b", "", 100), |_, _| Ok(()));
    stream.request_progress();
    assert_eq!(fixture.receive_all(&stream).len(), 2);
    stream.cancel(1);
    fixture.put("a", "2");
    // The event is not delivered yet, so it comes before the progress response.
    stream.request_progress();
    assert_eq!(
        fixture.receive_all(&stream),
        ["1@1 canceled", "0@2 a=2", "-1@2 progress"]
    );
}

#[test]
fn a_finishing_stream_sends_progress_if_requested_or_needed_to_resume() {
    let mut fixture = Fixture::new();
    fixture.put("x", "2");
    let old = fixture.watch(watch("quiet", "", 0));
    let caught_up = fixture.watch(watch("quiet", "", 1));
    let notified = fixture.watch(watch("quiet", "", 0));
    let active = fixture.watch(watch("x", "", 0));
    fixture.put("x", "3");
    let recent = fixture.watch(watch("quiet", "", 0));
    let [subscribed, future] = [0, 100].map(|start| {
        fixture.watch(WatchCreateRequest {
            progress_notify: true,
            ..watch("quiet", "", start)
        })
    });
    fixture.put("y", "4");
    fixture.deliver_all();
    notified.request_progress();
    fixture.compact(3);
    for stream in [old, caught_up, subscribed] {
        fixture.receive_all(&stream);
        stream.finish();
        assert_eq!(fixture.receive_all(&stream), ["0@4 progress"]);
    }
    for stream in [active, notified, recent, future] {
        fixture.receive_all(&stream);
        stream.finish();
        assert!(stream.is_idle());
    }
}

#[test]
fn progress_sent_by_a_finishing_stream_never_covers_an_undelivered_event() {
    let mut fixture = Fixture::new();
    let request = WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", 2)
    };
    let synced = fixture.watch(request.clone());
    fixture.put("a", "2");
    fixture.deliver_all();
    fixture.put("a", "3");
    let unsynced = fixture.watch(request);
    unsynced.finish();
    synced.finish();
    assert_eq!(
        fixture.receive_all(&synced),
        ["0@1 created", "0@2 a=2", "0@2 progress"]
    );
    assert_eq!(fixture.receive_all(&unsynced), ["0@3 created"]);
}

#[test]
fn a_canceled_watcher_receives_nothing() {
    let mut fixture = Fixture::new();
    let stream = fixture.watch(watch("a", "", 0));
    fixture.put("a", "2");
    stream.cancel(0);
    stream.create(watch("b", "", 0), |_, _| Ok(()));
    fixture.put("a", "3");
    assert_eq!(
        fixture.receive_all(&stream),
        ["0@1 created", "0@2 canceled", "1@2 created"]
    );
}

#[test]
fn watchers_of_one_stream_share_notifications_with_equal_events() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.open();
    let with_previous = request::with_prev_kv(watch("a", "", 0));
    let same = watch("a", "", 0);
    let other_key = watch("b", "", 0);
    for request in [&same, &same, &with_previous, &same, &other_key] {
        stream.create(request.clone(), |_, _| Ok(()));
    }
    drain(&stream);
    let put = |key, value| Request::RequestPut(request::put(key, value));
    fixture.apply_and_publish(txn(vec![put("a", "1"), put("b", "2")]));
    fixture.put("a", "3");
    fixture.deliver_all();
    let notifications = std::iter::from_fn(|| stream.try_next());
    let received: Vec<_> = notifications
        .map(|notification| {
            let ids = split_by_watcher(notification.clone()).map(|single| single.watch_id);
            (ids.collect::<Vec<_>>(), format_notification(&notification))
        })
        .collect();
    let expected = [
        (vec![0, 1], "0@2 a=1"),
        (vec![2], "2@2 a=1"),
        (vec![3], "3@2 a=1"),
        (vec![4], "4@2 b=2"),
        (vec![0, 1], "0@3 a=3"),
        (vec![2], "2@3 a=3(1)"),
        (vec![3], "3@3 a=3"),
    ];
    assert_eq!(received, expected.map(|(ids, text)| (ids, text.to_owned())));
    assert_eq!(stream.queue.bytes(), 0);
}

#[test]
fn revisions_are_batched_in_one_response_unless_watchers_of_other_ranges_match_too() {
    let mut fixture = Fixture::new();
    let stream = fixture.hub.open();
    for request in [watch("a", "", 0), watch("a", "", 0), watch("a", "c", 0)] {
        stream.create(request, |_, _| Ok(()));
    }
    drain(&stream);
    // These puts match only the third watcher.
    for value in ["2", "3"] {
        fixture.apply(&put("b", value));
    }
    // These puts match all watchers.
    for value in ["4", "5"] {
        fixture.apply(&put("a", value));
    }
    fixture.store.publish().unwrap();
    assert_eq!(
        fixture.receive_all(&stream),
        [
            "2@3 b=2 b=3",
            "0@4 a=4",
            "1@4 a=4",
            "2@4 a=4",
            "0@5 a=5",
            "1@5 a=5",
            "2@5 a=5"
        ]
    );
    stream.cancel(2);
    drain(&stream);
    for value in ["6", "7"] {
        fixture.apply(&put("a", value));
    }
    fixture.store.publish().unwrap();
    assert_eq!(fixture.receive_all(&stream), ["0@7 a=6 a=7", "1@7 a=6 a=7"]);
}
