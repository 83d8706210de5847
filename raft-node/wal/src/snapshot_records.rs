//! Finds the snapshots that recovery may start from (etcd: server/storage/wal/wal.go, `ValidSnapshotEntries`).
//!
//! A crash can separate the record of a received snapshot from the hard state that commits it. The member then starts
//! without that snapshot, and deletes its database. If it later receives the entries instead, the record is
//! *abandoned*: the commit index passes it, but the snapshot can no longer be installed.

use std::path::Path;

use bytes::Bytes;

use super::{
    WalError, WalSnapshot,
    frame::RecordType,
    replay::{decode_entry, decode_snapshot, decode_state, locked_if_in_use, scan},
    segment,
};
use crate::disk::{Access, Disk};

/// Returns the committed snapshots that the log records, in order. A snapshot file that is not in this list must not be
/// used.
pub fn snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<WalSnapshot>, WalError> {
    let (records, first_index) = read(disk, dir, 0)?;
    Ok(records.into_usable(first_index))
}

/// Like [`snapshots`], but reads only the segments that a replay from `index` needs, and returns only the snapshots from
/// `index` on. If there is one, the newest is the same as in the complete list.
#[doc(hidden)]
pub fn snapshots_since(
    disk: &dyn Disk,
    dir: &Path,
    index: u64,
) -> Result<Vec<WalSnapshot>, WalError> {
    let (Records { all, commit, .. }, _) = read(disk, dir, index)?;
    // An abandoned record is a last resort, and an earlier segment may have a better one.
    let is_usable =
        |record: &Record| !record.is_abandoned && (index..=commit).contains(&record.snapshot.index);
    Ok(all
        .into_iter()
        .filter(is_usable)
        .map(|record| record.snapshot)
        .collect())
}

/// Reads the segments from the one that contains `index`. Also returns the first index of those segments.
fn read(disk: &dyn Disk, dir: &Path, index: u64) -> Result<(Records, u64), WalError> {
    let names = segment::list(disk, dir)?;
    // An interrupted purge may have left a gap. The segments before it are not needed.
    let after_gap = names
        .windows(2)
        .rposition(|pair| pair[0].seq.checked_add(1) != Some(pair[1].seq))
        .map_or(0, |gap| gap + 1);
    let containing_position = names.iter().rposition(|name| name.index <= index);
    let first = after_gap.max(containing_position.unwrap_or(0));
    let segments = segment::open(disk, dir, &names[first..], Access::Read)?;
    let mut records = Records::default();
    let result = scan(dir, &segments, &mut |kind, data| records.add(kind, data));
    result.map_err(|error| locked_if_in_use(disk, dir, error))?;
    Ok((records, names.get(first).map_or(0, |name| name.index)))
}

#[derive(Default)]
struct Records {
    all: Vec<Record>,
    /// The positions in `all` of the records that are neither committed nor abandoned yet.
    undecided: Vec<usize>,
    commit: u64,
}

struct Record {
    snapshot: WalSnapshot,
    is_abandoned: bool,
}

impl Records {
    fn add(&mut self, kind: RecordType, data: Bytes) -> Result<(), String> {
        match kind {
            RecordType::Snapshot => {
                self.undecided.push(self.all.len());
                self.all.push(Record {
                    snapshot: decode_snapshot(data)?,
                    is_abandoned: false,
                });
            }
            RecordType::State => self.commit = decode_state(data)?.commit,
            RecordType::Entry if !self.undecided.is_empty() => {
                let index = decode_entry(data)?.index;
                for position in &self.undecided {
                    let record = &mut self.all[*position];
                    record.is_abandoned = index <= record.snapshot.index;
                }
            }
            _ => {}
        }
        self.undecided.retain(|position| {
            let record = &self.all[*position];
            record.snapshot.index > self.commit && !record.is_abandoned
        });
        Ok(())
    }

    /// `first_index` is the lowest index that the segments can be replayed from.
    fn into_usable(mut self, first_index: u64) -> Vec<WalSnapshot> {
        self.all
            .retain(|record| record.snapshot.index <= self.commit);
        // etcd or an earlier release may have started from an abandoned record, and purged the segments before it.
        let is_alternative =
            |record: &Record| !record.is_abandoned && record.snapshot.index >= first_index;
        if self.all.iter().any(is_alternative) {
            self.all.retain(|record| !record.is_abandoned);
        }
        self.all.into_iter().map(|record| record.snapshot).collect()
    }
}
