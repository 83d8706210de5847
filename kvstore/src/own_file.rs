//! Tells whether the path of the database still names the file that the store has open.
//!
//! Invariant: the store's own replacement of the file never counts as a loss.

use std::{
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use crate::files::{rename, uninterrupted};

/// The path with its device and inode; `None` for a store without a file. No other file gets the inode while the store
/// has this one open.
#[derive(Default)]
pub(crate) struct OwnFile(Mutex<Option<(PathBuf, (u64, u64))>>);

impl OwnFile {
    /// Takes the file at `path` for the store's own.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<()> {
        *self.0.lock() = Some((path.into(), identity(path)?));
        Ok(())
    }

    /// Renames another file to `path`, and takes it for the store's own.
    pub(crate) fn replace(&self, other: &Path, path: &Path) -> io::Result<()> {
        let mut own = self.0.lock();
        rename(other, path)?;
        *own = Some((path.into(), identity(path)?));
        Ok(())
    }

    /// Whether it is proved that the path names no file, or another one.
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
