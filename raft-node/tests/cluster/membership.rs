//! Membership changes.

use std::{sync::Arc, time::Duration};

use raft_node::{
    StepError,
    disk::{RealDisk, fault::FaultDisk},
};
use testkit::raftpb;
use transport_core::{MemberId, raftpb::MessageType};

use crate::harness::{Cluster, TIMEOUT, lock, put, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_joins_is_promoted_and_a_member_leaves() {
    let mut cluster = Cluster::new(3);
    for _ in 0..20 {
        cluster.put(1).await.expect("a result");
    }
    let index = cluster.propose_conf_change(3, 4, b"{}").await;
    assert!(index > 0, "accepted");
    cluster.join(4);
    cluster.put(4).await.expect("a learner forwards proposals");
    assert_eq!(cluster.converged_state().await.learners, [4].into());
    assert_eq!(
        cluster.propose_conf_change(3, 4, b"{}").await,
        0,
        "refused by the state machine"
    );
    assert!(cluster.propose_conf_change(0, 4, b"promote").await > 0);
    assert_eq!(cluster.converged_state().await.voters, [1, 2, 3, 4].into());
    assert!(
        cluster.propose_conf_change(2, 4, b"new urls").await > 0,
        "an update changes nothing for raft"
    );
    assert_eq!(cluster.converged_state().await.voters, [1, 2, 3, 4].into());

    // Remove the leader. It must keep running until its process exits.
    let leader = cluster.leader().await;
    let follower_id = leader % 4 + 1;
    assert!(cluster.propose_conf_change(1, leader, b"").await > 0);
    let removed_node = cluster.node(leader);
    until("the removal at the leader", || {
        lock(&cluster.members[&leader].published)
            .removed
            .contains(&leader)
    })
    .await;
    let result = tokio::time::timeout(
        Duration::from_secs(1),
        put(&removed_node, cluster.next_request_id()),
    )
    .await;
    assert!(
        !matches!(result, Ok(Ok(_))),
        "it takes no proposals any more"
    );
    cluster.remove_from_transport(leader);
    cluster.stop(leader).await;
    cluster.put_with_retry(follower_id).await;
    let conf_state = cluster
        .converged_state()
        .await
        .conf_state
        .expect("a configuration");
    assert_eq!(conf_state.voters.len(), 3);
    let from_removed = raftpb::message(MessageType::Heartbeat, leader, follower_id, 9);
    let result = cluster.node(follower_id).step(from_removed).await;
    assert_eq!(result, Err(StepError::Removed(MemberId(leader))));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_leaves_a_single_member_that_keeps_its_data() {
    let mut cluster = Cluster::with_disks(3, 20, &|_| Arc::new(RealDisk));
    for id in [1, 2, 3].repeat(15) {
        cluster.put_with_retry(id).await;
    }
    let requests_before = cluster.converged_state().await.requests;
    for id in 1..=2 {
        cluster.stop(id).await;
    }
    let survivor = cluster.stop(3).await;
    cluster.force_new_cluster(survivor).expect("it starts");
    cluster.put_with_retry(3).await;
    let state = cluster.converged_state().await;
    assert_eq!(state.voters, [3].into());
    assert_eq!(state.removed, [1, 2].into());
    assert_eq!(state.requests[..requests_before.len()], requests_before);
    // It is still the only member after a restart.
    let stopped = cluster.stop(3).await;
    cluster
        .restart(stopped, Arc::new(RealDisk))
        .expect("it starts again");
    cluster.put_with_retry(3).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_waits_for_its_slow_disk_but_not_for_a_hung_one() {
    for is_hung in [false, true] {
        let disks = [1, 2, 3].map(FaultDisk::new);
        let member_disk = |id: u64| disks[id as usize - 1].clone();
        let mut cluster = Cluster::with_disks(3, 1_000_000, &|id| Arc::new(member_disk(id)));
        let follower = cluster.leader().await % 3 + 1;
        cluster.put_with_retry(follower).await;
        member_disk(follower).stall(true);
        cluster.propose_conf_change(1, follower, b"").await;
        let node = cluster.node(follower);
        let resume = async { member_disk(follower).stall(is_hung) };
        let removal = async { tokio::join!(biased; node.finish_removal(), resume) };
        let result = tokio::time::timeout(TIMEOUT, removal).await;
        result.expect("it has a deadline");
        let removed = lock(&cluster.members[&follower].published).removed.clone();
        assert_eq!(removed.contains(&follower), !is_hung);
        member_disk(follower).stall(false);
        cluster.stop_all().await;
    }
}
