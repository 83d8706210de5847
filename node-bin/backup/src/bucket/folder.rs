//! A bucket in a folder.
//!
//! Invariant: only `info` creates directories, and never the folder itself. So nothing is written where a volume is not
//! mounted any more, or into a history that was deleted.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, BufWriter, ErrorKind},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt},
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use kvstore::bolt::files::{exists, remove_if_there, sync_parent};

use super::{Bucket, Content, Sink, Visitor};
use crate::{
    error::BackupError,
    name::{HistoryId, Name},
};

/// The directories of a history, the outer one first.
const DIRECTORIES: [&str; 3] = ["", "base/", "log/"];

pub(super) struct Folder {
    root: PathBuf,
    /// Whether the folder has been seen as a mount point. Without its volume, it would be an empty one on the local disk.
    was_mounted: AtomicBool,
}

impl Folder {
    pub(super) fn new(path: &str) -> Folder {
        Folder {
            root: path.into(),
            was_mounted: AtomicBool::new(false),
        }
    }

    fn check_volume(&self) -> io::Result<()> {
        // With the dot, this fails for a file, and needs no right to list.
        let own = fs::metadata(self.root.join("."))?.dev();
        let is_mounted = fs::metadata(self.root.join("..")).is_ok_and(|above| above.dev() != own);
        match self.was_mounted.fetch_or(is_mounted, Relaxed) && !is_mounted {
            true => Err(io::Error::new(
                ErrorKind::NotFound,
                "its volume is no longer mounted",
            )),
            false => Ok(()),
        }
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.root.join(name.to_string())
    }

    /// Returns whether the listing goes on.
    fn list_history(&self, history: HistoryId, visit: Visitor<'_>) -> io::Result<bool> {
        for inner in DIRECTORIES {
            let dir = format!("{history}/{inner}");
            let files = match fs::read_dir(self.path(&dir)) {
                Err(error)
                    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
                {
                    continue;
                }
                files => files?,
            };
            for file in files {
                let file = file?;
                if let Some(name) = Name::parse(&format!("{dir}{}", file.file_name().display()))
                    && !visit(name, fs::metadata(file.path())?.len())
                {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl Sink for Folder {
    fn check(&self) -> Result<(), BackupError> {
        let path = self.root.clone();
        self.check_volume()
            .map_err(|source| BackupError::Folder { path, source })
    }

    fn create(&self, name: Name, content: Content<'_>) -> io::Result<()> {
        let history = name.history();
        if let Name::Info(_) = name {
            self.check_volume()?;
            for inner in DIRECTORIES {
                let dir = self.path(format!("{history}/{inner}"));
                match DirBuilder::new().mode(0o700).create(&dir) {
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                    _ => sync_parent(&dir)?,
                }
            }
        }
        let mut unfinished = tempfile::Builder::new();
        let file = unfinished.suffix(".part").tempfile_in(self.path(history))?;
        let mut buffered = BufWriter::new(file);
        content(&mut buffered)?;
        let file = buffered.into_inner().map_err(|error| error.into_error())?;
        file.as_file().sync_all()?;
        let path = self.path(name);
        // Many network file systems have no exclusive rename. None is needed: a history has one writer.
        if !exists(&path)? {
            file.persist(&path)?;
        }
        sync_parent(&path)
    }
}

impl Bucket for Folder {
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()> {
        if let Some(history) = history {
            return self.list_history(history, visit).map(drop);
        }
        for dir in fs::read_dir(&self.root)? {
            if let Ok(history) = dir?.file_name().to_string_lossy().parse()
                && !self.list_history(history, visit)?
            {
                break;
            }
        }
        Ok(())
    }

    fn read(&self, name: Name, range: Range<u64>) -> io::Result<Bytes> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        File::open(self.path(name))?.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    }

    fn delete(&self, name: Name) -> io::Result<()> {
        remove_if_there(&self.path(name))?;
        if let Name::Info(history) = name {
            for inner in DIRECTORIES.iter().rev() {
                // A directory with other files stays.
                let _ = fs::remove_dir(self.path(format!("{history}/{inner}")));
            }
        }
        Ok(())
    }
}
