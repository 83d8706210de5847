//! An application that takes long for a command or a snapshot.

use std::{
    io::{self, Read, Write},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use raft_node_replica::{Error, ErrorKind, Health, Replicated, Trouble, testing::Cluster};

use crate::support::{TIMEOUT, awaited, once, surely, until};

/// Holds the application until it is opened.
#[derive(Default)]
struct Gate {
    is_reached: AtomicBool,
    is_open: AtomicBool,
}

/// Waits at the gate in each snapshot, and in the command `true`.
struct Slow(Arc<Gate>);

impl Slow {
    fn wait(&self) {
        self.0.is_reached.store(true, SeqCst);
        while !self.0.is_open.load(SeqCst) {
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Replicated for Slow {
    type Command = bool;
    type Output = ();

    fn apply(&mut self, waits: bool) {
        if waits {
            self.wait();
        }
    }

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        self.wait();
        Ok(())
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

async fn cluster(voters: u64, timeout: Duration, commands: u64) -> (Cluster<Slow>, Arc<Gate>) {
    let gate = Arc::<Gate>::default();
    // The first state is saved at the start.
    gate.is_open.store(true, SeqCst);
    let own = gate.clone();
    let cluster = Cluster::start_with(
        voters,
        move |_| Slow(own.clone()),
        move |builder| builder.timeout(timeout).snapshot_after(commands, u64::MAX),
    );
    let cluster = cluster.await;
    gate.is_open.store(false, SeqCst);
    gate.is_reached.store(false, SeqCst);
    (cluster, gate)
}

#[tokio::test]
async fn a_slow_snapshot_causes_only_transient_errors() {
    // A member without others never counts as stuck.
    let (cluster, gate) = cluster(2, Duration::from_millis(500), 20).await;
    // The follower has the first turn.
    let follower = 3 - cluster.leader().await.id().0;
    let replica = cluster.replica(follower);
    let stuck = Health::Unwell(Trouble::Stuck);
    awaited(async {
        while *replica.health().borrow() != stuck || !gate.is_reached.load(SeqCst) {
            if let Err(error) = replica.propose(false).await {
                assert!(error.is_transient(), "{error}");
            }
        }
    })
    .await;
    // A member of this cluster would fail calls with it only after a minute.
    assert!(Error::from(ErrorKind::Unwell(Trouble::Stuck)).is_transient());
    let error = replica.read(|_| ()).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert_eq!(replica.read_local(|_| ()).await, Ok(()));

    gate.is_open.store(true, SeqCst);
    surely(async || replica.read(|_| ()).await).await;
    once(&replica, false).await;
    cluster.stop().await;
}

#[tokio::test]
async fn readers_that_wait_for_a_command_do_not_block_their_thread() {
    let (cluster, gate) = cluster(1, TIMEOUT * 2, 1000).await;
    let replica = cluster.replica(1);
    let proposer = cluster.replica(1);
    let command = tokio::spawn(async move { proposer.propose(true).await });
    until(|| gate.is_reached.load(SeqCst)).await;

    let mut first = pin!(replica.read_local(|_| ()));
    let begun = Instant::now();
    assert_eq!(first.as_mut().now_or_never(), None);
    // A millisecond for each would be too much.
    for _ in 0..TIMEOUT.as_millis() {
        assert_eq!(replica.read_local(|_| ()).now_or_never(), None);
    }
    assert!(begun.elapsed() < TIMEOUT);

    gate.is_open.store(true, SeqCst);
    assert_eq!(awaited(first).await, Ok(()));
    assert_eq!(command.await.unwrap(), Ok(()));
    cluster.stop().await;
}
