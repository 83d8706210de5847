//! Appends to the WAL and syncs it (`fdatasync`).
//!
//! Invariant: after a failed write or sync, every later call returns [`WalError::Failed`]. Only [`WalError::Full`] can
//! be retried. etcd: server/storage/wal/wal.go.

mod purge;
mod space;

use std::{
    collections::VecDeque,
    mem,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use go_fmt::duration;
use transport_core::raftpb::{Entry, HardState};

use self::purge::Released;
pub use self::purge::Retention;
use super::{
    Prepare, WARNING_INTERVAL, WalError, WalOptions, WalSnapshot,
    frame::{self, ENTRY_OVERHEAD_BYTES, FRAME_OVERHEAD_BYTES},
    prepare::Preparer,
    reader::LogEnd,
    repair::Unrepaired,
    replay,
    segment::{Segment, SegmentName},
    sync_mark::SyncMarks,
    zero_fill::{SyncSizes, ZeroStep},
};
use crate::disk::{Disk, DiskContext, DiskFile, is_lost};

/// An fdatasync that takes longer than this is logged (etcd: warnSyncDuration).
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// After a large batch, the encode buffer shrinks to this size.
const BUFFER_RETAINED_BYTES: usize = 4 << 20;

/// A write-ahead log, open for appending.
///
/// Each append encodes its records into one buffer and issues a single write. A batch that does not fit in the
/// preallocated space starts a new segment.
///
/// Dropping the log without [`Wal::close`] may lose unsynced records.
///
/// ```
/// use raft_node_wal::{Wal, WalError};
/// use transport_core::raftpb::{Entry, HardState};
///
/// /// Persists a batch from raft. It is safe to acknowledge the batch once this returns.
/// fn save(wal: &mut Wal, state: &HardState, entries: &[Entry]) -> Result<(), WalError> {
///     wal.append(Some(state), entries)?;
///     wal.sync()
/// }
/// ```
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    /// The raw metadata record.
    metadata: Bytes,
    hard_state: HardState,
    /// Index of the last entry, or of the last snapshot if that is higher. The next segment's file name contains this
    /// index plus one.
    last_index: u64,
    crc: u32,
    /// Locked segments, oldest first. Records are appended to the last one.
    segments: VecDeque<Segment>,
    /// Segments that recovery no longer needs, oldest first.
    released: VecDeque<Released>,
    retention: Retention,
    /// End of the records in the last segment.
    offset: u64,
    /// Preallocated size of the last segment.
    capacity: u64,
    /// End of the zeros that were written ahead of the records.
    zeroed_to: u64,
    zero_step: ZeroStep,
    sync_sizes: SyncSizes,
    /// Whether zeros have been written ahead of the records since the last sync.
    has_new_zeros: bool,
    /// Bytes that this process has written to the second half of the last segment while syncs were small.
    second_half_bytes: u64,
    /// The disk is treated as nearly full until this time.
    low_space_until: Option<Instant>,
    /// The tail left by the previous process, until it is repaired.
    unrepaired: Option<Unrepaired>,
    unsynced: bool,
    /// Whether the next write must start with a sync mark.
    is_mark_due: bool,
    /// The information needed to write sync marks to the last segment.
    marks: SyncMarks,
    /// Whether the next write must start a new segment. This is needed if an entry's payload could be mistaken for a
    /// sync mark in the current segment.
    is_cut_due: bool,
    failed: bool,
    buffer: Vec<u8>,
    preparer: Preparer,
    /// When a slow sync was last logged.
    slow_sync_logged_at: Option<Instant>,
}

/// Where appending starts in a new or opened log.
#[derive(Debug)]
pub(super) struct Position {
    pub(super) metadata: Bytes,
    pub(super) hard_state: HardState,
    pub(super) last_index: u64,
    pub(super) crc: u32,
    pub(super) marks: SyncMarks,
    pub(super) offset: u64,
    pub(super) released: Vec<SegmentName>,
    pub(super) unrepaired: Option<Unrepaired>,
}

impl Wal {
    pub(super) fn from_parts(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
        segments: Vec<Segment>,
        position: Position,
    ) -> Result<Wal, WalError> {
        let last = segments.last().ok_or(WalError::Failed)?;
        let next_seq = last.name.seq + 1;
        let size = last.file.size().context("measure", &last.path)?;
        let capacity = size.min(options.segment_bytes);
        let preparer = Preparer::start(
            disk.clone(),
            dir,
            options.segment_bytes,
            next_seq,
            options.prepare,
        )?;
        let bytes = options.segment_bytes;
        let released = |name| Released {
            name,
            bytes,
            is_recent: true,
        };
        Ok(Wal {
            disk,
            dir: dir.to_path_buf(),
            options,
            metadata: position.metadata,
            hard_state: position.hard_state,
            last_index: position.last_index,
            crc: position.crc,
            segments: segments.into(),
            released: position.released.into_iter().map(released).collect(),
            retention: Retention::default(),
            offset: position.offset,
            capacity,
            zeroed_to: 0,
            zero_step: ZeroStep::with_max(space::MAX_FILL_BYTES),
            sync_sizes: SyncSizes::default(),
            has_new_zeros: false,
            second_half_bytes: 0,
            low_space_until: None,
            unrepaired: position.unrepaired,
            unsynced: false,
            is_mark_due: false,
            marks: position.marks,
            is_cut_due: !position.marks.are_tagged(),
            failed: false,
            buffer: Vec::new(),
            preparer,
            slow_sync_logged_at: None,
        })
    }

    /// Removes any torn write and makes the log durable, unless that was already done. Every write calls this first.
    pub fn repair(&mut self) -> Result<(), WalError> {
        self.ensure_usable()?;
        if let Some(unrepaired) = self.unrepaired.take() {
            let result = unrepaired.repair(&*self.disk, &self.dir, self.tail()?);
            self.failed |= result.is_err();
            result?;
            self.is_mark_due = true;
        }
        Ok(())
    }

    /// Appends entries followed by the hard state, in a single write. Call [`Wal::sync`] to make them durable.
    ///
    /// The entries must be contiguous and must not leave a gap after the last entry in the log. An entry with an
    /// earlier index replaces all entries from that index on. An empty hard state is not written, and the commit index
    /// never decreases.
    pub fn append(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<(), WalError> {
        self.check_contiguous(entries)?;
        let state = hard_state
            .filter(|state| **state != HardState::default())
            .map(|state| self.validated_hard_state(*state))
            .transpose()?;
        let payload_bytes: usize = entries
            .iter()
            .map(|entry| entry.data.len() + ENTRY_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES)
            .sum();
        if entries.is_empty() && state.is_none() {
            return self.ensure_usable();
        }
        self.ensure_space(payload_bytes + ENTRY_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES)?;
        self.write(|buf, crc| put_batch(buf, crc, entries, state))?;
        self.record_append(entries, state);
        Ok(())
    }

    /// Like [`Wal::append`] followed by [`Wal::sync`], but a crash leaves either all of the records or none. They go
    /// into a new segment before it gets its name. If the disk has no space for one, nothing is written.
    pub fn append_atomically(
        &mut self,
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<(), WalError> {
        self.check_contiguous(entries)?;
        let state = Some(self.validated_hard_state(*hard_state)?);
        self.repair()?;
        if entries.is_empty() {
            self.append(Some(hard_state), entries)?;
            return self.sync();
        }
        let cut = |wal: &mut Wal| {
            let result = wal.cut_with(|buf, crc| put_batch(buf, crc, entries, state));
            wal.failed |= result.is_err();
            result
        };
        if !cut(self)? {
            self.release_space()?;
            if !cut(self)? {
                let dir = self.dir.clone();
                return Err(WalError::Full { dir });
            }
        }
        self.record_append(entries, state);
        self.is_mark_due = true;
        Ok(())
    }

    fn record_append(&mut self, entries: &[Entry], state: Option<HardState>) {
        if let Some(last) = entries.last() {
            self.last_index = last.index;
        }
        if let Some(state) = state {
            self.hard_state = state;
        }
    }

    /// Appends a record for a snapshot that was taken or received. Call [`Wal::sync`] to make it durable.
    ///
    /// If necessary, this also appends a hard state that commits the snapshot's index. Without that hard state,
    /// recovery would ignore the snapshot record and then find a gap before the following entries.
    pub fn save_snapshot(&mut self, snapshot: &WalSnapshot) -> Result<(), WalError> {
        if snapshot.index > 0 && snapshot.conf_state.is_none() {
            // etcd's tools reject a snapshot record that has no `conf_state`.
            return Err(WalError::Refused(format!(
                "the snapshot at index {} has no membership configuration",
                snapshot.index
            )));
        }
        let conf_state_len = snapshot
            .conf_state
            .as_ref()
            .map_or(0, prost::Message::encoded_len);
        self.ensure_space(conf_state_len + 2 * (ENTRY_OVERHEAD_BYTES + FRAME_OVERHEAD_BYTES))?;
        let mut state = self.hard_state;
        let is_new = state.commit < snapshot.index;
        if is_new {
            state.commit = snapshot.index;
            if state.term < snapshot.term {
                // This member first learned of the term from the snapshot, so it has not voted in that term.
                state.term = snapshot.term;
                state.vote = 0;
            }
        }
        self.write(|buf, crc| {
            frame::put_snapshot(buf, crc, snapshot);
            if is_new {
                frame::put_state(buf, crc, &state);
            }
        })?;
        self.hard_state = state;
        self.last_index = self.last_index.max(snapshot.index);
        Ok(())
    }

    /// Makes all appended records durable, with at most one fdatasync.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.ensure_usable()?;
        if !self.unsynced {
            return Ok(());
        }
        let tail = self.tail()?;
        let file = tail.file.clone();
        let path = tail.path.clone();
        let elapsed = self.sync_file(&*file, &path)?;
        self.unsynced = false;
        self.is_mark_due = true;
        self.sync_sizes.record_sync();
        // Inline mode must be deterministic, so it does not adapt to timing.
        if mem::take(&mut self.has_new_zeros) && self.options.prepare == Prepare::Background {
            self.zero_step.record_sync(elapsed);
        }
        Ok(())
    }

    /// Returns the index of the last entry, or of the last snapshot if that is higher.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Returns the log's file system and directory, for a [`Reader`](crate::reader::Reader).
    #[doc(hidden)]
    pub fn location(&self) -> (Arc<dyn Disk>, PathBuf) {
        (self.disk.clone(), self.dir.clone())
    }

    /// Returns where the records end, for a [`Reader`](crate::reader::Reader).
    #[doc(hidden)]
    pub fn end(&self) -> LogEnd {
        LogEnd {
            seq: self.segments.back().map_or(0, |segment| segment.name.seq),
            offset: self.offset,
        }
    }

    /// Checks that no segment needed for recovery has been deleted, moved or replaced. Writes to a deleted file
    /// succeed, so nothing else would detect the loss. This opens each segment once, and should be called every few
    /// seconds.
    pub fn check_files(&self) -> Result<(), WalError> {
        let mut segments = self.segments.iter();
        match segments.find(|segment| is_lost(&*self.disk, &segment.path, &*segment.file)) {
            Some(Segment { path, .. }) => Err(WalError::SegmentGone { file: path.clone() }),
            None => Ok(()),
        }
    }

    /// Syncs and closes the log, and removes the preallocated segment.
    pub fn close(mut self) -> Result<(), WalError> {
        self.sync()
    }

    fn ensure_usable(&self) -> Result<(), WalError> {
        if self.failed {
            return Err(WalError::Failed);
        }
        Ok(())
    }

    fn check_contiguous(&self, entries: &[Entry]) -> Result<(), WalError> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        let follows = first.index > 0 && first.index <= self.last_index.saturating_add(1);
        let contiguous = entries
            .windows(2)
            .all(|pair| pair[0].index.checked_add(1) == Some(pair[1].index));
        if follows && contiguous {
            return Ok(());
        }
        Err(WalError::Refused(format!(
            "entries from index {} on do not follow index {}",
            first.index, self.last_index
        )))
    }

    /// Validates `state` and returns it. Its commit index is raised to the log's current one if that is higher, as it
    /// can be after a snapshot.
    fn validated_hard_state(&self, mut state: HardState) -> Result<HardState, WalError> {
        state.commit = state.commit.max(self.hard_state.commit);
        if replay::follows(&self.hard_state, &state) {
            return Ok(state);
        }
        Err(WalError::Refused(format!(
            "the hard state (term {}, vote {:x}) goes back from the stored one (term {}, vote {:x})",
            state.term, state.vote, self.hard_state.term, self.hard_state.vote
        )))
    }

    fn tail(&self) -> Result<&Segment, WalError> {
        // There is always at least one segment.
        self.segments.back().ok_or(WalError::Failed)
    }

    /// Writes the records produced by `encode`, which appends them to a buffer and updates the running CRC.
    fn write(&mut self, encode: impl FnOnce(&mut Vec<u8>, &mut u32)) -> Result<(), WalError> {
        let mut buffer = mem::take(&mut self.buffer);
        let mut crc = self.crc;
        if mem::take(&mut self.is_mark_due) {
            self.marks.put(&mut buffer, crc, self.offset);
        } else {
            self.marks.put_write_mark(&mut buffer, crc, self.offset);
        }
        encode(&mut buffer, &mut crc);
        let tail = self.tail()?;
        let start = Instant::now();
        let write_result = tail.file.write_at(&buffer, self.offset);
        let write_result = write_result.context("write", &tail.path);
        self.options
            .metrics
            .write_seconds
            .record(start.elapsed().as_secs_f64());
        self.failed |= write_result.is_err();
        write_result?;
        let bytes = buffer.len() as u64;
        self.options.metrics.write_bytes.increment(bytes as f64);
        self.offset += bytes;
        self.crc = crc;
        self.unsynced = true;
        buffer.clear();
        buffer.shrink_to(BUFFER_RETAINED_BYTES);
        self.buffer = buffer;
        let fill_result = self.fill_ahead(bytes);
        self.failed |= fill_result.is_err();
        fill_result
    }

    /// Syncs a file and returns how long that took.
    fn sync_file(&mut self, file: &dyn DiskFile, path: &Path) -> Result<Duration, WalError> {
        let start = Instant::now();
        let result = file.sync_data().context("sync", path);
        let elapsed = start.elapsed();
        self.options
            .metrics
            .fsync_seconds
            .record(elapsed.as_secs_f64());
        let is_recent = |last: Instant| last.elapsed() < WARNING_INTERVAL;
        if elapsed > SLOW_SYNC && !self.slow_sync_logged_at.is_some_and(is_recent) {
            self.slow_sync_logged_at = Some(Instant::now());
            tracing::warn!(
                path = %path.display(), took = %duration::format(elapsed),
                expected_duration = %duration::format(SLOW_SYNC),
                "slow fdatasync"
            );
        }
        self.failed |= result.is_err();
        result?;
        Ok(elapsed)
    }
}

fn put_batch(buf: &mut Vec<u8>, crc: &mut u32, entries: &[Entry], state: Option<HardState>) {
    for entry in entries {
        frame::put_entry(buf, crc, entry);
    }
    if let Some(state) = &state {
        frame::put_state(buf, crc, state);
    }
}
