//! Changes of the members and of the leader.

use std::time::Duration;

use raft_node_replica::{Ended, Error, ErrorKind, MemberId, Refusal, Replica, testing::Cluster};

use crate::support::{List, awaited, cluster, fill, list, once, surely};

fn roles(replica: &Replica<List>) -> Vec<(u64, bool)> {
    replica
        .members()
        .iter()
        .map(|member| (member.id.0, member.is_learner))
        .collect()
}

/// The reason for which a call is refused.
async fn refusal(call: impl AsyncFn() -> Result<(), Error>) -> Refusal {
    surely(async || {
        let error = call().await.expect_err("a refusal");
        match error.kind() {
            ErrorKind::Refused(refusal) if !error.may_still_apply() => Ok(refusal.clone()),
            _ => Err(error),
        }
    })
    .await
}

#[tokio::test]
async fn a_cluster_grows_from_one_member_and_shrinks_to_another() {
    let mut cluster = cluster(1).await;
    let one = cluster.replica(1);
    fill(&one, 0..30).await;
    let two = cluster.add_learner().await;
    let three = cluster.add_learner().await;
    once(&two, 30).await;
    assert_eq!(roles(&two), [(1, false), (2, true), (3, true)]);
    for id in [2, 3, 3] {
        surely(async || two.promote(id).await).await;
    }
    assert_eq!(roles(&two), [(1, false), (2, false), (3, false)]);

    surely(async || one.remove(1).await).await;
    assert_eq!(awaited(one.ended()).await, Ended::Removed);
    surely(async || two.remove(2).await).await;
    assert_eq!(awaited(two.ended()).await, Ended::Removed);
    assert_eq!(
        *two.propose(0).await.unwrap_err().kind(),
        ErrorKind::Ended(Ended::Removed)
    );

    cluster.power_loss(3).await;
    assert!(three.read_local(|_| ()).await.is_err());
    let three = cluster.restart(3).await;
    once(&three, 31).await;
    assert_eq!(
        (roles(&three), list(&three).await),
        (vec![(3, false)], Vec::from_iter(0..32))
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_that_has_missed_its_removal_is_told() {
    let cluster = cluster(3).await;
    cluster.cut(3);
    surely(async || cluster.replica(1).remove(3).await).await;
    cluster.heal();
    assert_eq!(awaited(cluster.replica(3).ended()).await, Ended::Removed);
    cluster.stop().await;
}

#[tokio::test]
async fn changes_that_are_impossible_or_unsafe_are_refused() {
    let hurried =
        |builder: raft_node_replica::Builder<List>| builder.timeout(Duration::from_millis(500));
    let cluster = Cluster::start_with(3, |_| List::default(), hurried).await;
    let one = cluster.replica(1);
    let url = "http://10.0.0.4:2380";
    for id in [0, 2] {
        assert_eq!(
            refusal(async || one.add_learner(id, url).await).await,
            Refusal::IdTaken(MemberId(id))
        );
    }
    for url in [
        "10.0.0.4",
        "https://10.0.0.4:2380",
        "http://0.0.0.0:2380",
        "http://10.0.0.2:2380",
    ] {
        assert!(matches!(
            refusal(async || one.add_learner(4, url).await).await,
            Refusal::Url(_)
        ));
    }
    assert_eq!(
        refusal(async || one.promote(4).await).await,
        Refusal::Unknown(MemberId(4))
    );
    assert_eq!(
        refusal(async || one.remove(4).await).await,
        Refusal::Unknown(MemberId(4))
    );

    surely(async || one.add_learner(4, url).await).await;
    assert_eq!(
        refusal(async || one.promote(4).await).await,
        Refusal::LearnerBehind(MemberId(4))
    );
    surely(async || one.remove(4).await).await;
    assert_eq!(
        refusal(async || one.add_learner(4, url).await).await,
        Refusal::IdTaken(MemberId(4))
    );

    cluster.cut(3);
    assert_eq!(
        refusal(async || one.remove(2).await).await,
        Refusal::NoMajority(vec![MemberId(3)])
    );
    for id in [3, 2] {
        surely(async || one.remove(id).await).await;
    }
    assert_eq!(
        refusal(async || one.remove(1).await).await,
        Refusal::LastVoter
    );
    cluster.stop().await;
}

#[tokio::test]
async fn the_leader_hands_over() {
    let cluster = cluster(3).await;
    let first = cluster.leader().await.id();
    let next = cluster.replica(1 + first.0 % 3);
    let mut leadership = next.leadership();
    let term = next.status().term;
    awaited(async { while cluster.leader().await.hand_over(next.id()).await.is_err() {} }).await;
    assert!(
        awaited(leadership.wait_for(|now| now.is_self || now.term > term + 1))
            .await
            .is_ok()
    );
    let kind = cluster
        .replica(first)
        .hand_over(9)
        .await
        .unwrap_err()
        .kind()
        .clone();
    assert!([ErrorKind::NotLeader, Refusal::Unknown(MemberId(9)).into()].contains(&kind));
    cluster.stop().await;
}
