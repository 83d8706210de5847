//! Concurrent snapshots (Raft thesis, §5.1.1): writes a view of the state to a file on a background thread.
//!
//! Invariant: dropping a [`Writing`] joins its thread.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use raft_node::Snapshot;

use crate::{
    bookmark::Bookmark,
    snapshots::{SnapshotFile, Snapshots},
    state::View,
};

pub(super) struct Writing {
    pub snapshot: Snapshot,
    pub is_kept: bool,
    pub begun: Instant,
    result: Receiver<io::Result<Arc<SnapshotFile>>>,
    is_cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writing {
    pub(super) fn start(
        snapshots: &Snapshots,
        bookmark: &Bookmark,
        is_kept: bool,
        view: View,
    ) -> io::Result<Writing> {
        let (done, result) = sync_channel(1);
        let is_cancelled = Arc::<AtomicBool>::default();
        let snapshots = snapshots.clone();
        let head = bookmark.head();
        let flag = is_cancelled.clone();
        let write = move || {
            let written = snapshots.write(&head, is_kept, |to| {
                view(&mut Cancellable(to, &flag))?;
                // Check for cancellation again, because the application's view may have ignored the cancellation error
                // and left the file incomplete.
                Cancellable(to, &flag).flush()
            });
            let _ = done.send(written);
        };
        Ok(Writing {
            snapshot: bookmark.snapshot(),
            is_kept,
            begun: Instant::now(),
            result,
            is_cancelled,
            thread: Some(
                thread::Builder::new()
                    .name("snapshot".into())
                    .spawn(write)?,
            ),
        })
    }

    /// Waits up to `within` for the thread to finish, and returns its result if it does.
    pub(super) fn result(&self, within: Duration) -> Option<io::Result<Arc<SnapshotFile>>> {
        match self.result.recv_timeout(within) {
            Ok(written) => Some(written),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(io::Error::other(
                "the background snapshot writer panicked",
            ))),
        }
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Relaxed);
        // Panics are reported through `result`.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct Cancellable<'a>(&'a mut dyn Write, &'a AtomicBool);

impl Write for Cancellable<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check().and_then(|()| self.0.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.check().and_then(|()| self.0.flush())
    }
}

impl Cancellable<'_> {
    fn check(&self) -> io::Result<()> {
        match self.1.load(Relaxed) {
            true => Err(io::Error::other("the snapshot is no longer needed")),
            false => Ok(()),
        }
    }
}
