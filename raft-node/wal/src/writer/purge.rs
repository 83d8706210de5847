//! Purges the segments that recovery no longer needs, unless they are retained for lagging followers.
//!
//! Invariants: segments are removed oldest first. No segment is retained for a follower while the disk is nearly full.

use super::Wal;
use crate::{WalError, prepare::Cleanup, segment::SegmentName};

/// Nothing is retained for followers unless this many more segments fit on the disk. The state machine may share the
/// disk, and the log grows by a few segments between two purges.
const MIN_FREE_SEGMENTS: u64 = 4;

/// The entries to retain for followers, although a snapshot covers them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Retains the entries from this index on, within [`WalOptions::segments_max`](crate::WalOptions::segments_max).
    pub absent: Option<u64>,
    /// Retains the entries from this index on, within `bytes_max`.
    pub catching_up: Option<u64>,
    /// Maximum total size of the released segments that are retained for `catching_up`.
    pub bytes_max: u64,
}

/// A segment that is not needed to recover from the latest snapshot.
#[derive(Debug)]
pub(super) struct Released {
    pub name: SegmentName,
    pub bytes: u64,
    /// Whether it may be needed to recover from the previous snapshot.
    pub is_recent: bool,
}

impl Wal {
    /// Releases the segments that are not needed to recover from a snapshot at or after `index`. Released segments stay
    /// on disk until the next call, so that recovery from the previous snapshot remains possible. They are removed
    /// sooner if the log has more than [`WalOptions::segments_max`](crate::WalOptions::segments_max) segments, or if
    /// the disk is nearly full.
    ///
    /// The snapshot's file and WAL record must both be durable.
    pub fn release_to(&mut self, index: u64) -> Result<(), WalError> {
        self.ensure_usable()?;
        for released in &mut self.released {
            released.is_recent = false;
        }
        let first_retained = match self.segments.iter().position(|s| s.name.index >= index) {
            Some(i) => i.saturating_sub(1),
            None => self.segments.len() - 1,
        };
        // Dropping the handle releases the lock.
        for segment in self.segments.drain(..first_retained) {
            self.released.push_back(Released {
                name: segment.name,
                bytes: segment.file.size().unwrap_or(self.options.segment_bytes),
                is_recent: true,
            });
        }
        self.purge()
    }

    /// Sets which released segments are retained, and removes those that no longer are.
    #[doc(hidden)]
    pub fn retain(&mut self, retention: Retention) -> Result<(), WalError> {
        self.ensure_usable()?;
        self.retention = retention;
        self.purge()
    }

    fn purge(&mut self) -> Result<(), WalError> {
        if self.is_low_on_space() {
            self.remove_released();
        }
        let names = self.released.iter().map(|segment| segment.name);
        let names: Vec<_> = names
            .chain(self.segments.iter().map(|segment| segment.name))
            .collect();
        let first_needed = |index: Option<u64>| match index {
            Some(index) => names
                .iter()
                .rposition(|name| name.index <= index)
                .unwrap_or(0),
            None => names.len(),
        };
        let reserve = self.options.segment_bytes.saturating_mul(MIN_FREE_SEGMENTS);
        let has_free_space = (self.disk.free_bytes(&self.dir)).is_none_or(|free| free >= reserve);
        let first_for_absent = first_needed(self.retention.absent.filter(|_| has_free_space));
        let first_for_catching_up =
            first_needed(self.retention.catching_up.filter(|_| has_free_space));
        let mut bytes: u64 = self.released.iter().map(|segment| segment.bytes).sum();
        let mut count = 0;
        for segment in &self.released {
            let is_wanted = segment.is_recent || count >= first_for_absent;
            if (is_wanted && names.len() - count <= self.options.segments_max)
                || (count >= first_for_catching_up && bytes <= self.retention.bytes_max)
            {
                break;
            }
            bytes -= segment.bytes;
            count += 1;
        }
        let removals = self.take_released(count);
        self.preparer.clean_up(removals)
    }

    /// Removes the released segments immediately. Returns whether it removed any.
    pub(super) fn remove_released(&mut self) -> bool {
        let removals = self.take_released(self.released.len());
        let removed_any = !removals.is_empty();
        for removal in removals {
            removal.run(&*self.disk);
        }
        removed_any
    }

    /// Returns the removals of the oldest `count` segments, or none if all segments are to be retained.
    fn take_released(&mut self, count: usize) -> Vec<Cleanup> {
        if self.options.segments_max == 0 {
            return Vec::new();
        }
        let removal = |segment: Released| {
            let path = self.dir.join(segment.name.to_string());
            tracing::info!(path = %path.display(), "removing a released WAL segment");
            Cleanup::Remove(path)
        };
        self.released.drain(..count).map(removal).collect()
    }
}
