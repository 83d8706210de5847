//! A temporary local copy of a database. The file is anonymous, so a crash cannot leave it behind.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use kvstore::bolt::disk::Disk;
use tokio_util::sync::CancellationToken;

/// The SHA-256 at the end of a snapshot file.
pub(crate) type Checksum = [u8; SHA256_OUTPUT_LEN];

/// A temporary file. Reads and writes fail once `abort` is canceled, which interrupts long operations on it.
#[derive(Clone)]
pub(crate) struct ScratchFile {
    file: Arc<File>,
    abort: CancellationToken,
}

impl ScratchFile {
    pub(crate) fn create(dir: &Path, abort: CancellationToken) -> io::Result<ScratchFile> {
        let file = Arc::new(tempfile::tempfile_in(dir)?);
        Ok(ScratchFile { file, abort })
    }

    fn file(&self) -> io::Result<&File> {
        if self.abort.is_cancelled() {
            Err(io::Error::other("the member is shutting down"))
        } else {
            Ok(&self.file)
        }
    }

    /// Waits until the written pages are on the disk.
    pub(crate) fn write_back(&self) -> io::Result<()> {
        self.file()?.sync_data()
    }

    /// Returns a reader from the start of the file. The final read fails unless the content matches `expected`.
    pub(crate) fn checked_reader(&self, expected: Checksum) -> impl Read + '_ {
        CheckedReader {
            scratch: self,
            offset: 0,
            hasher: Context::new(&SHA256),
            expected,
        }
    }
}

struct CheckedReader<'a> {
    scratch: &'a ScratchFile,
    offset: u64,
    hasher: Context,
    expected: Checksum,
}

impl Read for CheckedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.scratch.file()?.read_at(buffer, self.offset)?;
        self.offset += bytes as u64;
        self.hasher.update(&buffer[..bytes]);
        if bytes == 0
            && !buffer.is_empty()
            && self.hasher.clone().finish().as_ref() != self.expected
        {
            let reason = "the copy of the database does not match its checksum";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(bytes)
    }
}

impl Disk for ScratchFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file()?.metadata()?.len())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file()?.read_exact_at(buffer, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file()?.write_all_at(bytes, offset)
    }

    // Syncing is unnecessary, because nothing reads the file after a crash.
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.truncate(len.max(self.size()?))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.file()?.set_len(len)
    }
}
