//! Limits on pending requests, and node shutdown.

use std::{
    fmt::Debug,
    future::ready,
    path::Path,
    pin::{Pin, pin},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use raft_node::{DurableLog, Node, NodeConfig, ProposeError, ReadError, disk::RealDisk};
use transport_core::MemberId;

use crate::{
    harness::{CLUSTER, NullTransport, TIMEOUT, lock, metadata, options},
    machine::{Machine, MachineDisk},
};

/// Starts one member of a three-member cluster that never reaches the others, so all its requests wait for a leader.
fn start_isolated(dir: &Path, adjust: impl FnOnce(&mut NodeConfig)) -> Node<u64> {
    start_isolated_with(dir, MachineDisk::default(), adjust)
}

fn start_isolated_with(
    dir: &Path,
    machine: MachineDisk,
    adjust: impl FnOnce(&mut NodeConfig),
) -> Node<u64> {
    std::fs::create_dir(dir.join("snap")).expect("a directory");
    let options = options(Arc::new(RealDisk), dir);
    let mut storage = DurableLog::create(&options, metadata(1)).expect("a new log");
    let members = [1, 2, 3].map(|id| (MemberId(id), Bytes::from_static(b"{}")));
    storage.bootstrap(&members).expect("an empty log");
    let mut config = NodeConfig::new(MemberId(1), CLUSTER);
    adjust(&mut config);
    let machine = Machine::open(machine, Arc::default());
    Node::start(config, storage, machine, Arc::new(NullTransport)).expect("it starts")
}

/// Polls a future once. It must not be ready.
async fn assert_pending<F: Future>(future: Pin<&mut F>)
where
    F::Output: Debug,
{
    tokio::select! {
        biased;
        result = future => panic!("{result:?}"),
        () = ready(()) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_reads_release_their_budget() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = start_isolated(dir.path(), |config| config.reads_max = 2);
    {
        let mut first = pin!(node.wait_applied(1_000));
        let mut second = pin!(node.wait_applied(1_000));
        assert_pending(first.as_mut()).await;
        assert_pending(second.as_mut()).await;
        assert_eq!(node.read_index().await, Err(ReadError::TooManyRequests));
    }
    let started = Instant::now();
    loop {
        let mut retry = pin!(node.wait_applied(1_000));
        let result = tokio::select! {
            biased;
            result = retry.as_mut() => result,
            () = ready(()) => break,
        };
        assert_eq!(result, Err(ReadError::TooManyRequests));
        assert!(started.elapsed() < TIMEOUT, "both gave up long ago");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_waits_for_the_log_to_close_even_after_a_canceled_stop() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().expect("a directory");
        let node = start_isolated(dir.path(), |_| {});
        {
            // The first call to `stop` is canceled while in progress.
            let mut first = pin!(node.stop());
            tokio::select! {
                biased;
                () = first.as_mut() => {}
                () = ready(()) => {}
            }
        }
        node.stop().await;
        DurableLog::open(&options(Arc::new(RealDisk), dir.path())).expect("the log is closed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_machine_is_dropped_on_the_apply_thread() {
    for _ in 0..10 {
        let dir = tempfile::tempdir().expect("a directory");
        let machine = MachineDisk::default();
        let node = start_isolated_with(dir.path(), machine.clone(), |_| {});
        node.stop().await;
        let thread = lock(&machine.dropped_on).take();
        assert_eq!(thread.as_deref(), Some("raft-apply"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_pending_proposals_is_bounded() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = start_isolated(dir.path(), |config| config.proposals_max = 2);
    let propose = |id| node.propose(id, Bytes::new());
    let mut first = pin!(propose(1));
    {
        let mut second = pin!(propose(2));
        for _ in 0..2 {
            tokio::select! {
                biased;
                result = &mut first => panic!("{result:?}"),
                result = &mut second => panic!("{result:?}"),
                () = ready(()) => {}
            }
        }
        assert_eq!(propose(3).await, Err(ProposeError::TooManyRequests));
    }
    // The second proposal was canceled.
    let mut fourth = pin!(propose(4));
    tokio::select! {
        biased;
        result = &mut fourth => panic!("{result:?}"),
        () = ready(()) => {}
    }
    node.stop().await;
    assert_eq!(first.await, Err(ProposeError::Stopped));
}
