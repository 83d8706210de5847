//! Verifies a backup history. This reads every object, replays the entries from each base snapshot up to the next base,
//! and checks that the result matches that next base.

use std::sync::Arc;

use kvstore::{membership::Membership, salvage::Fingerprint};

use super::{Archive, History, replay::Replay};
use crate::{
    error::BackupError,
    name::{BaseName, Name},
};

/// If a history's segments span more than this many milliseconds, its first base should have been uploaded by now.
const FIRST_BASE_TIMEOUT_MS: u64 = 3_600_000;

/// The result of a successful verification.
pub struct VerifiedHistory {
    /// The index, revision and time at the end of the history.
    pub end: BaseName,
    /// Number of bases.
    pub bases: usize,
    /// Number of segments.
    pub segments: usize,
    /// Bases that could not be compared with a replay, because no contiguous segments lead to them from an earlier
    /// base.
    pub uncompared: Vec<Name>,
    /// The members at the end of the history.
    pub(super) membership: Arc<Membership>,
}

/// The result for a history in which no problem was found.
pub enum Verdict {
    /// The database can be exported at every point from the first base onwards.
    Intact(VerifiedHistory),
    /// There is no base: the first one is still uploading, the sender stopped before storing it, or `prune` is deleting
    /// the history.
    WithoutBase,
}

impl Archive {
    /// Verifies one history. It must have a base.
    pub fn verify(&self, history: &History) -> Result<VerifiedHistory, BackupError> {
        self.with_current_history(history, |history| {
            // Segments before the first base are not needed for replay, but check them because `log` displays them.
            let first_base_index = history
                .bases
                .first()
                .map_or(u64::MAX, |(base, _)| base.index);
            for records in self.segments(history.id, history.segments_between(0, first_base_index))
            {
                match records {
                    // `prune` is deleting these segments, which can take a long time, so skip the rest of them.
                    Err(error) if error.is_not_found() => break,
                    records => records?.try_for_each(|record| record.map(drop))?,
                }
            }
            self.verify_bases(history)
        })
    }

    /// Verifies one history out of `histories`. A history without a base is accepted if it spans at most an hour, or if
    /// another history has a later base.
    pub fn verify_among(
        &self,
        history: &History,
        histories: &[History],
    ) -> Result<Verdict, BackupError> {
        let end_ms = history.end().time_ms;
        let mut bases = histories.iter().flat_map(|other| &other.bases);
        let is_overdue = history.bases.is_empty()
            && end_ms.saturating_sub(history.first_time_ms()) > FIRST_BASE_TIMEOUT_MS
            && !bases.any(|(base, _)| base.time_ms >= end_ms);
        match self.verify(history) {
            Err(BackupError::NoBase(_) | BackupError::NoHistory(_)) if !is_overdue => {
                Ok(Verdict::WithoutBase)
            }
            outcome => outcome.map(Verdict::Intact),
        }
    }

    /// Verifies the first base, and all that follows it.
    pub(super) fn verify_bases(&self, history: &History) -> Result<VerifiedHistory, BackupError> {
        if history.bases.is_empty() {
            return Err(BackupError::NoBase(history.id.to_string()));
        }
        let rules = self.info(history)?.rules;
        let segments = history.segments.iter();
        let last_index = segments.map(|(name, _)| name.last).max().unwrap_or(0);
        let mut verified = VerifiedHistory {
            end: history.end(),
            bases: history.bases.len(),
            segments: history.segments.len(),
            uncompared: Vec::new(),
            membership: Arc::default(),
        };
        // Open only one database at a time, because each keeps its key index in memory.
        let mut replayed = None;
        for (position, base) in history.bases.iter().enumerate() {
            let name = Name::Base(history.id, base.0);
            let mut state = self.open_base(history.id, rules, *base)?;
            match replayed.take() {
                None => verified.uncompared.push(name),
                Some(replayed) => check_matches_base(&replayed, name, &mut state)?,
            }
            // A base may be stored before the segments that lead to it.
            let next = history.bases.get(position + 1).map(|(next, _)| next.index);
            self.replay(
                history,
                &mut state,
                next.unwrap_or(last_index).min(last_index),
                i64::MAX,
            )?;
            if next == Some(state.index()) {
                replayed = Some(state.store.fingerprint()?);
            }
            verified.membership = state.store.reader().membership();
        }
        Ok(verified)
    }
}

/// Fails unless the replayed state matches this base.
pub(super) fn check_matches_base(
    replayed: &Fingerprint,
    name: Name,
    base: &mut Replay,
) -> Result<(), BackupError> {
    match replayed.difference(&base.store.fingerprint()?) {
        Some(part) => Err(BackupError::BaseMismatch {
            base: name.to_string(),
            part,
        }),
        None => Ok(()),
    }
}
