//! The file system abstraction used by the WAL and the snapshot files.
//!
//! [`RealDisk`] is the operating system's file system, and [`Unsynced`] wraps a disk to skip its syncs. Tests use
//! `fault::FaultDisk`, which simulates power loss and I/O errors.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

#[cfg(feature = "test-util")]
pub mod fault;
mod real;
mod unsynced;

pub use real::RealDisk;
pub use unsynced::Unsynced;

/// The subset of file system operations that a log needs. Errors are passed through from the operating system.
///
/// The effect of a method is visible to reads as soon as it returns. File contents are durable only after
/// [`DiskFile::sync_data`], and directory entries only after [`Disk::sync_dir`].
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Creates a directory and any missing parents with mode 0700, and makes their directory entries durable. Succeeds
    /// if the directory already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Creates a file with mode 0600, or truncates an existing one, and opens it for reading and writing.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens an existing file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file or directory atomically. Replaces an existing file or empty directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and everything in it.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Lists the names in a directory in ascending order, skipping any that are not valid UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Returns whether a file or directory exists at this path.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free space of a directory's file system, if it is known.
    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
}

/// How [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read-only.
    Read,
    /// Read and write.
    ReadWrite,
}

/// An open file. It has no cursor, so every read and write takes an offset.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buf.len()` bytes at `offset`; returns 0 at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. Extends the file if needed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Preallocates `size` bytes and extends the file to that length. The new part reads as zeros. If the file system
    /// does not support preallocation, only the length changes.
    fn allocate(&self, size: u64) -> io::Result<()>;

    /// Truncates the file to `size` bytes.
    fn truncate(&self, size: u64) -> io::Result<()>;

    /// Makes the file's contents and length durable (fdatasync).
    fn sync_data(&self) -> io::Result<()>;

    /// Takes an exclusive lock on the file, which is held until this handle is dropped. Returns false if another handle
    /// holds the lock, in this process or another.
    fn try_lock(&self) -> io::Result<bool>;

    /// Returns the device and inode numbers, or any other pair that is unique among open files. The default
    /// implementation returns `None`, in which case the log can detect that a file was deleted but not that it was
    /// replaced.
    fn identity(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(None)
    }
}

/// A failed operation, with the path that it was operating on.
#[derive(Debug)]
pub(crate) struct DiskError {
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// Adds the operation and the path to an I/O error.
pub(crate) trait DiskContext<T> {
    fn context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T, DiskError>;
}

impl<T> DiskContext<T> for io::Result<T> {
    fn context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T, DiskError> {
        self.map_err(|source| DiskError {
            action,
            path: path.as_ref().to_path_buf(),
            source,
        })
    }
}

/// Maximum number of zero bytes written between two syncs.
pub(crate) const ZERO_STEP_BYTES: usize = 1 << 20;

/// The buffer for one zero-fill write. It is small because Linux caches the data from a single write in one folio (a
/// group of pages), and treats the entire folio as dirty when any part of it changes. Small writes also make syncs
/// about 7% faster. Direct I/O (`O_DIRECT`) is no faster, so the log does not use it.
static ZEROS: [u8; 4096] = [0; 4096];

/// Returns whether an error means that the disk is full or a quota is exhausted.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns true if the open segment `file` was truncated, or if `path` provably no longer refers to it. Returns false
/// if an I/O error prevents the check.
pub(crate) fn is_lost(disk: &dyn Disk, path: &Path, file: &dyn DiskFile) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound};
    // If the file was written to after being truncated, it now starts with zeros.
    let mut head = [0; 8];
    if read_full(file, &mut head, 0).is_ok() && head == [0; 8] {
        return true;
    }
    match disk.open(path, Access::Read) {
        Ok(reopened) => {
            matches!((reopened.identity(), file.identity()), (Ok(Some(a)), Ok(Some(b))) if a != b)
        }
        Err(error) => matches!(error.kind(), NotFound | NotADirectory),
    }
}

/// Writes zeros to `[from, to)`.
pub(crate) fn zero_fill(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut offset = from;
    while offset < to {
        // Align writes to the buffer size, so that each one dirties a single page of the page cache.
        let step = (ZEROS.len() as u64 - offset % ZEROS.len() as u64).min(to - offset);
        // `step` is at most the length of `ZEROS`, so it fits.
        file.write_at(&ZEROS[..step as usize], offset)?;
        offset += step;
    }
    Ok(())
}

/// Reads until `buf` is full or the end of the file is reached. Returns the number of bytes read.
pub(crate) fn read_full(file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buf.len() {
        match file.read_at(&mut buf[filled..], offset + filled as u64)? {
            0 => break,
            n => filled += n,
        }
    }
    Ok(filled)
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
pub(crate) fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_path_buf(),
        _ => PathBuf::from("."),
    }
}
