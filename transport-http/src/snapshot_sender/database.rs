//! Reads the database of a snapshot, chunk by chunk.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::snapshot::{disk::step, traits::SnapshotSource};

/// The permits needed to send a snapshot: one from the per-peer limit and one from the per-transport limit.
pub(super) type SnapshotSlot = [OwnedSemaphorePermit; 2];

/// An open database. Each read specifies its offset, because a read for a failed request may still be running.
pub(super) struct Database {
    /// `None` once the database is closed.
    open: Arc<Mutex<Option<Open>>>,
    pub(super) len: u64,
    blocks: bool,
    /// Timeout for each read.
    within: Duration,
}

struct Open {
    source: Box<dyn SnapshotSource>,
    at: u64,
    /// The send permits, which stay held while a thread is reading. If that thread hangs on a failed disk, further
    /// snapshots to the peer are rejected instead of hanging more threads.
    _slot: SnapshotSlot,
}

impl Database {
    pub(super) fn new(
        source: Box<dyn SnapshotSource>,
        slot: SnapshotSlot,
        within: Duration,
    ) -> Self {
        Database {
            len: source.len(),
            blocks: source.blocks(),
            within,
            open: Arc::new(Mutex::new(Some(Open {
                source,
                at: 0,
                _slot: slot,
            }))),
        }
    }

    /// Seeks to the start of the source, and returns false if it does not support seeking. Call this before the first
    /// read.
    pub(super) async fn try_rewind(&self) -> bool {
        self.with(|open| open.source.seek(0)).await.is_ok()
    }

    /// Reads `bytes` at `offset`, and passes them through `then` on the same thread. Fails if the source has fewer or more
    /// bytes than announced.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        offset: u64,
        bytes: usize,
        then: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> io::Result<T> {
        let end = offset + bytes as u64;
        let is_last = end == self.len;
        self.with(move |open| {
            if open.at != offset {
                open.source.seek(offset)?;
            }
            // After an error, the position is unknown.
            open.at = u64::MAX;
            let chunk = read_exactly(&mut *open.source, bytes)?;
            if is_last && open.source.read(&mut [0])? > 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "expected EOF"));
            }
            open.at = end;
            Ok(then(chunk))
        })
        .await
    }

    /// Closes the source and releases the send permits. Like reading, closing may block on disk I/O.
    pub(super) async fn close(self) {
        let open = self.open;
        let within = self.within;
        let closing = step(self.blocks, move || {
            // A read for a failed request may still hold a reference, so dropping this one would release nothing.
            drop(open.try_lock_for(within).and_then(|mut open| open.take()));
            Ok(())
        });
        // If a thread is stuck in the source, it keeps the send permits, so the next snapshot is rejected.
        let _ = timeout(within, closing).await;
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Open) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let open = Arc::clone(&self.open);
        let within = self.within;
        let working = step(self.blocks, move || {
            let mut open = open.lock();
            work(open.as_mut().ok_or(io::ErrorKind::NotConnected)?)
        });
        timeout(within, working).await.unwrap_or_else(|_| {
            let text = format!("no progress for {within:?}");
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        })
    }
}

fn read_exactly(source: &mut dyn SnapshotSource, bytes: usize) -> io::Result<Bytes> {
    let mut chunk = BytesMut::zeroed(bytes);
    let mut filled = 0;
    while filled < bytes {
        match source.read(&mut chunk[filled..]) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "short read")),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(chunk.freeze())
}
