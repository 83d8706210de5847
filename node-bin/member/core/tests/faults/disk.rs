//! A simulated disk for a whole member: the WAL, the snapshot files and the backend file.
//!
//! Every operation that changes data takes the same lock and is counted for its area. The [`FaultPlan`] chooses the
//! operation that fails, and raft-node's fault disk decides which data survives. Invariant: after a power loss, no
//! operation changes any area.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use raft_node::disk::{
    Access, Disk, DiskFile,
    fault::{FaultDisk, Plan},
};

/// Directory of the log segments.
pub(crate) const WAL_DIR: &str = "member/wal";
/// Directory of the snapshot files.
pub(crate) const SNAP_DIR: &str = "member/snap";
/// Path of the backend database file.
pub(crate) const STORE_FILE: &str = "member/snap/db";

/// The part of the member that owns a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Area {
    Wal,
    Snap,
    Store,
}

impl Area {
    fn for_path(path: &Path) -> Area {
        if path.to_string_lossy().starts_with(STORE_FILE) {
            Area::Store
        } else if path.starts_with(SNAP_DIR) {
            Area::Snap
        } else {
            Area::Wal
        }
    }
}

/// Type of a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Operation {
    Metadata,
    Resize,
    Write,
    Sync,
    SyncDir,
}

/// Type of a disk fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum FaultKind {
    /// The power fails during the operation.
    PowerLoss,
    /// The operation fails, possibly after completing partially.
    Fail(io::ErrorKind),
}

/// The fault of one run: the `nth` operation of one area, or of all areas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultPlan {
    pub area: Option<Area>,
    pub nth: u64,
    pub fault_kind: FaultKind,
}

/// The operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InjectedFault {
    pub area: Area,
    pub kind: Operation,
    pub fault_kind: FaultKind,
}

/// Counters of disk operations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskCounters {
    /// Log segments created after the first.
    pub segment_cuts: u64,
    /// Completed snapshot files.
    pub snapshots: u64,
    /// Deleted log segments.
    pub released_segments: u64,
    /// Operations, by area.
    pub operations: [u64; 3],
}

#[derive(Debug, Default)]
struct State {
    plan: Option<FaultPlan>,
    /// Whether the next operation fails.
    armed: bool,
    injected: Option<InjectedFault>,
    counters: DiskCounters,
}

/// The disk of one member process. Clones share it.
#[derive(Clone)]
pub(crate) struct InstrumentedDisk {
    disk: FaultDisk,
    state: Arc<Mutex<State>>,
}

impl fmt::Debug for InstrumentedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WatchedDisk")
    }
}

impl InstrumentedDisk {
    pub(crate) fn new(disk: FaultDisk, plan: Option<FaultPlan>) -> Self {
        let state = State {
            plan,
            ..State::default()
        };
        InstrumentedDisk {
            disk,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The failed operation; `None` if the fault has not occurred yet.
    pub(crate) fn injected(&self) -> Option<InjectedFault> {
        self.state.lock().injected
    }

    pub(crate) fn counters(&self) -> DiskCounters {
        self.state.lock().counters
    }

    /// Cuts the power, unless it has failed already. Returns what the next start finds on the disk.
    pub(crate) fn lose_power(&self) -> FaultDisk {
        // Taking the lock waits for any running disk operation, so this power loss falls between operations. A planned
        // power loss, in contrast, occurs during an operation.
        let _guard = self.state.lock();
        self.disk.crash()
    }

    /// Kills the process. Returns what the next start finds on the disk.
    pub(crate) fn kill(&self) -> FaultDisk {
        let _guard = self.state.lock();
        self.disk.kill()
    }

    /// Runs one operation, or injects the planned fault.
    fn run_operation<T>(
        &self,
        path: &Path,
        kind: Operation,
        operation: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        let area = Area::for_path(path);
        state.counters.operations[area as usize] += 1;
        if let Some(plan) = state.plan {
            let operations = &state.counters.operations;
            let count = plan
                .area
                .map_or(operations.iter().sum(), |area| operations[area as usize]);
            let is_target_area = plan.area.is_none_or(|target| target == area);
            if is_target_area && count == plan.nth {
                state.armed = true;
            }
            if state.armed {
                let next = Some(self.disk.operations() + 1);
                self.disk.plan(match plan.fault_kind {
                    FaultKind::PowerLoss => Plan {
                        stop_at: next,
                        ..Plan::default()
                    },
                    FaultKind::Fail(kind) => Plan {
                        fail_at: next.map(|operation_index| (operation_index, kind)),
                        ..Plan::default()
                    },
                });
            }
        }
        let before = self.disk.operations();
        let result = operation();
        if state.armed && self.disk.operations() > before {
            state.armed = false;
            let fault_kind = state.plan.take().map(|plan| plan.fault_kind);
            state.injected = fault_kind.map(|fault_kind| InjectedFault {
                area,
                kind,
                fault_kind,
            });
        }
        result
    }

    fn record(&self, record: impl FnOnce(&mut DiskCounters)) {
        record(&mut self.state.lock().counters);
    }

    fn instrument(&self, path: &Path, inner: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(InstrumentedFile {
            disk: self.clone(),
            path: path.into(),
            inner,
        })
    }
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

impl Disk for InstrumentedDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.run_operation(path, Operation::Metadata, || self.disk.create_dir(path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = self.run_operation(path, Operation::Metadata, || self.disk.create(path))?;
        Ok(self.instrument(path, file))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.instrument(path, self.disk.open(path, access)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_operation(to, Operation::Metadata, || self.disk.rename(from, to))?;
        if has_extension(from, "tmp") && has_extension(to, "wal") {
            self.record(|counters| counters.segment_cuts += 1);
        }
        if has_extension(to, "snap") {
            self.record(|counters| counters.snapshots += 1);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_operation(path, Operation::Metadata, || self.disk.remove(path))?;
        if has_extension(path, "wal") {
            self.record(|counters| counters.released_segments += 1);
        }
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.run_operation(path, Operation::Metadata, || self.disk.remove_dir(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.run_operation(dir, Operation::SyncDir, || self.disk.sync_dir(dir))
    }
}

#[derive(Debug)]
struct InstrumentedFile {
    disk: InstrumentedDisk,
    path: PathBuf,
    inner: Box<dyn DiskFile>,
}

impl DiskFile for InstrumentedFile {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.run_operation(&self.path, Operation::Write, || {
            self.inner.write_at(bytes, offset)
        })
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.disk
            .run_operation(&self.path, Operation::Resize, || self.inner.allocate(size))
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.disk
            .run_operation(&self.path, Operation::Resize, || self.inner.truncate(size))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk
            .run_operation(&self.path, Operation::Sync, || self.inner.sync_data())
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.inner.try_lock()
    }
}

/// A file of this disk, for the backend.
#[derive(Debug)]
pub(crate) struct StoreFile(pub Box<dyn DiskFile>);

impl kvstore::bolt::disk::Disk for StoreFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self.0.read_at(buffer, offset)? {
            read if read == buffer.len() => Ok(()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        if len > self.0.size()? {
            self.0.allocate(len)?;
        }
        Ok(())
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }
}
