//! A member whose disk gets full.

use std::sync::Arc;

use raft_node::{Health, Node, ProposeError, ReadError, Trouble};

use super::harness::{Cluster, fault_disks, until};

/// Proposes an entry that takes a part of a log segment.
async fn put_large(node: &Node<u64>, request: u64) -> Result<u64, ProposeError> {
    let mut data = request.to_be_bytes().to_vec();
    data.resize(100_000, 7);
    node.propose(request, data.into()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_full_disk_refuses_writes_and_hands_over_until_there_is_space() {
    let disks = fault_disks(3);
    let mut cluster = Cluster::with(3, 1_000_000, &|id| Arc::new(disks[&id].clone()));
    let id = cluster.leader().await;
    let full = cluster.node(id);
    disks[&id].set_capacity(Some(0));
    let error = loop {
        if let Err(error) = put_large(&full, cluster.request()).await {
            break error;
        }
    };
    assert_eq!(error, ProposeError::DiskFull, "while it waited");
    assert!(full.disk_is_full());
    assert_eq!(
        cluster.put(id).await,
        Err(ProposeError::DiskFull),
        "at once"
    );
    until("another leader", || {
        full.status().leader.is_some_and(|leader| leader.0 != id)
    })
    .await;
    cluster.put_surely(1 + id % 3).await;
    let behind = Err(ReadError::Behind(Trouble::DiskFull));
    assert_eq!(full.read_index().await, behind);
    full.confirm_leader().await.expect("it needs no disk");

    disks[&id].set_capacity(None);
    until("well", || *full.health().borrow() == Health::Well).await;
    cluster.put_surely(id).await;
    cluster.agreed().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_machine_without_space_stops_writes_too() {
    let mut cluster = Cluster::new(1);
    cluster.put(1).await.expect("a result");
    let node = cluster.node(1);
    node.report_full_disk(true);
    assert_eq!(cluster.put(1).await, Err(ProposeError::DiskFull));
    node.read_index().await.expect("reads go on");
    let request = cluster.request();
    let deletion = node.propose_on_full_disk(request, request.to_be_bytes().to_vec().into());
    deletion.await.expect("the log has space");
    node.report_full_disk(false);
    cluster.put(1).await.expect("a result");
    cluster.stop_all().await;
}
