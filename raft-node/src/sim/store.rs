//! The disk of a member. It survives the process.

use std::{io::ErrorKind, path::Path, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{Rng, rngs::SmallRng};
use transport_core::{ClusterId, MemberId};

use crate::{
    DurableLog, DurableLogOptions,
    disk::{
        Disk,
        fault::{FaultDisk, Plan},
    },
    wal::{Metadata, Prepare},
};

/// The disk, with the files of a log. Clones share it.
#[derive(Clone)]
pub(crate) struct LogDisk(pub Arc<Mutex<FaultDisk>>);

impl Default for LogDisk {
    fn default() -> Self {
        LogDisk(Arc::new(Mutex::new(FaultDisk::new(0))))
    }
}

impl LogDisk {
    /// Creates the log of a new cluster of `members`, or an empty one for a member that joins.
    pub(crate) fn new(id: u64, seed: u64, members: &[(MemberId, Bytes)]) -> Self {
        let disk = FaultDisk::new(seed);
        let made = disk.create_dir(Path::new("/member/snap"));
        assert!(made.is_ok());
        let metadata = Metadata {
            node_id: MemberId(id),
            cluster_id: ClusterId(1),
        };
        let mut storage = DurableLog::create(&options(&disk), metadata).expect("an empty disk");
        if !members.is_empty() {
            storage.bootstrap(members).expect("an empty log");
        }
        drop(storage);
        LogDisk(Arc::new(Mutex::new(disk)))
    }

    /// Opens the log in a new process.
    pub(crate) fn open(&self) -> DurableLog {
        let storage = DurableLog::open(&options(&self.0.lock()));
        let mut storage = storage.expect("a crash never makes a log unusable");
        storage.repair().expect("no fault is planned yet");
        storage
    }

    /// Sometimes lets a write or sync of this process fail.
    pub(crate) fn fail_later(&self, rng: &mut SmallRng) {
        if rng.random_range(0..3) == 0 {
            let disk = self.0.lock();
            let at = disk.operations() + rng.random_range(1..300);
            disk.plan(Plan {
                fail_at: Some((at, ErrorKind::StorageFull)),
                ..Plan::default()
            });
        }
    }

    /// The process will crash soon: only a part of its next writes arrives.
    pub(crate) fn fail_soon(&self, rng: &mut SmallRng) {
        let disk = self.0.lock();
        disk.plan(Plan {
            stop_at: Some(disk.operations() + rng.random_range(1..8)),
            ..Plan::default()
        });
    }

    /// Fills the disk, or frees space.
    pub(crate) fn fill(&self, is_full: bool) {
        self.0.lock().set_capacity(is_full.then_some(0));
    }

    /// The process has ended. Some or all unsynced data is lost.
    pub(crate) fn crash(&self) {
        let mut disk = self.0.lock();
        *disk = disk.crash();
    }
}

fn options(disk: &FaultDisk) -> DurableLogOptions {
    DurableLogOptions {
        segment_bytes: 8 << 10,
        prepare: Prepare::Inline,
        segments_max: 2,
        snapshots_max: 2,
        ..DurableLogOptions::new(Arc::new(disk.clone()), "/member/wal", "/member/snap")
    }
}
