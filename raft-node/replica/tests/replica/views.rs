//! Snapshots beside commands: in the background from a view, or else in turns.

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

use crate::support::{awaited, once, surely, until};

/// What the states of one test share.
#[derive(Default)]
struct Scene {
    has_views: bool,
    /// Views wait while it is set.
    is_held: AtomicBool,
    writers: AtomicUsize,
    most_writers: AtomicUsize,
    replicas: Mutex<Vec<Replica<Counter>>>,
    /// For each snapshot, whether its member has led.
    by_leader: Mutex<Vec<bool>>,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Counter {
    sum: u64,
    #[serde(skip)]
    own: Option<(u64, Arc<Scene>)>,
}

impl Replicated for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        self.sum += amount;
        self.sum
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        if let Some((id, scene)) = self.own.as_ref().filter(|_| self.sum > 0) {
            let replica = scene.replicas.lock().unwrap()[*id as usize - 1].clone();
            scene
                .by_leader
                .lock()
                .unwrap()
                .push(replica.leadership().borrow().is_self);
            scene
                .most_writers
                .fetch_max(scene.writers.fetch_add(1, SeqCst) + 1, SeqCst);
            thread::sleep(Duration::from_millis(300));
            scene.writers.fetch_sub(1, SeqCst);
        }
        self.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        Self::decode(from)
    }

    fn snapshot_view(&self) -> Option<View> {
        let sum = self.sum;
        let scene = self.own.clone().filter(|own| own.1.has_views)?.1;
        Some(Box::new(move |to| {
            scene.writers.fetch_add(1, SeqCst);
            while scene.is_held.load(SeqCst) {
                thread::sleep(Duration::from_millis(5));
                to.flush()?;
            }
            Counter { sum, own: None }.encode(to)
        }))
    }
}

async fn cluster(voters: u64, has_views: bool) -> (Cluster<Counter>, Arc<Scene>) {
    let scene = Arc::new(Scene {
        has_views,
        ..Scene::default()
    });
    let own = scene.clone();
    let state = move |id: raft_node_replica::MemberId| Counter {
        sum: 0,
        own: Some((id.0, own.clone())),
    };
    // Long enough that a busy machine causes no election.
    let cluster = Cluster::start_with(voters, state, |builder| {
        builder.election_timeout(Duration::from_secs(2))
    });
    (cluster.await, scene)
}

async fn add(replica: &Replica<Counter>, commands: u64) {
    for _ in 0..commands {
        once(replica, 1).await;
    }
}

#[tokio::test]
async fn commands_go_on_while_a_view_is_written_for_a_start_a_backup_and_a_new_member() {
    let (mut cluster, scene) = cluster(1, true).await;
    let one = cluster.replica(1);
    let root = tempfile::tempdir().unwrap();
    scene.is_held.store(true, SeqCst);
    add(&one, 25).await;
    until(|| scene.writers.load(SeqCst) == 1).await;
    let meanwhile = async {
        until(|| scene.writers.load(SeqCst) == 2).await;
        add(&one, 5).await;
        assert_eq!(one.status().snapshot_index, 1);
        scene.is_held.store(false, SeqCst);
    };
    let (backup, ()) = tokio::join!(one.backup(root.path().join("backup")), meanwhile);
    backup.unwrap();
    until(|| one.status().snapshot_index > 20).await;

    scene.is_held.store(true, SeqCst);
    let writers = scene.writers.load(SeqCst);
    let two = cluster.add_learner().await;
    until(|| scene.writers.load(SeqCst) > writers).await;
    add(&one, 5).await;
    scene.is_held.store(false, SeqCst);
    assert_eq!(
        surely(async || two.read(|counter| counter.sum).await).await,
        35
    );

    // A stop does not wait for the whole view.
    scene.is_held.store(true, SeqCst);
    let writers = scene.writers.load(SeqCst);
    add(&one, 25).await;
    until(|| scene.writers.load(SeqCst) > writers).await;
    let one = awaited(cluster.restart(1)).await;
    assert_eq!(
        surely(async || one.read(|counter| counter.sum).await).await,
        60
    );
    cluster.stop().await;

    let path = root.path().join("backup");
    let empty = |_| Counter { sum: 0, own: None };
    let restored = Cluster::start_with(1, empty, move |builder| {
        builder.cluster_name("new").restore_from(&path)
    })
    .await;
    assert_eq!(once(&restored.replica(1), 0).await, 25);
}

#[tokio::test]
async fn members_without_a_view_take_turns_and_the_leader_hands_over() {
    let (cluster, scene) = cluster(3, false).await;
    let replicas = Vec::from_iter((1..=3).map(|id| cluster.replica(id)));
    scene.replicas.lock().unwrap().clone_from(&replicas);
    add(&replicas[0], 20).await;
    until(|| {
        replicas
            .iter()
            .all(|replica| replica.status().snapshot_index > 20)
    })
    .await;
    assert_eq!(scene.most_writers.load(SeqCst), 1);
    assert_eq!(*scene.by_leader.lock().unwrap(), [false; 3]);
    cluster.stop().await;
    scene.replicas.lock().unwrap().clear();
}
