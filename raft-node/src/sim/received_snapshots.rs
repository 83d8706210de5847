//! The replicated state, and the bodies of received snapshots.
//!
//! Each body has a file, as in production, so that the node's own code decides which ones are deleted.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use transport_core::raftpb::ConfState;

use super::store::LogDisk;

/// The replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct State {
    pub applied: (u64, u64),
    pub conf_state: Option<ConfState>,
    /// Request ids by index; 0 for entries without one.
    pub log: BTreeMap<u64, u64>,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    pub removed: BTreeSet<u64>,
}

/// The received snapshot bodies, by index. Clones share them, and they survive a crash.
#[derive(Clone, Default)]
pub(crate) struct ReceivedSnapshots {
    /// The disk with the files of the log.
    pub disk: LogDisk,
    bodies: Arc<Mutex<BTreeMap<u64, State>>>,
}

impl ReceivedSnapshots {
    pub(crate) fn new(disk: LogDisk) -> Self {
        let bodies = Arc::default();
        ReceivedSnapshots { disk, bodies }
    }

    /// Returns an independent copy of the bodies, whose files are on `disk`.
    pub(crate) fn copy_to(&self, disk: LogDisk) -> Self {
        let bodies = Arc::new(Mutex::new(self.bodies.lock().clone()));
        ReceivedSnapshots { disk, bodies }
    }

    /// Adds a body that has arrived.
    pub(crate) fn add(&self, body: State) {
        let disk = self.disk.0.lock();
        let result = disk.set_content(&path(body.applied.0), b"body");
        assert!(result.is_ok());
        self.bodies.lock().insert(body.applied.0, body);
    }

    /// Deletes the bodies that an earlier process has received, except the one that the log starts from. The server does
    /// the same when it starts.
    pub(crate) fn retain_only(&self, needed_index: Option<u64>) {
        self.bodies
            .lock()
            .retain(|index, _| Some(*index) == needed_index);
    }

    /// Removes the body at `index` to install it; `None` if its file was deleted.
    pub(crate) fn take(&self, index: u64) -> Option<State> {
        let file_exists = self.disk.0.lock().content(&path(index)).is_ok();
        self.bodies.lock().remove(&index).filter(|_| file_exists)
    }
}

fn path(index: u64) -> PathBuf {
    Path::new("/member/snap").join(format!("{index:016x}.snap.db"))
}
