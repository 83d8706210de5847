//! The storage engine's file operations, behind a trait so that tests can simulate crashes and I/O errors.
//!
//! Invariant: a read sees every earlier write. A write survives a power loss after the next [`Disk::sync`].

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use parking_lot::RwLock;
use rustix::{
    fs::{FallocateFlags, FlockOperation, fallocate, flock},
    io::{Errno, retry_on_intr},
};

use super::BoltError;
use crate::files::retry_on_eintr;

/// etcd's file mode: readable and writable by the owner only.
const FILE_MODE: u32 = 0o600;
/// Size of each write when filling the file with zeros, on file systems that cannot preallocate space.
const ZERO_STEP_BYTES: usize = 1 << 20;

/// A file that only the storage engine modifies.
pub trait Disk: Send + Sync + 'static {
    /// Returns the file length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes from offset `offset`.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Hints that `len` bytes from offset `offset` will be read soon. Does not wait for them.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Writes all of `bytes` at offset `offset`.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all writes and the length of the file durable.
    fn sync(&self) -> io::Result<()>;

    /// Grows the file to `len` bytes and allocates the space, so that later writes cannot fail because the disk is
    /// full.
    fn reserve(&self, len: u64) -> io::Result<()>;

    /// Shortens the file to `len` bytes.
    fn truncate(&self, len: u64) -> io::Result<()>;
}

/// A database file on the file system. The file is locked while it is open, so it cannot be opened a second time, even
/// by the same process.
///
/// It takes the same lock as bbolt (bolt_unix.go, `flock`), so etcd and `node-bin` cannot use a file at the same time.
pub struct DatabaseFile(File);

impl DatabaseFile {
    /// Opens an existing file.
    pub fn open(path: &Path) -> Result<Self, BoltError> {
        DatabaseFile::lock(OpenOptions::new().read(true).write(true).open(path)?)
    }

    /// Opens an existing file for reading. Other readers are allowed, writers are locked out.
    pub fn open_read_only(path: &Path) -> Result<Self, BoltError> {
        let file = File::open(path)?;
        lock(&file, FlockOperation::NonBlockingLockShared)?;
        Ok(DatabaseFile(file))
    }

    /// Creates an empty file. An existing one is truncated.
    pub fn create(path: &Path) -> Result<Self, BoltError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).mode(FILE_MODE);
        // The file is truncated only after it is locked.
        let file = DatabaseFile::lock(options.truncate(false).open(path)?)?;
        file.truncate(0)?;
        Ok(file)
    }

    fn lock(file: File) -> Result<Self, BoltError> {
        lock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(DatabaseFile(file))
    }
}

/// Unlocks explicitly, because closing the file is not enough. A child process that another thread is spawning shares
/// the open file, and therefore its lock, until it calls `exec`. Reopening the file would fail during that window.
impl Drop for DatabaseFile {
    fn drop(&mut self) {
        let _ = lock(&self.0, FlockOperation::Unlock);
    }
}

fn lock(file: &File, operation: FlockOperation) -> Result<(), BoltError> {
    retry_on_intr(|| flock(file, operation)).map_err(|error| match error {
        // NFS and SMB implement `flock` as a record lock, which can fail with either error.
        Errno::WOULDBLOCK | Errno::ACCESS => BoltError::Locked,
        error => io::Error::from(error).into(),
    })
}

impl Disk for DatabaseFile {
    fn size(&self) -> io::Result<u64> {
        Ok(retry_on_eintr(|| self.0.metadata())?.len())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, offset: u64, len: u64) {
        use rustix::fs::{Advice, fadvise};
        let _ = fadvise(
            &self.0,
            offset,
            std::num::NonZeroU64::new(len),
            Advice::WillNeed,
        );
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let current_len = self.size()?;
        if current_len >= len {
            return Ok(());
        }
        match retry_on_intr(|| {
            fallocate(
                &self.0,
                FallocateFlags::empty(),
                current_len,
                len - current_len,
            )
        }) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                write_zeros(self, current_len, len)
            }
            result => Ok(result?),
        }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
}

fn write_zeros(disk: &impl Disk, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_STEP_BYTES];
    while from < to {
        let step = (to - from).min(ZERO_STEP_BYTES as u64);
        // The step is at most `ZERO_STEP_BYTES`, which fits into `usize`.
        disk.write(from, &zeros[..step as usize])?;
        from += step;
    }
    Ok(())
}

/// An in-memory file for tests and examples.
#[derive(Default)]
pub struct MemoryDisk(RwLock<Vec<u8>>);

impl MemoryDisk {
    /// Creates an in-memory file with the given content.
    pub fn new(content: Vec<u8>) -> Self {
        MemoryDisk(RwLock::new(content))
    }
}

impl Disk for MemoryDisk {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.read().len() as u64)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let file = self.0.read();
        let bytes = file
            .get(offset as usize..)
            .and_then(|b| b.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.0.write();
        let offset = offset as usize;
        let end = offset + bytes.len();
        if end > file.len() {
            file.resize(end, 0);
        }
        file[offset..end].copy_from_slice(bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let mut file = self.0.write();
        let len = (len as usize).max(file.len());
        file.resize(len, 0);
        Ok(())
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.write().truncate(len as usize);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_released_even_if_a_child_process_inherited_the_file() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("db");
        let file = DatabaseFile::create(&path).expect("create");
        let _inherited = file.0.try_clone().expect("dup");
        drop(file);
        assert!(DatabaseFile::open(&path).is_ok());
    }
}
