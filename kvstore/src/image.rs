//! Database images for raft snapshots. An image is a consistent state of the backend that can be sent to a lagging
//! member.
//!
//! Invariant: the index, term, configuration, membership and rows all come from the same view, taken at the last
//! commit.

use std::{
    io::{self, Write},
    sync::Arc,
    time::Instant,
};

use transport_core::raftpb::{Snapshot, SnapshotMetadata};

use crate::{
    backend::{BackendError, View},
    corruption::CorruptionFlag,
    error::ImageError,
    membership::Membership,
    metrics::StoreMetrics,
    position::Position,
    v2store,
};

/// Number of bytes to read at a time when copying an image.
const COPY_BYTES: usize = 256 << 10;

/// Builds the raft snapshot message for `view`, with its index, term and configuration. The data field holds the
/// membership as v2store JSON, which etcd up to 3.7 requires.
///
/// # Errors
/// Returns [`ImageError::Empty`] if no entry has been applied.
pub(crate) fn build_snapshot(view: &dyn View) -> Result<Snapshot, ImageError> {
    let position = Position::read(view)?;
    if position.index == 0 {
        return Err(ImageError::Empty);
    }
    Ok(snapshot_at(&position, &Membership::load(view)?))
}

/// Builds the raft snapshot message for the given position.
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

/// A point-in-time snapshot of the store, readable as a database file. The store keeps running while the image is read.
/// The image's pages stay on disk until it is dropped.
#[doc(alias = "Snapshot")]
pub struct Image {
    view: Arc<dyn View>,
    snapshot: Snapshot,
    started_at: Instant,
    corruption: CorruptionFlag,
    metrics: Arc<StoreMetrics>,
}

impl Image {
    pub(crate) fn new(
        view: Arc<dyn View>,
        corruption: CorruptionFlag,
        metrics: Arc<StoreMetrics>,
    ) -> Result<Image, ImageError> {
        let snapshot = build_snapshot(&*view).map_err(|error| match error {
            ImageError::Backend(error) => ImageError::Backend(corruption.observe_error(error)),
            other => other,
        })?;
        metrics.snapshot_started();
        Ok(Image {
            view,
            snapshot,
            started_at: Instant::now(),
            corruption,
            metrics,
        })
    }

    /// Returns the raft snapshot message, with its index, term and configuration. The data field holds the membership
    /// as v2store JSON, which etcd up to 3.7 requires.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the index of the last entry that the image contains.
    pub fn index(&self) -> u64 {
        self.snapshot
            .metadata
            .as_ref()
            .map_or(0, |metadata| metadata.index)
    }

    /// Returns the length of the database file in bytes.
    pub fn bytes(&self) -> u64 {
        self.view.image_len()
    }

    /// Reads the database file from offset `offset` and returns the number of bytes read. A short read only happens at the
    /// end of the file. Free pages read as zeros.
    ///
    /// # Errors
    /// Returns an error instead of a corrupt page. The store keeps running, and
    /// [`Reader::has_found_corruption`](crate::Reader::has_found_corruption) reports the corruption.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.bytes().saturating_sub(offset);
        let len = remaining.min(buffer.len() as u64) as usize;
        let result = self.view.read_image(offset, &mut buffer[..len]);
        result
            .map(|()| len)
            .map_err(|error| match self.corruption.observe_error(error) {
                BackendError::Io(error) => error,
                other => io::Error::new(io::ErrorKind::InvalidData, other),
            })
    }

    /// Writes the database file to `writer` and returns its length. The caller must sync it.
    pub fn write_to(&self, writer: &mut impl Write) -> io::Result<u64> {
        let mut buffer = vec![0; COPY_BYTES];
        let mut offset = 0;
        loop {
            match self.read(offset, &mut buffer)? {
                0 => return Ok(offset),
                len => {
                    writer.write_all(&buffer[..len])?;
                    offset += len as u64;
                }
            }
        }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        self.metrics.snapshot_finished(self.started_at.elapsed());
    }
}
