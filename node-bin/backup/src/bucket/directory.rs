//! A bucket backed by a directory.
//!
//! Invariant: directories are created only when writing `info`, and the root directory is never created. As a result,
//! nothing is written under an unmounted volume's mount point, and the sender notices when a history is deleted.

use std::{
    fs::{self, DirBuilder, DirEntry, File},
    io::{self, BufWriter, ErrorKind},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt},
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use kvstore::bolt::files::{exists, remove_if_exists, sync_parent};

use super::{Bucket, Content, MAX_OBJECTS, Sink, Visitor};
use crate::name::{HistoryId, Name};

/// A history's directories, outermost first.
const DIRECTORIES: [&str; 3] = ["", "base/", "log/"];

pub(super) struct DirBucket {
    root: PathBuf,
    /// Whether the root directory has ever been seen as a mount point. This is needed to detect an unmounted volume,
    /// which otherwise looks like an empty directory on the local disk.
    was_mounted: AtomicBool,
}

impl DirBucket {
    pub(super) fn new(path: &str) -> DirBucket {
        DirBucket {
            root: path.into(),
            was_mounted: AtomicBool::new(false),
        }
    }

    fn check_volume(&self) -> io::Result<()> {
        // Appending `.` makes this fail for a regular file, without requiring read permission.
        let device = fs::metadata(self.root.join("."))?.dev();
        let is_mounted =
            fs::metadata(self.root.join("..")).is_ok_and(|parent| parent.dev() != device);
        if self.was_mounted.fetch_or(is_mounted, Relaxed) && !is_mounted {
            Err(io::Error::other(
                "the backup directory's volume is no longer mounted",
            ))
        } else {
            Ok(())
        }
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.root.join(name.to_string())
    }

    /// The objects in one directory of a history.
    fn names(&self, history: HistoryId, subdir: &str) -> io::Result<Vec<Name>> {
        let dir = format!("{history}/{subdir}");
        let files = match fs::read_dir(self.path(&dir)) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(Vec::new());
            }
            files => files?,
        };
        let name = |file: DirEntry| Name::parse(&format!("{dir}{}", file.file_name().display()));
        let names = files.filter_map(|file| file.map(name).transpose());
        names.take(MAX_OBJECTS + 1).collect()
    }

    /// Lists one history, and returns whether to continue listing.
    fn list_history(&self, history: HistoryId, visit: Visitor<'_>) -> io::Result<bool> {
        let segment = |name| match name {
            Name::Segment(_, segment) => Some(segment),
            _ => None,
        };
        // If two segments are created while the directory is being read, only the later one may appear, which would
        // look like a gap. To avoid that, find the newest segment in a first pass, and ignore any newer ones in the
        // second.
        let newest = self
            .names(history, "log/")?
            .into_iter()
            .filter_map(segment)
            .max();
        for subdir in DIRECTORIES {
            let names = self.names(history, subdir)?.into_iter();
            for name in names.filter(|name| segment(*name) <= newest) {
                let bytes = match fs::metadata(self.path(name)) {
                    // `prune` has deleted it in the meantime.
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    file => file?.len(),
                };
                if !visit(name, bytes) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl Sink for DirBucket {
    fn create(&self, name: Name, content: Content<'_>) -> io::Result<bool> {
        let history = name.history();
        let mut is_new = false;
        if let Name::Info(_) = name {
            self.check_volume()?;
            for subdir in DIRECTORIES {
                let dir = self.path(format!("{history}/{subdir}"));
                match DirBuilder::new().mode(0o700).create(&dir) {
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                    result => is_new |= result.is_ok(),
                }
                sync_parent(&dir)?;
            }
        }
        let path = self.path(name);
        // Many network file systems cannot make a rename fail if the target exists. Checking first is enough, because
        // each history has a single writer.
        if !exists(&path)? {
            let mut builder = tempfile::Builder::new();
            let file = builder.suffix(".part").tempfile_in(self.path(history))?;
            let mut buffered = BufWriter::new(file);
            content(&mut buffered)?;
            let file = buffered.into_inner().map_err(|error| error.into_error())?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            is_new = true;
        }
        sync_parent(&path).map(|()| is_new)
    }
}

impl Bucket for DirBucket {
    fn list(&self, history: Option<HistoryId>, visit: Visitor<'_>) -> io::Result<()> {
        // An unavailable directory must not be listed as empty.
        self.check_volume()?;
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
        remove_if_exists(&self.path(name))?;
        if let Name::Info(history) = name {
            for subdir in DIRECTORIES.iter().rev() {
                // A directory that contains other files is kept.
                let _ = fs::remove_dir(self.path(format!("{history}/{subdir}")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::name::SegmentName;

    const HISTORY: HistoryId = HistoryId(1);

    #[test]
    fn nothing_is_written_to_a_mount_point_without_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("backup");
        let bucket = DirBucket::new(root.to_str().unwrap());
        // A mount point that needs no privileges. The test only reads its metadata.
        symlink("/dev", &root).unwrap();
        bucket.check_volume().unwrap();
        fs::remove_file(&root).unwrap();
        fs::create_dir(&root).unwrap();
        let error = bucket
            .create(Name::Info(HISTORY), &mut |_| Ok(()))
            .unwrap_err();
        assert!(error.to_string().contains("no longer mounted"), "{error}");
        assert_eq!(fs::read_dir(root).unwrap().count(), 0);
    }

    #[test]
    fn a_listing_omits_segments_created_after_it_started() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = DirBucket::new(dir.path().to_str().unwrap());
        let create = |name| drop(bucket.create(name, &mut |_| Ok(())));
        let segment = |index| {
            let name = SegmentName {
                first: index,
                last: index,
                revision: 1,
                time_ms: 1,
            };
            Name::Segment(HISTORY, name)
        };
        let before = [Name::Info(HISTORY), segment(1)];
        before.into_iter().for_each(create);
        let mut listed = Vec::new();
        let mut visit = |name, _| {
            create(segment(3));
            listed.push(name);
            true
        };
        bucket.list(Some(HISTORY), &mut visit).unwrap();
        assert_eq!(listed, before);
    }
}
