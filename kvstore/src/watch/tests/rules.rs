//! The rules of etcd's watches.

use testkit::request;

use super::*;
use crate::pb::etcdserverpb::watch_create_request::FilterType;

#[test]
fn a_watch_sees_only_later_events() {
    let mut watched = Watched::new();
    watched.put("a", "old");
    let stream = watched.watch(watch("a", "", 0));
    watched.put("b", "1");
    watched.put("a", "2");
    watched.settle();
    watched.delete("a", "");
    assert_eq!(watched.sent(&stream), ["0@2 created", "0@4 a=2", "0@5 -a"]);
}

#[test]
fn unpublished_changes_are_later_events() {
    let mut watched = Watched::new();
    watched.apply(&put("a", "1"));
    let stream = watched.watch(watch("a", "", 0));
    assert_eq!(watched.sent(&stream), ["0@1 created"]);
    watched.store.publish().unwrap();
    assert_eq!(watched.sent(&stream), ["0@2 a=1"]);
}

#[test]
fn a_transaction_is_one_response_with_its_events_in_order() {
    let mut watched = Watched::new();
    watched.put("b", "0");
    let stream = watched.watch(watch("a", "z", 0));
    watched.run(txn(vec![
        Request::RequestPut(request::put("c", "1")),
        Request::RequestDeleteRange(request::delete("b", "")),
        Request::RequestPut(request::put("a", "2")),
    ]));
    assert_eq!(watched.sent(&stream), ["0@2 created", "0@3 c=1 -b a=2"]);
}

#[test]
fn history_is_read_from_any_revision_that_is_not_compacted() {
    let mut watched = Watched::new();
    for value in ["2", "3", "4", "5", "6"] {
        watched.put("a", value);
    }
    watched.compact(4);
    let cases: [(i64, &[&str]); 5] = [
        (0, &["0@6 created"]),
        (6, &["0@6 created", "0@6 a=6"]),
        (4, &["0@6 created", "0@6 a=4 a=5 a=6"]),
        (3, &["0@6 created", "0@0 compacted 4"]),
        (1, &["0@6 created", "0@0 compacted 4"]),
    ];
    for (start, sent) in cases {
        let stream = watched.watch(watch("a", "", start));
        assert_eq!(watched.sent(&stream), sent, "from {start}");
    }
}

#[test]
fn a_compaction_cancels_only_watches_that_still_need_the_history() {
    let mut watched = Watched::new();
    watched.limit(Limits {
        queue_bytes: 500,
        batch_bytes: 1,
        ..Limits::default()
    });
    let live = watched.watch(watch("a", "", 0));
    for value in 2..40 {
        watched.put("a", &value.to_string());
        watched.settle();
        taken(&live);
    }
    let late = watched.watch(watch("a", "", 2));
    watched.settle();
    watched.compact(38);
    watched.put("a", "40");
    let sent = watched.sent(&late);
    assert_eq!(sent[..2], ["0@39 created", "0@2 a=2"]);
    assert_eq!(sent.last().unwrap(), "0@0 compacted 38");
    assert!((4..30).contains(&sent.len()), "{sent:?}");
    assert_eq!(watched.sent(&live), ["0@40 a=40"]);
}

#[test]
fn a_watch_canceled_by_compaction_can_be_canceled_once() {
    let mut watched = Watched::new();
    watched.put("a", "2");
    watched.put("a", "3");
    watched.compact(3);
    let stream = watched.watch(watch("a", "", 2));
    stream.request_progress();
    stream.create(watch("a", "", 0), |_, _| Ok(()));
    stream.request_progress();
    for id in [0, 0, 7] {
        stream.cancel(id);
    }
    assert_eq!(
        watched.sent(&stream),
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
    let mut watched = Watched::new();
    let stream = watched.watch(WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", 4)
    });
    watched.put("a", "2");
    watched.put("a", "3");
    watched.settle();
    stream.report_progress();
    stream.request_progress();
    assert_eq!(watched.sent(&stream), ["0@1 created"]);
    watched.put("a", "4");
    assert_eq!(watched.sent(&stream), ["0@4 a=4"]);
    stream.request_progress();
    assert_eq!(watched.sent(&stream), ["-1@4 progress"]);
}

#[test]
fn ids_are_chosen_from_0_upwards_around_those_that_clients_chose() {
    let watched = Watched::new();
    let stream = watched.hub.open();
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
        watched.sent(&stream),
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
fn keys_and_range_ends_follow_etcds_rules() {
    // (key, range_end, which of "\0", "a", "b" are seen)
    let cases = [
        ("", "", "\0"),
        ("", "\0", "\0ab"),
        ("a", "", "a"),
        ("a", "\0", "ab"),
        ("a", "b", "a"),
    ];
    for (key, end, expected) in cases {
        let mut watched = Watched::new();
        let stream = watched.watch(watch(key, end, 0));
        for key in ["\0", "a", "b"] {
            watched.put(key, "");
            watched.settle();
        }
        let sent = watched.sent(&stream).split_off(1);
        let seen = sent.iter().map(|event| event[4..].trim_end_matches('='));
        assert_eq!(seen.collect::<String>(), expected, "{key:?} {end:?}");
    }
    for (key, end) in [("b", "b"), ("b", "a")] {
        let watched = Watched::new();
        let stream = watched.watch(watch(key, end, 0));
        assert_eq!(
            watched.sent(&stream),
            ["-1@1 refused: mvcc: watcher range is empty"]
        );
    }
}

#[test]
fn errors_follow_etcds_order() {
    let watched = Watched::new();
    let stream = watched.hub.open();
    let refuse = |key: &[u8], end: &[u8]| Err(format!("{key:?} {end:?}"));
    stream.create(watch("", "", -1), refuse);
    stream.create(watch("", "\0", 0), refuse);
    stream.create(watch("b", "a", 0), refuse);
    assert_eq!(
        watched.sent(&stream),
        [
            "-1@1 refused: etcdserver: mvcc: required revision has been compacted",
            "-1@1 refused: [0] [0]",
            "-1@1 refused: [98] [97]"
        ]
    );
    assert!(stream.is_idle());
}

#[test]
fn filters_leave_out_events_and_silence_revisions_without_any() {
    let mut watched = Watched::new();
    let stream = watched.hub.open();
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
    watched.put("a", "1");
    watched.settle();
    watched.run(txn(vec![
        Request::RequestDeleteRange(request::delete("a", "")),
        Request::RequestPut(request::put("b", "2")),
    ]));
    let mut sent = watched.sent(&stream).split_off(3);
    sent.sort();
    assert_eq!(sent, ["0@3 -a", "1@2 a=1", "1@3 b=2"]);
    stream.report_progress();
    assert_eq!(watched.sent(&stream), ["2@3 progress"]);
}

#[test]
fn events_contain_the_previous_record_if_there_is_one() {
    let mut watched = Watched::new();
    let request = request::with_prev_kv(watch("a", "", 0));
    let live = watched.watch(request.clone());
    let plain = watched.watch(watch("a", "", 0));
    for value in ["2", "3", "", "5", "6"] {
        match value {
            "" => watched.delete("a", ""),
            value => watched.put("a", value),
        };
        watched.settle();
    }
    let expected = [
        "0@2 a=2",
        "0@3 a=3(2)",
        "0@4 -a(3)",
        "0@5 a=5",
        "0@6 a=6(5)",
    ];
    assert_eq!(watched.sent(&live)[1..], expected);
    assert_eq!(watched.sent(&plain)[3..], ["0@4 -a", "0@5 a=5", "0@6 a=6"]);
    let late = WatchCreateRequest {
        start_revision: 3,
        ..request.clone()
    };
    let stream = watched.watch(late.clone());
    assert_eq!(watched.sent(&stream)[1..], ["0@6 a=3(2) -a(3) a=5 a=6(5)"]);
    // A previous record that was compacted does not delay the event.
    watched.compact(3);
    watched.store.flush().unwrap();
    while watched.store.reader().finished_compaction() < 3 {
        std::thread::yield_now();
    }
    let stream = watched.watch(late);
    assert_eq!(watched.sent(&stream)[1..], ["0@6 a=3 -a(3) a=5 a=6(5)"]);
}

#[test]
fn progress_is_reported_when_nothing_was_sent_since_the_last_time() {
    let mut watched = Watched::new();
    let stream = watched.hub.open();
    for (key, progress_notify) in [("a", true), ("b", true), ("c", false)] {
        let request = WatchCreateRequest {
            progress_notify,
            ..watch(key, "", 0)
        };
        stream.create(request, |_, _| Ok(()));
    }
    watched.put("a", "2");
    assert_eq!(watched.sent(&stream).last().unwrap(), "0@2 a=2");
    stream.report_progress();
    assert_eq!(watched.sent(&stream), ["1@2 progress"]);
    watched.put("x", "3");
    watched.settle();
    stream.report_progress();
    let mut sent = watched.sent(&stream);
    sent.sort();
    assert_eq!(sent, ["0@3 progress", "1@3 progress"]);
}

#[test]
fn progress_is_answered_once_every_watcher_of_the_stream_is_up_to_date() {
    let mut watched = Watched::new();
    let stream = watched.hub.open();
    stream.request_progress();
    assert_eq!(watched.sent(&stream), Vec::<String>::new());
    stream.create(watch("a", "", 0), |_, _| Ok(()));
    stream.create(watch("b", "", 100), |_, _| Ok(()));
    stream.request_progress();
    assert_eq!(watched.sent(&stream).len(), 2);
    stream.cancel(1);
    watched.put("a", "2");
    // The event is not delivered yet, so it comes before the progress response.
    stream.request_progress();
    assert_eq!(
        watched.sent(&stream),
        ["1@1 canceled", "0@2 a=2", "-1@2 progress"]
    );
}

#[test]
fn final_progress_goes_to_watchers_that_asked_for_it_or_could_not_resume() {
    let mut watched = Watched::new();
    watched.put("x", "2");
    let old = watched.watch(watch("quiet", "", 0));
    let caught_up = watched.watch(watch("quiet", "", 1));
    let informed = watched.watch(watch("quiet", "", 0));
    let active = watched.watch(watch("x", "", 0));
    watched.put("x", "3");
    let recent = watched.watch(watch("quiet", "", 0));
    let [asking, future] = [0, 100].map(|start| {
        watched.watch(WatchCreateRequest {
            progress_notify: true,
            ..watch("quiet", "", start)
        })
    });
    watched.put("y", "4");
    watched.settle();
    informed.request_progress();
    watched.compact(3);
    for stream in [old, caught_up, asking] {
        watched.sent(&stream);
        stream.finish();
        assert_eq!(watched.sent(&stream), ["0@4 progress"]);
    }
    for stream in [active, informed, recent, future] {
        watched.sent(&stream);
        stream.finish();
        assert!(stream.is_idle());
    }
}

#[test]
fn final_progress_never_gets_ahead_of_an_event() {
    let mut watched = Watched::new();
    let request = WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", 2)
    };
    let synced = watched.watch(request.clone());
    watched.put("a", "2");
    watched.settle();
    watched.put("a", "3");
    let unsynced = watched.watch(request);
    unsynced.finish();
    synced.finish();
    assert_eq!(
        watched.sent(&synced),
        ["0@1 created", "0@2 a=2", "0@2 progress"]
    );
    assert_eq!(watched.sent(&unsynced), ["0@3 created"]);
}

#[test]
fn a_canceled_watcher_receives_nothing() {
    let mut watched = Watched::new();
    let stream = watched.watch(watch("a", "", 0));
    watched.put("a", "2");
    stream.cancel(0);
    stream.create(watch("b", "", 0), |_, _| Ok(()));
    watched.put("a", "3");
    assert_eq!(
        watched.sent(&stream),
        ["0@1 created", "0@2 canceled", "1@2 created"]
    );
}

#[test]
fn watchers_of_one_stream_share_notifications_with_equal_events() {
    let mut watched = Watched::new();
    let stream = watched.hub.open();
    let with_previous = request::with_prev_kv(watch("a", "", 0));
    let same = watch("a", "", 0);
    let other_key = watch("b", "", 0);
    for request in [&same, &same, &with_previous, &same, &other_key] {
        stream.create(request.clone(), |_, _| Ok(()));
    }
    taken(&stream);
    let put = |key, value| Request::RequestPut(request::put(key, value));
    watched.run(txn(vec![put("a", "1"), put("b", "2")]));
    watched.put("a", "3");
    watched.settle();
    let notifications = std::iter::from_fn(|| stream.try_next());
    let sent: Vec<_> = notifications
        .map(|notification| {
            let ids = each(notification.clone()).map(|one| one.watch_id);
            (ids.collect::<Vec<_>>(), show(&notification))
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
    assert_eq!(sent, expected.map(|(ids, text)| (ids, text.to_owned())));
    assert_eq!(stream.queue.bytes(), 0);
}

#[test]
fn revisions_published_together_are_one_response_unless_other_watchers_come_between() {
    let mut watched = Watched::new();
    let stream = watched.hub.open();
    for request in [watch("a", "", 0), watch("a", "", 0), watch("a", "c", 0)] {
        stream.create(request, |_, _| Ok(()));
    }
    taken(&stream);
    // These concern only the third watcher.
    for value in ["2", "3"] {
        watched.apply(&put("b", value));
    }
    // These concern all watchers.
    for value in ["4", "5"] {
        watched.apply(&put("a", value));
    }
    watched.store.publish().unwrap();
    assert_eq!(
        watched.sent(&stream),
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
    taken(&stream);
    for value in ["6", "7"] {
        watched.apply(&put("a", value));
    }
    watched.store.publish().unwrap();
    assert_eq!(watched.sent(&stream), ["0@7 a=6 a=7", "1@7 a=6 a=7"]);
}
