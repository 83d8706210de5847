//! The apply loop, with a state machine that records its calls.

use parking_lot::Mutex;
use testkit::raftpb;
use transport_core::{
    ClusterId,
    raftpb::{ConfChange, ConfChangeType},
};

use super::*;
use crate::{ConfChangeVerdict, NodeConfig, inbox::Batch};

#[derive(Default)]
struct CallRecorder {
    applied: (u64, u64),
    calls: Vec<String>,
    /// Changes to this member are refused.
    refused: u64,
    fails: bool,
    shared: Option<Arc<Shared<u64>>>,
}

impl StateMachine for CallRecorder {
    type Response = u64;
    type Image = ();

    fn applied(&self) -> (u64, u64) {
        self.applied
    }
    fn stored_conf_state(&self) -> Option<ConfState> {
        None
    }
    fn apply(&mut self, entry: Entry) -> Option<(u64, u64)> {
        self.applied = (entry.index, entry.term);
        self.calls.push(format!("entry {}", entry.index));
        entry.data.first().map(|id| (u64::from(*id), entry.index))
    }
    fn conf_change(&mut self, entry: &Entry, change: &ConfChange) -> ConfChangeVerdict<u64> {
        self.applied.0 = self.applied.0.max(entry.index);
        self.calls.push(format!("change {}", entry.index));
        ConfChangeVerdict {
            accepted: change.node_id != self.refused,
            response: entry.index,
        }
    }
    fn set_conf_state(&mut self, index: u64, _term: u64, conf_state: ConfState) {
        self.calls
            .push(format!("configuration {index} {:?}", conf_state.voters));
    }
    fn publish(&mut self) {
        self.calls.push("flush".into());
        let known = self.shared.as_ref().map(|shared| shared.status().applied);
        assert!(
            known < Some(self.applied.0),
            "reported before it is visible"
        );
    }
    fn image(&mut self) -> Result<(Snapshot, ()), SnapshotError> {
        if self.fails {
            return Err(SnapshotError::new("taking an image", "no memory"));
        }
        Ok((at(self.applied.0), ()))
    }
    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        if self.fails {
            return Err(SnapshotError::new("taking a snapshot", "no memory"));
        }
        Ok(Some(at(self.applied.0)))
    }
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        if self.fails {
            return Err(SnapshotError::new("installing", "no file"));
        }
        self.applied.0 = snapshot.index();
        self.calls.push(format!("install {}", self.applied.0));
        Ok(())
    }
    fn leadership(&mut self, is_leader: bool, term: u64) {
        self.calls.push(format!("leader {is_leader} {term}"));
    }
}

#[derive(Default)]
struct Sent(Mutex<Vec<Message>>);

impl Transport<()> for Sent {
    fn send(&self, _messages: Vec<Message>) {}
    fn send_snapshot(&self, message: Message, _image: ()) {
        self.0.lock().push(message);
    }
}

fn at(index: u64) -> Snapshot {
    raftpb::snapshot(index, 1, raftpb::voters(&[1, 2]), "")
}

fn normal(index: u64, id: u8) -> Entry {
    raftpb::entry(index, 1, vec![id])
}

fn change(index: u64, node_id: u64) -> Entry {
    let change = raftpb::conf_change(7, ConfChangeType::AddNode, node_id, "");
    Entry {
        entry_type: 1,
        data: change.encode_gogo(),
        ..normal(index, 0)
    }
}

/// An apply loop, and what it reports to the raft loop.
struct Harness {
    apply: ApplyLoop<CallRecorder, Sent>,
    shared: Arc<Shared<u64>>,
    sent: Arc<Sent>,
}

impl Harness {
    fn new(mut machine: CallRecorder) -> Self {
        let config = NodeConfig::new(MemberId(1), ClusterId(1));
        let shared = Arc::new(Shared::new(&config, Arc::new(|_| false)));
        let sent = Arc::new(Sent::default());
        machine.shared = Some(shared.clone());
        Harness {
            apply: ApplyLoop::new(shared.clone(), machine, sent.clone(), (0, 0)),
            shared,
            sent,
        }
    }

    /// Works on these tasks. Returns the reports.
    fn run<const N: usize>(&mut self, tasks: [ApplyTask; N]) -> Vec<String> {
        self.apply.queue.extend(tasks);
        self.apply.run_once().expect("sound");
        let mut batch = Batch::default();
        self.shared.inbox.take(&mut batch);
        let report = |event| match event {
            Event::Applied { index, bytes } => format!("applied {index}, {bytes} bytes"),
            Event::ConfChange(change) => format!("change of {}", change.node_id),
            Event::SnapshotTaken(taken) => format!("taken {:?}", taken.map(|s| s.index())),
            Event::SnapshotImage { to, index } => format!("image {index} for {to}"),
            Event::SnapshotReport { to, ok } => format!("sent to {to}: {ok}"),
            other => panic!("{other:?}"),
        };
        batch.events.into_iter().map(report).collect()
    }
}

fn entries(entries: Vec<Entry>) -> ApplyTask {
    ApplyTask::Entries {
        entries,
        bytes: 10,
        are_late: false,
    }
}

fn conf_state(voters: &[u64]) -> ApplyTask {
    ApplyTask::ConfState(raftpb::voters(voters))
}

#[test]
fn results_come_with_a_published_batch() {
    let mut harness = Harness::new(CallRecorder::default());
    let shared = harness.shared.clone();
    let callers = [0, 20, 30].map(|id| shared.waiters.register(id).expect("free"));
    let reports = harness.run([
        entries(vec![normal(1, 0), normal(2, 20)]),
        entries(vec![normal(3, 30)]),
    ]);
    assert_eq!(reports, ["applied 2, 10 bytes", "applied 3, 10 bytes"]);
    let results = callers.map(|mut caller| caller.answer.try_recv());
    assert_eq!(results, [1, 2, 3].map(|index| Ok(Ok(index))));
    let calls = ["entry 1", "entry 2", "flush", "entry 3", "flush"];
    assert_eq!(harness.apply.machine.calls, calls);
}

#[test]
fn a_change_waits_for_raft_between_two_batches() {
    let mut harness = Harness::new(CallRecorder {
        refused: 5,
        ..CallRecorder::default()
    });
    let shared = harness.shared.clone();
    let batch = vec![normal(1, 1), change(2, 4), change(3, 5), normal(4, 1)];
    let reports = harness.run([entries(batch)]);
    assert_eq!(reports, ["applied 1, 0 bytes", "change of 4"]);
    let mut first = shared.waiters.register(7).expect("free");
    assert!(harness.run([]).is_empty(), "raft has not answered");
    assert!(first.answer.try_recv().is_err());
    // Each change is published before the next one. A refused change has no effect in raft.
    let reports = harness.run([conf_state(&[1, 4])]);
    assert_eq!(reports, ["applied 2, 0 bytes", "change of 0"]);
    assert_eq!(first.answer.try_recv(), Ok(Ok(2)));
    drop(first);
    let callers = [7, 1].map(|id| shared.waiters.register(id).expect("free"));
    assert_eq!(harness.run([conf_state(&[1, 4])]), ["applied 4, 10 bytes"]);
    let results = callers.map(|mut caller| caller.answer.try_recv());
    assert_eq!(results, [Ok(Ok(3)), Ok(Ok(4))]);
    let calls = [
        "entry 1",
        "flush",
        "change 2",
        "configuration 2 [1, 4]",
        "flush",
        "change 3",
        "configuration 3 [1, 4]",
        "entry 4",
        "flush",
    ];
    assert_eq!(harness.apply.machine.calls, calls);
}

#[test]
fn entries_in_the_state_machine_are_not_applied_again() {
    let mut harness = Harness::new(CallRecorder {
        applied: (3, 1),
        ..CallRecorder::default()
    });
    let shared = harness.shared.clone();
    let callers = [1, 7, 9].map(|id| shared.waiters.register(id).expect("free"));
    let batch = vec![normal(1, 1), change(2, 4), normal(3, 1), normal(4, 9)];
    let reports = harness.run([entries(batch)]);
    let expected = ["applied 1, 0 bytes", "change of 4"];
    assert_eq!(reports, expected, "raft applies the change again");
    assert_eq!(harness.run([conf_state(&[1, 4])]), ["applied 4, 10 bytes"]);
    let results = callers.map(|mut caller| caller.answer.try_recv().ok());
    assert_eq!(results, [None, None, Some(Ok(4))]);
    let calls = ["flush", "change 2", "entry 4", "flush"];
    assert_eq!(harness.apply.machine.calls, calls);
}

#[test]
fn an_entry_from_before_the_start_answers_nobody_but_its_replacement_does() {
    let mut harness = Harness::new(CallRecorder {
        refused: 4,
        ..CallRecorder::default()
    });
    harness.apply.log_end_at_start = (1, 3);
    let shared = harness.shared.clone();
    let callers = [1, 7, 9].map(|id| shared.waiters.register(id).expect("free"));
    let watched = shared.refusals.watch(7).expect("free");
    let replacement = raftpb::entry(3, 2, vec![9]);
    harness.run([entries(vec![normal(1, 1), change(2, 4), replacement])]);
    harness.run([conf_state(&[1])]);
    let results = callers.map(|mut caller| caller.answer.try_recv().ok());
    assert_eq!(results, [None, None, Some(Ok(3))]);
    assert!(!watched.is_refused());
}

#[test]
fn tasks_keep_their_order() {
    let mut harness = Harness::new(CallRecorder::default());
    let message = Message {
        to: 2,
        snapshot: Some(at(4).into()),
        ..Message::default()
    };
    let reports = harness.run([
        ApplyTask::Leadership {
            is_leader: true,
            term: 2,
        },
        ApplyTask::Install(Box::new(at(5))),
        ApplyTask::Install(Box::new(at(3))),
        entries(vec![normal(6, 1)]),
        ApplyTask::TakeSnapshot,
        ApplyTask::Send(Box::new(message)),
    ]);
    let calls = ["leader true 2", "install 5", "flush", "entry 6", "flush"];
    assert_eq!(harness.apply.machine.calls, calls);
    let expected = [
        "applied 5, 0 bytes",
        "applied 3, 0 bytes",
        "applied 6, 10 bytes",
        "taken Some(6)",
        "image 6 for 2",
    ];
    assert_eq!(reports, expected);
    // The image is newer than the snapshot raft asked for. The message must have the image's position.
    assert_eq!(harness.sent.0.lock()[0].snapshot, Some(at(6).into()));
}

#[test]
fn an_image_that_fails_or_is_too_old_is_reported() {
    let mut harness = Harness::new(CallRecorder {
        fails: true,
        ..CallRecorder::default()
    });
    let send = |to, index| {
        let message = Message {
            to,
            snapshot: Some(at(index).into()),
            ..Message::default()
        };
        ApplyTask::Send(Box::new(message))
    };
    let reports = harness.run([send(2, 4), ApplyTask::TakeSnapshot]);
    assert_eq!(reports, ["sent to 2: false", "taken None"]);
    harness.apply.machine.fails = false;
    harness.apply.machine.applied = (3, 1);
    let reports = harness.run([send(2, 4)]);
    assert_eq!(reports, ["sent to 2: false"], "index 3 is below 4");
    let reports = harness.run([send(3, 1)]);
    let expected = ["sent to 3: false"];
    assert_eq!(reports, expected, "the image does not contain the member");
    assert!(harness.sent.0.lock().is_empty());
}

#[test]
fn invalid_entries_are_errors() {
    let joint = Entry {
        entry_type: 2,
        ..normal(1, 0)
    };
    let broken = Entry {
        entry_type: 1,
        data: bytes::Bytes::from_static(b"\xff"),
        ..normal(1, 0)
    };
    for (entry, part) in [
        (joint, "type 2"),
        (broken, "not a valid configuration"),
        (normal(2, 0), "follows 0"),
    ] {
        let mut apply = Harness::new(CallRecorder::default()).apply;
        apply.queue.push_back(entries(vec![entry]));
        let error = apply.run_once().expect_err("an error").to_string();
        assert!(error.contains(part), "{error}");
    }
    let machine = CallRecorder {
        fails: true,
        ..CallRecorder::default()
    };
    let mut apply = Harness::new(machine).apply;
    let install = ApplyTask::Install(Box::new(at(5)));
    apply.queue.push_back(install);
    let error = apply.run_once();
    assert!(matches!(error, Err(ApplyError::Install { index: 5, .. })));
}
