//! Tests of large snapshots, and of disks and applications that fail while a snapshot is written.

use std::{
    io::{self, Read, Write},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use raft_node::disk::{Disk, fault::FaultDisk};
use raft_node_replica::{
    ErrorKind, Fault, Health, Replicated,
    testing::{Cluster, check_snapshots},
};

use crate::{
    addresses::urls,
    support::{
        List, apply_once, apply_range, builder, joining_member, read_list, retry_transient, until,
        with_timeout,
    },
};

/// A state that counts 1 MiB blocks. The blocks are generated when a snapshot is written.
struct Blocks(u8);

/// The number of live states, and the maximum number that were live during a restore.
static LIVE_STATES: AtomicUsize = AtomicUsize::new(0);
static MAX_LIVE_STATES_AT_RESTORE: AtomicUsize = AtomicUsize::new(0);

impl Blocks {
    fn new(count: u8) -> Blocks {
        LIVE_STATES.fetch_add(1, SeqCst);
        Blocks(count)
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        LIVE_STATES.fetch_sub(1, SeqCst);
    }
}

impl Replicated for Blocks {
    type Command = u8;
    type Output = ();

    fn apply(&mut self, added_blocks: u8) {
        self.0 += added_blocks;
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        (0..self.0).try_for_each(|block| writer.write_all(&vec![block; 1 << 20]))
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        MAX_LIVE_STATES_AT_RESTORE.fetch_max(LIVE_STATES.load(SeqCst), SeqCst);
        let mut count = 0;
        let mut block = vec![0; 1 << 20];
        while reader.read(&mut block[..1])? == 1 {
            reader.read_exact(&mut block[1..])?;
            assert!(block == vec![count; 1 << 20]);
            count += 1;
        }
        Ok(Blocks::new(count))
    }
}

#[tokio::test]
async fn a_snapshot_of_many_chunks_replaces_the_state_without_a_second_copy() {
    let mut cluster = Cluster::start(1, |_| Blocks::new(0)).await;
    let replica1 = cluster.replica(1);
    for added_blocks in [3].into_iter().chain([0; 25]) {
        apply_once(&replica1, added_blocks).await;
    }
    until(|| replica1.status().snapshot_index > 20).await;
    let replica2 = cluster.add_learner().await;
    assert_eq!(
        retry_transient(async || replica2.read(|blocks| blocks.0).await).await,
        3
    );
    cluster.power_loss(2).await;
    assert_eq!(
        cluster.restart(2).await.read_local(|blocks| blocks.0).await,
        Ok(3)
    );
    // Only member 1's state was live.
    assert_eq!(MAX_LIVE_STATES_AT_RESTORE.load(SeqCst), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_leader_whose_snapshot_is_corrupt_sends_a_new_one() {
    let disk = FaultDisk::new(1);
    let members = urls("http", 2);
    let first_builder = builder(1, "/".as_ref()).bootstrap(members[..1].to_vec());
    let replica1 = first_builder
        .disk(disk.clone())
        .start(List::default())
        .await
        .unwrap();
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    apply_range(&replica1, 0..25).await;
    until(|| replica1.status().snapshot_index > 20).await;
    for name in disk.list("/1/snap".as_ref()).unwrap() {
        let path = std::path::Path::new("/1/snap").join(&name);
        if name.ends_with(".snap.db")
            && let Ok(mut bytes) = disk.content(&path)
        {
            bytes[40] ^= 1;
            disk.set_content(&path, &bytes).unwrap();
        }
    }
    let second_builder = joining_member("/".as_ref(), &members);
    let replica2 = second_builder
        .disk(FaultDisk::new(2))
        .start(List::default())
        .await
        .unwrap();
    assert_eq!(read_list(&replica2).await, Vec::from_iter(0..25));
}

/// While this is set, snapshots fail with `StorageFull`.
static IS_DISK_FULL: AtomicBool = AtomicBool::new(false);

struct DiskFullState;

impl Replicated for DiskFullState {
    type Command = ();
    type Output = ();

    fn apply(&mut self, (): ()) {}

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        if IS_DISK_FULL.load(SeqCst) {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Ok(DiskFullState)
    }
}

#[tokio::test]
async fn a_member_without_space_for_a_snapshot_rejects_commands_and_recovers() {
    let cluster = Cluster::start(1, |_| DiskFullState).await;
    IS_DISK_FULL.store(true, SeqCst);
    let replica = cluster.replica(1);
    with_timeout(async {
        while replica.propose(()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    let error = replica.propose(()).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.may_still_apply()),
        (&ErrorKind::Unwell(Fault::DiskFull), false)
    );
    retry_transient(async || replica.read(|_| ()).await).await;

    IS_DISK_FULL.store(false, SeqCst);
    until(|| replica.status().snapshot_index > 20 && *replica.health().borrow() == Health::Well)
        .await;
    apply_once(&replica, ()).await;
    cluster.stop().await;
}

#[test]
fn check_snapshots_accepts_a_correct_state() {
    assert_eq!(check_snapshots(List::default(), 0..10), Ok(()));
}

#[tokio::test]
async fn a_snapshot_transfer_resumes_across_repeated_disconnects() {
    // Random numbers do not compress, so the transfer takes four seconds.
    let numbers = Vec::from_iter((0..60_000).map(|_| rand::random::<u64>()));
    let initial_numbers = numbers.clone();
    let state = move |id: raft_node_replica::MemberId| {
        List(if id.0 == 1 {
            initial_numbers.clone()
        } else {
            Vec::new()
        })
    };
    let mut cluster = Cluster::start_with(1, state, |builder| {
        builder.snapshot_bytes_per_second(128 << 10)
    })
    .await;
    let replica2 = cluster.add_learner().await;
    with_timeout(async {
        while replica2.status().applied == 0 {
            tokio::time::sleep(Duration::from_millis(1500)).await;
            cluster.cut(2);
            cluster.heal();
        }
    })
    .await;
    assert_eq!(read_list(&replica2).await, numbers);
    let metrics = cluster.replica(1).metrics();
    assert!(metrics.contains("_resumes_total{"), "{metrics}");
}
