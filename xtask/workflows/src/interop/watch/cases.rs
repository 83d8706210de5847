//! The cases of the differential test: non-obvious watch behaviour.

use kvstore::pb::etcdserverpb::{RequestOp, WatchCreateRequest, watch_create_request::FilterType};
use testkit::request::{self, watch};

/// One step of a case. Revisions are relative to the one before the case.
pub enum Step {
    Txn(Vec<RequestOp>),
    Compact(i64),
    Create(WatchCreateRequest),
    Cancel(i64),
    RequestProgress,
    /// Wait for this number of events and other responses.
    Await(usize),
}

/// A named sequence of steps.
pub struct Case {
    pub name: &'static str,
    pub steps: fn() -> Vec<Step>,
}

fn put(key: &str, value: &str) -> RequestOp {
    request::op(request::put(key, value))
}

fn delete(key: &str, range_end: &str) -> RequestOp {
    request::op(request::delete(key, range_end))
}

fn create_with_id(watch_id: i64) -> Step {
    Step::Create(WatchCreateRequest {
        watch_id,
        ..watch("ids", "", 0)
    })
}

/// Runs each operation in its own revision.
fn write(operations: Vec<RequestOp>) -> impl Iterator<Item = Step> {
    operations
        .into_iter()
        .map(|operation| Step::Txn(vec![operation]))
}

pub const CASES: &[Case] = &[
    Case {
        name: "ids chosen by the client and by the server",
        steps: || {
            let mut steps: Vec<Step> = [0, 1, 0, 0, 1, -1, -1].map(create_with_id).into();
            steps.extend([Step::Await(7), Step::Cancel(1), Step::Cancel(1)]);
            steps.extend([create_with_id(1), create_with_id(0), Step::Await(3)]);
            steps
        },
    },
    Case {
        name: "keys and ends of ranges",
        steps: || {
            let intervals = [
                ("", ""),
                ("", "\0"),
                ("b", ""),
                ("b", "\0"),
                ("b", "c"),
                ("b", "b"),
                ("b", "a"),
            ];
            let create = |(key, end)| Step::Create(watch(key, end, 0));
            let mut steps: Vec<Step> = intervals.into_iter().map(create).collect();
            steps.push(Step::Await(7));
            steps.extend(write(
                ["\0", "a", "b", "bb", "c"].map(|key| put(key, "")).into(),
            ));
            // Watchers of "\0", of all keys, of "b", of all keys from "b", and of "b" to "c".
            steps.push(Step::Await(1 + 5 + 1 + 3 + 2));
            steps
        },
    },
    Case {
        name: "starts before, at and after a compaction, now and in the future",
        steps: || {
            let mut steps: Vec<Step> =
                write(["1", "2", "3", "4"].map(|v| put("a", v)).into()).collect();
            steps.push(Step::Compact(3));
            for (start, response_count) in [(1, 2), (2, 2), (3, 3), (4, 2), (5, 1), (7, 1), (0, 1)]
            {
                steps.extend([
                    Step::Create(watch("a", "", start)),
                    Step::Await(response_count),
                ]);
            }
            steps.push(Step::Create(watch("a", "", -1)));
            steps.push(Step::Await(1));
            steps.extend(write(vec![put("a", "5"), put("a", "6"), put("a", "7")]));
            // The watchers from 3, 4, 5 and the current revision see all three events, the one from 7 only the last.
            steps.push(Step::Await(4 * 3 + 1));
            steps
        },
    },
    Case {
        name: "a deletion at the compacted revision",
        steps: || {
            let mut steps: Vec<Step> =
                write(vec![put("a", "1"), delete("a", ""), put("b", "3")]).collect();
            steps.extend([
                Step::Compact(2),
                Step::Create(watch("a", "c", 2)),
                Step::Await(3),
            ]);
            steps
        },
    },
    Case {
        name: "a transaction, live and from history",
        steps: || {
            let mut steps: Vec<Step> = write(vec![put("t2", "old")]).collect();
            steps.extend([Step::Create(watch("t", "u", 0)), Step::Await(1)]);
            steps.push(Step::Txn(vec![
                put("t3", "x"),
                delete("t2", ""),
                put("t1", "y"),
            ]));
            steps.extend([
                Step::Await(3),
                Step::Create(watch("t", "u", 1)),
                Step::Await(5),
            ]);
            steps
        },
    },
    Case {
        name: "filters, known and unknown",
        steps: || {
            let noput = FilterType::Noput as i32;
            let nodelete = FilterType::Nodelete as i32;
            let watch_with_filters = |filters| {
                Step::Create(WatchCreateRequest {
                    filters,
                    ..watch("f", "", 0)
                })
            };
            let mut steps = vec![
                watch_with_filters(vec![noput]),
                watch_with_filters(vec![nodelete, 7]),
                watch_with_filters(vec![noput, nodelete]),
                Step::Await(3),
            ];
            steps.extend(write(vec![put("f", "1"), delete("f", ""), put("f", "2")]));
            steps.push(Step::Await(3));
            steps
        },
    },
    Case {
        name: "the previous value, live, from history and compacted",
        steps: || {
            let watch_with_prev_kv =
                |start| Step::Create(request::with_prev_kv(watch("p", "", start)));
            let mut steps = vec![watch_with_prev_kv(0), Step::Await(1)];
            steps.extend(write(vec![
                put("p", "1"),
                put("p", "2"),
                delete("p", ""),
                put("p", "4"),
            ]));
            steps.extend([Step::Await(4), watch_with_prev_kv(1), Step::Await(5)]);
            steps.extend([Step::Compact(2), watch_with_prev_kv(2), Step::Await(4)]);
            steps
        },
    },
    Case {
        name: "progress on request",
        steps: || {
            let mut steps = vec![
                Step::RequestProgress,
                Step::Create(watch("q", "", 0)),
                Step::Await(1),
            ];
            steps.extend([Step::RequestProgress, Step::Await(1)]);
            steps.extend([
                Step::Create(watch("q", "", 9)),
                Step::Await(1),
                Step::RequestProgress,
            ]);
            steps.extend([
                Step::Cancel(1),
                Step::Await(1),
                Step::RequestProgress,
                Step::Await(1),
            ]);
            // The next revision counts as a future one.
            steps.extend([
                Step::Create(watch("q", "", 1)),
                Step::Await(1),
                Step::RequestProgress,
            ]);
            steps.extend([Step::Txn(vec![put("q", "1")]), Step::Await(2)]);
            steps.extend([Step::RequestProgress, Step::Await(1)]);
            steps
        },
    },
    Case {
        name: "canceled before it starts, and with an unknown id",
        steps: || {
            let mut steps = vec![
                Step::Create(watch("c", "", 50)),
                Step::Cancel(0),
                Step::Cancel(5),
            ];
            steps.extend([Step::Await(2), Step::Txn(vec![put("c", "1")])]);
            steps
        },
    },
    Case {
        name: "one revision of several megabytes, whole and in fragments",
        steps: || {
            let large_value = "x".repeat(1 << 20);
            let create_watcher = |fragment| {
                Step::Create(WatchCreateRequest {
                    prev_kv: true,
                    fragment,
                    ..watch("l", "m", 0)
                })
            };
            let mut steps: Vec<Step> =
                write(["l1", "l2", "l3"].map(|key| put(key, &large_value)).into()).collect();
            steps.extend([create_watcher(true), create_watcher(false), Step::Await(2)]);
            steps.extend([Step::Txn(vec![delete("l", "m")]), Step::Await(6)]);
            steps
        },
    },
];
