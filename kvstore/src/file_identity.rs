//! Detects whether the database file has been deleted, moved or replaced while the store has it open.
//!
//! Invariant: when the store itself replaces the file, the file is not reported as gone.

use std::{
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use crate::files::{rename, retry_on_eintr};

/// The database path with its device and inode numbers, or `None` for a store without a file. The inode cannot be
/// reused while the store has the file open.
#[derive(Default)]
pub(crate) struct FileIdentity(Mutex<Option<(PathBuf, (u64, u64))>>);

impl FileIdentity {
    /// Records the file at `path` as the store's database.
    pub(crate) fn track(&self, path: &Path) -> io::Result<()> {
        *self.0.lock() = Some((path.into(), device_and_inode(path)?));
        Ok(())
    }

    /// Renames `source` to `path` and records it as the store's database.
    pub(crate) fn replace(&self, source: &Path, path: &Path) -> io::Result<()> {
        let mut tracked = self.0.lock();
        rename(source, path)?;
        *tracked = Some((path.into(), device_and_inode(path)?));
        Ok(())
    }

    /// Returns whether the path definitely no longer exists or refers to a different file.
    pub(crate) fn is_gone(&self) -> bool {
        let tracked = self.0.lock();
        tracked
            .as_ref()
            .is_some_and(|(path, expected)| match device_and_inode(path) {
                Ok(actual) => actual != *expected,
                Err(error) => {
                    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
                }
            })
    }
}

fn device_and_inode(path: &Path) -> io::Result<(u64, u64)> {
    retry_on_eintr(|| path.metadata()).map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn only_an_external_replacement_or_deletion_is_reported_as_gone() {
        let dir = tempfile::tempdir().unwrap();
        let [db, received, copy] = ["db", "received", "copy"].map(|name| dir.path().join(name));
        let _open_files = [&db, &received, &copy].map(|path| File::create(path).unwrap());
        let tracked = FileIdentity::default();
        assert!(!tracked.is_gone());
        tracked.track(&db).unwrap();
        tracked.replace(&received, &db).unwrap();
        assert!(!tracked.is_gone());
        fs::rename(&copy, &db).unwrap();
        assert!(tracked.is_gone());
        tracked.track(&db).unwrap();
        fs::remove_file(&db).unwrap();
        assert!(tracked.is_gone());
    }
}
