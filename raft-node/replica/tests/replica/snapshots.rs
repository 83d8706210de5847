//! Snapshots: large ones, and disks and applications that fail while they are written.

use std::{
    io::{self, Read, Write},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use raft_node::disk::{Disk, fault::FaultDisk};
use raft_node_replica::{
    ErrorKind, Health, Replicated, Trouble,
    testing::{Cluster, check_snapshots},
};

use crate::{
    addresses::urls,
    support::{List, awaited, builder, fill, joiner, list, once, surely, until},
};

/// Has a block of 1 MiB for each command, made when it is written.
struct Blocks(u8);

/// The states that exist, and the most that did when one was restored.
static ALIVE: AtomicUsize = AtomicUsize::new(0);
static ALIVE_AT_RESTORE: AtomicUsize = AtomicUsize::new(0);

impl Blocks {
    fn new(count: u8) -> Blocks {
        ALIVE.fetch_add(1, SeqCst);
        Blocks(count)
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        ALIVE.fetch_sub(1, SeqCst);
    }
}

impl Replicated for Blocks {
    type Command = u8;
    type Output = ();

    fn apply(&mut self, more: u8) {
        self.0 += more;
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        (0..self.0).try_for_each(|block| to.write_all(&vec![block; 1 << 20]))
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        ALIVE_AT_RESTORE.fetch_max(ALIVE.load(SeqCst), SeqCst);
        let mut count = 0;
        let mut block = vec![0; 1 << 20];
        while from.read(&mut block[..1])? == 1 {
            from.read_exact(&mut block[1..])?;
            assert!(block == vec![count; 1 << 20]);
            count += 1;
        }
        Ok(Blocks::new(count))
    }
}

#[tokio::test]
async fn a_snapshot_of_many_chunks_replaces_the_state_without_a_second_copy() {
    let mut cluster = Cluster::start(1, |_| Blocks::new(0)).await;
    let one = cluster.replica(1);
    for more in [3].into_iter().chain([0; 25]) {
        once(&one, more).await;
    }
    until(|| one.status().snapshot_index > 20).await;
    let two = cluster.add_learner().await;
    assert_eq!(surely(async || two.read(|blocks| blocks.0).await).await, 3);
    cluster.power_loss(2).await;
    assert_eq!(
        cluster.restart(2).await.read_local(|blocks| blocks.0).await,
        Ok(3)
    );
    // That of member 1.
    assert_eq!(ALIVE_AT_RESTORE.load(SeqCst), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_leader_whose_snapshot_is_damaged_sends_a_new_one() {
    let disk = FaultDisk::new(1);
    let members = urls("http", 2);
    let first = builder(1, "/".as_ref()).bootstrap(members[..1].to_vec());
    let one = first
        .disk(disk.clone())
        .start(List::default())
        .await
        .unwrap();
    surely(async || one.add_learner(2, &members[1].1).await).await;
    fill(&one, 0..25).await;
    until(|| one.status().snapshot_index > 20).await;
    for name in disk.list("/1/snap".as_ref()).unwrap() {
        let path = std::path::Path::new("/1/snap").join(&name);
        if name.ends_with(".snap.db")
            && let Ok(mut bytes) = disk.content(&path)
        {
            bytes[40] ^= 1;
            disk.set_content(&path, &bytes).unwrap();
        }
    }
    let second = joiner("/".as_ref(), &members);
    let two = second
        .disk(FaultDisk::new(2))
        .start(List::default())
        .await
        .unwrap();
    assert_eq!(list(&two).await, Vec::from_iter(0..25));
}

/// Finds no space for its snapshots while this is set.
static IS_FULL: AtomicBool = AtomicBool::new(false);

struct Bulky;

impl Replicated for Bulky {
    type Command = ();
    type Output = ();

    fn apply(&mut self, (): ()) {}

    fn snapshot(&self, _: &mut dyn Write) -> io::Result<()> {
        match IS_FULL.load(SeqCst) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    fn restore(_: &mut dyn Read) -> io::Result<Self> {
        Ok(Bulky)
    }
}

#[tokio::test]
async fn a_member_without_space_for_a_snapshot_refuses_commands_and_recovers() {
    let cluster = Cluster::start(1, |_| Bulky).await;
    IS_FULL.store(true, SeqCst);
    let replica = cluster.replica(1);
    awaited(async {
        while replica.propose(()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    let error = replica.propose(()).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.may_still_apply()),
        (&ErrorKind::Unwell(Trouble::DiskFull), false)
    );
    surely(async || replica.read(|_| ()).await).await;

    IS_FULL.store(false, SeqCst);
    until(|| replica.status().snapshot_index > 20 && *replica.health().borrow() == Health::Well)
        .await;
    once(&replica, ()).await;
    cluster.stop().await;
}

#[test]
fn the_check_passes_a_right_state() {
    assert_eq!(check_snapshots(List::default(), 0..10), Ok(()));
}

#[tokio::test]
async fn a_snapshot_resumes_over_a_link_that_never_lasts_for_all_of_it() {
    // Random numbers do not compress. They take four seconds.
    let numbers = Vec::from_iter((0..60_000).map(|_| rand::random::<u64>()));
    let first = numbers.clone();
    let state = move |id: raft_node_replica::MemberId| {
        List(if id.0 == 1 { first.clone() } else { Vec::new() })
    };
    let mut cluster = Cluster::start_with(1, state, |builder| {
        builder.snapshot_bytes_per_second(128 << 10)
    })
    .await;
    let two = cluster.add_learner().await;
    awaited(async {
        while two.status().applied == 0 {
            tokio::time::sleep(Duration::from_millis(1500)).await;
            cluster.cut(2);
            cluster.heal();
        }
    })
    .await;
    assert_eq!(list(&two).await, numbers);
    let sent = cluster.replica(1).metrics();
    assert!(sent.contains("_resumes_total{"), "{sent}");
}
