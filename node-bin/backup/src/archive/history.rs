//! What the names of a history's objects say. Pure: nothing here reads an object.

use crate::{
    error::BackupError,
    name::{BaseName, HistoryId, Name, SegmentName},
};

/// The objects of a history, each with its length.
pub struct History {
    /// Its name.
    pub id: HistoryId,
    /// By ascending index.
    pub bases: Vec<(BaseName, u64)>,
    /// By ascending index.
    pub segments: Vec<(SegmentName, u64)>,
    pub(super) info_bytes: Option<u64>,
}

/// A state in a history.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// The state before the entry with this index.
    Before(u64),
    /// The last state with this revision.
    Revision(i64),
    /// The state at this Unix time in milliseconds, by the sender's clock.
    At(u64),
    /// The last state.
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

    /// The highest index, revision and time of its objects. Zeros if it has none.
    pub fn end(&self) -> BaseName {
        let bases = self
            .bases
            .iter()
            .map(|(base, _)| (base.index, base.revision, base.time_ms));
        let segments = self
            .segments
            .iter()
            .map(|(own, _)| (own.last, own.revision, own.time_ms));
        let (index, revision, time_ms) = bases
            .chain(segments)
            .fold((0, 0, 0), |a, b| (a.0.max(b.0), a.1.max(b.1), a.2.max(b.2)));
        BaseName {
            index,
            revision,
            time_ms,
        }
    }

    /// The length of its objects.
    pub fn bytes(&self) -> u64 {
        let bases = self.bases.iter().map(|(_, bytes)| *bytes);
        let segments = self.segments.iter().map(|(_, bytes)| *bytes);
        bases.chain(segments).chain(self.info_bytes).sum()
    }

    /// The time of its first base or segment. The highest number if it has none.
    pub(super) fn first_time_ms(&self) -> u64 {
        let base = self.bases.first().map(|(base, _)| base.time_ms);
        let segment = self.segments.first().map(|(own, _)| own.time_ms);
        base.into_iter().chain(segment).min().unwrap_or(u64::MAX)
    }

    /// The index of its first base.
    pub(super) fn first_base(&self) -> Option<u64> {
        self.bases.first().map(|(base, _)| base.index)
    }

    /// The last entry that its segments reach from entry `index` without a gap; `index` if they do not continue it.
    pub(super) fn logged_after(&self, index: u64) -> u64 {
        let mut reached = index;
        for (name, _) in &self.segments {
            if name.first <= reached + 1 {
                reached = reached.max(name.last);
            }
        }
        reached
    }

    /// The index of its first base, or that before its first entry if that is lower.
    pub(super) fn begin(&self) -> Option<u64> {
        let segment = self.segments.first().map(|(own, _)| own.first - 1);
        self.first_base().into_iter().chain(segment).min()
    }

    /// The highest index of which the names show that it was applied before this time. If the clock was set back, the
    /// first time counts.
    pub(super) fn known_before(&self, time_ms: u64) -> Option<u64> {
        let bases = self.bases.iter().map(|(own, _)| (own.time_ms, own.index));
        let segments = self.segments.iter().map(|(own, _)| (own.time_ms, own.last));
        let is_before = |(own_ms, _): &(u64, u64)| *own_ms < time_ms;
        let before = (bases.take_while(is_before)).chain(segments.take_while(is_before));
        before.map(|(_, index)| index).max()
    }

    /// The bases that do not go beyond this index and this revision.
    pub(super) fn bases_up_to(&self, index: u64, revision: i64) -> &[(BaseName, u64)] {
        let bases = self.bases.iter();
        let usable = bases.take_while(|(base, _)| base.index <= index && base.revision <= revision);
        &self.bases[..usable.count()]
    }

    /// The error for a state that it does not have.
    pub(super) fn out_of_range(&self) -> BackupError {
        let history = self.id.to_string();
        let shown = |at: &BaseName| format!("--before {} (revision {})", at.index + 1, at.revision);
        match self.bases.first() {
            Some((first, _)) => BackupError::OutOfRange {
                history,
                first: shown(first),
                last: shown(&self.end()),
            },
            None => BackupError::NoBase(history),
        }
    }

    /// The segments with entries after `after`, up to `until`.
    pub(super) fn between(
        &self,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = (SegmentName, u64)> + Clone {
        let segments = self.segments.iter().copied();
        segments.filter(move |(name, _)| after < until && name.last > after && name.first <= until)
    }
}
