//! File operations of the WAL and the snapshot files, as traits.
//!
//! [`RealDisk`] is the operating system's file system, and [`Unsynced`] skips its syncs. Tests use
//! `fault::FaultDisk`, which loses power and fails on request.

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

/// A file system, reduced to what a log needs. Errors are the operating system's.
///
/// When a method returns, later reads see its effect. The effect is durable only after [`DiskFile::sync_data`] for
/// the content of a file, and after [`Disk::sync_dir`] for names.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Creates a directory and its missing parents with mode 0700, and makes their names durable. The directory may
    /// exist.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Creates an empty file with mode 0600, or empties an existing one. Opens it for reading and writing.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;

    /// Opens an existing file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file or directory atomically. Replaces an existing file or empty directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and everything in it.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, ascending, without those that are not UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether a file or directory exists at this path.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// How [`Disk::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading only.
    Read,
    /// Reading and writing.
    ReadWrite,
}

/// An open file, without a cursor: each call has an offset.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buf.len()` bytes at `offset`; returns 0 at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. Extends the file if needed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Reserves space for `size` bytes and extends the file to that length. The new part reads as zeros. Where the
    /// file system cannot reserve space, only the length changes.
    fn allocate(&self, size: u64) -> io::Result<()>;

    /// Truncates the file to `size` bytes.
    fn truncate(&self, size: u64) -> io::Result<()>;

    /// Makes content and length durable (fdatasync).
    fn sync_data(&self) -> io::Result<()>;

    /// Takes the exclusive lock of the file, which is held until this handle is dropped. Returns false if another
    /// handle holds it, in this process or elsewhere.
    fn try_lock(&self) -> io::Result<bool>;

    /// Device and inode, or another pair that no other open file has. By default `None`: a log then notices a file that
    /// is deleted, but not one that is replaced.
    fn identity(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(None)
    }
}

/// A failed operation, with the file or directory.
#[derive(Debug)]
pub(crate) struct DiskError {
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// Says what was being done when an operation failed, and to what.
pub(crate) trait During<T> {
    fn during(self, action: &'static str, path: impl AsRef<Path>) -> Result<T, DiskError>;
}

impl<T> During<T> for io::Result<T> {
    fn during(self, action: &'static str, path: impl AsRef<Path>) -> Result<T, DiskError> {
        self.map_err(|source| DiskError {
            action,
            path: path.as_ref().to_path_buf(),
            source,
        })
    }
}

/// Largest number of zeros that are written between two syncs.
pub(crate) const ZERO_STEP_BYTES: usize = 1 << 20;

/// Zeros for one write. Linux keeps what is written at once in one piece of its cache, and counts the whole piece as
/// written when a part of it changes. In small pieces a sync is also faster, by about 7 %. A write past the
/// cache (`O_DIRECT`) takes as long, so the log does not use it.
static ZEROS: [u8; 4096] = [0; 4096];

/// Whether an error says that the disk is full or a quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Whether it is proved that `path` no longer names the open segment `file`, or that it was emptied. Any other error of the disk proves nothing.
pub(crate) fn is_gone(disk: &dyn Disk, path: &Path, file: &dyn DiskFile) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound};
    // A write after a truncation leaves zeros before it.
    let mut head = [0; 8];
    if read_full(file, &mut head, 0).is_ok() && head == [0; 8] {
        return true;
    }
    match disk.open(path, Access::Read) {
        Ok(named) => {
            matches!((named.identity(), file.identity()), (Ok(Some(a)), Ok(Some(b))) if a != b)
        }
        Err(error) => matches!(error.kind(), NotFound | NotADirectory),
    }
}

/// Writes zeros to `[from, to)`.
pub(crate) fn zero_fill(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut offset = from;
    while offset < to {
        // Writes end at multiples of their size, so that each changes one page of the cache.
        let step = (ZEROS.len() as u64 - offset % ZEROS.len() as u64).min(to - offset);
        // `step` is at most the length of `ZEROS`, so it fits.
        file.write_at(&ZEROS[..step as usize], offset)?;
        offset += step;
    }
    Ok(())
}

/// Reads until `buf` is full or the file ends. Returns the number of bytes.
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

/// The directory of `path`; `.` for a bare name.
pub(crate) fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_path_buf(),
        _ => PathBuf::from("."),
    }
}
