//! Changes of the members.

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
    let added = cluster.change(3, 4, b"{}").await;
    assert!(added > 0, "accepted");
    cluster.join(4);
    cluster.put(4).await.expect("a learner forwards proposals");
    assert_eq!(cluster.agreed().await.learners, [4].into());
    assert_eq!(
        cluster.change(3, 4, b"{}").await,
        0,
        "refused by the state machine"
    );
    assert!(cluster.change(0, 4, b"promote").await > 0);
    assert_eq!(cluster.agreed().await.voters, [1, 2, 3, 4].into());
    assert!(
        cluster.change(2, 4, b"new urls").await > 0,
        "an update changes nothing for raft"
    );
    assert_eq!(cluster.agreed().await.voters, [1, 2, 3, 4].into());

    // Remove the leader: it must continue until its process ends.
    let leader = cluster.leader().await;
    let other = leader % 4 + 1;
    assert!(cluster.change(1, leader, b"").await > 0);
    let gone = cluster.node(leader);
    until("the removal at the leader", || {
        lock(&cluster.members[&leader].published)
            .removed
            .contains(&leader)
    })
    .await;
    let refused = tokio::time::timeout(Duration::from_secs(1), put(&gone, cluster.request())).await;
    assert!(
        !matches!(refused, Ok(Ok(_))),
        "it takes no proposals any more"
    );
    cluster.remove_from_transport(leader);
    cluster.stop(leader).await;
    cluster.put_surely(other).await;
    let conf_state = cluster.agreed().await.conf_state.expect("a configuration");
    assert_eq!(conf_state.voters.len(), 3);
    let from_removed = raftpb::message(MessageType::Heartbeat, leader, other, 9);
    let refused = cluster.node(other).step(from_removed).await;
    assert_eq!(refused, Err(StepError::Removed(MemberId(leader))));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_can_be_made_a_cluster_of_its_own() {
    let mut cluster = Cluster::with(3, 20, &|_| Arc::new(RealDisk));
    for id in [1, 2, 3].repeat(15) {
        cluster.put_surely(id).await;
    }
    let before = cluster.agreed().await.requests;
    for id in 1..=2 {
        cluster.stop(id).await;
    }
    let survivor = cluster.stop(3).await;
    cluster.force_new(survivor).expect("it starts");
    cluster.put_surely(3).await;
    let state = cluster.agreed().await;
    assert_eq!(state.voters, [3].into());
    assert_eq!(state.removed, [1, 2].into());
    assert_eq!(state.requests[..before.len()], before);
    // It is still the only one after a restart.
    let again = cluster.stop(3).await;
    cluster
        .restart(again, Arc::new(RealDisk))
        .expect("it starts again");
    cluster.put_surely(3).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_waits_for_its_slow_disk_but_not_for_a_hung_one() {
    for is_hung in [false, true] {
        let disks = [1, 2, 3].map(FaultDisk::new);
        let disk_of = |id: u64| disks[id as usize - 1].clone();
        let mut cluster = Cluster::with(3, 1_000_000, &|id| Arc::new(disk_of(id)));
        let follower = cluster.leader().await % 3 + 1;
        cluster.put_surely(follower).await;
        disk_of(follower).stall(true);
        cluster.change(1, follower, b"").await;
        let node = cluster.node(follower);
        let resume = async { disk_of(follower).stall(is_hung) };
        let finishing = async { tokio::join!(biased; node.finish_removal(), resume) };
        let finished = tokio::time::timeout(TIMEOUT, finishing).await;
        finished.expect("it has a deadline");
        let removed = lock(&cluster.members[&follower].published).removed.clone();
        assert_eq!(removed.contains(&follower), !is_hung);
        disk_of(follower).stall(false);
        cluster.stop_all().await;
    }
}
