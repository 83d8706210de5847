//! WAL space management: zero-filling ahead of the records, starting new segments, and releasing disk space.
//!
//! Invariant: records are written only into preallocated space, so a full disk never interrupts a write.

use std::{
    mem,
    time::{Duration, Instant},
};

use transport_core::raftpb::HardState;

use super::Wal;
use crate::{
    WalError,
    disk::{During, is_full, zero_fill},
    frame,
    mark::{MARK_BYTES, Marks},
    prepare::Tidy,
    segment::{Segment, SegmentName},
};

/// Maximum number of zero bytes flushed by a single WAL sync.
pub(super) const FILL_BYTES_MAX: u64 = 256 << 10;
/// Number of bytes to zero-fill in the next segment for each byte written to the second half of the current segment.
/// This ratio ensures that the next segment is ready before it is needed.
const SPARE_PER_BYTE: u64 = 3;

/// After the disk was found to be nearly full, the log keeps its preallocated space to a minimum for this long.
const SHORTAGE: Duration = Duration::from_secs(30);
/// While the disk is nearly full, new segments have this size, and the last segment keeps at most this much unused
/// space.
const SHORTAGE_BYTES: u64 = 4 << 20;
/// Amount by which the last segment grows if there is no space for a new one.
const GROWTH_BYTES: u64 = 64 << 10;

impl Wal {
    /// Frees the space that the log does not currently need: released segments, the preallocated next segment, and most
    /// of the unused part of the last segment. For the next 30 seconds, new segments are small and are not prepared in
    /// advance.
    pub fn give_back_space(&mut self) -> Result<(), WalError> {
        self.begin_shortage();
        let kept = self.offset + SHORTAGE_BYTES;
        if kept < self.capacity {
            self.capacity = kept;
            self.filled = self.filled.min(kept);
            let Segment { path, file, .. } = self.tail()?;
            Tidy::Trim(path.clone(), file.clone(), kept).run(&*self.disk);
        }
        Ok(())
    }

    /// Starts or extends a period of space shortage. Returns whether any segments were removed.
    fn begin_shortage(&mut self) -> bool {
        if !self.is_short() {
            tracing::warn!(dir = %self.dir.display(), "the disk is almost full; releasing the WAL's preallocated space");
        }
        self.short_until = Some(Instant::now() + SHORTAGE);
        self.preparer.discard();
        self.remove_released()
    }

    pub(super) fn is_short(&self) -> bool {
        self.short_until.is_some_and(|until| Instant::now() < until)
    }

    /// Prepares space after a write of `bytes`. While syncs are small, it extends the current segment's zero-filled part
    /// if the records have reached its end, and requests more zero-filling of the next segment.
    pub(crate) fn fill_ahead(&mut self, bytes: u64) -> Result<(), WalError> {
        self.sync_sizes.written(bytes);
        let pays_off = self.sync_sizes.are_small();
        if self.offset >= self.filled && pays_off && bytes < self.step.bytes() {
            let to = self.capacity.min(self.offset + self.step.bytes());
            let tail = self.tail()?;
            match zero_fill(&*tail.file, self.offset, to) {
                // The file system was unable to preallocate this space.
                Err(error) if is_full(&error) => {}
                filled => filled.during("zero", &tail.path)?,
            }
            self.filled = to;
            self.has_new_zeros = true;
        }
        // The next segment takes as much disk space as this one, so delay preparing it until this one is half full.
        if self.offset > self.capacity / 2 && !self.is_short() {
            if pays_off {
                self.late_bytes += bytes;
            }
            self.preparer.prepare(self.late_bytes * SPARE_PER_BYTE);
        }
        Ok(())
    }

    /// Starts a new segment if another `bytes` would not fit in the preallocated space.
    pub(super) fn ensure_space(&mut self, bytes: usize) -> Result<(), WalError> {
        self.repair()?;
        if mem::take(&mut self.is_cut_due) {
            // If the disk is full, keep appending to the old segment, and write sync marks in the format that it
            // already uses.
            let cut = self.cut();
            self.failed |= cut.is_err();
            cut?;
        }
        let bytes = (bytes + MARK_BYTES) as u64;
        if self.offset.saturating_add(bytes) <= self.capacity {
            return Ok(());
        }
        let made = self.make_space(bytes);
        self.failed |= matches!(&made, Err(error) if !matches!(error, WalError::Full { .. }));
        made
    }

    fn make_space(&mut self, bytes: u64) -> Result<(), WalError> {
        let mut head = Vec::new();
        self.put_head(&mut head, self.marks);
        let is_used = self.offset > head.len() as u64;
        if is_used && !self.cut()? && !(self.begin_shortage() && self.cut()?) {
            // There is no space for a new segment, so grow the current one. Small entries must still be accepted,
            // because applying them may free space.
            let end = self.offset.saturating_add(bytes + GROWTH_BYTES);
            if self.grow(end)? {
                self.capacity = end;
            }
        }
        // Also grow the segment for a batch that is larger than an entire segment.
        let end = self.offset.saturating_add(bytes);
        if end <= self.capacity || self.grow(end)? || (self.begin_shortage() && self.grow(end)?) {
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
            grown => Ok(grown
                .map(|()| true)
                .during("reserve space for", &tail.path)?),
        }
    }

    /// Encodes the next segment's header (CRC, metadata and hard state). Returns the running CRC after it.
    fn put_head(&self, head: &mut Vec<u8>, marks: Marks) -> u32 {
        let mut crc = self.crc;
        marks.put(head, crc, 0);
        frame::put_metadata(head, &mut crc, &self.metadata);
        if self.hard_state != HardState::default() {
            frame::put_state(head, &mut crc, &self.hard_state);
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
        let full = self.tail()?;
        let name = SegmentName {
            seq: full.name.seq + 1,
            index: self.last_index + 1,
        };
        let full_path = full.path.clone();
        let full_file = full.file.clone();
        let path = self.dir.join(name.to_string());
        let mut size = self.options.segment_bytes;
        if self.is_short() {
            size = size.min(SHORTAGE_BYTES);
        }
        let spare = match self.preparer.take(size) {
            Err(error) if is_full(&error.source) => return Ok(false),
            taken => taken?,
        };
        let temporary = spare.path;
        let file = spare.file;
        let mut next = Segment {
            name,
            path: temporary.clone(),
            file: file.clone(),
        };
        next.lock()?;
        let mut head = Vec::new();
        let marks = Marks::random();
        let mut crc = self.put_head(&mut head, marks);
        encode(&mut head, &mut crc);
        file.write_at(&head, 0).during("write", &temporary)?;
        self.sync_file(&*file, &temporary)?;
        self.disk
            .rename(&temporary, &path)
            .during("rename to", &path)?;
        self.disk.sync_dir(&self.dir).during("sync", &self.dir)?;
        self.options
            .metrics
            .write_bytes
            .increment(head.len() as f64);
        self.preparer
            .tidy(vec![Tidy::Trim(full_path, full_file, self.offset)])?;
        tracing::info!(path = %path.display(), "created a new WAL segment");
        next.path = path;
        self.segments.push_back(next);
        self.capacity = spare.size;
        self.filled = spare.filled;
        self.offset = head.len() as u64;
        self.late_bytes = 0;
        self.crc = crc;
        self.marks = marks;
        self.is_cut_due = false;
        if spare.size < size {
            self.begin_shortage();
        }
        Ok(true)
    }
}
