//! Tests of operational pitfalls: watches at shutdown, upgrades, IDs in errors, and addresses reused by another
//! cluster.

use std::io::{self, Read, Write};

use raft_node_replica::{Codec, Fault, Health, Replica, Replicated};
use serde::{Deserialize, Serialize};

use crate::{
    addresses::urls,
    support::{
        List, POISON, apply_once, apply_range, builder, cluster, joining_member, read_list,
        retry_transient, until, with_timeout,
    },
};

#[tokio::test]
async fn a_leaders_watches_get_a_final_value_on_any_kind_of_shutdown() {
    for scenario in ["fails", "stops", "is dropped"] {
        let cluster = cluster(1).await;
        let leader = cluster.leader().await;
        let mut leadership = leader.leadership();
        let mut health = leader.health();
        with_timeout(leadership.wait_for(|current| current.is_self))
            .await
            .unwrap();
        match scenario {
            "fails" => drop(leader.propose(POISON).await),
            "stops" => leader.stop().await.unwrap(),
            _ => drop((leader, cluster)),
        }
        with_timeout(async { while leadership.changed().await.is_ok() {} }).await;
        with_timeout(async { while health.changed().await.is_ok() {} }).await;
        assert!(!leadership.borrow().is_self, "{scenario}");
        assert_eq!(*health.borrow(), Health::Behind(Fault::Ended), "{scenario}");
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct OldCommand {
    amount: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct NewCommand {
    amount: u64,
    fee: Option<u64>,
}

/// Counts commands of one version.
struct Count<C>(u64, std::marker::PhantomData<fn(C)>);

fn count<C>(commands: u64) -> Count<C> {
    Count(commands, std::marker::PhantomData)
}

impl<C: Codec> Replicated for Count<C> {
    type Command = C;
    type Output = ();

    fn apply(&mut self, _: C) {
        self.0 += 1;
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.0.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        u64::decode(reader).map(count)
    }
}

#[tokio::test]
async fn an_old_member_shuts_down_on_an_unknown_command_field() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let new_member = builder(1, root.path()).bootstrap(members[..1].to_vec());
    let new_member = new_member.start(count::<NewCommand>(0)).await.unwrap();
    retry_transient(async || new_member.add_learner(2, &members[1].1).await).await;
    let second_builder = || joining_member(root.path(), &members);
    let old_member = second_builder()
        .start(count::<OldCommand>(0))
        .await
        .unwrap();
    apply_once(&old_member, OldCommand { amount: 1 }).await;
    apply_once(
        &new_member,
        NewCommand {
            amount: 1,
            fee: None,
        },
    )
    .await;
    assert_eq!(
        retry_transient(async || old_member.read(|count| count.0).await).await,
        2
    );
    apply_once(
        &new_member,
        NewCommand {
            amount: 1,
            fee: Some(1),
        },
    )
    .await;
    let reason = with_timeout(old_member.wait_for_shutdown()).await;
    assert!(reason.to_string().contains("\"fee\""), "{reason}");
    old_member.stop().await.unwrap_err();

    let old_member = second_builder()
        .dropped_fields(["fee"])
        .start(count(0))
        .await
        .unwrap();
    assert_eq!(
        retry_transient(async || old_member.read(|count| count.0).await).await,
        3
    );
}

#[tokio::test]
async fn error_debug_output_has_decimal_ids_and_advice() {
    let cluster = cluster(1).await;
    let error = cluster.leader().await.promote(16).await.unwrap_err();
    assert_eq!(format!("{error:?}"), "the cluster has no member 16");
    let root = tempfile::tempdir().unwrap();
    let url = urls("http", 1).remove(0).1;
    let first_builder = builder(16, root.path()).bootstrap([(16, &url)]);
    first_builder
        .start(List::default())
        .await
        .unwrap()
        .stop()
        .await
        .unwrap();
    let wrong_id_builder = Replica::builder(17, root.path().join("16")).listen(url);
    let text = format!(
        "{:?}",
        wrong_id_builder.start(List::default()).await.unwrap_err()
    );
    assert!(text.contains("member 16, not to member 17; give"), "{text}");
}

#[tokio::test]
async fn a_restart_succeeds_when_another_cluster_has_taken_the_join_address() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let first_builder = |name| {
        builder(1, &root.path().join(name))
            .cluster_name(name)
            .bootstrap(members[..1].to_vec())
    };
    let second_builder = || joining_member(root.path(), &members);
    let replica1 = first_builder("own").start(List::default()).await.unwrap();
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    let replica2 = second_builder().start(List::default()).await.unwrap();
    apply_range(&replica1, 0..1).await;
    retry_transient(async || replica1.promote(2).await).await;
    retry_transient(async || replica1.remove(1).await).await;
    replica1.stop().await.unwrap();
    until(|| replica2.members().len() == 1).await;
    replica2.stop().await.unwrap();

    let _other_cluster = first_builder("other").start(List::default()).await.unwrap();
    assert_eq!(
        read_list(&second_builder().start(List::default()).await.unwrap()).await,
        [0]
    );
}
