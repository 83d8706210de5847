//! An in-memory state machine that is persisted by its snapshots, written using only the names that this crate exports.

use std::{sync::Arc, time::Duration};

use raft_node::{
    ChangeError, ConfChange, ConfChangeType, ConfChangeVerdict, ConfState, DurableLog,
    DurableLogOptions, Entry, Message, Node, NodeConfig, ProposeError, Snapshot, SnapshotError,
    SnapshotMetadata, StateMachine, Transport, disk::fault::FaultDisk,
};
use testkit::raftpb;

use crate::harness::{metadata, put, until};

/// Counts requests. It rejects any configuration change for member 13.
#[derive(Default)]
struct Counter {
    count: u64,
    last_applied: SnapshotMetadata,
}

impl StateMachine for Counter {
    type Response = u64;
    type Image = ();

    fn apply(&mut self, entry: Entry) -> Option<(u64, u64)> {
        self.last_applied.index = entry.index;
        self.last_applied.term = entry.term;
        let id = u64::from_be_bytes(*entry.data.first_chunk()?);
        self.count += 1;
        Some((id, self.count))
    }

    fn conf_change(&mut self, _: &Entry, change: &ConfChange) -> ConfChangeVerdict<u64> {
        ConfChangeVerdict {
            accepted: change.node_id != 13,
            response: change.node_id,
        }
    }

    fn applied(&self) -> (u64, u64) {
        (self.last_applied.index, self.last_applied.term)
    }

    fn stored_conf_state(&self) -> Option<ConfState> {
        self.last_applied.conf_state.clone()
    }

    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        self.last_applied = raftpb::metadata(index, term, conf_state);
    }

    fn is_saved_by_snapshots(&self) -> bool {
        true
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        Ok(Some(Snapshot {
            data: self.count.to_be_bytes().to_vec().into(),
            metadata: Some(self.last_applied.clone()),
        }))
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        self.count = u64::from_be_bytes(snapshot.data[..].try_into().unwrap());
        self.last_applied = snapshot.metadata.clone().unwrap();
        Ok(())
    }
}

struct NullTransport;

impl Transport<()> for NullTransport {
    fn send(&self, _: Vec<Message>) {}
    fn send_snapshot(&self, _: Message, (): ()) {}
}

fn start(disk: &FaultDisk) -> Node<u64> {
    let mut options = DurableLogOptions::new(Arc::new(disk.clone()), "/data/wal", "/data/snap");
    options.segment_bytes = 64 << 10;
    let log_metadata = metadata(1);
    let mut log = DurableLog::open_or_create(&options, log_metadata).unwrap();
    if log.is_empty() {
        log.bootstrap(&[(log_metadata.node_id, Default::default())])
            .unwrap();
    }
    let config = NodeConfig {
        snapshot_count: 10,
        disk_stall_max: Duration::from_secs(60),
        ..NodeConfig::new(log_metadata.node_id, log_metadata.cluster_id)
    };
    Node::start(config, log, Counter::default(), Arc::new(NullTransport)).unwrap()
}

#[tokio::test]
async fn an_in_memory_state_machine_is_snapshotted_and_restarts_from_the_snapshot() {
    let disk = FaultDisk::new(1);
    let node = start(&disk);
    for request_id in 1..=25 {
        assert_eq!(put(&node, request_id).await, Ok(request_id));
    }
    until("a snapshot", || node.status().snapshot_index > 10).await;
    let disk = disk.crash();
    node.stop().await;

    let node = start(&disk);
    assert!(node.status().snapshot_index > 10);
    assert_eq!(put(&node, 26).await, Ok(26));
    node.stop().await;
}

#[tokio::test]
async fn a_rejected_membership_change_is_an_error() {
    let node = start(&FaultDisk::new(1));
    for (node_id, expected) in [(13, Err(ChangeError::Refused(13))), (14, Ok(14))] {
        let change = raftpb::conf_change(1, ConfChangeType::AddLearnerNode, node_id, "");
        let outcome = loop {
            match node.change_members(change.clone()).await {
                Err(ChangeError::Propose(ProposeError::ConfChangePending)) => {
                    tokio::time::sleep(Duration::from_millis(10)).await
                }
                outcome => break outcome,
            }
        };
        assert_eq!(outcome, expected);
    }
    node.stop().await;
}
