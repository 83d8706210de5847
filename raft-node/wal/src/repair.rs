//! WAL repair: cleans up after the previous process, once all startup checks have passed.
//!
//! Invariant: an interrupted repair can safely be run again. etcd: server/storage/wal/repair.go.

use std::{io::ErrorKind, ops::Range, path::Path};

use super::{Repair, segment::Segment, torn_tail};
use crate::disk::{Disk, DiskContext, DiskError, parent};

/// The tail of the last segment, as the previous process left it.
#[derive(Debug)]
pub(super) struct Unrepaired {
    /// The valid records since the last sync mark, which may not be durable.
    pub maybe_unsynced: Range<u64>,
    /// Any data after the valid records.
    pub trailing: Range<u64>,
    pub torn: Option<Repair>,
}

impl Unrepaired {
    /// Prepares the log for appending and makes all of it durable. The previous process may have exited before a sync
    /// or left temporary files.
    pub(crate) fn repair(
        self,
        disk: &dyn Disk,
        dir: &Path,
        last: &Segment,
    ) -> Result<(), DiskError> {
        let Segment { path, file, .. } = last;
        if let Some(Repair { offset, reason, .. }) = self.torn {
            tracing::warn!(path = %path.display(), offset, reason, "repairing a torn WAL");
        }
        remove_temporaries(disk, dir)?;
        if !self.trailing.is_empty() {
            torn_tail::move_to_broken_file(disk, last, self.trailing)?;
        }
        // After a failed fdatasync, these records may be clean in the page cache but missing on disk. Rewriting them is
        // the only way to make the next sync persist them.
        last.for_each_block(self.maybe_unsynced, |block, offset| {
            file.write_at(block, offset).context("write", path)
        })?;
        file.sync_data().context("sync", path)?;
        sync_dir_and_parent(disk, dir)
    }
}

/// Syncs `dir` and its parent, which makes both its entries and the directory itself durable.
fn sync_dir_and_parent(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    disk.sync_dir(dir).context("sync", dir)?;
    sync_ancestor(disk, &parent(dir))
}

/// Syncs `dir` and all of its ancestors. The user or a failed startup may have created them without a sync, in which
/// case a power loss could take the entire log with it.
pub(super) fn sync_path(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    disk.sync_dir(dir).context("sync", dir)?;
    // The last ancestor of a relative path is the working directory.
    let dir = Path::new(".").join(dir);
    for ancestor in dir.ancestors().skip(1) {
        if ancestor != Path::new("") {
            sync_ancestor(disk, ancestor)?;
        }
    }
    Ok(())
}

fn sync_ancestor(disk: &dyn Disk, ancestor: &Path) -> Result<(), DiskError> {
    use ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    match disk.sync_dir(ancestor) {
        // The directory above a mount point may be inaccessible to this user. If so, the member cannot have created
        // anything in it.
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => Ok(()),
        result => result.context("sync", ancestor),
    }
}

/// Removes temporary files left by the previous process: a preallocated segment, or etcd's `0.tmp` and `1.tmp`.
pub(super) fn remove_temporaries(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    for name in disk.list(dir).context("list", dir)? {
        if name.ends_with(".tmp") {
            let path = dir.join(&name);
            disk.remove(&path).context("remove", path)?;
        }
    }
    Ok(())
}
