//! Commands, tokens and reads, with cuts and power losses.

use std::{
    io::{self, Read, Write},
    time::Duration,
};

use raft_node_replica::{
    COMMAND_BYTES_MAX, Codec, Ended, ErrorKind, Raw, Replicated, Token, testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::support::{List, POISON, awaited, cluster, fill, list, once, surely, until};

#[tokio::test]
async fn each_member_takes_commands_and_reads_those_of_the_others() {
    let cluster = cluster(3).await;
    for number in 0..9 {
        assert_eq!(
            once(&cluster.replica(1 + number % 3), number).await,
            number as usize
        );
        assert_eq!(
            list(&cluster.replica(1 + (number + 1) % 3)).await,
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
        let first = clients.join_next().await.unwrap().unwrap();
        for id in 1..=3 {
            cluster.power_loss(id).await;
        }
        let ends = clients.join_all().await;
        for id in 1..=3 {
            cluster.restart(id).await;
        }
        let replica = cluster.replica(1);
        for (number, token, before) in ends.into_iter().chain([first]) {
            let position = surely(async || replica.propose_once(token, number).await).await;
            assert!(before.is_err() || before == Ok(position));
            acknowledged.push((position, number));
        }
    }
    acknowledged.sort_unstable();
    for id in 1..=3 {
        let applied = list(&cluster.replica(id)).await;
        assert_eq!(
            Vec::from_iter(applied.into_iter().enumerate()),
            acknowledged
        );
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_token_is_known_after_snapshots_and_at_a_new_member() {
    let mut cluster = cluster(1).await;
    let replica = cluster.replica(1);
    let token = Token::from(7);
    fill(&replica, 0..3).await;
    assert_eq!(
        surely(async || replica.propose_once(token, 3).await).await,
        3
    );
    fill(&replica, 4..50).await;
    until(|| replica.status().snapshot_index > 20).await;
    for replica in [cluster.restart(1).await, cluster.add_learner().await] {
        assert_eq!(
            surely(async || replica.propose_once(token, 3).await).await,
            3
        );
        assert_eq!(list(&replica).await, Vec::from_iter(0..50));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn errors_of_a_member_that_is_cut_off_say_what_may_apply() {
    let hurried =
        |builder: raft_node_replica::Builder<List>| builder.timeout(Duration::from_millis(500));
    let cluster = Cluster::start_with(3, |_| List::default(), hurried).await;
    let leader = cluster.leader().await;
    once(&leader, 0).await;
    cluster.cut(leader.id());
    let first = leader.propose(1).await.unwrap_err();
    assert_eq!(
        first.may_still_apply(),
        *first.kind() != ErrorKind::NoLeader,
        "{first}"
    );

    until(|| leader.status().leader.is_none()).await;
    let second = leader.propose(2).await.unwrap_err();
    assert_eq!(
        (second.kind(), second.may_still_apply()),
        (&ErrorKind::NoLeader, false)
    );
    once(&cluster.leader().await, 3).await;
    assert_eq!(
        *leader.read(|_| ()).await.unwrap_err().kind(),
        ErrorKind::NoLeader
    );
    assert_eq!(leader.read_local(|list| list.0.clone()).await, Ok(vec![0]));

    cluster.heal();
    let applied = list(&leader).await;
    // A connection that is being served at the moment of the cut may still take it along.
    let has_first = applied == [0, 3, 1] || applied == [0, 1, 3];
    assert!(
        applied == [0, 3] || first.may_still_apply() && has_first,
        "{applied:?}"
    );
    cluster.stop().await;
    let last = leader.propose(4).await.unwrap_err();
    assert_eq!(
        (last.kind(), last.may_still_apply(), last.is_transient()),
        (&ErrorKind::Ended(Ended::Stopped), false, false)
    );
}

#[tokio::test]
async fn a_panic_of_the_application_ends_the_member_and_hides_its_state() {
    let cluster = cluster(1).await;
    let replica = cluster.replica(1);
    assert!(replica.propose(POISON).await.unwrap_err().may_still_apply());
    let ended = awaited(replica.ended()).await;
    assert!(ended.to_string().contains("poisoned"), "{ended}");
    assert_eq!(
        replica.read_local(|_| ()).await,
        Err(ErrorKind::Ended(ended.clone()).into())
    );
    assert_eq!(replica.stop().await, Err(ErrorKind::Ended(ended).into()));
}

/// Returns each command.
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
async fn bytes_pass_up_to_the_limit() {
    let cluster = Cluster::start(1, |_| Echo::<Raw>(Default::default())).await;
    let replica = cluster.replica(1);
    for bytes in [0, COMMAND_BYTES_MAX] {
        assert!(once(&replica, Raw(vec![7; bytes])).await == Raw(vec![7; bytes]));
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
async fn a_command_that_cannot_be_read_back_never_reaches_the_log() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Lopsided {
        #[serde(skip_serializing_if = "String::is_empty")]
        text: String,
    }
    let cluster = Cluster::start(1, |_| Echo::<Lopsided>(Default::default())).await;
    let replica = cluster.replica(1);
    let text = String::new();
    let error = replica.propose(Lopsided { text }).await.unwrap_err();
    assert!(
        error.to_string().contains("missing field `text`"),
        "{error}"
    );
    assert_eq!(
        once(&replica, Lopsided { text: "a".into() }).await.text,
        "a"
    );
    cluster.stop().await;
}
