//! Node startup, restart and shutdown.

use std::{
    assert_matches,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use raft_node::{
    DurableLog, ProposeError, ReadError, StartError,
    disk::{Disk, RealDisk, fault::Plan},
};
use transport_core::MemberId;

use crate::{
    harness::{self, Cluster, NullTransport, fault_disks, lock, metadata, options, put},
    machine,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_entries_survive_a_full_cluster_restart() {
    let mut cluster = Cluster::with_disks(3, 30, &|_| Arc::new(RealDisk));
    for round in 1..=4 {
        for _ in 0..25 {
            cluster.put(round % 3 + 1).await.expect("a result");
        }
        let mut stopped = Vec::new();
        for id in 1..=3 {
            stopped.push(cluster.stop(id).await);
        }
        for member in stopped {
            cluster
                .restart(member, Arc::new(RealDisk))
                .expect("it starts again");
        }
        let index = cluster.node(2).read_index().await.expect("an index");
        cluster.node(3).wait_applied(index).await.expect("applied");
        let applied_count = lock(&cluster.members[&3].published).requests.len();
        assert_eq!(applied_count, 25 * round as usize);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_loss_loses_no_acknowledged_proposal() {
    let disks = fault_disks(3);
    let initial_disks = disks.clone();
    let mut cluster = Cluster::with_disks(3, 40, &move |id| Arc::new(initial_disks[&id].clone()));
    let mut disks = disks;
    let mut acknowledged = Vec::new();
    for round in 0..12_u64 {
        let id = round % 3 + 1;
        let disk = disks[&id].clone();
        let stop_at = disk.operations() + 20 + 7 * round;
        disk.plan(Plan {
            stop_at: Some(stop_at),
            ..Plan::default()
        });
        // Propose through all members until the injected disk failure occurs.
        while !disk.is_stopped() {
            for proposer in 1..=3 {
                let request = cluster.next_request_id();
                let node = cluster.node(proposer);
                let timeout = Duration::from_secs(3);
                let result = tokio::time::timeout(timeout, put(&node, request)).await;
                if matches!(result, Ok(Ok(_))) {
                    acknowledged.push(request);
                }
            }
        }
        let reason = tokio::time::timeout(harness::TIMEOUT, cluster.node(id).fatal()).await;
        assert!(
            reason.expect("in time").contains("raft-wal"),
            "the disk has failed"
        );
        let stopped = cluster.stop(id).await;
        let recovered_disk = disk.crash();
        disks.insert(id, recovered_disk.clone());
        cluster
            .restart(stopped, Arc::new(recovered_disk))
            .expect("it starts again");
        cluster.leader().await;
    }
    cluster.put(1).await.expect("a result");
    let state = cluster.converged_state().await;
    for request in &acknowledged {
        let count = state.requests.iter().filter(|r| *r == request).count();
        assert_eq!(count, 1, "request {request}");
    }
    assert!(acknowledged.len() > 50);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_machine_panic_stops_the_node_and_reports_the_message() {
    let mut cluster = Cluster::new(1);
    cluster.put(1).await.expect("a result");
    cluster.members[&1]
        .machine
        .should_panic
        .store(true, Ordering::SeqCst);
    let node = cluster.node(1);
    assert_eq!(cluster.put(1).await, Err(ProposeError::Stopped));
    let reason = tokio::time::timeout(harness::TIMEOUT, node.fatal()).await;
    let reason = reason.expect("in time");
    assert!(
        reason.contains("raft-apply") && reason.contains("asked to panic"),
        "{reason}"
    );
    cluster.stop_all().await;
}

#[tokio::test]
async fn stop_reports_a_failure_to_write_the_commit_index() {
    let disks = fault_disks(1);
    let disk = disks[&1].clone();
    let cluster = Cluster::with_disks(1, 1_000_000, &move |id| Arc::new(disks[&id].clone()));
    cluster.put_with_retry(1).await;
    // The commit index of the put is not durable yet.
    disk.plan(Plan {
        fail_at: Some((disk.operations() + 1, std::io::ErrorKind::StorageFull)),
        ..Plan::default()
    });
    let node = cluster.node(1);
    node.stop().await;
    let reason = tokio::time::timeout(Duration::ZERO, node.fatal()).await;
    let reason = reason.expect("known after the stop");
    assert!(reason.contains("raft-wal"), "{reason}");
}

/// Starts a node as member `id` on an empty log of member 5.
fn start_alone(dir: &std::path::Path, id: u64) -> Result<raft_node::Node<u64>, StartError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    disk.create_dir(&dir.join("snap")).expect("a directory");
    let options = options(disk, dir);
    drop(DurableLog::create(&options, metadata(5)).expect("a new log"));
    let storage = DurableLog::open(&options).expect("it opens");
    assert!(storage.is_empty() && storage.metadata() == metadata(5));
    let config = raft_node::NodeConfig::new(MemberId(id), harness::CLUSTER);
    let machine = machine::Machine::open(machine::MachineDisk::default(), Arc::default());
    raft_node::Node::start(config, storage, machine, Arc::new(NullTransport))
}

#[tokio::test]
async fn a_log_of_another_member_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let result = start_alone(dir.path(), 6);
    assert_matches!(result, Err(StartError::WrongMember { .. }));
}

#[test]
fn a_node_needs_a_runtime_and_stops_with_it() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let result = start_alone(dirs[0].path(), 5);
    assert_matches!(result, Err(StartError::NoRuntime));

    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().expect("a runtime")
    };
    let node_runtime = runtime();
    let node = node_runtime
        .block_on(async { start_alone(dirs[1].path(), 5) })
        .expect("it starts");
    drop(node_runtime);
    runtime().block_on(async {
        assert_eq!(node.read_index().await, Err(ReadError::Stopped));
        node.stop().await;
    });
}
