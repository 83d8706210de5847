//! Reads the database of a snapshot, chunk by chunk.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use go_fmt::duration;
use parking_lot::Mutex;
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::snapshot::{disk::run_blocking, traits::SnapshotSource};

/// The permits needed to send a snapshot: one from the per-peer limit and one from the per-transport limit.
pub(super) type SnapshotSlot = [OwnedSemaphorePermit; 2];

/// An open database. Each read specifies its offset, because a read for a failed request may still be running.
pub(super) struct Database {
    /// `None` once the database is closed.
    state: Arc<Mutex<Option<OpenSource>>>,
    pub(super) len: u64,
    may_block: bool,
    /// Timeout for each read.
    read_timeout: Duration,
}

struct OpenSource {
    source: Box<dyn SnapshotSource>,
    position: u64,
    /// The send permits, which stay held while a thread is reading. If that thread hangs on a failed disk, further
    /// snapshots to the peer are rejected instead of hanging more threads.
    _slot: SnapshotSlot,
}

impl Database {
    pub(super) fn new(
        source: Box<dyn SnapshotSource>,
        slot: SnapshotSlot,
        read_timeout: Duration,
    ) -> Self {
        Database {
            len: source.len(),
            may_block: source.blocks(),
            read_timeout,
            state: Arc::new(Mutex::new(Some(OpenSource {
                source,
                position: 0,
                _slot: slot,
            }))),
        }
    }

    /// Seeks to the start of the source, and returns false if it does not support seeking. Call this before the first
    /// read.
    pub(super) async fn try_rewind(&self) -> bool {
        self.with_source(|open_source| open_source.source.seek(0))
            .await
            .is_ok()
    }

    /// Reads `bytes` at `offset`, and passes them through `transform` on the same thread. Fails if the source has fewer or more
    /// bytes than announced.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        offset: u64,
        bytes: usize,
        transform: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> io::Result<T> {
        let end = offset + bytes as u64;
        let is_last = end == self.len;
        self.with_source(move |open_source| {
            if open_source.position != offset {
                open_source.source.seek(offset)?;
            }
            // After an error, the position is unknown.
            open_source.position = u64::MAX;
            let chunk = read_exactly(&mut *open_source.source, bytes)?;
            if is_last && open_source.source.read(&mut [0])? > 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "expected EOF"));
            }
            open_source.position = end;
            Ok(transform(chunk))
        })
        .await
    }

    /// Closes the source and releases the send permits. Like reading, closing may block on disk I/O.
    pub(super) async fn close(self) {
        let state = self.state;
        let read_timeout = self.read_timeout;
        let closing = run_blocking(self.may_block, move || {
            // A read for a failed request may still hold a reference, so dropping this one would release nothing.
            drop(
                state
                    .try_lock_for(read_timeout)
                    .and_then(|mut open_source| open_source.take()),
            );
            Ok(())
        });
        // If a thread is stuck in the source, it keeps the send permits, so the next snapshot is rejected.
        let _ = timeout(read_timeout, closing).await;
    }

    async fn with_source<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut OpenSource) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let state = Arc::clone(&self.state);
        let read_timeout = self.read_timeout;
        let task = run_blocking(self.may_block, move || {
            let mut open_source = state.lock();
            work(open_source.as_mut().ok_or(io::ErrorKind::NotConnected)?)
        });
        timeout(read_timeout, task).await.unwrap_or_else(|_| {
            let message = format!("no progress for {}", duration::format(read_timeout));
            Err(io::Error::new(io::ErrorKind::TimedOut, message))
        })
    }
}

fn read_exactly(source: &mut dyn SnapshotSource, bytes: usize) -> io::Result<Bytes> {
    let mut chunk = BytesMut::zeroed(bytes);
    let mut filled = 0;
    while filled < bytes {
        match source.read(&mut chunk[filled..]) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "short read")),
            Ok(bytes_read) => filled += bytes_read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(chunk.freeze())
}
