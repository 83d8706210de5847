//! Tests of snapshots taken while commands run: in the background from a view, or otherwise one member at a time.

use std::{
    io::{self, Read, Write},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use raft_node_replica::{Codec, Replica, Replicated, View, testing::Cluster};

use crate::support::{apply_once, retry_transient, until, with_timeout};

/// Data shared by all the states in one test.
#[derive(Default)]
struct Fixture {
    has_views: bool,
    /// Views block while this is set.
    is_blocked: AtomicBool,
    writers: AtomicUsize,
    max_writers: AtomicUsize,
    replicas: Mutex<Vec<Replica<Counter>>>,
    /// For each snapshot, whether its member was the leader.
    written_by_leader: Mutex<Vec<bool>>,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Counter {
    sum: u64,
    #[serde(skip)]
    own: Option<(u64, Arc<Fixture>)>,
}

impl Replicated for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.sum += amount;
        self.sum
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        if let Some((id, fixture)) = self.own.as_ref().filter(|_| self.sum > 0) {
            let replica = fixture.replicas.lock().unwrap()[*id as usize - 1].clone();
            fixture
                .written_by_leader
                .lock()
                .unwrap()
                .push(replica.leadership().borrow().is_self);
            fixture
                .max_writers
                .fetch_max(fixture.writers.fetch_add(1, SeqCst) + 1, SeqCst);
            thread::sleep(Duration::from_millis(300));
            fixture.writers.fetch_sub(1, SeqCst);
        }
        self.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        Self::decode(reader)
    }

    fn snapshot_view(&self) -> Option<View> {
        let sum = self.sum;
        let fixture = self.own.clone().filter(|context| context.1.has_views)?.1;
        Some(Box::new(move |writer| {
            fixture.writers.fetch_add(1, SeqCst);
            while fixture.is_blocked.load(SeqCst) {
                thread::sleep(Duration::from_millis(5));
                writer.flush()?;
            }
            Counter { sum, own: None }.encode(writer)
        }))
    }
}

async fn cluster(voters: u64, has_views: bool) -> (Cluster<Counter>, Arc<Fixture>) {
    let fixture = Arc::new(Fixture {
        has_views,
        ..Fixture::default()
    });
    let shared_fixture = fixture.clone();
    let state = move |id: raft_node_replica::MemberId| Counter {
        sum: 0,
        own: Some((id.0, shared_fixture.clone())),
    };
    // Long enough that a busy machine causes no election.
    let cluster = Cluster::start_with(voters, state, |builder| {
        builder.election_timeout(Duration::from_secs(2))
    });
    (cluster.await, fixture)
}

async fn increment(replica: &Replica<Counter>, commands: u64) {
    for _ in 0..commands {
        apply_once(replica, 1).await;
    }
}

#[tokio::test]
async fn commands_continue_while_a_view_is_written_for_a_snapshot_backup_or_new_member() {
    let (mut cluster, fixture) = cluster(1, true).await;
    let replica1 = cluster.replica(1);
    let root = tempfile::tempdir().unwrap();
    fixture.is_blocked.store(true, SeqCst);
    increment(&replica1, 25).await;
    until(|| fixture.writers.load(SeqCst) == 1).await;
    let concurrent_commands = async {
        until(|| fixture.writers.load(SeqCst) == 2).await;
        increment(&replica1, 5).await;
        assert_eq!(replica1.status().snapshot_index, 1);
        fixture.is_blocked.store(false, SeqCst);
    };
    let (backup, ()) = tokio::join!(
        replica1.backup(root.path().join("backup")),
        concurrent_commands
    );
    backup.unwrap();
    until(|| replica1.status().snapshot_index > 20).await;

    fixture.is_blocked.store(true, SeqCst);
    let writers = fixture.writers.load(SeqCst);
    let replica2 = cluster.add_learner().await;
    until(|| fixture.writers.load(SeqCst) > writers).await;
    increment(&replica1, 5).await;
    fixture.is_blocked.store(false, SeqCst);
    assert_eq!(
        retry_transient(async || replica2.read(|counter| counter.sum).await).await,
        35
    );

    // Stopping does not wait for the view to finish writing.
    fixture.is_blocked.store(true, SeqCst);
    let writers = fixture.writers.load(SeqCst);
    increment(&replica1, 25).await;
    until(|| fixture.writers.load(SeqCst) > writers).await;
    let replica1 = with_timeout(cluster.restart(1)).await;
    assert_eq!(
        retry_transient(async || replica1.read(|counter| counter.sum).await).await,
        60
    );
    cluster.stop().await;

    let path = root.path().join("backup");
    let empty_state = |_| Counter { sum: 0, own: None };
    let restored = Cluster::start_with(1, empty_state, move |builder| {
        builder.cluster_name("new").restore_from(&path)
    })
    .await;
    assert_eq!(apply_once(&restored.replica(1), 0).await, 25);
}

#[tokio::test]
async fn blocking_snapshots_are_staggered_and_never_written_by_the_leader() {
    let (cluster, fixture) = cluster(3, false).await;
    let replicas = Vec::from_iter((1..=3).map(|id| cluster.replica(id)));
    fixture.replicas.lock().unwrap().clone_from(&replicas);
    increment(&replicas[0], 20).await;
    until(|| {
        replicas
            .iter()
            .all(|replica| replica.status().snapshot_index > 20)
    })
    .await;
    assert_eq!(fixture.max_writers.load(SeqCst), 1);
    assert_eq!(*fixture.written_by_leader.lock().unwrap(), [false; 3]);
    cluster.stop().await;
    fixture.replicas.lock().unwrap().clear();
}
