//! Finds the snapshot that recovery starts from.
//!
//! Invariant: if a `.snap` file leads to a usable snapshot, no earlier WAL segment is read. Such segments are only
//! retained for followers, so damage in them must not prevent a start.

use bytes::Bytes;
use transport_core::raftpb::{Snapshot, SnapshotMetadata};

use super::{DurableLogError, DurableLogOptions};
use crate::wal::{self, WalSnapshot};

/// Returns the newest snapshot that the WAL records, and the names of the invalid `.snap` files. Unless `any_record` is
/// set, the snapshot must have an intact file.
pub(super) fn find(
    options: &DurableLogOptions,
    any_record: bool,
) -> Result<(Option<Snapshot>, Vec<String>), DurableLogError> {
    let snapshotter = options.snapshotter();
    let newest_of = |recorded: &[WalSnapshot]| {
        let (of_file, broken) = snapshotter.find_newest(recorded)?;
        let newer = newest_record(recorded, &of_file).filter(|_| any_record);
        Ok::<_, DurableLogError>((newer.or(of_file), broken))
    };
    // The newest file is not recorded if the last process crashed just after writing it.
    for index in snapshotter.indexes()? {
        let recorded = wal::snapshots_since(&*options.disk, &options.wal_dir, index)?;
        if !recorded.is_empty()
            && let found @ (Some(_), _) = newest_of(&recorded)?
        {
            return Ok(found);
        }
    }
    newest_of(&wal::snapshots(&*options.disk, &options.wal_dir)?)
}

/// Returns the newest snapshot recorded in the WAL, without data, if it is newer than the snapshot `of_file` that was
/// read from a file. Records written by etcd 3.4 are skipped, because they do not include the configuration and are
/// unusable without their `.snap` file.
fn newest_record(recorded: &[WalSnapshot], of_file: &Option<Snapshot>) -> Option<Snapshot> {
    let after = of_file.as_ref().map_or(0, Snapshot::index);
    let usable = |record: &&WalSnapshot| record.index > after && record.conf_state.is_some();
    let newest = recorded.iter().filter(usable).max_by_key(|r| r.index)?;
    Some(Snapshot {
        data: Bytes::new(),
        metadata: Some(SnapshotMetadata {
            conf_state: newest.conf_state.clone(),
            index: newest.index,
            term: newest.term,
        }),
    })
}
