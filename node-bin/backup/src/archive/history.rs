//! What the names of a history's objects say. Pure: nothing here reads an object.

use crate::{
    error::BackupError,
    name::{BaseName, HistoryId, Name, SegmentName},
};

/// Bases with their lengths.
type Bases = [(BaseName, u64)];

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

    /// The bases from which a replay can reach `target`, and the index at which it ends at the latest.
    pub(super) fn plan(&self, target: Target) -> Result<(&Bases, u64), BackupError> {
        let (first, _) =
            (self.bases.first()).ok_or_else(|| BackupError::NoBase(self.id.to_string()))?;
        let end = self.end();
        let (index, revision) = match target {
            Target::Before(index) => (index.saturating_sub(1), end.revision),
            Target::Revision(revision) => (end.index, revision),
            Target::End => (end.index, end.revision),
        };
        let is_usable =
            |(base, _): &&(BaseName, u64)| base.index <= index && base.revision <= revision;
        let usable = self.bases.iter().take_while(is_usable).count();
        if usable == 0 || index > end.index || revision > end.revision {
            let shown =
                |at: &BaseName| format!("--before {} (revision {})", at.index + 1, at.revision);
            return Err(BackupError::OutOfRange {
                history: self.id.to_string(),
                first: shown(first),
                last: shown(&end),
            });
        }
        Ok((&self.bases[..usable], index))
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
