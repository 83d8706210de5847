//! Cleans up after an earlier process, once all checks of a start have passed.
//!
//! Invariant: a repair can be interrupted and repeated. etcd: server/storage/wal/repair.go.

use std::{io::ErrorKind, ops::Range, path::Path};

use super::{Repair, remains, segment::Segment};
use crate::disk::{Disk, DiskError, During, parent};

/// The end of the last segment as an earlier process has left it.
#[derive(Debug)]
pub(super) struct Unrepaired {
    /// The valid records from the last sync mark on.
    pub unsure: Range<u64>,
    /// The data behind them.
    pub remains: Range<u64>,
    pub torn: Option<Repair>,
}

impl Unrepaired {
    /// Prepares the log for appending and makes all of it durable. The earlier process may have ended before a sync, or
    /// left temporary files.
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
        if !self.remains.is_empty() {
            remains::set_aside(disk, last, self.remains)?;
        }
        // If an fdatasync has failed, these records may be clean in the page cache but missing on disk. Only a new
        // write makes the next sync store them.
        last.each_block(self.unsure, |block, at| {
            file.write_at(block, at).during("write", path)
        })?;
        file.sync_data().during("sync", path)?;
        sync_names(disk, dir)
    }
}

/// Makes the names in `dir` durable, and its own name.
fn sync_names(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    disk.sync_dir(dir).during("sync", dir)?;
    sync_above(disk, &parent(dir))
}

/// Makes the names in `dir` durable, and all names on the way to it. The user or a start that has failed may have created
/// them without a sync. A power loss would then take the whole log.
pub(super) fn sync_path(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    disk.sync_dir(dir).during("sync", dir)?;
    // The last ancestor of a relative path is the working directory.
    let dir = Path::new(".").join(dir);
    for above in dir.ancestors().skip(1) {
        if above != Path::new("") {
            sync_above(disk, above)?;
        }
    }
    Ok(())
}

fn sync_above(disk: &dyn Disk, above: &Path) -> Result<(), DiskError> {
    use ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    match disk.sync_dir(above) {
        // The directory above a mount point may be closed to this user. Then no member has created anything in it.
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => Ok(()),
        synced => synced.during("sync", above),
    }
}

/// Removes temporary files of an earlier process: our next segment, or `0.tmp` and `1.tmp` of Go etcd.
pub(super) fn remove_temporaries(disk: &dyn Disk, dir: &Path) -> Result<(), DiskError> {
    for name in disk.list(dir).during("list", dir)? {
        if name.ends_with(".tmp") {
            let path = dir.join(&name);
            disk.remove(&path).during("remove", path)?;
        }
    }
    Ok(())
}
