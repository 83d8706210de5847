//! Tests of commands, tokens and reads under partitions and power losses.

use std::{
    io::{self, Read, Write},
    time::Duration,
};

use raft_node_replica::{
    COMMAND_BYTES_MAX, Codec, ErrorKind, Raw, Replicated, ShutdownReason, Token, testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::support::{
    List, POISON, apply_once, apply_range, cluster, read_list, retry_transient, until, with_timeout,
};

#[tokio::test]
async fn every_member_accepts_commands_and_reads_those_of_the_others() {
    let cluster = cluster(3).await;
    for number in 0..9 {
        assert_eq!(
            apply_once(&cluster.replica(1 + number % 3), number).await,
            number as usize
        );
        assert_eq!(
            read_list(&cluster.replica(1 + (number + 1) % 3)).await,
            Vec::from_iter(0..=number)
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn acknowledged_commands_survive_power_losses_and_apply_once() {
    let mut cluster = cluster(3).await;
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        let mut clients = JoinSet::new();
        for number in round * 30..round * 30 + 30 {
            let replica = cluster.replica(1 + number % 3);
            let token = replica.token();
            clients
                .spawn(async move { (number, token, replica.propose_once(token, number).await) });
        }
        let first_completed = clients.join_next().await.unwrap().unwrap();
        for id in 1..=3 {
            cluster.power_loss(id).await;
        }
        let results = clients.join_all().await;
        for id in 1..=3 {
            cluster.restart(id).await;
        }
        let replica = cluster.replica(1);
        for (number, token, first_result) in results.into_iter().chain([first_completed]) {
            let position =
                retry_transient(async || replica.propose_once(token, number).await).await;
            assert!(first_result.is_err() || first_result == Ok(position));
            acknowledged.push((position, number));
        }
    }
    acknowledged.sort_unstable();
    for id in 1..=3 {
        let applied = read_list(&cluster.replica(id)).await;
        assert_eq!(
            Vec::from_iter(applied.into_iter().enumerate()),
            acknowledged
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn tokens_survive_snapshots_and_reach_new_members() {
    let mut cluster = cluster(1).await;
    let replica = cluster.replica(1);
    let token = Token::from(7);
    apply_range(&replica, 0..3).await;
    assert_eq!(
        retry_transient(async || replica.propose_once(token, 3).await).await,
        3
    );
    apply_range(&replica, 4..50).await;
    until(|| replica.status().snapshot_index > 20).await;
    for replica in [cluster.restart(1).await, cluster.add_learner().await] {
        assert_eq!(
            retry_transient(async || replica.propose_once(token, 3).await).await,
            3
        );
        assert_eq!(read_list(&replica).await, Vec::from_iter(0..50));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn errors_on_an_isolated_member_report_whether_the_command_may_apply() {
    let short_timeout =
        |builder: raft_node_replica::Builder<List>| builder.timeout(Duration::from_millis(500));
    let cluster = Cluster::start_with(3, |_| List::default(), short_timeout).await;
    let leader = cluster.leader().await;
    apply_once(&leader, 0).await;
    cluster.cut(leader.id());
    let first_error = leader.propose(1).await.unwrap_err();
    assert_eq!(
        first_error.may_still_apply(),
        *first_error.kind() != ErrorKind::NoLeader,
        "{first_error}"
    );

    until(|| leader.status().leader.is_none()).await;
    let second_error = leader.propose(2).await.unwrap_err();
    assert_eq!(
        (second_error.kind(), second_error.may_still_apply()),
        (&ErrorKind::NoLeader, false)
    );
    apply_once(&cluster.leader().await, 3).await;
    assert_eq!(
        *leader.read(|_| ()).await.unwrap_err().kind(),
        ErrorKind::NoLeader
    );
    assert_eq!(leader.read_local(|list| list.0.clone()).await, Ok(vec![0]));

    cluster.heal();
    let applied = read_list(&leader).await;
    // A connection that is being served when the partition starts may still deliver the first command.
    let has_first = applied == [0, 3, 1] || applied == [0, 1, 3];
    assert!(
        applied == [0, 3] || first_error.may_still_apply() && has_first,
        "{applied:?}"
    );
    cluster.stop().await;
    let error_after_stop = leader.propose(4).await.unwrap_err();
    assert_eq!(
        (
            error_after_stop.kind(),
            error_after_stop.may_still_apply(),
            error_after_stop.is_transient()
        ),
        (&ErrorKind::Ended(ShutdownReason::Stopped), false, false)
    );
}

#[tokio::test]
async fn an_application_panic_shuts_down_the_member_and_fails_reads() {
    let cluster = cluster(1).await;
    let replica = cluster.replica(1);
    assert!(replica.propose(POISON).await.unwrap_err().may_still_apply());
    let reason = with_timeout(replica.wait_for_shutdown()).await;
    assert!(reason.to_string().contains("poisoned"), "{reason}");
    assert_eq!(
        replica.read_local(|_| ()).await,
        Err(ErrorKind::Ended(reason.clone()).into())
    );
    assert_eq!(replica.stop().await, Err(ErrorKind::Ended(reason).into()));
}

/// A state that returns each command as its output.
struct Echo<C>(std::marker::PhantomData<fn(C)>);

impl<C: Codec> Replicated for Echo<C> {
    type Command = C;
    type Output = C;

    fn apply(&mut self, command: C) -> C {
        command
    }

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Ok(Echo(Default::default()))
    }
}

#[tokio::test]
async fn commands_are_accepted_up_to_the_size_limit() {
    let cluster = Cluster::start(1, |_| Echo::<Raw>(Default::default())).await;
    let replica = cluster.replica(1);
    for bytes in [0, COMMAND_BYTES_MAX] {
        assert!(apply_once(&replica, Raw(vec![7; bytes])).await == Raw(vec![7; bytes]));
    }
    let error = replica
        .propose(Raw(vec![7; COMMAND_BYTES_MAX + 1]))
        .await
        .err()
        .unwrap();
    assert!(matches!(error.kind(), ErrorKind::InvalidCommand(_)) && !error.may_still_apply());
    cluster.stop().await;
}

#[tokio::test]
async fn an_undecodable_command_never_reaches_the_log() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct AsymmetricSerde {
        #[serde(skip_serializing_if = "String::is_empty")]
        text: String,
    }
    let cluster = Cluster::start(1, |_| Echo::<AsymmetricSerde>(Default::default())).await;
    let replica = cluster.replica(1);
    let text = String::new();
    let error = replica.propose(AsymmetricSerde { text }).await.unwrap_err();
    assert!(
        error.to_string().contains("missing field `text`"),
        "{error}"
    );
    assert_eq!(
        apply_once(&replica, AsymmetricSerde { text: "a".into() })
            .await
            .text,
        "a"
    );
    cluster.stop().await;
}
