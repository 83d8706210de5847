//! The database of a raft snapshot: a consistent state of the backend, to be sent to a member that lags behind.
//!
//! Invariant: index, term, configuration, membership and rows come from the same view, that of the last commit.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Instant,
};

use transport_core::raftpb::{Snapshot, SnapshotMetadata};

use crate::{
    backend::{BackendError, View},
    corruption::Corruption,
    error::ImageError,
    membership::Membership,
    metrics::StoreMetrics,
    position::Position,
    v2store,
};

/// Bytes per read.
const COPY_BYTES: usize = 256 << 10;

/// The raft part of a snapshot of `view`: index, term and configuration. Its data is the membership as v2store JSON,
/// which members up to 3.7 need.
///
/// # Errors
/// [`ImageError::Empty`] if no entry was applied.
pub(crate) fn snapshot_of(view: &dyn View) -> Result<Snapshot, ImageError> {
    let position = Position::read(view)?;
    if position.index == 0 {
        return Err(ImageError::Empty);
    }
    Ok(snapshot_at(&position, &Membership::load(view)?))
}

/// The raft part of a snapshot at this position.
pub(crate) fn snapshot_at(position: &Position, membership: &Membership) -> Snapshot {
    Snapshot {
        data: v2store::render(membership).into(),
        metadata: Some(SnapshotMetadata {
            conf_state: position.conf_state.as_deref().cloned(),
            index: position.index,
            term: position.term,
        }),
    }
}

/// A state of the store as a database file. The store continues while it is read. The pages of this state stay on disk
/// until the image is dropped.
#[doc(alias = "Snapshot")]
pub struct Image {
    view: Arc<dyn View>,
    snapshot: Snapshot,
    began: Instant,
    corruption: Corruption,
    metrics: Arc<StoreMetrics>,
}

impl Image {
    pub(crate) fn new(
        view: Arc<dyn View>,
        corruption: Corruption,
        metrics: Arc<StoreMetrics>,
    ) -> Result<Image, ImageError> {
        let snapshot = snapshot_of(&*view).map_err(|error| match error {
            ImageError::Backend(error) => ImageError::Backend(corruption.note(error)),
            other => other,
        })?;
        metrics.snapshot_began();
        Ok(Image {
            view,
            snapshot,
            began: Instant::now(),
            corruption,
            metrics,
        })
    }

    /// The raft part of the snapshot: index, term and configuration. Its data is the membership as v2store JSON, which
    /// members up to 3.7 need.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Index of the last entry it contains.
    pub fn index(&self) -> u64 {
        self.snapshot
            .metadata
            .as_ref()
            .map_or(0, |metadata| metadata.index)
    }

    /// Length of the database file in bytes.
    pub fn bytes(&self) -> u64 {
        self.view.image_len()
    }

    /// Reads the database file from offset `at`. Returns the number of bytes read, which is smaller than `buffer` only
    /// at the end of the file. Free pages are zeros.
    ///
    /// # Errors
    /// A damaged page is never returned. The store goes on, and
    /// [`Reader::has_found_corruption`](crate::Reader::has_found_corruption) tells of it.
    pub fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.bytes().saturating_sub(at);
        let len = left.min(buffer.len() as u64) as usize;
        let read = self.view.read_image(at, &mut buffer[..len]);
        read.map(|()| len)
            .map_err(|error| match self.corruption.note(error) {
                BackendError::Io(error) => error,
                other => io::Error::new(io::ErrorKind::InvalidData, other),
            })
    }

    /// Writes the database file to `to` and returns its length. The caller must sync it.
    pub fn write_to(&self, to: &mut impl Write) -> io::Result<u64> {
        let mut buffer = vec![0; COPY_BYTES];
        let mut at = 0;
        loop {
            match self.read(at, &mut buffer)? {
                0 => return Ok(at),
                read => {
                    to.write_all(&buffer[..read])?;
                    at += read as u64;
                }
            }
        }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.metrics.snapshot_ended(self.began.elapsed());
    }
}
