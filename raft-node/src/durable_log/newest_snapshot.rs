//! Finds the snapshot that recovery starts from.
//!
//! Invariant: if a `.snap` file leads to a usable snapshot, no earlier WAL segment is read. Such segments are only
//! retained for followers, so corruption in them must not prevent startup.

use bytes::Bytes;
use transport_core::raftpb::{Snapshot, SnapshotMetadata};

use super::{DurableLogError, DurableLogOptions};
use crate::wal::{self, WalSnapshot};

/// Returns the newest snapshot that the WAL records, and the names of the invalid `.snap` files. Unless `allow_missing_file` is
/// set, the snapshot must have an intact file.
pub(super) fn find(
    options: &DurableLogOptions,
    allow_missing_file: bool,
) -> Result<(Option<Snapshot>, Vec<String>), DurableLogError> {
    let snapshotter = options.snapshotter();
    let find_newest = |recorded: &[WalSnapshot]| {
        let (from_file, broken) = snapshotter.find_newest(recorded)?;
        let newer = newest_record(recorded, &from_file).filter(|_| allow_missing_file);
        Ok::<_, DurableLogError>((newer.or(from_file), broken))
    };
    // The newest file is not recorded if the last process crashed just after writing it.
    for index in snapshotter.indexes()? {
        let recorded = wal::snapshots_since(&*options.disk, &options.wal_dir, index)?;
        if !recorded.is_empty()
            && let found @ (Some(_), _) = find_newest(&recorded)?
        {
            return Ok(found);
        }
    }
    find_newest(&wal::snapshots(&*options.disk, &options.wal_dir)?)
}

/// Returns the newest snapshot recorded in the WAL, without data, if it is newer than the snapshot `from_file` that was
/// read from a file. Records written by etcd 3.4 are skipped, because they do not include the configuration and are
/// unusable without their `.snap` file.
fn newest_record(recorded: &[WalSnapshot], from_file: &Option<Snapshot>) -> Option<Snapshot> {
    let file_index = from_file.as_ref().map_or(0, Snapshot::index);
    let is_usable =
        |record: &&WalSnapshot| record.index > file_index && record.conf_state.is_some();
    let newest = recorded.iter().filter(is_usable).max_by_key(|r| r.index)?;
    Some(Snapshot {
        data: Bytes::new(),
        metadata: Some(SnapshotMetadata {
            conf_state: newest.conf_state.clone(),
            index: newest.index,
            term: newest.term,
        }),
    })
}
