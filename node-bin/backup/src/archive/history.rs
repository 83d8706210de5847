//! Describes a history using only its object names and sizes. This module performs no I/O.

use crate::{
    error::BackupError,
    name::{BaseName, HistoryId, Name, SegmentName},
};

/// The objects that make up a history, with their sizes.
pub struct History {
    /// The history's ID.
    pub id: HistoryId,
    /// Bases in ascending index order.
    pub bases: Vec<(BaseName, u64)>,
    /// Segments in ascending index order.
    pub segments: Vec<(SegmentName, u64)>,
    pub(super) info_bytes: Option<u64>,
}

/// A point in a history.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// The database just before the entry with this index was applied.
    Before(u64),
    /// The database at the last entry that left the store at this revision.
    Revision(i64),
    /// The database at this Unix time in milliseconds, according to the sending member's clock.
    At(u64),
    /// The database at the end of the history.
    End,
}

impl History {
    pub(super) fn new(id: HistoryId) -> History {
        History {
            id,
            bases: Vec::new(),
            segments: Vec::new(),
            info_bytes: None,
        }
    }

    pub(super) fn add(&mut self, name: Name, bytes: u64) {
        match name {
            Name::Info(_) => self.info_bytes = Some(bytes),
            Name::Base(_, base) => self.bases.push((base, bytes)),
            Name::Segment(_, segment) => self.segments.push((segment, bytes)),
        }
    }

    pub(super) fn sorted(mut self) -> History {
        self.bases.sort_unstable();
        self.segments.sort_unstable();
        self
    }

    /// Returns the highest index, revision and time among the objects, or zeros if there are none.
    pub fn end(&self) -> BaseName {
        let bases = self
            .bases
            .iter()
            .map(|(base, _)| (base.index, base.revision, base.time_ms));
        let segments = self
            .segments
            .iter()
            .map(|(name, _)| (name.last, name.revision, name.time_ms));
        let (index, revision, time_ms) = bases
            .chain(segments)
            .fold((0, 0, 0), |a, b| (a.0.max(b.0), a.1.max(b.1), a.2.max(b.2)));
        BaseName {
            index,
            revision,
            time_ms,
            parent: None,
        }
    }

    /// Returns the total size of the objects.
    pub fn bytes(&self) -> u64 {
        let bases = self.bases.iter().map(|(_, bytes)| *bytes);
        let segments = self.segments.iter().map(|(_, bytes)| *bytes);
        bases.chain(segments).chain(self.info_bytes).sum()
    }

    /// Returns the time of the first base or segment, or `u64::MAX` if there is none.
    pub(super) fn first_time_ms(&self) -> u64 {
        let base = self.bases.first().map(|(base, _)| base.time_ms);
        let segment = self.segments.first().map(|(name, _)| name.time_ms);
        base.into_iter().chain(segment).min().unwrap_or(u64::MAX)
    }

    /// Returns the index of the history's first base, if it has one.
    pub(super) fn first_base_index(&self) -> Option<u64> {
        self.bases.first().map(|(base, _)| base.index)
    }

    /// Returns the last entry reachable from `index` through contiguous segments, or `index` itself if no segment
    /// continues from it.
    pub(super) fn last_contiguous_index(&self, index: u64) -> u64 {
        let mut reached_index = index;
        for (name, _) in &self.segments {
            if name.first <= reached_index + 1 {
                reached_index = reached_index.max(name.last);
            }
        }
        reached_index
    }

    /// Returns the index at which the history starts. That is the index of its first base or the index just before its
    /// first segment, whichever is lower.
    pub(super) fn start_index(&self) -> Option<u64> {
        let segment = self.segments.first().map(|(name, _)| name.first - 1);
        self.first_base_index().into_iter().chain(segment).min()
    }

    /// Returns the highest index that, according to the object names, was applied before `time_ms`. If the clock was
    /// set back, the first occurrence of that time is used.
    pub(super) fn last_index_before(&self, time_ms: u64) -> Option<u64> {
        let bases = self
            .bases
            .iter()
            .map(|(name, _)| (name.time_ms, name.index));
        let segments = self
            .segments
            .iter()
            .map(|(name, _)| (name.time_ms, name.last));
        let is_before = |(object_ms, _): &(u64, u64)| *object_ms < time_ms;
        let before = (bases.take_while(is_before)).chain(segments.take_while(is_before));
        before.map(|(_, index)| index).max()
    }

    /// Returns the bases at or before both `index` and `revision`.
    pub(super) fn bases_up_to(&self, index: u64, revision: i64) -> &[(BaseName, u64)] {
        let bases = self.bases.iter();
        let usable = bases.take_while(|(base, _)| base.index <= index && base.revision <= revision);
        &self.bases[..usable.count()]
    }

    /// Builds the error for a target outside this history.
    pub(super) fn out_of_range(&self) -> BackupError {
        let history = self.id.to_string();
        let describe = |point: &BaseName| {
            format!("--before {} (revision {})", point.index + 1, point.revision)
        };
        match self.bases.first() {
            Some((first, _)) => BackupError::OutOfRange {
                history,
                first: describe(first),
                last: describe(&self.end()),
            },
            None => BackupError::NoBase(history),
        }
    }

    /// Returns the segments that contain entries in the range `(after_index, end_index]`.
    pub(super) fn segments_between(
        &self,
        after_index: u64,
        end_index: u64,
    ) -> impl Iterator<Item = (SegmentName, u64)> + Clone {
        let segments = self.segments.iter().copied();
        segments.filter(move |(name, _)| {
            after_index < end_index && name.last > after_index && name.first <= end_index
        })
    }
}
