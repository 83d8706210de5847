//! File system helpers for temporary names, permissions and durable renames.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// Returns `path` with `suffix` appended to its file name.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Creates an empty file that only its owner may read, because databases contain password hashes. An existing file is
/// truncated.
pub fn create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)
}

/// Retries a system call that was interrupted by a signal (`EINTR`). On network file systems and FUSE this can happen
/// to any call, but the standard library only retries open, sync, truncate, `read_exact` and `write_all`.
pub fn retry_on_eintr<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

pub fn exists(path: &Path) -> io::Result<bool> {
    retry_on_eintr(|| path.try_exists())
}

pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry_on_eintr(|| fs::rename(from, to))
}

pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match retry_on_eintr(|| fs::remove_file(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Syncs the parent directory of `path` to make its directory entry durable. Syncing the file itself does not do that.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    match File::open(dir.unwrap_or(Path::new(".")))?.sync_all() {
        // Some file systems, such as SMB and shared folders of virtual machines, cannot sync a directory.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        result => result,
    }
}
