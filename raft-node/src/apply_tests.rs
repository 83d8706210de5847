//! Tests of the apply loop, using a state machine that records its calls.

use std::assert_matches;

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
    /// Configuration changes for this member ID are rejected.
    rejected_id: u64,
    should_fail: bool,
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
            accepted: change.node_id != self.rejected_id,
            response: entry.index,
        }
    }
    fn set_conf_state(&mut self, index: u64, _term: u64, conf_state: ConfState) {
        self.calls
            .push(format!("configuration {index} {:?}", conf_state.voters));
    }
    fn publish(&mut self) {
        self.calls.push("flush".into());
        let reported = self.shared.as_ref().map(|shared| shared.status().applied);
        assert!(
            reported < Some(self.applied.0),
            "reported before it is visible"
        );
    }
    fn image(&mut self) -> Result<(Snapshot, ()), SnapshotError> {
        if self.should_fail {
            return Err(SnapshotError::new("taking an image", "no memory"));
        }
        Ok((snapshot_at(self.applied.0), ()))
    }
    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        if self.should_fail {
            return Err(SnapshotError::new("taking a snapshot", "no memory"));
        }
        Ok(Some(snapshot_at(self.applied.0)))
    }
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        if self.should_fail {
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
struct RecordingTransport(Mutex<Vec<Message>>);

impl Transport<()> for RecordingTransport {
    fn send(&self, _messages: Vec<Message>) {}
    fn send_snapshot(&self, message: Message, _image: ()) {
        self.0.lock().push(message);
    }
}

fn snapshot_at(index: u64) -> Snapshot {
    raftpb::snapshot(index, 1, raftpb::voters(&[1, 2]), "")
}

fn normal_entry(index: u64, id: u8) -> Entry {
    raftpb::entry(index, 1, vec![id])
}

fn conf_change_entry(index: u64, node_id: u64) -> Entry {
    let change = raftpb::conf_change(7, ConfChangeType::AddNode, node_id, "");
    Entry {
        entry_type: 1,
        data: change.encode_gogo(),
        ..normal_entry(index, 0)
    }
}

/// An apply loop, together with the state through which it reports to the raft loop.
struct Harness {
    apply: ApplyLoop<CallRecorder, RecordingTransport>,
    shared: Arc<Shared<u64>>,
    transport: Arc<RecordingTransport>,
}

impl Harness {
    fn new(mut machine: CallRecorder) -> Self {
        let config = NodeConfig::new(MemberId(1), ClusterId(1));
        let shared = Arc::new(Shared::new(&config, Arc::new(|_| false)));
        let transport = Arc::new(RecordingTransport::default());
        machine.shared = Some(shared.clone());
        Harness {
            apply: ApplyLoop::new(shared.clone(), machine, transport.clone(), (0, 0)),
            shared,
            transport,
        }
    }

    /// Runs these tasks and returns the reported events.
    fn run<const N: usize>(&mut self, tasks: [ApplyTask; N]) -> Vec<String> {
        self.apply.queue.extend(tasks);
        self.apply.run_once().expect("sound");
        let mut batch = Batch::default();
        self.shared.inbox.take(&mut batch);
        let format_event = |event| match event {
            Event::Applied { index, bytes } => format!("applied {index}, {bytes} bytes"),
            Event::ConfChange(change) => format!("change of {}", change.node_id),
            Event::SnapshotTaken(snapshot) => format!("taken {:?}", snapshot.map(|s| s.index())),
            Event::SnapshotImage { to, index } => format!("image {index} for {to}"),
            Event::SnapshotReport { to, ok } => format!("sent to {to}: {ok}"),
            other => panic!("{other:?}"),
        };
        batch.events.into_iter().map(format_event).collect()
    }
}

fn entries(entries: Vec<Entry>) -> ApplyTask {
    ApplyTask::Entries {
        entries,
        bytes: 10,
        is_catching_up: false,
    }
}

fn conf_state(voters: &[u64]) -> ApplyTask {
    ApplyTask::ConfState(raftpb::voters(voters))
}

#[test]
fn results_are_delivered_when_their_batch_is_published() {
    let mut harness = Harness::new(CallRecorder::default());
    let shared = harness.shared.clone();
    let waiters = [0, 20, 30].map(|id| shared.waiters.register(id).expect("free"));
    let reports = harness.run([
        entries(vec![normal_entry(1, 0), normal_entry(2, 20)]),
        entries(vec![normal_entry(3, 30)]),
    ]);
    assert_eq!(reports, ["applied 2, 10 bytes", "applied 3, 10 bytes"]);
    let results = waiters.map(|mut waiter| waiter.response_rx.try_recv());
    assert_eq!(results, [1, 2, 3].map(|index| Ok(Ok(index))));
    let calls = ["entry 1", "entry 2", "flush", "entry 3", "flush"];
    assert_eq!(harness.apply.machine.calls, calls);
}

#[test]
fn a_conf_change_splits_the_apply_batch_and_waits_for_raft_to_apply_it() {
    let mut harness = Harness::new(CallRecorder {
        rejected_id: 5,
        ..CallRecorder::default()
    });
    let shared = harness.shared.clone();
    let batch = vec![
        normal_entry(1, 1),
        conf_change_entry(2, 4),
        conf_change_entry(3, 5),
        normal_entry(4, 1),
    ];
    let reports = harness.run([entries(batch)]);
    assert_eq!(reports, ["applied 1, 0 bytes", "change of 4"]);
    let mut first_waiter = shared.waiters.register(7).expect("free");
    assert!(harness.run([]).is_empty(), "raft has not answered");
    assert!(first_waiter.response_rx.try_recv().is_err());
    // Each change is published before the next one. A rejected change has no effect in raft.
    let reports = harness.run([conf_state(&[1, 4])]);
    assert_eq!(reports, ["applied 2, 0 bytes", "change of 0"]);
    assert_eq!(first_waiter.response_rx.try_recv(), Ok(Ok(2)));
    drop(first_waiter);
    let waiters = [7, 1].map(|id| shared.waiters.register(id).expect("free"));
    assert_eq!(harness.run([conf_state(&[1, 4])]), ["applied 4, 10 bytes"]);
    let results = waiters.map(|mut waiter| waiter.response_rx.try_recv());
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
    let waiters = [1, 7, 9].map(|id| shared.waiters.register(id).expect("free"));
    let batch = vec![
        normal_entry(1, 1),
        conf_change_entry(2, 4),
        normal_entry(3, 1),
        normal_entry(4, 9),
    ];
    let reports = harness.run([entries(batch)]);
    let expected = ["applied 1, 0 bytes", "change of 4"];
    assert_eq!(reports, expected, "raft applies the change again");
    assert_eq!(harness.run([conf_state(&[1, 4])]), ["applied 4, 10 bytes"]);
    let results = waiters.map(|mut waiter| waiter.response_rx.try_recv().ok());
    assert_eq!(results, [None, None, Some(Ok(4))]);
    let calls = ["flush", "change 2", "entry 4", "flush"];
    assert_eq!(harness.apply.machine.calls, calls);
}

#[test]
fn only_entries_appended_since_startup_complete_pending_proposals() {
    let mut harness = Harness::new(CallRecorder {
        rejected_id: 4,
        ..CallRecorder::default()
    });
    harness.apply.log_end_at_start = (1, 3);
    let shared = harness.shared.clone();
    let waiters = [1, 7, 9].map(|id| shared.waiters.register(id).expect("free"));
    let rejection_watch = shared.rejections.watch(7).expect("free");
    let replacement = raftpb::entry(3, 2, vec![9]);
    harness.run([entries(vec![
        normal_entry(1, 1),
        conf_change_entry(2, 4),
        replacement,
    ])]);
    harness.run([conf_state(&[1])]);
    let results = waiters.map(|mut waiter| waiter.response_rx.try_recv().ok());
    assert_eq!(results, [None, None, Some(Ok(3))]);
    assert!(!rejection_watch.is_rejected());
}

#[test]
fn tasks_run_in_order() {
    let mut harness = Harness::new(CallRecorder::default());
    let message = Message {
        to: 2,
        snapshot: Some(snapshot_at(4).into()),
        ..Message::default()
    };
    let reports = harness.run([
        ApplyTask::Leadership {
            is_leader: true,
            term: 2,
        },
        ApplyTask::Install(Box::new(snapshot_at(5))),
        ApplyTask::Install(Box::new(snapshot_at(3))),
        entries(vec![normal_entry(6, 1)]),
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
    assert_eq!(
        harness.transport.0.lock()[0].snapshot,
        Some(snapshot_at(6).into())
    );
}

#[test]
fn a_failed_or_outdated_snapshot_is_reported_and_not_sent() {
    let mut harness = Harness::new(CallRecorder {
        should_fail: true,
        ..CallRecorder::default()
    });
    let send = |to, index| {
        let message = Message {
            to,
            snapshot: Some(snapshot_at(index).into()),
            ..Message::default()
        };
        ApplyTask::Send(Box::new(message))
    };
    let reports = harness.run([send(2, 4), ApplyTask::TakeSnapshot]);
    assert_eq!(reports, ["sent to 2: false", "taken None"]);
    harness.apply.machine.should_fail = false;
    harness.apply.machine.applied = (3, 1);
    let reports = harness.run([send(2, 4)]);
    assert_eq!(reports, ["sent to 2: false"], "index 3 is below 4");
    let reports = harness.run([send(3, 1)]);
    let expected = ["sent to 3: false"];
    assert_eq!(reports, expected, "the image does not contain the member");
    assert!(harness.transport.0.lock().is_empty());
}

#[test]
fn invalid_entries_are_errors() {
    let joint = Entry {
        entry_type: 2,
        ..normal_entry(1, 0)
    };
    let malformed = Entry {
        entry_type: 1,
        data: bytes::Bytes::from_static(b"\xff"),
        ..normal_entry(1, 0)
    };
    for (entry, expected_message) in [
        (joint, "type 2"),
        (malformed, "not a valid configuration"),
        (normal_entry(2, 0), "follows 0"),
    ] {
        let mut apply = Harness::new(CallRecorder::default()).apply;
        apply.queue.push_back(entries(vec![entry]));
        let error = apply.run_once().expect_err("an error").to_string();
        assert!(error.contains(expected_message), "{error}");
    }
    let machine = CallRecorder {
        should_fail: true,
        ..CallRecorder::default()
    };
    let mut apply = Harness::new(machine).apply;
    let install = ApplyTask::Install(Box::new(snapshot_at(5)));
    apply.queue.push_back(install);
    let error = apply.run_once();
    assert_matches!(error, Err(ApplyError::Install { index: 5, .. }));
}
