//! The operating system's file system.
//!
//! Files get mode 0600 and directories 0700 (etcd: client/pkg/fileutil, `PrivateFileMode`, `PrivateDirMode`).

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use durable_files::retry_on_eintr;
use rustix::{
    fs::{FallocateFlags, FlockOperation, fallocate, flock},
    io::{Errno, retry_on_intr},
};

use super::{Access, Disk, DiskFile, parent};

const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        let stats = rustix::fs::statvfs(dir).ok()?;
        // Some file systems do not report their size.
        (stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let is_dir = || retry_on_eintr(|| path.metadata()).is_ok_and(|metadata| metadata.is_dir());
        if is_dir() {
            return Ok(());
        }
        let parent_dir = parent(path);
        if !self.exists(&parent_dir)? {
            self.create_dir(&parent_dir)?;
        }
        match retry_on_eintr(|| DirBuilder::new().mode(DIR_MODE).create(path)) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && is_dir() => {}
            other => other?,
        }
        self.sync_dir(&parent_dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(path)?;
        Ok(Box::new(RealFile(file, AtomicBool::new(false))))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(access == Access::ReadWrite)
            .open(path)?;
        Ok(Box::new(RealFile(file, AtomicBool::new(false))))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        retry_on_eintr(|| fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        retry_on_eintr(|| fs::remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        retry_on_eintr(|| fs::remove_dir_all(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries: Vec<_> = retry_on_eintr(|| fs::read_dir(dir)?.collect())?;
        let names = entries.iter().map(|entry| entry.file_name().into_string());
        let mut names: Vec<_> = names.flatten().collect();
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        retry_on_eintr(|| path.try_exists())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        durable_files::sync_dir(dir)
    }
}

/// An open file, and whether this handle holds its lock.
#[derive(Debug)]
struct RealFile(File, AtomicBool);

/// Unlocks explicitly, because closing is not enough. A child process that another thread is spawning shares the open
/// file, and therefore its lock, until it calls `exec`. Reopening the log in that window would fail.
impl Drop for RealFile {
    fn drop(&mut self) {
        if *self.1.get_mut() {
            let _ = set_lock(&self.0, false);
        }
    }
}

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(retry_on_eintr(|| self.0.metadata())?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        retry_on_eintr(|| self.0.read_at(buf, offset))
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let current = self.size()?;
        if current >= size {
            return Ok(());
        }
        // XFS needs free space for the whole range, even for a part that is already allocated.
        let reserve = || fallocate(&self.0, FallocateFlags::empty(), current, size - current);
        match retry_on_intr(reserve) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => self.0.set_len(size),
            result => Ok(result?),
        }
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn identity(&self) -> io::Result<Option<(u64, u64)>> {
        let metadata = retry_on_eintr(|| self.0.metadata())?;
        Ok(Some((metadata.dev(), metadata.ino())))
    }

    fn try_lock(&self) -> io::Result<bool> {
        match set_lock(&self.0, true) {
            Ok(()) => {
                self.1.store(true, Relaxed);
                Ok(true)
            }
            Err(Errno::AGAIN | Errno::ACCESS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Takes or releases the same lock as etcd: an open file description lock, or `flock` where that is unsupported (etcd:
/// client/pkg/fileutil/lock_linux.go). The two kinds of lock are never combined, because on NFS they would conflict
/// with each other.
fn set_lock(file: &File, is_held: bool) -> Result<(), Errno> {
    use FlockOperation::{NonBlockingLockExclusive, Unlock};
    retry_on_intr(|| match set_ofd_lock(file, is_held) {
        Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => flock(
            file,
            if is_held {
                NonBlockingLockExclusive
            } else {
                Unlock
            },
        ),
        result => result,
    })
}

/// Takes or releases an open file description lock on the entire file. rustix has no wrapper for this.
#[cfg(target_os = "linux")]
fn set_ofd_lock(file: &File, is_held: bool) -> Result<(), Errno> {
    use nix::{
        fcntl::{FcntlArg, fcntl},
        libc,
    };

    let lock = libc::flock {
        l_type: if is_held {
            libc::F_WRLCK
        } else {
            libc::F_UNLCK
        } as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    let result = fcntl(file, FcntlArg::F_OFD_SETLK(&lock));
    result
        .map(drop)
        .map_err(|error| Errno::from_raw_os_error(error as i32))
}

#[cfg(not(target_os = "linux"))]
fn set_ofd_lock(_: &File, _: bool) -> Result<(), Errno> {
    Err(Errno::NOSYS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_file_releases_its_lock_even_if_a_child_process_inherited_it() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("0.wal");
        let file = RealFile(File::create(&path).expect("create"), AtomicBool::new(false));
        assert!(file.try_lock().expect("lock"));
        let _inherited = file.0.try_clone().expect("dup");
        drop(file);
        let reopened = RealDisk.open(&path, Access::ReadWrite).expect("open");
        assert!(reopened.try_lock().expect("lock"));
    }
}
