//! Reads committed entries from a WAL that is in use, so that a leader can send them to a lagging follower.
//!
//! A WAL is a history of writes: it also contains entries that were later overwritten, and gaps where a snapshot
//! replaced the log. A [`Reader`] therefore first replays the records into a sparse index, up to the hard state that
//! commits the *anchor*, an entry that the caller knows to be committed. If the replayed log contains the anchor, the
//! Log Matching property (Raft thesis, §3.5) shows that the entries leading up to it are the committed ones.
//!
//! Invariants:
//!
//! * Only entries of the log that contains the anchor are returned, and none after the anchor.
//! * Corruption, a gap or a missing segment results in an error, never in different entries.
//! * No record after that hard state is decoded, so concurrent appends are harmless.

mod index;

use std::{cmp::Ordering, ops::RangeInclusive, path::Path};

use bytes::Bytes;
use transport_core::raftpb::{Entry, EntryType, HardState};

use self::index::{Index, Location, Run};
use crate::{
    WalError,
    disk::{Access, Disk, DiskContext},
    frame::RecordType,
    replay::{decode_entry, decode_snapshot, decode_state, follows},
    segment::{self, Record, Segment, SegmentName, SegmentReader, Step},
};

/// One call scans about this many bytes at most, so that it does not hold up the thread's other work.
const MAX_SCAN_BYTES: u64 = 16 << 20;

/// Describes where a follower's log may agree with the leader's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// The entries that the chunk may follow. The last one whose term is at most `term_max` is chosen, or else the
    /// first one.
    pub after: RangeInclusive<u64>,
    /// The highest term that the follower has in that range.
    pub term_max: u64,
}

impl Start {
    /// Starts right after the entry at `index`.
    pub fn after(index: u64) -> Start {
        Start {
            after: index..=index,
            term_max: u64::MAX,
        }
    }
}

/// A request for one chunk.
#[derive(Clone, Debug)]
pub struct Query {
    /// Where the chunk starts. This must be before the anchor.
    pub start: Start,
    /// Index and term of an entry that a durable hard state in this WAL commits.
    pub anchor: (u64, u64),
    /// The query fails if the log after the start is larger than this, give or take a chunk.
    pub total_bytes_max: u64,
    /// Where the log ends, or an earlier position.
    pub end: LogEnd,
}

/// The end of the records. The size of the last segment does not show it, because that file is preallocated.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogEnd {
    pub(crate) seq: u64,
    pub(crate) offset: u64,
}

/// Consecutive committed entries.
#[derive(Debug, PartialEq)]
pub struct Chunk {
    /// Index and term of the entry before the first one.
    pub after: (u64, u64),
    /// At least one entry.
    pub entries: Vec<Entry>,
}

/// The reason why a query has no result.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// The segment was purged, or a snapshot replaced the entries.
    #[error("the WAL no longer contains the missing entries")]
    Missing,
    /// See [`Query::total_bytes_max`].
    #[error("the missing entries are larger than a snapshot")]
    TooLarge,
    /// A segment is corrupt or cannot be read.
    #[error(transparent)]
    Unreadable(#[from] WalError),
}

/// Reads chunks for one follower. It keeps about 64 bytes of memory per chunk on disk, and no open files.
#[derive(Debug)]
pub struct Reader {
    chunk_bytes_max: u64,
    scan: Option<Scan>,
}

/// A partial replay of the WAL.
#[derive(Debug)]
struct Scan {
    first: SegmentName,
    /// The next record to replay.
    next: Location,
    state: HardState,
    index: Index,
}

impl Reader {
    /// Creates a reader. An entry that is larger than `chunk_bytes_max` is returned on its own.
    pub fn new(chunk_bytes_max: u64) -> Reader {
        Reader {
            chunk_bytes_max,
            scan: None,
        }
    }

    /// Reads a chunk from the WAL in `dir`. `None` means that there is more to scan, so repeat the call.
    pub fn read(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        query: &Query,
    ) -> Result<Option<Chunk>, Unavailable> {
        let result = self.try_read(disk, dir, query);
        result.inspect_err(|_| self.scan = None)
    }

    fn try_read(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        query: &Query,
    ) -> Result<Option<Chunk>, Unavailable> {
        let names = segment::list(disk, dir)?;
        let segment_for = |index| match segment::select(&names, dir, index) {
            Ok(position) => Ok(names[position]),
            Err(_) => Err(Unavailable::Missing),
        };
        let open = |name| Segment::open(disk, dir, name, Access::Read).map_err(WalError::from);
        let latest = *query.start.after.end();
        let (anchor, anchor_term) = query.anchor;
        let first = segment_for(latest)?;
        self.scan
            .take_if(|scan| first < scan.first || !names.contains(&scan.next.segment));
        let scan = self
            .scan
            .get_or_insert_with(|| Scan::new(first, self.chunk_bytes_max));
        scan.index.discard_before(names[0]);

        let is_too_large = |scan: &Scan| scan.exceeds_limit(query, &names, first, &open);
        if is_too_large(scan)? {
            return Err(Unavailable::TooLarge);
        }
        if scan.state.commit < anchor && scan.advance(&open(scan.next.segment)?, anchor)? {
            let next = names.iter().find(|name| **name > scan.next.segment);
            scan.next.segment = *next.ok_or(Unavailable::Missing)?;
            scan.next.offset = 0;
        }
        if is_too_large(scan)? {
            return Err(Unavailable::TooLarge);
        }
        if scan.state.commit < anchor {
            return Ok(None);
        }
        if latest >= anchor || scan.index.term_at(anchor) != Some(anchor_term) {
            return Err(Unavailable::Missing);
        }

        let match_index = scan.index.last_up_to_term(query.start.term_max);
        let after = match_index.min(latest).max(*query.start.after.start());
        let (Some(term), Some(run)) = (
            scan.index.term_at(after),
            scan.index.run_containing(after + 1),
        ) else {
            // The follower's log may diverge in a segment before the first one that was scanned.
            let earlier = segment_for(after)?;
            if earlier >= scan.first {
                return Err(Unavailable::Missing);
            }
            *scan = Scan::new(earlier, self.chunk_bytes_max);
            return Ok(None);
        };
        let mut entries = read_run(&open(run.location.segment)?, run, anchor)?;
        entries.retain(|entry| entry.index > after);
        let after = (after, term);
        Ok(Some(Chunk { after, entries }))
    }
}

impl Scan {
    fn new(first: SegmentName, run_bytes_max: u64) -> Scan {
        Scan {
            first,
            next: Location {
                segment: first,
                offset: 0,
                crc: 0,
            },
            state: HardState::default(),
            index: Index::new(run_bytes_max),
        }
    }

    /// Whether the log after the query's start, which is in segment `first`, is known to be too large.
    ///
    /// File sizes stand in for the part that has not been scanned. A scan would delay a snapshot for so long that it
    /// included the follower's first proposal, whose result the follower would then never see.
    fn exceeds_limit(
        &self,
        query: &Query,
        names: &[SegmentName],
        first: SegmentName,
        open: &dyn Fn(SegmentName) -> Result<Segment, WalError>,
    ) -> Result<bool, WalError> {
        if query.total_bytes_max == u64::MAX {
            return Ok(false);
        }
        let latest = *query.start.after.end();
        let is_past_start = self.index.term_at(latest).is_some();
        let mut bytes = self.index.bytes_between(latest, u64::MAX);
        for &name in names {
            if name < self.next.segment || (name <= first && !is_past_start) {
                continue;
            }
            let size = match name.seq.cmp(&query.end.seq) {
                Ordering::Less => {
                    let Segment { path, file, .. } = open(name)?;
                    file.size().context("measure", path)?
                }
                Ordering::Equal => query.end.offset,
                Ordering::Greater => 0,
            };
            let is_current = name == self.next.segment;
            bytes += size.saturating_sub(if is_current { self.next.offset } else { 0 });
        }
        Ok(bytes > query.total_bytes_max)
    }

    /// Replays more of the current segment, at most until `anchor` is committed. Returns whether the segment has ended.
    fn advance(&mut self, segment: &Segment, anchor: u64) -> Result<bool, WalError> {
        let mut reader = SegmentReader::resume(segment, self.next.offset, self.next.crc)?;
        if self.next.offset == 0 {
            self.read_header(&mut reader)?;
        }
        let end = self.next.offset + MAX_SCAN_BYTES;
        loop {
            self.next.offset = reader.offset();
            self.next.crc = reader.crc;
            if self.state.commit >= anchor || self.next.offset >= end {
                return Ok(false);
            }
            let Step::Record(record) = reader.next()? else {
                return Ok(true);
            };
            let result = self.replay(record);
            result.map_err(|reason| reader.corrupt(self.next.offset, reason))?;
        }
    }

    /// Reads a segment's header, whose CRC proves that no record of the preceding segment was missed.
    fn read_header(&self, reader: &mut SegmentReader<'_>) -> Result<(), WalError> {
        for kind in [RecordType::Crc, RecordType::Metadata] {
            match reader.next()? {
                Step::Record(record)
                    if record.kind == kind
                        && (record.crc == reader.crc || self.next.segment == self.first) =>
                {
                    reader.crc = record.crc;
                }
                _ => {
                    return Err(
                        reader.corrupt(0, "the header does not continue the preceding segment")
                    );
                }
            }
        }
        Ok(())
    }

    /// Replays the record at `self.next`. The CRC does not cover a record's type, so its contents must be plausible too.
    fn replay(&mut self, record: Record) -> Result<(), String> {
        match record.kind {
            RecordType::Entry => self
                .index
                .append(&decode_valid_entry(record.data)?, self.next),
            RecordType::State => {
                let state = decode_state(record.data)?;
                if state.term == 0 || !follows(&self.state, &state) {
                    return Err("a hard state does not follow the previous one".into());
                }
                self.state = state;
            }
            RecordType::Snapshot => {
                let snapshot = decode_snapshot(record.data)?;
                self.index.snapshot(snapshot.index, snapshot.term);
            }
            RecordType::Crc if record.crc == self.next.crc => {}
            RecordType::Crc | RecordType::Metadata => return Err("unexpected record type".into()),
        }
        Ok(())
    }
}

/// Reads the entries of a run, up to `anchor`.
fn read_run(segment: &Segment, run: &Run, anchor: u64) -> Result<Vec<Entry>, WalError> {
    let mut reader = SegmentReader::resume(segment, run.location.offset, run.location.crc)?;
    let mut entries = Vec::new();
    for index in run.first..=run.last.min(anchor) {
        let entry = loop {
            match reader.next()? {
                Step::Record(record) if record.kind != RecordType::Entry => {}
                Step::Record(record) => break decode_valid_entry(record.data).ok(),
                Step::End { .. } => break None,
            }
        };
        let entry = entry.filter(|entry| (entry.index, entry.term) == (index, run.term));
        entries.push(
            entry.ok_or_else(|| {
                reader.corrupt(reader.offset(), format!("entry {index} is missing"))
            })?,
        );
    }
    Ok(entries)
}

/// Decodes an entry. A hard state that is mistaken for one has its nonzero term as the type, and no data.
fn decode_valid_entry(data: Bytes) -> Result<Entry, String> {
    let entry = decode_entry(data)?;
    match entry.kind() {
        Some(EntryType::Normal) => Ok(entry),
        Some(EntryType::ConfChange) if !entry.data.is_empty() => Ok(entry),
        _ => Err(format!("entry {} is not a valid Raft entry", entry.index)),
    }
}
