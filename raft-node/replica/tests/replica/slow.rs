//! Tests of an application that is slow to apply a command or write a snapshot.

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
use raft_node_replica::{Error, ErrorKind, Fault, Health, Replicated, testing::Cluster};

use crate::support::{TIMEOUT, apply_once, retry_transient, until, with_timeout};

/// Blocks the application until it is opened.
#[derive(Default)]
struct Gate {
    is_reached: AtomicBool,
    is_open: AtomicBool,
}

/// A state that waits at the gate in every snapshot, and when it applies the command `true`.
struct SlowState(Arc<Gate>);

impl SlowState {
    fn wait(&self) {
        self.0.is_reached.store(true, SeqCst);
        while !self.0.is_open.load(SeqCst) {
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Replicated for SlowState {
    type Command = bool;
    type Output = ();

    fn apply(&mut self, should_wait: bool) {
        if should_wait {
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

async fn cluster(
    voters: u64,
    timeout: Duration,
    snapshot_count: u64,
) -> (Cluster<SlowState>, Arc<Gate>) {
    let gate = Arc::<Gate>::default();
    // The initial state is saved at startup.
    gate.is_open.store(true, SeqCst);
    let state_gate = gate.clone();
    let cluster = Cluster::start_with(
        voters,
        move |_| SlowState(state_gate.clone()),
        move |builder| {
            builder
                .timeout(timeout)
                .snapshot_after(snapshot_count, u64::MAX)
        },
    );
    let cluster = cluster.await;
    gate.is_open.store(false, SeqCst);
    gate.is_reached.store(false, SeqCst);
    (cluster, gate)
}

#[tokio::test]
async fn a_slow_snapshot_causes_only_transient_errors() {
    // A sole member is never reported as stuck.
    let (cluster, gate) = cluster(2, Duration::from_millis(500), 20).await;
    // The follower gets the snapshot slot first.
    let follower = 3 - cluster.leader().await.id().0;
    let replica = cluster.replica(follower);
    let stuck = Health::Unwell(Fault::Stuck);
    with_timeout(async {
        while *replica.health().borrow() != stuck || !gate.is_reached.load(SeqCst) {
            if let Err(error) = replica.propose(false).await {
                assert!(error.is_transient(), "{error}");
            }
        }
    })
    .await;
    // Check this error directly, because a member of this cluster would take a minute to start failing requests with
    // it.
    assert!(Error::from(ErrorKind::Unwell(Fault::Stuck)).is_transient());
    let error = replica.read(|_| ()).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert_eq!(replica.read_local(|_| ()).await, Ok(()));

    gate.is_open.store(true, SeqCst);
    retry_transient(async || replica.read(|_| ()).await).await;
    apply_once(&replica, false).await;
    cluster.stop().await;
}

#[tokio::test]
async fn readers_that_wait_for_a_command_do_not_block_their_thread() {
    let (cluster, gate) = cluster(1, TIMEOUT * 2, 1000).await;
    let replica = cluster.replica(1);
    let proposer = cluster.replica(1);
    let command = tokio::spawn(async move { proposer.propose(true).await });
    until(|| gate.is_reached.load(SeqCst)).await;

    let mut first_read = pin!(replica.read_local(|_| ()));
    let started = Instant::now();
    assert_eq!(first_read.as_mut().now_or_never(), None);
    // Blocking for even a millisecond per read would exceed the timeout.
    for _ in 0..TIMEOUT.as_millis() {
        assert_eq!(replica.read_local(|_| ()).now_or_never(), None);
    }
    assert!(started.elapsed() < TIMEOUT);

    gate.is_open.store(true, SeqCst);
    assert_eq!(with_timeout(first_read).await, Ok(()));
    assert_eq!(command.await.unwrap(), Ok(()));
    cluster.stop().await;
}
