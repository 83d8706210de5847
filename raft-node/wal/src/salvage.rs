//! Salvages the readable parts of a corrupt WAL, for `etcdutl repair`.
//!
//! A *run* is a sequence of records with an unbroken CRC chain. After a corrupt region, a new run starts from the CRC
//! stored in the next frame.
//!
//! Invariant: an entry is considered committed only if a hard state or a membership change (see `commit`) in the same
//! run proves it. Proof in a later run is not enough, because a record lost in between may have replaced the entry. This
//! module never writes, and takes time linear in the file size.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use transport_core::raftpb::{Entry, EntryType, HardState};

use super::{
    Metadata, WalError, WalSnapshot,
    commit::proven_commit,
    frame::{self, LENGTH_BYTES, Length, RecordType},
    replay::{decode_entry, decode_metadata, decode_snapshot, decode_state, follows},
    segment::{self, SegmentName},
    sync_mark::SyncMarks,
};
use crate::disk::{Access, Disk, DiskContext, DiskFile, read_full};

/// Block size for retrying a failed read and for locating the end of the data.
const BLOCK_BYTES: usize = 4096;
/// Records up to this size are decoded without comparing their length with their leading fields. Such small records may
/// omit empty fields, which would make that check fail.
const SMALL_BYTES: u64 = 16;

/// The salvaged contents of a log.
#[derive(Debug, Default)]
pub struct SalvagedLog {
    /// Number of segment files.
    pub segments: usize,
    /// The member that wrote the log.
    pub owner: Option<Metadata>,
    /// The entries that are known to be committed, by index. There may be gaps.
    pub committed: BTreeMap<u64, Entry>,
    /// The contiguous entries at the end of the log that are not known to be committed.
    pub uncommitted: VecDeque<Entry>,
    /// The highest commit index that any record proves.
    pub commit: u64,
    /// The snapshot records.
    pub snapshots: Vec<WalSnapshot>,
    /// The problems found, each with its path.
    pub defects: Vec<(PathBuf, Defect)>,
    /// Whether the last gap in the log is followed by no entry, in which case the newest entries may be lost.
    pub ends_with_gap: bool,
}

/// A problem found in a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The preceding segment is missing or truncated.
    Detached,
    /// The segment has no valid record.
    Empty,
    /// These bytes are unusable, and more records follow.
    Hole(Range<usize>),
    /// The bytes from this offset on are unusable.
    End(usize),
    /// The segment was written by another member.
    Foreign,
    /// The segment has a record that raft could not have written at that position.
    Impossible,
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Defect::Detached => f.write_str("WAL records before this segment are missing"),
            Defect::Empty => f.write_str("the segment contains no valid record"),
            Defect::Hole(Range { start, end }) => write!(f, "bytes {start} to {end} are corrupt"),
            Defect::End(offset) => write!(
                f,
                "the segment ends with a partially written or corrupt record at byte {offset}"
            ),
            Defect::Foreign => f.write_str("the segment belongs to another member"),
            Defect::Impossible => f.write_str("the segment contains conflicting records"),
        }
    }
}

/// Reads all segments in `dir`, which need not exist. `progress` is called with the size of each segment after it is
/// read.
///
/// # Errors
/// Fails if a file cannot be opened. Bad sectors are reported as defects rather than errors.
pub fn read(
    disk: &dyn Disk,
    dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<SalvagedLog, WalError> {
    read_with_applied(disk, dir, 0, progress)
}

/// Like [`read`], for a log whose database has applied the entries up to `applied`. Corruption before that entry cannot
/// be a torn write, so the records after it are accepted even without sync marks (the CRC records that this crate
/// writes after each sync). This matters because upstream etcd writes no sync marks, even when it appends to a segment
/// that this crate created.
pub fn read_with_applied(
    disk: &dyn Disk,
    dir: &Path,
    applied: u64,
    progress: &mut dyn FnMut(u64),
) -> Result<SalvagedLog, WalError> {
    let mut reader = Reader::default();
    let names = segment::list(disk, dir)?;
    for name in &names {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, Access::Read).context("open", &path)?;
        let size = file.size().context("measure", &path)?;
        let bytes = read_lossy(&*file, size as usize);
        let torn_from = (names.last() == Some(name)).then_some(applied);
        reader.read_segment(*name, &path, &bytes, torn_from);
        progress(size);
    }
    Ok(reader.finish(dir))
}

/// Returns whether a member has the log open, by testing the last segment's lock. This requires write access.
pub fn is_in_use(disk: &dyn Disk, dir: &Path) -> bool {
    let names = segment::list(disk, dir).unwrap_or_default();
    let last = &names[names.len().saturating_sub(1)..];
    let last = segment::open(disk, dir, last, Access::ReadWrite).unwrap_or_default();
    (last.iter()).any(|last| matches!(last.lock(), Err(WalError::Locked { .. })))
}

/// Returns the member named in the header of the newest readable segment.
pub fn owner(disk: &dyn Disk, dir: &Path) -> Result<Option<Metadata>, WalError> {
    for name in segment::list(disk, dir)?.into_iter().rev() {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, Access::Read).context("open", &path)?;
        if let Some(owner) = find_owner(&find_runs(&read_lossy(&*file, BLOCK_BYTES)).0) {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

fn find_owner(runs: &[Run]) -> Option<Metadata> {
    let records = runs.iter().flat_map(|run| &run.records);
    let mut owners = records.filter(|(kind, _)| *kind == RecordType::Metadata);
    owners.find_map(|(_, data)| decode_metadata(data).ok())
}

/// Reads a file, substituting zeros for unreadable blocks.
fn read_lossy(file: &dyn DiskFile, size: usize) -> Bytes {
    let mut bytes = vec![0; size];
    if read_full(file, &mut bytes, 0).is_err() {
        for (block, block_index) in bytes.chunks_mut(BLOCK_BYTES).zip(0..) {
            if read_full(file, block, block_index * BLOCK_BYTES as u64).is_err() {
                block.fill(0);
            }
        }
    }
    bytes.into()
}

/// A sequence of records within one segment that has an unbroken CRC chain.
struct Run {
    range: Range<usize>,
    /// The running CRC before the first record and after the last.
    crcs: (u32, u32),
    records: Vec<(RecordType, Bytes)>,
    /// Whether these records could be look-alike bytes inside an entry's payload. This is the case if the segment uses
    /// tagged sync marks, but no mark occurs in or immediately before these records.
    is_unmarked: bool,
}

/// Returns the first and last `Run` of a segment, and the offset at which its data ends. Runs in between are omitted,
/// because they may be look-alike bytes in an entry's payload, or come from a page that the disk wrote to the wrong
/// place.
fn find_runs(bytes: &Bytes) -> (Vec<Run>, usize) {
    let mut blocks = bytes.chunks(BLOCK_BYTES);
    let last = blocks.rposition(|block| block != &[0; BLOCK_BYTES][..block.len()]);
    let end = last.map_or(0, |last| bytes.len().min((last + 1) * BLOCK_BYTES));
    let end = (bytes[..end].iter().rposition(|byte| *byte != 0)).map_or(0, |last| last + 1);
    let mut runs: Vec<Run> = Vec::new();
    let mut offset = 0;
    let mut previous_crc = None;
    let mut marks = SyncMarks::default();
    let mut follows_mark = false;
    while offset < end {
        let Some((kind, crc, data, next)) = frame_at(bytes, offset) else {
            offset += LENGTH_BYTES;
            previous_crc = None;
            continue;
        };
        if offset == 0 && kind == RecordType::Crc {
            previous_crc = Some(crc);
        }
        let is_first_run = runs.first().map_or(0, |run| run.range.end) == offset;
        if kind == RecordType::Crc && is_first_run {
            marks.record_tag(
                offset as u64,
                frame::parse_tag(&bytes[offset + LENGTH_BYTES..]),
            );
        }
        let is_mark = marks.is_mark_at(&bytes[offset..], offset as u64);
        let follows = |previous_crc: &u32| crc32c::crc32c_append(*previous_crc, &data) == crc;
        if let Some(previous_crc) = previous_crc.filter(follows) {
            match runs.last_mut().filter(|run| run.range.end == offset) {
                Some(run) => {
                    run.range.end = next;
                    run.crcs.1 = crc;
                    run.records.push((kind, data));
                    run.is_unmarked &= !is_mark;
                }
                None => {
                    runs.retain(|run| run.range.start == 0);
                    runs.push(Run {
                        range: offset..next,
                        crcs: (previous_crc, crc),
                        records: vec![(kind, data)],
                        is_unmarked: marks.are_tagged() && !is_mark && !follows_mark,
                    });
                }
            }
        }
        offset = next;
        previous_crc = Some(crc);
        follows_mark = is_mark;
    }
    (runs, end)
}

/// Returns the type, CRC and data of the record framed at `offset`, and the offset of the next frame. The CRC is not
/// verified.
fn frame_at(bytes: &Bytes, offset: usize) -> Option<(RecordType, u32, Bytes, usize)> {
    let (length, rest) = bytes.get(offset..)?.split_first_chunk()?;
    let Length::Frame { record, padding } = frame::decode_length(*length) else {
        return None;
    };
    let body = rest.get(..usize::try_from(record).ok()?)?;
    if record > SMALL_BYTES && frame::record_len(body) != Ok(record) {
        return None;
    }
    let decoded = frame::decode_record(body)?;
    let next = offset + LENGTH_BYTES + body.len() + padding as usize;
    let data = bytes.slice_ref(&body[decoded.data]);
    let kind = RecordType::from_number(decoded.kind)?;
    Some((kind, decoded.crc, data, next))
}

#[derive(Default)]
struct Reader {
    log: SalvagedLog,
    /// The previous segment's sequence number, and its final CRC if its end is intact.
    previous: Option<(u64, Option<u32>)>,
    /// The last hard state in the current run of records.
    state: HardState,
    /// The lowest index for which two runs of records commit different entries.
    first_conflict: Option<u64>,
}

impl Reader {
    /// Reads one segment. `torn_from` is set only for the last segment, and is the entry index after which a torn write
    /// is possible. Apparent records after a torn write may really be part of an entry's payload.
    fn read_segment(
        &mut self,
        name: SegmentName,
        path: &Path,
        bytes: &Bytes,
        torn_from: Option<u64>,
    ) {
        self.log.segments += 1;
        let (mut runs, end) = find_runs(bytes);
        let mut records = runs.iter().take(1).flat_map(|run| &run.records);
        let last = records.rfind(|(kind, _)| *kind == RecordType::Entry);
        let last = last.and_then(|(_, data)| decode_entry(data.clone()).ok());
        let last = last.map_or(name.index.saturating_sub(1), |entry| entry.index);
        let may_be_torn = torn_from.is_some_and(|index| index <= last);
        runs.retain(|run| !(may_be_torn && run.is_unmarked));
        let previous = self.previous.replace((name.seq, None));
        let mut defects = Vec::new();
        let owner = find_owner(&runs);
        if owner.is_some_and(|owner| *self.log.owner.get_or_insert(owner) != owner) {
            return self.log.defects.push((path.into(), Defect::Foreign));
        }
        let mut read_end = 0;
        for run in &runs {
            let is_next = previous.is_none_or(|(seq, _)| seq.checked_add(1) == Some(name.seq));
            let crc = previous.and_then(|(_, crc)| crc);
            if run.range.start > 0 {
                defects.push(Defect::Hole(read_end..run.range.start));
                self.log.ends_with_gap = true;
            } else if !is_next || crc.is_some_and(|crc| crc != run.crcs.0) {
                defects.push(Defect::Detached);
                self.log.ends_with_gap = true;
            }
            if run.range.start > 0 || !is_next || crc != Some(run.crcs.0) {
                self.start_run();
            }
            for (kind, data) in &run.records {
                if self.apply_record(*kind, data.clone()).is_none() {
                    self.start_run();
                    defects.push(Defect::Impossible);
                }
            }
            read_end = run.range.end;
        }
        match runs.last() {
            None => defects.push(Defect::Empty),
            Some(_) if read_end < end => defects.push(Defect::End(read_end)),
            Some(last) => self.previous = Some((name.seq, Some(last.crcs.1))),
        }
        defects.dedup();
        let defects = defects.into_iter().map(|defect| (path.into(), defect));
        self.log.defects.extend(defects);
    }

    fn start_run(&mut self) {
        self.log.uncommitted.clear();
        self.state = HardState::default();
    }

    /// Applies a record, or returns `None` if it is implausible. The plausibility check is needed because the CRC does
    /// not cover the record type.
    fn apply_record(&mut self, kind: RecordType, data: Bytes) -> Option<()> {
        match kind {
            RecordType::Entry => self.apply_entry(decode_entry(data).ok()?),
            RecordType::State => self.apply_state(decode_state(data).ok()?),
            RecordType::Snapshot => {
                self.apply_snapshot(decode_snapshot(data).ok()?);
                Some(())
            }
            RecordType::Metadata => (decode_metadata(&data).ok() == self.log.owner).then_some(()),
            RecordType::Crc => data.is_empty().then_some(()),
        }
    }

    fn apply_entry(&mut self, entry: Entry) -> Option<()> {
        let is_known = matches!(entry.kind()?, EntryType::Normal | EntryType::ConfChange);
        if !is_known
            || entry.term == 0
            || !(self.state.commit < entry.index && entry.index < u64::MAX)
        {
            return None;
        }
        self.log.ends_with_gap = false;
        let uncommitted = &mut self.log.uncommitted;
        while uncommitted
            .back()
            .is_some_and(|last| last.index >= entry.index)
        {
            uncommitted.pop_back();
        }
        // A gap or a lower term means that a snapshot has replaced the uncommitted entries.
        if (uncommitted.back())
            .is_some_and(|last| last.index + 1 < entry.index || last.term > entry.term)
        {
            uncommitted.clear();
        }
        uncommitted.push_back(entry);
        Some(())
    }

    fn apply_state(&mut self, state: HardState) -> Option<()> {
        let uncommitted = &mut self.log.uncommitted;
        let last = uncommitted.back().map(|last| (last.index, last.term));
        if !follows(&self.state, &state) || state.term < last.map_or(1, |(_, term)| term) {
            return None;
        }
        // A commit index beyond the last entry means that a snapshot has replaced the uncommitted entries.
        if last.is_some_and(|(index, _)| index < state.commit) {
            uncommitted.clear();
        }
        self.commit_to(state.commit);
        self.state = state;
        Some(())
    }

    fn commit_to(&mut self, commit: u64) {
        let uncommitted = &mut self.log.uncommitted;
        while let Some(entry) = uncommitted.pop_front_if(|entry| entry.index <= commit) {
            let index = entry.index;
            if *self.log.committed.entry(index).or_insert(entry.clone()) != entry {
                self.first_conflict = Some(
                    self.first_conflict
                        .map_or(index, |lowest| lowest.min(index)),
                );
            }
        }
        self.log.commit = self.log.commit.max(commit);
    }

    fn apply_snapshot(&mut self, snapshot: WalSnapshot) {
        let uncommitted = &mut self.log.uncommitted;
        let position =
            (uncommitted.front()).and_then(|first| snapshot.index.checked_sub(first.index));
        let term =
            position.map(|position| uncommitted.get(position as usize).map(|entry| entry.term));
        if term.is_some_and(|term| term != Some(snapshot.term)) {
            uncommitted.clear();
        }
        self.log.commit = self.log.commit.max(snapshot.index);
        self.log.snapshots.push(snapshot);
    }

    fn finish(mut self, dir: &Path) -> SalvagedLog {
        self.commit_to(proven_commit(&self.log.uncommitted));
        let mut log = self.log;
        if let Some(index) = self.first_conflict {
            log.committed.split_off(&index);
            log.uncommitted.clear();
            log.defects.push((dir.into(), Defect::Impossible));
        }
        // etcd may write the hard state for a received snapshot before the snapshot record. The entries that the
        // snapshot replaced then appear to be committed, so discard them.
        let contradicts = |snapshot: &&WalSnapshot| {
            let entry = log.committed.get(&snapshot.index);
            entry.is_some_and(|entry| entry.term != snapshot.term)
        };
        let replaced = log.snapshots.iter().filter(contradicts);
        if let Some(index) = replaced.map(|snapshot| snapshot.index).max() {
            log.committed = log.committed.split_off(&(index + 1));
        }
        log
    }
}
