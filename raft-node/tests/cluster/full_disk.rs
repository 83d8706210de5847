//! A member whose disk fills up.

use std::sync::Arc;

use raft_node::{Fault, Health, Node, ProposeError, ReadError};

use super::harness::{Cluster, fault_disks, until};

/// Proposes an entry that fills a significant part of a WAL segment.
async fn put_large(node: &Node<u64>, request_id: u64) -> Result<u64, ProposeError> {
    let mut data = request_id.to_be_bytes().to_vec();
    data.resize(100_000, 7);
    node.propose(request_id, data.into()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_full_disk_rejects_writes_transfers_leadership_and_recovers() {
    let disks = fault_disks(3);
    let mut cluster = Cluster::with_disks(3, 1_000_000, &|id| Arc::new(disks[&id].clone()));
    let id = cluster.leader().await;
    let node = cluster.node(id);
    disks[&id].set_capacity(Some(0));
    let error = loop {
        if let Err(error) = put_large(&node, cluster.next_request_id()).await {
            break error;
        }
    };
    assert_eq!(error, ProposeError::DiskFull, "while it waited");
    assert!(node.disk_is_full());
    assert_eq!(
        cluster.put(id).await,
        Err(ProposeError::DiskFull),
        "at once"
    );
    until("another leader", || {
        node.status().leader.is_some_and(|leader| leader.0 != id)
    })
    .await;
    cluster.put_with_retry(1 + id % 3).await;
    let behind = Err(ReadError::Behind(Fault::DiskFull));
    assert_eq!(node.read_index().await, behind);
    node.confirm_leader().await.expect("it needs no disk");

    disks[&id].set_capacity(None);
    until("well", || *node.health().borrow() == Health::Well).await;
    cluster.put_with_retry(id).await;
    cluster.converged_state().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_reported_by_the_state_machine_also_rejects_writes() {
    let mut cluster = Cluster::new(1);
    cluster.put(1).await.expect("a result");
    let node = cluster.node(1);
    node.report_full_disk(true);
    assert_eq!(cluster.put(1).await, Err(ProposeError::DiskFull));
    node.read_index().await.expect("reads go on");
    let request_id = cluster.next_request_id();
    let deletion = node.propose_on_full_disk(request_id, request_id.to_be_bytes().to_vec().into());
    deletion.await.expect("the log has space");
    node.report_full_disk(false);
    cluster.put(1).await.expect("a result");
    cluster.stop_all().await;
}
