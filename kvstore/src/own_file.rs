//! Detects whether the database file has been deleted, moved or replaced while the store has it open.
//!
//! Invariant: when the store itself replaces the file, the file is not reported as gone.

use std::{
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use crate::files::{rename, uninterrupted};

/// The database path with its device and inode numbers, or `None` for a store without a file. The inode cannot be
/// reused while the store has the file open.
#[derive(Default)]
pub(crate) struct OwnFile(Mutex<Option<(PathBuf, (u64, u64))>>);

impl OwnFile {
    /// Records the file at `path` as the store's database.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<()> {
        *self.0.lock() = Some((path.into(), identity(path)?));
        Ok(())
    }

    /// Renames `other` to `path` and records it as the store's database.
    pub(crate) fn replace(&self, other: &Path, path: &Path) -> io::Result<()> {
        let mut own = self.0.lock();
        rename(other, path)?;
        *own = Some((path.into(), identity(path)?));
        Ok(())
    }

    /// Returns whether the path definitely no longer exists or refers to a different file.
    pub(crate) fn is_gone(&self) -> bool {
        let own = self.0.lock();
        own.as_ref()
            .is_some_and(|(path, own)| match identity(path) {
                Ok(named) => named != *own,
                Err(error) => {
                    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
                }
            })
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    uninterrupted(|| path.metadata()).map(|file| (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn only_a_replacement_by_somebody_else_is_a_loss() {
        let dir = tempfile::tempdir().unwrap();
        let [db, received, copy] = ["db", "received", "copy"].map(|name| dir.path().join(name));
        let _open = [&db, &received, &copy].map(|path| File::create(path).unwrap());
        let own = OwnFile::default();
        assert!(!own.is_gone());
        own.adopt(&db).unwrap();
        own.replace(&received, &db).unwrap();
        assert!(!own.is_gone());
        fs::rename(&copy, &db).unwrap();
        assert!(own.is_gone());
        own.adopt(&db).unwrap();
        fs::remove_file(&db).unwrap();
        assert!(own.is_gone());
    }
}
