//! WAL space management: zero-filling ahead of the records, starting new segments, and releasing disk space.
//!
//! Invariant: records are written only into preallocated space, and its size is synced first. A full disk
//! therefore never interrupts a write, and a crash never leaves a file that ends inside a record.

use std::{
    mem,
    time::{Duration, Instant},
};

use transport_core::raftpb::HardState;

use super::Wal;
use crate::{
    WalError,
    disk::{DiskContext, is_full, zero_fill},
    frame,
    prepare::Cleanup,
    segment::{Segment, SegmentName},
    sync_mark::{MARK_BYTES, SyncMarks},
};

/// Maximum number of zero bytes flushed by a single WAL sync.
pub(super) const MAX_FILL_BYTES: u64 = 256 << 10;
/// Number of bytes to zero-fill in the next segment for each byte written to the second half of the current segment.
/// This ratio ensures that the next segment is ready before it is needed.
const SPARE_FILL_RATIO: u64 = 3;

/// After the disk was found to be nearly full, the log keeps its preallocated space to a minimum for this long.
const LOW_SPACE_PERIOD: Duration = Duration::from_secs(30);
/// While the disk is nearly full, new segments have this size, and the last segment keeps at most this much unused
/// space.
const LOW_SPACE_BYTES: u64 = 4 << 20;
/// Amount by which the last segment grows if there is no space for a new one.
const GROWTH_BYTES: u64 = 64 << 10;

impl Wal {
    /// Frees the space that the log does not currently need: released segments, the preallocated next segment, and most
    /// of the unused part of the last segment. For the next 30 seconds, new segments are small and are not prepared in
    /// advance.
    pub fn release_space(&mut self) -> Result<(), WalError> {
        self.enter_low_space_mode();
        let new_capacity = self.offset + LOW_SPACE_BYTES;
        if new_capacity < self.capacity {
            self.capacity = new_capacity;
            self.zeroed_to = self.zeroed_to.min(new_capacity);
            let Segment { path, file, .. } = self.tail()?;
            Cleanup::Truncate(path.clone(), file.clone(), new_capacity).run(&*self.disk);
        }
        Ok(())
    }

    /// Starts or extends a period of space shortage. Returns whether any segments were removed.
    fn enter_low_space_mode(&mut self) -> bool {
        if !self.is_low_on_space() {
            tracing::warn!(dir = %self.dir.display(), "the disk is almost full; releasing the WAL's preallocated space");
        }
        self.low_space_until = Some(Instant::now() + LOW_SPACE_PERIOD);
        self.preparer.discard();
        self.remove_released()
    }

    pub(super) fn is_low_on_space(&self) -> bool {
        self.low_space_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// Prepares space after a write of `bytes`. While syncs are small, it extends the current segment's zero-filled part
    /// if the records have reached its end, and requests more zero-filling of the next segment.
    pub(crate) fn fill_ahead(&mut self, bytes: u64) -> Result<(), WalError> {
        self.sync_sizes.record_write(bytes);
        let should_fill = self.sync_sizes.are_small();
        if self.offset >= self.zeroed_to && should_fill && bytes < self.zero_step.bytes() {
            let fill_end = self.capacity.min(self.offset + self.zero_step.bytes());
            let tail = self.tail()?;
            match zero_fill(&*tail.file, self.offset, fill_end) {
                // The file system was unable to preallocate this space.
                Err(error) if is_full(&error) => {}
                result => result.context("zero", &tail.path)?,
            }
            self.zeroed_to = fill_end;
            self.has_new_zeros = true;
        }
        // The next segment takes as much disk space as this one, so delay preparing it until this one is half full.
        if self.offset > self.capacity / 2 && !self.is_low_on_space() {
            if should_fill {
                self.second_half_bytes += bytes;
            }
            self.preparer
                .prepare(self.second_half_bytes * SPARE_FILL_RATIO);
        }
        Ok(())
    }

    /// Starts a new segment if another `bytes` would not fit in the preallocated space.
    pub(super) fn ensure_space(&mut self, bytes: usize) -> Result<(), WalError> {
        self.repair()?;
        if mem::take(&mut self.is_cut_due) {
            // If the disk is full, keep appending to the old segment, and write sync marks in the format that it
            // already uses.
            let cut_result = self.cut();
            self.failed |= cut_result.is_err();
            cut_result?;
        }
        let bytes = (bytes + MARK_BYTES) as u64;
        if self.offset.saturating_add(bytes) <= self.capacity {
            return Ok(());
        }
        let result = self.make_space(bytes);
        self.failed |= matches!(&result, Err(error) if !matches!(error, WalError::Full { .. }));
        result
    }

    fn make_space(&mut self, bytes: u64) -> Result<(), WalError> {
        let mut header = Vec::new();
        self.put_header(&mut header, self.marks);
        let is_used = self.offset > header.len() as u64;
        if is_used && !self.cut()? && !(self.enter_low_space_mode() && self.cut()?) {
            // There is no space for a new segment, so grow the current one. Small entries must still be accepted,
            // because applying them may free space.
            let end = self.offset.saturating_add(bytes + GROWTH_BYTES);
            if self.grow(end)? {
                self.capacity = end;
            }
        }
        // Also grow the segment for a batch that is larger than an entire segment.
        let end = self.offset.saturating_add(bytes);
        if end <= self.capacity
            || self.grow(end)?
            || (self.enter_low_space_mode() && self.grow(end)?)
        {
            return Ok(());
        }
        Err(WalError::Full {
            dir: self.dir.clone(),
        })
    }

    /// Grows the last segment to `size` bytes. Returns false if the disk is full.
    fn grow(&self, size: u64) -> Result<bool, WalError> {
        let tail = self.tail()?;
        // Round up to a whole length field. etcd rejects any segment but the last if it ends in the middle of a length
        // field, even if that field is all zeros.
        match tail
            .file
            .allocate(size.next_multiple_of(frame::LENGTH_BYTES as u64))
        {
            Err(error) if is_full(&error) => Ok(false),
            result => {
                result.context("reserve space for", &tail.path)?;
                tail.file.sync_data().context("sync", &tail.path)?;
                Ok(true)
            }
        }
    }

    /// Encodes the next segment's header (CRC, metadata and hard state). Returns the running CRC after it.
    fn put_header(&self, header: &mut Vec<u8>, marks: SyncMarks) -> u32 {
        let mut crc = self.crc;
        marks.put(header, crc, 0);
        frame::put_metadata(header, &mut crc, &self.metadata);
        if self.hard_state != HardState::default() {
            frame::put_state(header, &mut crc, &self.hard_state);
        }
        crc
    }

    /// Starts the next segment, or returns false if there is no space for it. The current segment and the new header
    /// are synced before the new segment gets its final name, so only the last segment can ever be torn.
    fn cut(&mut self) -> Result<bool, WalError> {
        self.cut_with(|_, _| {})
    }

    /// Like [`cut`](Self::cut), and writes the records produced by `encode` together with the header.
    pub(super) fn cut_with(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>, &mut u32),
    ) -> Result<bool, WalError> {
        self.sync()?;
        let old_tail = self.tail()?;
        let name = SegmentName {
            seq: old_tail.name.seq + 1,
            index: self.last_index + 1,
        };
        let old_path = old_tail.path.clone();
        let old_file = old_tail.file.clone();
        let path = self.dir.join(name.to_string());
        let mut size = self.options.segment_bytes;
        if self.is_low_on_space() {
            size = size.min(LOW_SPACE_BYTES);
        }
        let spare = match self.preparer.take(size) {
            Err(error) if is_full(&error.source) => return Ok(false),
            result => result?,
        };
        let temp_path = spare.path;
        let file = spare.file;
        let mut next = Segment {
            name,
            path: temp_path.clone(),
            file: file.clone(),
        };
        next.lock()?;
        let mut header = Vec::new();
        let marks = SyncMarks::random();
        let mut crc = self.put_header(&mut header, marks);
        encode(&mut header, &mut crc);
        file.write_at(&header, 0).context("write", &temp_path)?;
        self.sync_file(&*file, &temp_path)?;
        self.disk
            .rename(&temp_path, &path)
            .context("rename to", &path)?;
        self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        self.options
            .metrics
            .write_bytes
            .increment(header.len() as f64);
        self.preparer
            .clean_up(vec![Cleanup::Truncate(old_path, old_file, self.offset)])?;
        tracing::info!(path = %path.display(), "created a new WAL segment");
        next.path = path;
        self.segments.push_back(next);
        self.capacity = spare.size;
        self.zeroed_to = spare.filled;
        self.offset = header.len() as u64;
        self.second_half_bytes = 0;
        self.crc = crc;
        self.marks = marks;
        self.is_cut_due = false;
        if spare.size < size {
            self.enter_low_space_mode();
        }
        Ok(true)
    }
}
