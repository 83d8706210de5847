//! Marker files, which record a verdict on a member ID across restarts. No other module names, writes or reads them.
//!
//! Without a marker, a wiped member would bootstrap a second cluster (split brain) on every start, and the real cluster
//! might not reach it in time to stop it. All functions in this module block.
//!
//! Invariant: a marker applies to one member ID, so it does not block a member that was re-added under a new ID.

use std::{
    io,
    path::{Path, PathBuf},
};

use raft_node::{
    MemberId,
    disk::{Access, Disk},
};

/// Maximum number of bytes read from a marker.
const MAX_TEXT_BYTES: usize = 4096;

/// What a marker says about its member.
#[derive(Clone, Copy, PartialEq)]
pub enum MarkerKind {
    /// Its data is inconsistent with the cluster's.
    Lost,
    /// Its cluster was replaced by a recovery.
    Replaced,
    /// The member that owns the directory has removed it without a quorum.
    Dropped,
    /// It was restored from a snapshot, and a majority has yet to confirm its data.
    Unconfirmed,
}

/// A marker file, which may or may not exist.
pub struct Marker<'d> {
    disk: &'d dyn Disk,
    dir: PathBuf,
    path: PathBuf,
}

impl<'d> Marker<'d> {
    /// Returns the marker for member `id` in `dir`.
    pub fn new(disk: &'d dyn Disk, dir: &Path, id: MemberId, kind: MarkerKind) -> Self {
        let extension = match kind {
            MarkerKind::Lost => "lost",
            MarkerKind::Replaced => "replaced",
            MarkerKind::Dropped => "dropped",
            MarkerKind::Unconfirmed => "unconfirmed",
        };
        Marker {
            disk,
            dir: dir.into(),
            path: dir.join(format!("{id}.{extension}")),
        }
    }

    /// Returns the path, for messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the marker durably. The text may be missing after a crash or on a full disk.
    pub fn write(&self, text: &str) -> io::Result<()> {
        let file = self.disk.create(&self.path)?;
        // Sync the directory even if the write fails. The verdict is the file's existence, and an empty file may still
        // fit on a full disk.
        let write_result = file
            .write_at(text.as_bytes(), 0)
            .and_then(|()| file.sync_data());
        self.disk.sync_dir(&self.dir).and(write_result)
    }

    /// Returns whether the marker exists.
    pub fn exists(&self) -> io::Result<bool> {
        self.disk.exists(&self.path)
    }

    /// Returns the marker's text if the marker exists. Unreadable text is returned as an empty string.
    pub fn read(&self) -> io::Result<Option<String>> {
        let file = match self.disk.open(&self.path, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut text = [0; MAX_TEXT_BYTES];
        let length = file.read_at(&mut text, 0).unwrap_or(0);
        Ok(Some(String::from_utf8_lossy(&text[..length]).into()))
    }

    /// Removes the marker. The caller syncs the directory.
    pub fn remove(&self) -> io::Result<()> {
        self.disk.remove(&self.path)
    }

    /// Returns the texts of the [`siblings`](Self::siblings) that can be read.
    pub fn read_siblings(&self) -> Vec<String> {
        let sibling = |path| Marker {
            disk: self.disk,
            dir: self.dir.clone(),
            path,
        };
        let texts = self.siblings().into_iter().map(|path| sibling(path).read());
        texts.flatten().flatten().collect()
    }

    /// Returns the paths of the other members' markers of the same kind.
    pub fn siblings(&self) -> Vec<PathBuf> {
        let names = self.disk.list(&self.dir).unwrap_or_default();
        let paths = names.iter().map(|name| self.dir.join(name));
        paths
            .filter(|other| *other != self.path && other.extension() == self.path.extension())
            .collect()
    }
}
