//! A verified local copy of the database, from which a base is uploaded.

use std::{
    io::{self, ErrorKind, Read},
    path::Path,
};

use aws_lc_rs::digest::{Context, SHA256};
use kvstore::{Image, bolt::disk::Disk, salvage::check_copy};
use tokio_util::sync::CancellationToken;

use crate::{
    name::BaseName,
    scratch::{Checksum, ScratchFile},
};

const CHUNK_BYTES: usize = 1 << 20;
/// The local copy is synced each time this many bytes have been written. That limits the number of dirty pages, because
/// a large writeback would delay WAL fsyncs on the same disk.
const SYNC_BYTES: u64 = 16 << 20;

#[derive(Clone)]
pub(super) struct LocalBase {
    pub name: BaseName,
    /// The size of the database, before compression.
    pub bytes: u64,
    file: ScratchFile,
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
        let file = ScratchFile::create(dir, abort)?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut hasher = Context::new(&SHA256);
        for offset in (0..image.bytes()).step_by(buffer.len()) {
            let bytes = image.read(offset, &mut buffer)?;
            hasher.update(&buffer[..bytes]);
            file.write(offset, &buffer[..bytes])?;
            if offset > 0 && offset.is_multiple_of(SYNC_BYTES) {
                file.write_back()?;
            }
        }
        let index = image.index();
        let bytes = image.bytes();
        drop(image);
        let revision = check_copy(file.clone());
        let revision = revision.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let mut checksum = Checksum::default();
        checksum.copy_from_slice(hasher.finish().as_ref());
        Ok(LocalBase {
            name: BaseName {
                index,
                revision,
                time_ms,
                parent: None,
            },
            bytes,
            file,
            checksum,
        })
    }

    /// Returns the content of the object. Reading fails if the local file has been corrupted.
    pub(super) fn content(&self) -> impl Read {
        self.file
            .checked_reader(self.checksum)
            .chain(&self.checksum[..])
    }
}
