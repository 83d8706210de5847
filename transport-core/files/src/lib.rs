//! File system helpers for temporary names, permissions and durable renames.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

use std::{
    fs::{self, File, OpenOptions},
    io,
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
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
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

/// Returns whether `path` exists.
pub fn exists(path: &Path) -> io::Result<bool> {
    retry_on_eintr(|| path.try_exists())
}

/// Renames a file or directory. [`sync_parent`] makes that durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry_on_eintr(|| fs::rename(from, to))
}

/// Removes a file, unless it is already gone.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match retry_on_eintr(|| fs::remove_file(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Syncs the parent directory of `path` to make its directory entry durable. Syncing the file itself does not do that.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync_dir(dir.unwrap_or(Path::new(".")))
}

/// Makes the entries of a directory durable. Does nothing on Windows, which cannot open a directory.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, Unsupported};
    if cfg!(windows) {
        return Ok(());
    }
    match File::open(dir)?.sync_all() {
        // Some file systems, such as SMB and shared folders of virtual machines, cannot sync a directory.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        result => result,
    }
}
