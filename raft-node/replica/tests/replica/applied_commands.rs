//! Tests of observing applied commands: subscriptions, a state that commits each command itself, and state comparison.

use std::{
    io::{self, Read, Write},
    sync::{Arc, Mutex},
    time::Duration,
};

use raft_node_replica::{
    Codec, ErrorKind, Fault, Gap, Health, OnDisk, Persistent, Raw, Replicated, testing::Cluster,
};

use crate::support::{apply_once, apply_range, cluster, retry_transient, until, with_timeout};

#[tokio::test]
async fn a_subscription_continues_from_its_read_until_a_snapshot_or_shutdown() {
    let cluster = cluster(3).await;
    let replica1 = cluster.replica(1);
    let replica2 = cluster.replica(2);
    let subscriber = async {
        apply_range(&replica1, 100..101).await;
        loop {
            let (mut copy, mut commands) = retry_transient(async || {
                replica2
                    .read(|list| (list.0.clone(), replica2.subscribe()))
                    .await
            })
            .await;
            let mut last_index = 0;
            while copy.len() < 16
                && let Ok((index, number)) = commands.next().await
            {
                assert!(std::mem::replace(&mut last_index, index) < index);
                copy.push(number);
            }
            if copy.len() == 16 {
                return copy;
            }
        }
    };
    let (mut copy, ()) = tokio::join!(with_timeout(subscriber), apply_range(&replica1, 0..15));
    copy.retain(|number| *number != 100);
    assert_eq!(copy, Vec::from_iter(0..15));

    let mut commands = replica2.subscribe();
    cluster.cut(2);
    apply_range(&replica1, 0..60).await;
    for id in [1, 3] {
        cluster.replica(id).snapshot().await.unwrap();
    }
    cluster.heal();
    assert_eq!(with_timeout(commands.next()).await, Err(Gap::Snapshot));
    assert_eq!(commands.next().await, Err(Gap::Snapshot));
    let mut commands = replica2.subscribe();
    cluster.stop().await;
    while with_timeout(commands.next()).await.is_ok() {}
    assert_eq!(replica2.subscribe().next().await, Err(Gap::Ended));
}

/// A state that adds each command's length, plus `skew`, to a sum.
struct Sum {
    sum: u64,
    skew: u64,
}

impl Replicated for Sum {
    type Command = Raw;
    type Output = ();

    fn apply(&mut self, Raw(bytes): Raw) {
        self.sum += bytes.len() as u64 + self.skew;
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.sum.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        Ok(Sum {
            sum: u64::decode(reader)?,
            skew: 0,
        })
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.sum)
    }
}

#[tokio::test]
async fn an_unread_subscription_closes_when_it_exceeds_its_limit() {
    // A command is sent again after two election timeouts. On a busy machine, copies of these large ones would pile up.
    let state = |_| Sum { sum: 0, skew: 0 };
    let cluster = Cluster::start_with(1, state, |builder| {
        builder.election_timeout(Duration::from_secs(10))
    })
    .await;
    let replica = cluster.replica(1);
    let mut commands = replica.subscribe();
    for _ in 0..6 {
        apply_once(&replica, Raw(vec![0; 3 << 20])).await;
    }
    for _ in 0..5 {
        commands.next().await.unwrap();
    }
    assert_eq!(commands.next().await.map(drop), Err(Gap::FellBehind));
    assert!(
        replica
            .metrics()
            .contains("\nreplica_subscription_bytes 0\n")
    );
}

#[tokio::test]
async fn the_diverged_member_is_identified() {
    let state = |id: raft_node_replica::MemberId| Sum {
        sum: 0,
        skew: id.0 / 3,
    };
    let cluster = Cluster::start_with(3, state, |builder| {
        builder.compare_states_every(Duration::from_millis(200))
    })
    .await;
    let replica1 = cluster.replica(1);
    let replica3 = cluster.replica(3);
    cluster.compare_states().await.unwrap();
    retry_transient(async || cluster.leader().await.transfer_leadership(3).await).await;
    apply_once(&replica1, Raw(vec![0])).await;
    let is_diverged = |health: &Health| health.fault() == Some(Fault::Diverged);
    with_timeout(replica3.health().wait_for(is_diverged))
        .await
        .unwrap();
    until(|| {
        replica1.metrics().contains("\nreplica_states_differ 1\n")
            && !is_diverged(&replica1.health().borrow())
    })
    .await;
    until(|| !replica3.leadership().borrow().is_self).await;
    // Either member may be the last one with the correct state, and so may an existing backup file.
    let dir = tempfile::tempdir().unwrap();
    for (replica, name) in [(&replica1, "1"), (&replica3, "3")] {
        retry_transient(async || replica.backup(dir.path().join(name)).await).await;
        let error = replica.backup(dir.path().join(name)).await.unwrap_err();
        assert!(error.to_string().contains("choose a new file"), "{error}");
    }
    let difference = cluster.compare_states().await.unwrap_err();
    assert!(
        difference.contains("members 1 and 3 differ"),
        "{difference}"
    );
}

#[tokio::test]
async fn a_diverged_state_is_saved_and_cannot_overwrite_a_backup_even_after_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let urls = crate::addresses::urls("http", 3);
    let start = |id: u64| {
        let builder = crate::support::builder(id, root.path()).bootstrap(urls[..2].to_vec());
        builder
            .compare_states_every(Duration::from_millis(200))
            .start(Sum { sum: 0, skew: id })
    };
    let (replica1, replica2) = tokio::join!(start(1), start(2));
    let replica1 = replica1.unwrap();
    let replica2 = replica2.unwrap();
    let file = root.path().join("nightly");
    retry_transient(async || replica2.backup(&file).await).await;
    apply_once(&replica1, Raw(vec![0])).await;
    let diverged_backup = |id: u64| root.path().join(format!("{id}/diverged.backup"));
    until(|| diverged_backup(1).exists() && diverged_backup(2).exists()).await;
    // A later divergence is saved too.
    std::fs::remove_file(diverged_backup(1)).unwrap();
    until(|| diverged_backup(1).exists()).await;
    replica2.stop().await.unwrap();
    replica1.stop().await.unwrap();
    let error = start(2).await.unwrap().backup(&file).await.unwrap_err();
    assert!(error.to_string().contains("diverged.backup"), "{error}");

    let restored = crate::support::builder(3, root.path())
        .cluster_name("restored")
        .bootstrap(urls[2..].to_vec());
    let restored = restored
        .restore_from(diverged_backup(2))
        .start(Sum { sum: 0, skew: 0 })
        .await
        .unwrap();
    assert_eq!(
        retry_transient(async || restored.read(|state| state.sum).await).await,
        3
    );
}

#[tokio::test]
async fn a_hash_tie_does_not_prevent_a_member_from_catching_up() {
    let state = |id: raft_node_replica::MemberId| Sum {
        sum: 0,
        skew: u64::from(id.0 == 2),
    };
    let mut cluster = Cluster::start_with(3, state, |builder| {
        let builder = builder.snapshot_after(10, u64::MAX).catch_up_commands(2);
        builder.compare_states_every(Duration::from_millis(200))
    })
    .await;
    cluster.compare_states().await.unwrap();
    cluster.power_loss(3).await;
    let replica1 = cluster.replica(1);
    let replica2 = cluster.replica(2);
    for _ in 0..30 {
        apply_once(&replica1, Raw(vec![0])).await;
    }
    for replica in [&replica1, &replica2] {
        let is_diverged = |health: &Health| health.fault() == Some(Fault::Diverged);
        with_timeout(replica.health().wait_for(is_diverged))
            .await
            .unwrap();
    }
    let replica3 = cluster.restart(3).await;
    assert!(retry_transient(async || replica3.read(|state| state.sum).await).await >= 30);
    until(|| replica3.metrics().contains("\nreplica_states_differ 1\n")).await;
}

/// What a database has made durable.
#[derive(Default)]
struct DurableData {
    sum: u64,
    index: u64,
    bookmark: Option<Vec<u8>>,
}

/// A state that commits each command immediately. It retains only its first bookmark, as it would after a crash.
struct AutoCommit(Arc<Mutex<DurableData>>, u64);

impl Persistent for AutoCommit {
    type Command = u64;
    type Output = ();

    fn before_apply(&mut self, index: u64) {
        self.1 = index;
    }

    fn apply(&mut self, amount: u64) -> io::Result<()> {
        let mut durable = self.0.lock().unwrap();
        durable.sum += amount;
        durable.index = self.1;
        Ok(())
    }

    fn applied_index(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().index)
    }

    fn commit(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.0
            .lock()
            .unwrap()
            .bookmark
            .get_or_insert(bookmark.into());
        Ok(())
    }

    fn bookmark(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().unwrap().bookmark.clone())
    }

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[tokio::test]
async fn commands_that_the_state_machine_auto_committed_are_not_reapplied() {
    let durable = Arc::<Mutex<DurableData>>::default();
    let shared_durable = durable.clone();
    let mut cluster =
        Cluster::start(1, move |_| OnDisk(AutoCommit(shared_durable.clone(), 0))).await;
    let token = cluster.replica(1).token();
    retry_transient(async || cluster.replica(1).propose_once(token, 5).await).await;
    cluster.power_loss(1).await;
    let replica = cluster.restart(1).await;
    apply_once(&replica, 2).await;
    let retry_error = replica.propose_once(token, 5).await.unwrap_err();
    assert_eq!(*retry_error.kind(), ErrorKind::OutputLost);
    assert_eq!(durable.lock().unwrap().sum, 7);
}
