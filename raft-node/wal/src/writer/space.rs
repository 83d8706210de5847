//! The space of the WAL: zeros ahead of the records, new segments, and what is released or given back.
//!
//! Invariant: records are written only into reserved space, so a full disk never interrupts a write.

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

/// Largest number of zeros that one sync of the log carries.
pub(super) const FILL_BYTES_MAX: u64 = 256 << 10;
/// A larger write gains less from zeros than they cost.
const SMALL_WRITE_BYTES: u64 = 64 << 10;
/// Zeros in the next segment for each byte in the second half of this one: it is ready before it is needed.
const SPARE_PER_BYTE: u64 = 3;

/// How long the log keeps no spare space after it has given some back.
const SHORTAGE: Duration = Duration::from_secs(30);
/// Size of a new segment during a shortage, and of the space that the last one keeps.
const SHORTAGE_BYTES: u64 = 4 << 20;
/// If no segment fits on the disk, the last one grows by this much.
const GROWTH_BYTES: u64 = 64 << 10;

impl Wal {
    /// Releases the segments that no start from a snapshot at or after `index` needs, and removes those released
    /// before. So a start from the previous snapshot stays possible, unless this would take more than
    /// [`WalOptions::segments_max`](crate::WalOptions::segments_max) segments or the disk is almost full.
    ///
    /// The file and the record of that snapshot must be durable.
    pub fn release_to(&mut self, index: u64) -> Result<(), WalError> {
        self.usable()?;
        let max = self.options.segments_max;
        let mut removed: Vec<_> = match max {
            0 => Vec::new(),
            _ => self.released.drain(..).collect(),
        };
        let kept_from = match self.segments.iter().position(|s| s.name.index >= index) {
            Some(i) => i.saturating_sub(1),
            None => self.segments.len() - 1,
        };
        // Dropping the handle releases the lock.
        self.released
            .extend(self.segments.drain(..kept_from).map(|segment| segment.path));
        while max > 0 && self.segments.len() + self.released.len() > max {
            let Some(oldest) = self.released.pop_front() else {
                break;
            };
            removed.push(oldest);
        }
        for path in removed {
            tracing::info!(path = %path.display(), "removing a released WAL segment");
            self.preparer.tidy(Tidy::Remove(path))?;
        }
        if self.is_short() {
            self.remove_released();
        }
        Ok(())
    }

    /// Frees the space that the log does not need now: released segments, the next segment, and most of the unused
    /// part of the last one. For a while, new segments are small and are not prepared in advance.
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

    /// Returns whether segments were removed.
    fn begin_shortage(&mut self) -> bool {
        if !self.is_short() {
            tracing::warn!(dir = %self.dir.display(), "the disk is almost full; the WAL gives back its spare space");
        }
        self.short_until = Some(Instant::now() + SHORTAGE);
        self.preparer.discard();
        self.remove_released()
    }

    fn is_short(&self) -> bool {
        self.short_until.is_some_and(|until| Instant::now() < until)
    }

    /// Removes the released segments now, unless all are to be kept. Returns whether there were any.
    fn remove_released(&mut self) -> bool {
        let removes = self.options.segments_max > 0 && !self.released.is_empty();
        while let Some(path) = self.released.pop_front_if(|_| removes) {
            tracing::info!(path = %path.display(), "removing a released WAL segment");
            Tidy::Remove(path).run(&*self.disk);
        }
        removes
    }

    /// Writes zeros ahead of the records, after a write of `bytes`: here if none are left, and in the next segment.
    pub(crate) fn fill_ahead(&mut self, bytes: u64) -> Result<(), WalError> {
        let is_small = bytes < SMALL_WRITE_BYTES.min(self.step.bytes());
        if self.offset >= self.filled && is_small {
            let to = self.capacity.min(self.offset + self.step.bytes());
            let tail = self.tail()?;
            match zero_fill(&*tail.file, self.offset, to) {
                // The file system could not reserve the space.
                Err(error) if is_full(&error) => {}
                filled => filled.during("zero", &tail.path)?,
            }
            self.filled = to;
            self.has_new_zeros = true;
        }
        // The next segment takes as much disk space as this one, so it is prepared late.
        if self.offset > self.capacity / 2 && !self.is_short() {
            self.late_bytes += bytes;
            self.preparer.prepare(self.late_bytes * SPARE_PER_BYTE);
        }
        Ok(())
    }

    /// Starts a new segment if `bytes` more do not fit into the reserved space.
    pub(super) fn ensure_space(&mut self, bytes: usize) -> Result<(), WalError> {
        self.repair()?;
        if mem::take(&mut self.is_cut_due) {
            // On a full disk the old segment stays in use, with its kind of marks.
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
            // Small entries must still get through: they may be those that free space.
            let end = self.offset.saturating_add(bytes + GROWTH_BYTES);
            if self.grow(end)? {
                self.capacity = end;
            }
        }
        // A batch that is larger than a whole segment makes the segment grow, too.
        let end = self.offset.saturating_add(bytes);
        if end <= self.capacity || self.grow(end)? || (self.begin_shortage() && self.grow(end)?) {
            return Ok(());
        }
        Err(WalError::Full {
            dir: self.dir.clone(),
        })
    }

    /// Reserves `size` bytes for the last segment. Returns false if the disk is full.
    fn grow(&self, size: u64) -> Result<bool, WalError> {
        let tail = self.tail()?;
        // Go etcd refuses an earlier segment that ends inside of a frame's length, even if that is zero.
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

    /// Writes the head of the next segment: crc, metadata, hard state. Returns the crc after it.
    fn put_head(&self, head: &mut Vec<u8>, marks: Marks) -> u32 {
        let mut crc = self.crc;
        marks.put(head, crc, 0);
        frame::put_metadata(head, &mut crc, &self.metadata);
        if self.hard_state != HardState::default() {
            frame::put_state(head, &mut crc, &self.hard_state);
        }
        crc
    }

    /// Starts the next segment; returns false if the disk has no space for it. This segment and the head of the next
    /// one are durable before the next one gets its name, so only the last segment can be torn.
    fn cut(&mut self) -> Result<bool, WalError> {
        self.sync()?;
        let full = self.tail()?;
        let name = SegmentName {
            seq: full.name.seq + 1,
            index: self.last_index + 1,
        };
        let (full_path, full_file) = (full.path.clone(), full.file.clone());
        let path = self.dir.join(name.to_string());
        let mut size = self.options.segment_bytes;
        if self.is_short() {
            size = size.min(SHORTAGE_BYTES);
        }
        let spare = match self.preparer.take(size) {
            Err(error) if is_full(&error.source) => return Ok(false),
            taken => taken?,
        };
        let (temporary, file) = (spare.path, spare.file);
        let mut next = Segment {
            name,
            path: temporary.clone(),
            file: file.clone(),
        };
        next.lock()?;
        let (mut head, marks) = (Vec::new(), Marks::random());
        let crc = self.put_head(&mut head, marks);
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
            .tidy(Tidy::Trim(full_path, full_file, self.offset))?;
        tracing::info!(path = %path.display(), "created a new WAL segment");
        next.path = path;
        self.segments.push_back(next);
        (self.capacity, self.filled) = (spare.size, spare.filled);
        (self.offset, self.late_bytes) = (head.len() as u64, 0);
        (self.crc, self.marks) = (crc, marks);
        if spare.size < size {
            self.begin_shortage();
        }
        Ok(true)
    }
}
