//! Leader changes, and clusters without a leader.

use std::{sync::Arc, time::Duration};

use raft_node::{ProposeError, ReadError, Role, TransferError, disk::RealDisk};
use transport_core::MemberId;

use crate::harness::{self, Cluster, put, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_continues_without_its_leader_which_then_rejoins() {
    let mut cluster = Cluster::new(3);
    let mut last_index = 0;
    for _ in 0..5 {
        let leader = cluster.leader().await;
        let follower_id = leader % 3 + 1;
        let stopped = cluster.stop(leader).await;
        let index = cluster.put_with_retry(follower_id).await;
        let read_index = cluster
            .node(follower_id)
            .read_index()
            .await
            .expect("an index");
        assert!(last_index < index && index <= read_index);
        cluster
            .restart(stopped, Arc::new(RealDisk))
            .expect("it starts again");
        last_index = cluster.put_with_retry(leader).await;
    }
    let state = cluster.converged_state().await;
    assert!(state.applied.0 >= last_index && state.requests.len() >= 10);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_on_request() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let successor = leader % 3 + 1;
    cluster.put(successor).await.expect("a result");
    let follower = cluster.node(successor);
    let result = follower.transfer_leadership(MemberId(successor)).await;
    assert_eq!(result, Err(TransferError::NotLeader));
    let node = cluster.node(leader);
    let result = node.transfer_leadership(MemberId(77)).await;
    assert_eq!(result, Err(TransferError::NotVoter(MemberId(77))));

    let mut leadership = follower.leadership();
    node.transfer_leadership(MemberId(successor))
        .await
        .expect("it begins");
    let became_leader = leadership.wait_for(|l| l.is_self);
    tokio::time::timeout(harness::TIMEOUT, became_leader)
        .await
        .expect("in time")
        .expect("it runs");
    assert_eq!(cluster.leader().await, successor);
    assert_eq!(follower.status().role, Role::Leader);
    cluster.put(leader).await.expect("a result");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_leader_steps_down_and_its_proposals_are_superseded() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let follower_id = leader % 3 + 1;
    cluster.put(follower_id).await.expect("a result");
    cluster.network.isolate(leader, true);
    let node = cluster.node(leader);
    let request_id = cluster.next_request_id();
    let pending_put = tokio::spawn(async move { put(&node, request_id).await });
    until("another leader", || {
        cluster
            .node(follower_id)
            .status()
            .leader
            .is_some_and(|l| l.0 != leader)
    })
    .await;
    cluster.put(follower_id).await.expect("a result");
    until("the old one to step down", || {
        cluster.node(leader).status().role != Role::Leader
    })
    .await;
    cluster.network.isolate(leader, false);
    let result = pending_put.await.expect("no panic");
    assert_eq!(result, Err(ProposeError::Superseded), "and not a timeout");
    assert_eq!(cluster.converged_state().await.requests.len(), 2);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_that_is_abandoned_without_a_leader_is_withdrawn() {
    let mut cluster = Cluster::new(3);
    let isolated = cluster.leader().await % 3 + 1;
    cluster.network.isolate(isolated, true);
    let node = cluster.node(isolated);
    until("no leader", || node.status().leader.is_none()).await;
    until("held proposals", || node.holds_proposals()).await;
    let abandoned_id = cluster.next_request_id();
    let attempt = tokio::time::timeout(Duration::from_millis(20), put(&node, abandoned_id));
    assert!(attempt.await.is_err());
    cluster.network.isolate(isolated, false);
    cluster.put_with_retry(isolated).await;
    assert!(
        !cluster
            .converged_state()
            .await
            .requests
            .contains(&abandoned_id)
    );
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_and_reads_fail_without_a_quorum() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    cluster.put(leader).await.expect("a result");
    let survivor = leader % 3 + 1;
    let other_follower = survivor % 3 + 1;
    cluster.stop(leader).await;
    cluster.stop(other_follower).await;
    let node = cluster.node(survivor);
    until("no leader", || node.status().leader.is_none()).await;
    let (put_result, read_result) = tokio::join!(cluster.put(survivor), node.read_index());
    assert_eq!(put_result, Err(ProposeError::NoLeader));
    assert_eq!(read_result, Err(ReadError::Timeout));
    let pending_read = {
        let node = node.clone();
        tokio::spawn(async move { node.read_index().await })
    };
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.stop_all().await;
    assert_eq!(
        pending_read.await.expect("no panic"),
        Err(ReadError::Stopped)
    );
    assert_eq!(put(&node, 99).await, Err(ProposeError::Stopped));
    assert_eq!(node.wait_applied(1 << 40).await, Err(ReadError::Stopped));
}
