//! Streaming reads and writes of files with a trailing checksum.

use std::{
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use raft_node::disk::{Access, Disk, DiskFile};
use transport_http::SnapshotSource;

use crate::codec::invalid_data;

pub(super) const CHECKSUM_BYTES: u64 = 4;
/// Number of bytes written between syncs. Syncing a large file all at once would delay WAL syncs.
const SYNC_BYTES: u64 = 16 << 20;

/// A file that is being written. It is removed on drop unless it was given its final name.
pub(super) struct TempFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    bytes: u64,
    checksum: u32,
    /// The first I/O error.
    failure: Option<io::Error>,
}

impl TempFile {
    pub(super) fn create(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<TempFile> {
        let path = dir.join(format!("tmp-{:016x}", rand::random::<u64>()));
        Ok(TempFile {
            file: disk.create(&path)?,
            disk: disk.clone(),
            dir: dir.into(),
            path,
            bytes: 0,
            checksum: 0,
            failure: None,
        })
    }

    /// Returns an error if any write has failed.
    pub(super) fn check(&self) -> io::Result<()> {
        let copy = |error: &io::Error| Err(io::Error::new(error.kind(), error.to_string()));
        self.failure.as_ref().map_or(Ok(()), copy)
    }

    pub(super) fn add_checksum(&mut self) -> io::Result<()> {
        self.write_all(&self.checksum.to_be_bytes())
    }

    /// Opens a read handle that remains valid after the file is renamed or removed.
    pub(super) fn open(&self) -> io::Result<Arc<SnapshotFile>> {
        SnapshotFile::new(self.disk.open(&self.path, Access::Read)?)
    }

    /// Syncs the file and durably renames it to `path`, which must be in the same directory.
    pub(super) fn persist(&self, path: &Path) -> io::Result<()> {
        self.file.sync_data()?;
        self.disk.rename(&self.path, path)?;
        self.disk.sync_dir(&self.dir)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.bytes)?;
        let before = self.bytes;
        self.bytes += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        if self.bytes / SYNC_BYTES > before / SYNC_BYTES {
            self.file.sync_data()
        } else {
            Ok(())
        }
    }
}

impl Write for TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(SYNC_BYTES as usize)];
        if self.failure.is_none() {
            self.failure = self.append(chunk).err();
        }
        self.check().map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // This fails if the file was renamed. If it fails for another reason, the file is removed at the next startup.
        let _ = self.disk.remove(&self.path);
    }
}

/// A complete snapshot file that any number of readers can share.
pub(crate) struct SnapshotFile {
    file: Box<dyn DiskFile>,
    pub bytes: u64,
    is_corrupt: AtomicBool,
}

impl SnapshotFile {
    pub(super) fn new(file: Box<dyn DiskFile>) -> io::Result<Arc<SnapshotFile>> {
        let bytes = file.size()?;
        let is_corrupt = AtomicBool::new(false);
        if bytes <= CHECKSUM_BYTES {
            return Err(invalid_data("the file is truncated"));
        }
        Ok(Arc::new(SnapshotFile {
            file,
            bytes,
            is_corrupt,
        }))
    }

    /// Returns whether any read of this file has failed.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Relaxed)
    }
}

/// Reads an entire file, including its checksum. If the checksum is wrong, the read that reaches it fails.
pub(crate) struct Reader {
    file: Arc<SnapshotFile>,
    position: u64,
    /// Offset up to which the checksum has been computed. Bytes that are re-read after a seek are not verified again
    /// here, only by the member that receives the snapshot.
    checksummed_up_to: u64,
    checksum: u32,
}

impl Reader {
    pub(crate) fn new(file: Arc<SnapshotFile>) -> Reader {
        Reader {
            file,
            position: 0,
            checksummed_up_to: 0,
            checksum: 0,
        }
    }

    fn read_chunk(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let content_len = self.file.bytes - CHECKSUM_BYTES;
        let is_content = self.position < content_len;
        let remaining = if is_content {
            content_len
        } else {
            self.file.bytes
        } - self.position;
        let read_len = remaining.min(buffer.len() as u64) as usize;
        if read_len == 0 {
            return Ok(0);
        }
        let count = self
            .file
            .file
            .read_at(&mut buffer[..read_len], self.position)?;
        let chunk = &buffer[..count];
        if count == 0 {
            return Err(invalid_data("the file is truncated"));
        } else if is_content {
            let new_bytes = chunk
                .get((self.checksummed_up_to - self.position) as usize..)
                .unwrap_or_default();
            self.checksum = crc32c::crc32c_append(self.checksum, new_bytes);
            self.checksummed_up_to += new_bytes.len() as u64;
        } else if !self.checksum.to_be_bytes()[(self.position - content_len) as usize..]
            .starts_with(chunk)
        {
            return Err(invalid_data("the file's checksum does not match"));
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.read_chunk(buffer);
        result.inspect_err(|_| self.file.is_corrupt.store(true, Relaxed))
    }
}

impl SnapshotSource for Reader {
    fn len(&self) -> u64 {
        self.file.bytes
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Read::read(self, buffer)
    }

    fn seek(&mut self, offset: u64) -> io::Result<()> {
        if offset.min(self.file.bytes - CHECKSUM_BYTES) > self.checksummed_up_to
            || offset > self.file.bytes
        {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.position = offset;
        Ok(())
    }
}
