//! Snapshot files that cannot be written.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    thread,
    time::Duration,
};

use raft_node::{
    Fault, Health, ProposeError,
    disk::{Access, Disk, DiskFile, RealDisk},
};

use crate::harness::{Cluster, until};

const MODE_HEALTHY: u8 = 0;
const MODE_FAIL: u8 = 1;
const MODE_HANG: u8 = 2;

/// A real disk on which the creation of `.snap` files fails or hangs.
#[derive(Clone, Debug, Default)]
struct SnapshotFaultDisk(Arc<AtomicU8>);

impl Disk for SnapshotFaultDisk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let is_snapshot = path.extension().is_some_and(|e| e == "snap");
        while is_snapshot && self.0.load(Ordering::SeqCst) == MODE_HANG {
            thread::sleep(Duration::from_millis(5));
        }
        if is_snapshot && self.0.load(Ordering::SeqCst) == MODE_FAIL {
            return Err(io::ErrorKind::StorageFull.into());
        }
        RealDisk.create(path)
    }
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(path)
    }
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open(path, access)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_do_not_wait_for_a_snapshot_file() {
    let disk = SnapshotFaultDisk(Arc::new(MODE_HANG.into()));
    let mut cluster = Cluster::with_disks(1, 20, &|_| Arc::new(disk.clone()));
    for _ in 0..100 {
        cluster.put(1).await.expect("a result");
    }
    let node = cluster.node(1);
    assert_eq!(node.status().snapshot_index, 0);
    disk.0.store(MODE_HEALTHY, Ordering::SeqCst);
    until("a snapshot", || node.status().snapshot_index > 20).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_space_for_a_snapshot_file_is_reported_as_a_full_disk() {
    let disk = SnapshotFaultDisk(Arc::new(MODE_FAIL.into()));
    let mut cluster = Cluster::with_disks(1, 20, &|_| Arc::new(disk.clone()));
    let mut results = Vec::new();
    while results.last().is_none_or(Result::is_ok) {
        assert!(results.len() < 10_000, "the log grows without a limit");
        results.push(cluster.put(1).await);
    }
    assert_eq!(results.pop(), Some(Err(ProposeError::DiskFull)));
    let node = cluster.node(1);
    let health = || *node.health().borrow();
    until("unwell", || health() == Health::Unwell(Fault::DiskFull)).await;
    disk.0.store(MODE_HEALTHY, Ordering::SeqCst);
    until("well", || health() == Health::Well).await;
    cluster.put(1).await.expect("a result");
    cluster.stop_all().await;
}
