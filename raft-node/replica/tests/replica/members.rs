//! Tests of membership changes and leadership transfers.

use std::{assert_matches, time::Duration};

use raft_node_replica::{
    Error, ErrorKind, MemberId, Rejection, Replica, ShutdownReason, testing::Cluster,
};

use crate::support::{
    List, apply_once, apply_range, cluster, read_list, retry_transient, with_timeout,
};

fn roles(replica: &Replica<List>) -> Vec<(u64, bool)> {
    replica
        .members()
        .iter()
        .map(|member| (member.id.0, member.is_learner))
        .collect()
}

/// Returns the reason why a request is rejected.
async fn rejection(request: impl AsyncFn() -> Result<(), Error>) -> Rejection {
    retry_transient(async || {
        let error = request().await.expect_err("a refusal");
        match error.kind() {
            ErrorKind::Refused(reason) if !error.may_still_apply() => Ok(reason.clone()),
            _ => Err(error),
        }
    })
    .await
}

#[tokio::test]
async fn a_cluster_grows_from_one_member_and_shrinks_to_a_different_one() {
    let mut cluster = cluster(1).await;
    let replica1 = cluster.replica(1);
    apply_range(&replica1, 0..30).await;
    let replica2 = cluster.add_learner().await;
    let replica3 = cluster.add_learner().await;
    apply_once(&replica2, 30).await;
    assert_eq!(roles(&replica2), [(1, false), (2, true), (3, true)]);
    for id in [2, 3, 3] {
        retry_transient(async || replica2.promote(id).await).await;
    }
    assert_eq!(roles(&replica2), [(1, false), (2, false), (3, false)]);

    retry_transient(async || replica1.remove(1).await).await;
    assert_eq!(
        with_timeout(replica1.wait_for_shutdown()).await,
        ShutdownReason::Removed
    );
    retry_transient(async || replica2.remove(2).await).await;
    assert_eq!(
        with_timeout(replica2.wait_for_shutdown()).await,
        ShutdownReason::Removed
    );
    assert_eq!(
        *replica2.propose(0).await.unwrap_err().kind(),
        ErrorKind::Ended(ShutdownReason::Removed)
    );

    cluster.power_loss(3).await;
    assert!(replica3.read_local(|_| ()).await.is_err());
    let replica3 = cluster.restart(3).await;
    apply_once(&replica3, 31).await;
    assert_eq!(
        (roles(&replica3), read_list(&replica3).await),
        (vec![(3, false)], Vec::from_iter(0..32))
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_that_missed_its_removal_is_notified() {
    let cluster = cluster(3).await;
    cluster.cut(3);
    retry_transient(async || cluster.replica(1).remove(3).await).await;
    cluster.heal();
    assert_eq!(
        with_timeout(cluster.replica(3).wait_for_shutdown()).await,
        ShutdownReason::Removed
    );
    cluster.stop().await;
}

#[tokio::test]
async fn impossible_or_unsafe_membership_changes_are_rejected() {
    let short_timeout =
        |builder: raft_node_replica::Builder<List>| builder.timeout(Duration::from_millis(500));
    let cluster = Cluster::start_with(3, |_| List::default(), short_timeout).await;
    let replica1 = cluster.replica(1);
    let url = "http://10.0.0.4:2380";
    for id in [0, 2] {
        assert_eq!(
            rejection(async || replica1.add_learner(id, url).await).await,
            Rejection::IdTaken(MemberId(id))
        );
    }
    for url in [
        "10.0.0.4",
        "https://10.0.0.4:2380",
        "http://0.0.0.0:2380",
        "http://10.0.0.2:2380",
    ] {
        assert_matches!(
            rejection(async || replica1.add_learner(4, url).await).await,
            Rejection::Url(_)
        );
    }
    assert_eq!(
        rejection(async || replica1.promote(4).await).await,
        Rejection::Unknown(MemberId(4))
    );
    assert_eq!(
        rejection(async || replica1.remove(4).await).await,
        Rejection::Unknown(MemberId(4))
    );

    retry_transient(async || replica1.add_learner(4, url).await).await;
    assert_eq!(
        rejection(async || replica1.promote(4).await).await,
        Rejection::LearnerBehind(MemberId(4))
    );
    retry_transient(async || replica1.remove(4).await).await;
    assert_eq!(
        rejection(async || replica1.add_learner(4, url).await).await,
        Rejection::IdTaken(MemberId(4))
    );

    cluster.cut(3);
    assert_eq!(
        rejection(async || replica1.remove(2).await).await,
        Rejection::NoMajority(vec![MemberId(3)])
    );
    for id in [3, 2] {
        retry_transient(async || replica1.remove(id).await).await;
    }
    assert_eq!(
        rejection(async || replica1.remove(1).await).await,
        Rejection::LastVoter
    );
    cluster.stop().await;
}

#[tokio::test]
async fn the_leader_transfers_leadership() {
    let cluster = cluster(3).await;
    let old_leader = cluster.leader().await.id();
    let successor = cluster.replica(1 + old_leader.0 % 3);
    let mut leadership = successor.leadership();
    let term = successor.status().term;
    with_timeout(async {
        while cluster
            .leader()
            .await
            .transfer_leadership(successor.id())
            .await
            .is_err()
        {}
    })
    .await;
    assert!(
        with_timeout(leadership.wait_for(|current| current.is_self || current.term > term + 1))
            .await
            .is_ok()
    );
    let kind = cluster
        .replica(old_leader)
        .transfer_leadership(9)
        .await
        .unwrap_err()
        .kind()
        .clone();
    assert!([ErrorKind::NotLeader, Rejection::Unknown(MemberId(9)).into()].contains(&kind));
    cluster.stop().await;
}
