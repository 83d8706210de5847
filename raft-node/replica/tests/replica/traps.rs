//! What goes wrong after the first hour: watches at the end, upgrades, ids in errors, and addresses of strangers.

use std::io::{self, Read, Write};

use raft_node_replica::{Codec, Health, Replica, Replicated, Trouble};
use serde::{Deserialize, Serialize};

use crate::{
    addresses::urls,
    support::{List, POISON, awaited, builder, cluster, fill, joiner, list, once, surely, until},
};

#[tokio::test]
async fn the_watches_of_a_leader_get_a_last_value_however_it_ends() {
    for way in ["fails", "stops", "is dropped"] {
        let cluster = cluster(1).await;
        let leader = cluster.leader().await;
        let mut leadership = leader.leadership();
        let mut health = leader.health();
        awaited(leadership.wait_for(|now| now.is_self))
            .await
            .unwrap();
        match way {
            "fails" => drop(leader.propose(POISON).await),
            "stops" => leader.stop().await.unwrap(),
            _ => drop((leader, cluster)),
        }
        awaited(async { while leadership.changed().await.is_ok() {} }).await;
        awaited(async { while health.changed().await.is_ok() {} }).await;
        assert!(!leadership.borrow().is_self, "{way}");
        assert_eq!(*health.borrow(), Health::Behind(Trouble::Ended), "{way}");
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Old {
    amount: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct New {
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

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        u64::decode(from).map(count)
    }
}

#[tokio::test]
async fn an_old_member_ends_at_a_field_that_it_does_not_know() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let new = builder(1, root.path()).bootstrap(members[..1].to_vec());
    let new = new.start(count::<New>(0)).await.unwrap();
    surely(async || new.add_learner(2, &members[1].1).await).await;
    let second = || joiner(root.path(), &members);
    let old = second().start(count::<Old>(0)).await.unwrap();
    once(&old, Old { amount: 1 }).await;
    once(
        &new,
        New {
            amount: 1,
            fee: None,
        },
    )
    .await;
    assert_eq!(surely(async || old.read(|count| count.0).await).await, 2);
    once(
        &new,
        New {
            amount: 1,
            fee: Some(1),
        },
    )
    .await;
    let ended = awaited(old.ended()).await;
    assert!(ended.to_string().contains("\"fee\""), "{ended}");
    old.stop().await.unwrap_err();

    let old = second()
        .dropped_fields(["fee"])
        .start(count(0))
        .await
        .unwrap();
    assert_eq!(surely(async || old.read(|count| count.0).await).await, 3);
}

#[tokio::test]
async fn errors_have_decimal_ids_and_print_their_way_out_with_debug() {
    let cluster = cluster(1).await;
    let error = cluster.leader().await.promote(16).await.unwrap_err();
    assert_eq!(format!("{error:?}"), "the cluster has no member 16");
    let root = tempfile::tempdir().unwrap();
    let url = urls("http", 1).remove(0).1;
    let first = builder(16, root.path()).bootstrap([(16, &url)]);
    first
        .start(List::default())
        .await
        .unwrap()
        .stop()
        .await
        .unwrap();
    let other = Replica::builder(17, root.path().join("16")).listen(url);
    let text = format!("{:?}", other.start(List::default()).await.unwrap_err());
    assert!(text.contains("member 16, not to member 17; give"), "{text}");
}

#[tokio::test]
async fn a_restart_needs_only_the_log_if_another_cluster_has_the_address_to_join() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let first = |name| {
        builder(1, &root.path().join(name))
            .cluster_name(name)
            .bootstrap(members[..1].to_vec())
    };
    let second = || joiner(root.path(), &members);
    let one = first("own").start(List::default()).await.unwrap();
    surely(async || one.add_learner(2, &members[1].1).await).await;
    let two = second().start(List::default()).await.unwrap();
    fill(&one, 0..1).await;
    surely(async || one.promote(2).await).await;
    surely(async || one.remove(1).await).await;
    one.stop().await.unwrap();
    until(|| two.members().len() == 1).await;
    two.stop().await.unwrap();

    let _stranger = first("other").start(List::default()).await.unwrap();
    assert_eq!(
        list(&second().start(List::default()).await.unwrap()).await,
        [0]
    );
}
