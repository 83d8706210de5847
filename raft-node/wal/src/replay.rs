//! WAL replay: [`scan`] verifies the CRC chain across all segments, and [`LogView`] rebuilds the log from the records.
//!
//! This module never writes. Invariant: either all records are valid, or the error gives the file and offset. etcd:
//! server/storage/wal/wal.go, `ReadAll`, `ValidSnapshotEntries`, `Verify`.

use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{self, Entry, EntryType, HardState},
};

use super::{
    Metadata, Repair, WalError, WalSnapshot,
    frame::RecordType,
    segment::{self, Segment, SegmentReader, Step},
    sync_mark::{Mark, SyncMarks},
    torn_tail,
};
use crate::disk::{Access, Disk};

/// Payloads below this size are copied, because a slice keeps the entire read buffer alive. A larger payload is not
/// copied, and keeps a buffer of at most 64 times its own size alive.
const COPY_BELOW_BYTES: usize = 16 << 10;

/// Returns whether the directory contains a log.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    Ok(!segment::list(disk, dir)?.is_empty())
}

/// Turns a corruption error into [`WalError::Locked`] if another process has the log open. A log can appear to have a
/// hole if it is read while another process appends to it.
pub(crate) fn locked_if_in_use(disk: &dyn Disk, dir: &Path, error: WalError) -> WalError {
    let lock = || {
        let names = segment::list(disk, dir)?;
        let last = &names[names.len().saturating_sub(1)..];
        let last = segment::open(disk, dir, last, Access::ReadWrite)?;
        last.iter().try_for_each(Segment::lock)
    };
    match matches!(error, WalError::Corrupt { .. }).then(lock) {
        Some(Err(locked @ WalError::Locked { .. })) => locked,
        _ => error,
    }
}

/// Verifies the log from `start`, or from the beginning if `None`, without modifying it. Returns the last hard state.
pub fn verify(
    disk: &dyn Disk,
    dir: &Path,
    start: Option<WalSnapshot>,
) -> Result<HardState, WalError> {
    Ok(read(disk, dir, start)?.hard_state)
}

/// Like [`verify`], but returns the entries after `start`.
pub fn entries(
    disk: &dyn Disk,
    dir: &Path,
    start: Option<WalSnapshot>,
) -> Result<Vec<Entry>, WalError> {
    Ok(read(disk, dir, start)?.entries)
}

fn read(disk: &dyn Disk, dir: &Path, start: Option<WalSnapshot>) -> Result<LogView, WalError> {
    let start = start.unwrap_or_default();
    let names = segment::list(disk, dir)?;
    let first = segment::select(&names, dir, start.index)?;
    let segments = segment::open(disk, dir, &names[first..], Access::Read)?;
    let mut log = LogView::new(start);
    let result = scan(dir, &segments, &mut |kind, data| {
        log.apply_record(kind, data)
    });
    result.map_err(|error| locked_if_in_use(disk, dir, error))?;
    log.check()?;
    Ok(log)
}

/// The state at the end of the last segment.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) crc: u32,
    pub(crate) marks: SyncMarks,
    /// Offset of the last sync mark, or 0 if there is none.
    pub(crate) synced_offset: u64,
    /// End of the valid records.
    pub(crate) offset: u64,
    /// End of any data after the valid records.
    pub(crate) end: u64,
    pub(crate) torn: Option<Repair>,
    pub(crate) metadata: Metadata,
    /// The raw metadata record, which must be identical in all segments.
    pub(crate) raw_metadata: Bytes,
}

type Visit<'v> = dyn FnMut(RecordType, Bytes) -> Result<(), String> + 'v;

/// Passes every entry, state and snapshot record to `visit`. An error from `visit` means that the log is corrupt.
pub(crate) fn scan(
    dir: &Path,
    segments: &[Segment],
    visit: &mut Visit<'_>,
) -> Result<Tail, WalError> {
    let mut tail = None;
    for (i, segment) in segments.iter().enumerate() {
        let is_last = i + 1 == segments.len();
        tail = Some(scan_segment(segment, is_last, tail, visit)?);
    }
    tail.ok_or_else(|| WalError::SegmentNotFound {
        dir: dir.to_path_buf(),
        index: 0,
    })
}

fn scan_segment(
    segment: &Segment,
    is_last: bool,
    previous: Option<Tail>,
    visit: &mut Visit<'_>,
) -> Result<Tail, WalError> {
    let (is_chained, crc, mut metadata) = match previous {
        Some(tail) => (true, tail.crc, Some((tail.metadata, tail.raw_metadata))),
        None => (false, 0, None),
    };
    let mut reader = SegmentReader::new(segment, is_last, crc)?;
    let mut record_index = 0u64;
    let mut synced_offset = 0;
    loop {
        let record = match reader.next()? {
            Step::End { offset, torn } => {
                // The header is synced before a segment gets its final name, so this cannot be a torn write.
                let Some((metadata, raw_metadata)) = metadata.filter(|_| record_index >= 2) else {
                    return Err(reader.corrupt(offset, "the segment has no header"));
                };
                // For earlier segments, the CRC in the next segment's header shows whether they are complete.
                let end = if is_last {
                    torn_tail::find_data_end(segment, reader.marks, offset)?
                } else {
                    offset
                };
                let torn =
                    torn.or((end > offset).then_some("a record is zeroed or was never written"));
                let torn = torn.map(|reason| Repair {
                    file: segment.path.clone(),
                    offset,
                    reason,
                });
                return Ok(Tail {
                    crc: reader.crc,
                    marks: reader.marks,
                    synced_offset,
                    offset,
                    end,
                    torn,
                    metadata,
                    raw_metadata,
                });
            }
            Step::Record(record) => record,
        };
        let crc = record.crc;
        let data = record.data;
        let result = match (record_index, record.kind) {
            (0, RecordType::Crc) if !is_chained => {
                reader.crc = crc;
                Ok(())
            }
            (_, RecordType::Crc) if crc == reader.crc => {
                if record.mark != Some(Mark::Write) {
                    synced_offset = record.offset;
                }
                Ok(())
            }
            (0, RecordType::Crc) => Err("the crc does not match the preceding segment".into()),
            (_, RecordType::Crc) => Err("crc mismatch".into()),
            (0, _) | (1, RecordType::Entry | RecordType::State | RecordType::Snapshot) => {
                Err("the segment has no header".into())
            }
            (_, RecordType::Metadata) => match &metadata {
                Some((_, known_raw)) if *known_raw == data => Ok(()),
                Some(_) => Err("conflicting metadata".into()),
                None => decode_metadata(&data).map(|decoded| {
                    metadata = Some((decoded, Bytes::copy_from_slice(&data)));
                }),
            },
            // The CRC does not cover the record type, so a single flipped bit can turn a sync mark into an empty
            // snapshot record.
            (3.., RecordType::Snapshot) if data.is_empty() => {
                Err("a snapshot record is empty".into())
            }
            (_, kind) => visit(kind, data),
        };
        result.map_err(|reason: String| reader.corrupt(record.offset, reason))?;
        record_index += 1;
    }
}

/// Returns whether `next` is a valid successor to the hard state `state`.
pub(crate) fn follows(state: &HardState, next: &HardState) -> bool {
    next.term >= state.term && next.commit >= state.commit
}

#[derive(Clone, PartialEq, prost::Message)]
struct MetadataRecord {
    #[prost(uint64, tag = "1")]
    node_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

pub(crate) fn decode_metadata(raw: &[u8]) -> Result<Metadata, String> {
    let record =
        MetadataRecord::decode(raw).map_err(|e| format!("invalid metadata record: {e}"))?;
    Ok(Metadata {
        node_id: MemberId(record.node_id),
        cluster_id: ClusterId(record.cluster_id),
    })
}

pub(crate) fn decode_state(data: Bytes) -> Result<HardState, String> {
    raftpb::decode_hard_state(data).map_err(|e| format!("invalid hard state record: {e}"))
}

pub(crate) fn decode_snapshot(data: Bytes) -> Result<WalSnapshot, String> {
    WalSnapshot::decode(data).map_err(|e| format!("invalid snapshot record: {e}"))
}

pub(crate) fn decode_entry(data: Bytes) -> Result<Entry, String> {
    raftpb::decode_entry(data).map_err(|e| format!("invalid entry record: {e}"))
}

/// Rebuilds the log that follows a start snapshot from WAL records.
pub(crate) struct LogView {
    start: WalSnapshot,
    found_start: bool,
    /// The term of a snapshot record that has the start snapshot's index but a different term.
    mismatch: Option<u64>,
    /// Term of the latest entry seen at the start snapshot's index.
    term_at_start: Option<u64>,
    /// A later snapshot that the entries continue from. Set only if entries are missing between the start snapshot and
    /// that one.
    snapshot_after_gap: Option<WalSnapshot>,
    pub(crate) hard_state: HardState,
    pub(crate) entries: Vec<Entry>,
    pub(crate) snapshots: Vec<WalSnapshot>,
}

impl LogView {
    pub(crate) fn new(start: WalSnapshot) -> Self {
        LogView {
            start,
            found_start: false,
            mismatch: None,
            term_at_start: None,
            snapshot_after_gap: None,
            hard_state: HardState::default(),
            entries: Vec::new(),
            snapshots: Vec::new(),
        }
    }

    pub(crate) fn apply_record(&mut self, kind: RecordType, data: Bytes) -> Result<(), String> {
        match kind {
            RecordType::Entry => self.apply_entry(decode_entry(data)?),
            RecordType::State => self.apply_state(decode_state(data)?),
            RecordType::Snapshot => {
                self.apply_snapshot(decode_snapshot(data)?);
                Ok(())
            }
            RecordType::Metadata | RecordType::Crc => Ok(()),
        }
    }

    /// Applies a hard state record. The CRC does not cover the record type, so corruption can turn an entry into a hard
    /// state or vice versa. This is detected because the decoded record then has values that raft cannot produce.
    fn apply_state(&mut self, state: HardState) -> Result<(), String> {
        if !follows(&self.hard_state, &state) {
            return Err(
                "a hard state has a lower term or commit index than the previous one".into(),
            );
        }
        self.hard_state = state;
        Ok(())
    }

    /// Applies an entry record. The entry replaces all entries from its index on, even if that index precedes the start
    /// snapshot.
    fn apply_entry(&mut self, mut entry: Entry) -> Result<(), String> {
        if entry.term == 0 || EntryType::try_from(entry.entry_type).is_err() {
            return Err(format!("entry {} is not a valid Raft entry", entry.index));
        }
        if entry.index <= self.start.index {
            self.entries.clear();
            self.term_at_start = (entry.index == self.start.index).then_some(entry.term);
            return Ok(());
        }
        if self.snapshot_after_gap.is_some() {
            return Ok(());
        }
        let position = entry.index - self.start.index - 1;
        if position > self.entries.len() as u64 {
            let precedes_entry = |snapshot: &&WalSnapshot| snapshot.index == entry.index - 1;
            self.snapshot_after_gap = self.snapshots.iter().rfind(precedes_entry).cloned();
            if self.snapshot_after_gap.is_some() {
                return Ok(());
            }
            return Err(format!(
                "entry {} does not follow entry {}",
                entry.index,
                self.start.index + self.entries.len() as u64
            ));
        }
        if position < self.entries.len() as u64 && entry.index <= self.hard_state.commit {
            return Err(format!(
                "committed entry {} is overwritten by a later record",
                entry.index
            ));
        }
        // `position` is at most the length, so it fits.
        self.entries.truncate(position as usize);
        if self
            .entries
            .last()
            .is_some_and(|last| last.term > entry.term)
        {
            return Err(format!(
                "entry {} has a lower term than the previous entry",
                entry.index
            ));
        }
        if entry.data.len() < COPY_BELOW_BYTES {
            entry.data = Bytes::copy_from_slice(&entry.data);
        }
        self.entries.push(entry);
        Ok(())
    }

    fn apply_snapshot(&mut self, snapshot: WalSnapshot) {
        if snapshot.index == self.start.index {
            if snapshot.term != self.start.term {
                self.mismatch = Some(snapshot.term);
            } else {
                self.found_start = true;
                // A snapshot from the leader replaces a conflicting log, so that log's later entries must be discarded.
                // Upstream etcd, by contrast, returns those entries.
                if self.term_at_start.is_some_and(|term| term != snapshot.term) {
                    self.entries.clear();
                }
                self.term_at_start = Some(snapshot.term);
            }
        }
        self.snapshots.push(snapshot);
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.start.index + self.entries.len() as u64
    }

    /// Checks that the log is usable from its start snapshot. Call this after the last record.
    pub(crate) fn check(&self) -> Result<(), WalError> {
        let index = self.start.index;
        let term = self.start.term;
        match (self.mismatch, self.replaced_by()) {
            (Some(found), _) => Err(WalError::SnapshotMismatch { index, term, found }),
            _ if !self.found_start => Err(WalError::SnapshotNotFound { index, term }),
            (None, Some(snapshot)) => Err(WalError::Replaced {
                start: index,
                index: snapshot.index,
                term: snapshot.term,
            }),
            (None, None) => Ok(()),
        }
    }

    /// Returns the newest committed snapshot that follows the start snapshot and conflicts with the replayed entries.
    /// The leader sent such a snapshot to replace this member's log, so the entries before it are not part of the
    /// cluster's history.
    fn replaced_by(&self) -> Option<&WalSnapshot> {
        let term_at = |index: u64| {
            let position = index.checked_sub(self.start.index + 1)?;
            self.entries.get(position as usize).map(|entry| entry.term)
        };
        let contradicts = |snapshot: &&WalSnapshot| {
            (self.start.index + 1..=self.hard_state.commit).contains(&snapshot.index)
                && term_at(snapshot.index) != Some(snapshot.term)
        };
        let newest = self.snapshots.iter().rev().find(contradicts);
        self.snapshot_after_gap.as_ref().or(newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(term: u64, commit: u64) -> (RecordType, Vec<u8>) {
        let vote = 1;
        let state = HardState { term, vote, commit };
        (RecordType::State, state.encode_to_vec())
    }

    fn entry(entry_type: i32, term: u64, index: u64) -> (RecordType, Vec<u8>) {
        let entry = Entry {
            entry_type,
            term,
            index,
            data: Bytes::new(),
        };
        (RecordType::Entry, entry.encode_to_vec())
    }

    fn snapshot(index: u64, term: u64) -> (RecordType, Vec<u8>) {
        let snapshot = WalSnapshot {
            index,
            term,
            conf_state: None,
        };
        (RecordType::Snapshot, snapshot.encode_to_vec())
    }

    fn view(start: u64, records: Vec<(RecordType, Vec<u8>)>) -> Result<Vec<(u64, u64)>, String> {
        let mut log = LogView::new(WalSnapshot {
            index: start,
            term: 2,
            conf_state: None,
        });
        for (kind, data) in records {
            log.apply_record(kind, data.into())?;
        }
        Ok(log.entries.iter().map(|e| (e.term, e.index)).collect())
    }

    #[test]
    fn records_that_raft_cannot_have_written_are_rejected() {
        let log = || vec![entry(0, 1, 1), entry(0, 2, 2), state(2, 2)];
        let rejection_reason = |record| {
            let mut records = log();
            records.push(record);
            view(0, records).expect_err("impossible")
        };
        assert_eq!(view(0, log()), Ok(vec![(1, 1), (2, 2)]));
        assert_eq!(
            rejection_reason(entry(0, 2, 4)),
            "entry 4 does not follow entry 2"
        );
        assert_eq!(
            rejection_reason(entry(0, 0, 3)),
            "entry 3 is not a valid Raft entry"
        );
        assert_eq!(
            rejection_reason(entry(3, 2, 3)),
            "entry 3 is not a valid Raft entry"
        );
        assert_eq!(
            rejection_reason(entry(0, 1, 3)),
            "entry 3 has a lower term than the previous entry"
        );
        assert_eq!(
            rejection_reason(entry(0, 3, 2)),
            "committed entry 2 is overwritten by a later record"
        );
        assert_eq!(
            rejection_reason(state(1, 2)),
            "a hard state has a lower term or commit index than the previous one"
        );
        assert_eq!(
            rejection_reason(state(2, 1)),
            "a hard state has a lower term or commit index than the previous one"
        );
        let message = rejection_reason((RecordType::Entry, vec![0xff]));
        assert!(message.starts_with("invalid entry record"), "{message}");
    }

    #[test]
    fn the_log_after_a_snapshot_has_only_later_entries() {
        let base_records = || vec![entry(0, 1, 4), entry(0, 2, 5), entry(0, 2, 6)];
        let view_with = |extra: Vec<_>| view(5, [base_records(), extra].concat()).expect("a log");
        // Three cases: a snapshot of this log, one that replaces a conflicting log, and one that is ahead of the log.
        assert_eq!(view_with(vec![snapshot(5, 2)]), [(2, 6)]);
        let stale = vec![entry(0, 1, 5), entry(0, 1, 6), snapshot(5, 2)];
        assert_eq!(view(5, stale), Ok(vec![]));
        let ahead = vec![entry(0, 1, 1), snapshot(5, 2), entry(0, 3, 6)];
        assert_eq!(view(5, ahead), Ok(vec![(3, 6)]));
        // The record may be repeated.
        assert_eq!(view_with(vec![snapshot(5, 2), snapshot(5, 2)]), [(2, 6)]);
        // The log was overwritten from before the start snapshot, and is now shorter than it was.
        let overwritten = vec![entry(0, 3, 4), entry(0, 3, 5)];
        assert_eq!(view_with(overwritten), []);
    }

    #[test]
    fn an_uncommitted_later_snapshot_is_ignored() {
        let replacing_index = |records: Vec<(RecordType, Vec<u8>)>| {
            let mut log = LogView::new(WalSnapshot::default());
            for (kind, data) in records {
                log.apply_record(kind, data.into()).expect("a log");
            }
            log.replaced_by().map(|snapshot| snapshot.index)
        };
        let local_log = || vec![entry(0, 1, 1), entry(0, 1, 2), entry(0, 1, 3), state(1, 1)];
        // The record was written, but not the hard state after it.
        let torn = [local_log(), vec![snapshot(2, 2)]].concat();
        assert_eq!(replacing_index(torn.clone()), None);
        // The leader then sent the entries instead.
        let caught_up = vec![entry(0, 2, 2), entry(0, 2, 3), state(2, 3)];
        assert_eq!(replacing_index([torn.clone(), caught_up].concat()), None);
        assert_eq!(replacing_index([torn, vec![state(2, 2)]].concat()), Some(2));
    }
}
