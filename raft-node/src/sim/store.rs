//! A member's simulated disk, which outlives its process.

use std::{collections::BTreeMap, io::ErrorKind, path::Path, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, rngs::SmallRng};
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
        LogDisk::new(0)
    }
}

impl LogDisk {
    /// Creates an empty disk.
    pub(crate) fn new(seed: u64) -> Self {
        LogDisk::from_disk(FaultDisk::new(seed))
    }

    pub(crate) fn from_disk(disk: FaultDisk) -> Self {
        LogDisk(Arc::new(Mutex::new(disk)))
    }

    /// Opens or creates the log in a new process. An empty log is bootstrapped with `initial_members`, if there are
    /// any.
    pub(crate) fn open(&self, id: u64, initial_members: &[(MemberId, Bytes)]) -> DurableLog {
        let metadata = Metadata {
            node_id: MemberId(id),
            cluster_id: ClusterId(1),
        };
        let storage = DurableLog::open_or_create(&options(&self.0.lock()), metadata);
        let mut storage = storage.expect("a crash never makes a log unusable");
        storage.repair().expect("no fault is planned yet");
        if storage.is_empty() && !initial_members.is_empty() {
            storage.bootstrap(initial_members).expect("an empty log");
        }
        storage
    }

    /// Returns the files that recovery reads, without their trailing zeros.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let disk = self.0.lock();
        let mut files = BTreeMap::new();
        for (dir, suffix) in [("/member/wal", ".wal"), ("/member/snap", ".snap")] {
            let names = disk.list(Path::new(dir)).expect("a directory");
            for name in names.into_iter().filter(|name| name.ends_with(suffix)) {
                let mut bytes = disk.content(&Path::new(dir).join(&name)).expect("a file");
                let last = bytes.iter().rposition(|byte| *byte != 0);
                bytes.truncate(last.map_or(0, |last| last + 1));
                files.insert(name, bytes);
            }
        }
        files
    }

    /// With some probability, schedules a later write or sync of this process to fail.
    pub(crate) fn fail_later(&self, rng: &mut SmallRng) {
        if rng.random_range(0..3) == 0 {
            let disk = self.0.lock();
            let operation = disk.operations() + rng.random_range(1..300);
            disk.plan(Plan {
                fail_at: Some((operation, ErrorKind::StorageFull)),
                ..Plan::default()
            });
        }
    }

    /// Prepares for a crash: only some of the next writes reach the disk.
    pub(crate) fn fail_soon(&self, rng: &mut SmallRng) {
        let disk = self.0.lock();
        disk.plan(Plan {
            stop_at: Some(disk.operations() + rng.random_range(1..8)),
            ..Plan::default()
        });
    }

    /// Fills the disk, or frees space.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.0.lock().set_capacity(is_full.then_some(0));
    }

    /// Simulates killing the process. Everything that it has written is still there, but may not be durable.
    pub(crate) fn kill(&self) {
        let mut disk = self.0.lock();
        *disk = disk.kill();
    }

    /// Simulates a power loss. Some or all unsynced data is lost.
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
