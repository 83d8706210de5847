//! Concurrent snapshots (Raft thesis, §5.1.1): writes a view of the state to a file on a background thread.
//!
//! Invariant: dropping a [`BackgroundWrite`] joins its thread.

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

pub(super) struct BackgroundWrite {
    pub snapshot: Snapshot,
    pub is_durable: bool,
    pub started_at: Instant,
    result: Receiver<io::Result<Arc<SnapshotFile>>>,
    is_cancelled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl BackgroundWrite {
    pub(super) fn start(
        snapshots: &Snapshots,
        bookmark: &Bookmark,
        is_durable: bool,
        view: View,
    ) -> io::Result<BackgroundWrite> {
        let (result_tx, result) = sync_channel(1);
        let is_cancelled = Arc::<AtomicBool>::default();
        let snapshots = snapshots.clone();
        let header = bookmark.header();
        let cancel_flag = is_cancelled.clone();
        let write = move || {
            let write_result = snapshots.write(&header, is_durable, |writer| {
                view(&mut Cancellable(writer, &cancel_flag))?;
                // Check for cancellation again, because the application's view may have ignored the cancellation error
                // and left the file incomplete.
                Cancellable(writer, &cancel_flag).flush()
            });
            let _ = result_tx.send(write_result);
        };
        Ok(BackgroundWrite {
            snapshot: bookmark.snapshot(),
            is_durable,
            started_at: Instant::now(),
            result,
            is_cancelled,
            thread: Some(
                thread::Builder::new()
                    .name("snapshot".into())
                    .spawn(write)?,
            ),
        })
    }

    /// Waits up to `timeout` for the thread to finish, and returns its result if it does.
    pub(super) fn result(&self, timeout: Duration) -> Option<io::Result<Arc<SnapshotFile>>> {
        match self.result.recv_timeout(timeout) {
            Ok(write_result) => Some(write_result),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(io::Error::other(
                "the background snapshot writer panicked",
            ))),
        }
    }
}

impl Drop for BackgroundWrite {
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
        if self.1.load(Relaxed) {
            Err(io::Error::other("the snapshot is no longer needed"))
        } else {
            Ok(())
        }
    }
}
