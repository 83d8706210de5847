//! A verified local copy of the database, and its upload as a full base or as a delta.

use std::{
    io::{self, ErrorKind, Read},
    path::Path,
    sync::Arc,
};

use kvstore::{Image, bolt::disk::Disk, salvage::check_copy};
use ring::digest::{Context, SHA256};
use tokio_util::sync::CancellationToken;

use super::parent::Record;
use crate::{
    delta::{CHUNK_BYTES_MAX, Encoder, chunk_bytes, digest},
    name::BaseName,
    scratch::{Checksum, Scratch},
};

/// The local copy is synced each time this many bytes have been written. That limits the number of dirty pages, because
/// a large writeback would delay WAL fsyncs on the same disk.
const SYNC_BYTES: u64 = 16 << 20;

#[derive(Clone)]
pub(super) struct LocalBase {
    pub name: BaseName,
    /// The digest of each chunk.
    pub digests: Arc<[Checksum]>,
    /// For a delta, the numbers of the chunks that differ from the parent.
    changed: Arc<[usize]>,
    file: Scratch,
    checksum: Checksum,
}

impl LocalBase {
    /// Copies `image` to a file in `dir`, and checks the copy.
    pub(super) fn copy(
        image: Image,
        time_ms: u64,
        dir: &Path,
        abort: CancellationToken,
    ) -> io::Result<LocalBase> {
        let file = Scratch::create(dir, abort)?;
        let (mut buffer, mut sum) = (vec![0; CHUNK_BYTES_MAX], Context::new(&SHA256));
        let (step, mut digests) = (chunk_bytes(image.bytes()), Vec::new());
        for at in (0..image.bytes()).step_by(buffer.len()) {
            let bytes = image.read(at, &mut buffer)?;
            sum.update(&buffer[..bytes]);
            let chunks = buffer[..bytes].chunks(step).zip((at..).step_by(step));
            digests.extend(chunks.map(|(chunk, at)| digest(at, chunk)));
            file.write(at, &buffer[..bytes])?;
            if at > 0 && at.is_multiple_of(SYNC_BYTES) {
                file.write_back()?;
            }
        }
        let index = image.index();
        drop(image);
        let revision = check_copy(file.clone());
        let revision = revision.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let mut checksum = Checksum::default();
        checksum.copy_from_slice(sum.finish().as_ref());
        Ok(LocalBase {
            name: BaseName {
                index,
                revision,
                time_ms,
                parent: None,
            },
            digests: digests.into(),
            changed: Arc::new([]),
            file,
            checksum,
        })
    }

    /// Returns the same base as a delta of `parent`.
    pub(super) fn delta_of(&self, parent: &Record) -> LocalBase {
        let differs = |number: &usize| parent.digests.get(*number) != Some(&self.digests[*number]);
        let mut delta = self.clone();
        delta.name.parent = Some(parent.base);
        delta.changed = (0..self.digests.len()).filter(differs).collect();
        delta
    }

    /// Whether this delta holds more than half of the database.
    pub(super) fn is_mostly_changed(&self) -> bool {
        2 * self.changed.len() > self.digests.len()
    }

    /// Returns the content of the object. Reading fails if the local file has been corrupted.
    pub(super) fn content(&self) -> Box<dyn Read + '_> {
        if self.name.parent.is_none() {
            return Box::new(self.file.checked(self.checksum).chain(&self.checksum[..]));
        }
        let chunks = self
            .changed
            .iter()
            .map(|number| (*number, self.digests[*number]));
        Box::new(Encoder::new(&self.file, chunks, self.checksum))
    }
}
