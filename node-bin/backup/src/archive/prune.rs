//! Backup retention: deletes the objects that are not needed to restore the cluster to any point after a cutoff time.
//!
//! Invariants:
//!
//! - An object is deleted only if a newer backup has been verified and is retained. All checks run before the first
//!   deletion.
//! - Nothing is deleted from a cluster whose histories contradict each other, because the older one may be the only
//!   good copy.
//! - If two histories cannot be compared, the final state of the older one is retained, for the same reason. That costs
//!   one base and its segments, and does not keep anything else from being deleted.
//! - A base is deleted only after all of its deltas, and no warning advises deleting it earlier.
//! - An entire history is deleted only if its sender has provably stopped writing to it. A sender never reads the
//!   bucket, so it would not notice the deletion and would keep reporting its data as backed up. Timestamps are not
//!   proof, because clocks can be wrong.

use std::{cmp::Reverse, collections::BTreeSet};

use transport_core::MemberId;

use super::{
    Archive, Comparison, ComparisonResult, History, Progress, VerifiedHistory,
    compare::HistoryWithInfo, requests::MAX_IN_FLIGHT,
};
use crate::{
    error::BackupError,
    info::Info,
    name::{BaseName, HistoryId, Name, Parent},
};

/// The objects that can be deleted from one history.
pub struct Removal {
    /// The history.
    pub history: HistoryId,
    /// Whether the entire history is deleted.
    pub is_entire_history: bool,
    /// The objects and their sizes. Bases come first and `info` last, so an interrupted removal never leaves a base
    /// followed by a gap.
    pub objects: Vec<(Name, u64)>,
}

struct Candidate {
    history: History,
    info: Info,
    end: BaseName,
    /// Position in `history.bases` of the newest base before the cutoff time.
    anchor: Option<usize>,
    verified: Option<VerifiedHistory>,
}

impl Candidate {
    /// Whether this history supersedes `old`, judging by object names alone. This history must have a base from before
    /// the cutoff time. Otherwise, `old` may still be needed to restore a point after the cutoff.
    fn supersedes(&self, old: &Candidate) -> bool {
        self.info.lineage() == old.info.lineage()
            && self.anchor.is_some()
            && self.end.revision >= old.end.revision
    }

    /// Whether the member that wrote `old` started this history afterwards. If so, `old` is finished, because a member
    /// writes only one history at a time.
    fn is_successor_of(&self, old: &Candidate) -> bool {
        self.info.member_id == old.info.member_id
            && self.info.began_ms > old.info.began_ms
            && (self.end.revision, self.end.index) > (old.end.revision, old.end.index)
    }

    /// Returns the objects that precede the newest base before the cutoff time, or all objects if `is_entire_history` is set.
    fn removal(&self, is_entire_history: bool) -> Removal {
        let History {
            id,
            bases,
            segments,
            info_bytes,
        } = &self.history;
        let (bases, index) = match (is_entire_history, self.anchor) {
            (true, _) => (&bases[..], u64::MAX),
            (false, Some(anchor)) => (&bases[..anchor], bases[anchor].0.index),
            (false, None) => (&bases[..0], 0),
        };
        let bases = bases
            .iter()
            .map(|(base, bytes)| (Name::Base(*id, *base), *bytes));
        let segments = segments.iter().filter(|(name, _)| name.last <= index);
        let segments = segments.map(|(name, bytes)| (Name::Segment(*id, *name), *bytes));
        let info = info_bytes
            .filter(|_| is_entire_history)
            .map(|bytes| (Name::Info(*id), bytes));
        Removal {
            history: *id,
            is_entire_history,
            objects: bases.chain(segments).chain(info).collect(),
        }
    }
}

/// Shrinks each removal that would delete a base while a delta of it still exists. The removals are carried out in order.
fn retain_parents(candidates: &mut [Candidate], removals: &mut [Removal]) {
    let mut deltas: Vec<_> = candidates
        .iter()
        .flat_map(|candidate| candidate.history.deltas())
        .collect();
    for removal in removals {
        let is_needed = |(base, _): &(BaseName, u64)| {
            let as_parent = Parent::from_base(removal.history, *base);
            deltas.iter().any(|(_, parent)| *parent == as_parent)
        };
        if let Some(candidate) = candidates
            .iter_mut()
            .find(|candidate| candidate.history.id == removal.history)
            && let Some(needed_position) = candidate.history.bases.iter().position(is_needed)
        {
            candidate.anchor = candidate.anchor.min(Some(needed_position));
            *removal = candidate.removal(false);
        }
        deltas.retain(|(delta, _)| removal.objects.iter().all(|(name, _)| name != delta));
    }
}

impl Archive {
    /// Determines which objects are not needed to restore any point since `cutoff_ms`. Verifies the affected histories
    /// and their replacements, and compares the histories of each affected cluster. Deletes nothing.
    pub fn plan_removals(&self, cutoff_ms: u64) -> Result<Vec<Removal>, BackupError> {
        self.retry_if_pruned(|_| self.plan_for(self.histories()?, cutoff_ms))
    }

    fn plan_for(
        &self,
        histories: Vec<History>,
        cutoff_ms: u64,
    ) -> Result<Vec<Removal>, BackupError> {
        let mut candidates = Vec::new();
        for history in histories {
            // This history has only segments, which a sender stored after the bucket was emptied. Their origin is
            // unknown, so they are kept.
            if history.info_bytes.is_none() && history.bases.is_empty() {
                continue;
            }
            candidates.push(Candidate {
                info: self.info(&history)?,
                end: history.end(),
                anchor: (history.bases.iter()).rposition(|(base, _)| base.time_ms < cutoff_ms),
                verified: None,
                history,
            });
        }
        if candidates.is_empty() {
            return Err(BackupError::Empty(self.url.clone()));
        }
        // Evaluate each history after all those that could replace it.
        candidates.sort_by_key(|candidate| {
            Reverse((
                candidate.end.revision,
                candidate.end.index,
                candidate.info.began_ms,
            ))
        });
        let mut retained = Vec::new();
        let mut removed = Vec::new();
        let mut removals = Vec::new();
        for mut candidate in candidates {
            let is_old = candidate.end.time_ms.max(candidate.info.began_ms) < cutoff_ms;
            if is_old && self.is_replaced(&candidate, &mut retained)? {
                // Verify the history before deleting it. The newer history may have inherited corrupt data, which only
                // a replay from the older bases in this one can reveal.
                if !candidate.history.bases.is_empty() {
                    self.ensure_verified(&mut candidate)?;
                }
                removals.push(candidate.removal(true));
                removed.push(candidate);
                continue;
            }
            let removal = candidate.removal(false);
            if !removal.objects.is_empty() {
                self.ensure_verified(&mut candidate)?;
                removals.push(removal);
            }
            retained.push(candidate);
        }
        retained.append(&mut removed);
        let uncompared = self.check_consistency(&retained, &removals)?;
        for candidate in
            (retained.iter()).filter(|candidate| uncompared.contains(&candidate.history.id))
        {
            let id = candidate.history.id;
            if let Some(removal) = (removals.iter_mut())
                .find(|removal| removal.history == id && removal.is_entire_history)
            {
                *removal = candidate.removal(false);
                self.warn_about_uncompared(id, &retained);
            }
        }
        retain_parents(&mut retained, &mut removals);
        removals.retain(|removal| !removal.objects.is_empty());
        Ok(removals)
    }

    /// Explains why the final state of history `id` is kept, and whether the operator may delete it.
    fn warn_about_uncompared(&self, id: HistoryId, candidates: &[Candidate]) {
        let mut deltas = candidates
            .iter()
            .flat_map(|candidate| candidate.history.deltas());
        let reason = match deltas.find(|(_, parent)| parent.history == id) {
            Some((delta, _)) => format!(
                "backup history {} depends on its base snapshot",
                delta.history()
            ),
            None => format!(
                "it could not be compared and may be the only good copy. Once you have checked the cluster's data, \
                 delete {}/{id}/ manually",
                self.url
            ),
        };
        self.warn(&format!(
            "keeping the final state of history {id}, because {reason}"
        ));
    }

    /// Fails if two histories disagree in any cluster from which objects are about to be deleted. For each pair of
    /// histories that cannot be compared, prints a warning and returns the one that was started first.
    fn check_consistency(
        &self,
        candidates: &[Candidate],
        removals: &[Removal],
    ) -> Result<BTreeSet<HistoryId>, BackupError> {
        let is_pruned = |candidate: &&Candidate| {
            removals
                .iter()
                .any(|removal| removal.history == candidate.history.id)
        };
        let clusters: BTreeSet<_> = candidates
            .iter()
            .filter(is_pruned)
            .map(|candidate| candidate.info.lineage())
            .collect();
        let affected = candidates
            .iter()
            .filter(|candidate| clusters.contains(&candidate.info.lineage()));
        let affected =
            affected.map(|Candidate { history, info, .. }| HistoryWithInfo { history, info });
        let mut uncompared = BTreeSet::new();
        for Comparison {
            earlier,
            later,
            result,
        } in self.compare_among(affected.collect(), None)?
        {
            match result {
                ComparisonResult::SameState(_) => {}
                ComparisonResult::SameKeys(_) => self.warn(&format!(
                    "only the keys of histories {earlier} and {later} were compared, because entries are missing between them"
                )),
                ComparisonResult::SameUnchangedKeys(keys) => self.warn(&format!(
                    "only {keys} unchanged keys of histories {earlier} and {later} were compared, because entries are \
                     missing between them and include a compaction"
                )),
                ComparisonResult::Mismatch(error) => return Err(error),
                ComparisonResult::Unknown(reason) => {
                    self.warn(&format!(
                        "histories {earlier} and {later} could not be compared: {reason}"
                    ));
                    // Order by time, because the indexes start over after a restore.
                    let pair = (candidates.iter()).filter(|candidate| [earlier, later].contains(&candidate.history.id));
                    let older = pair.min_by_key(|candidate| candidate.info.began_ms);
                    uncompared.extend(older.map(|candidate| candidate.history.id));
                }
            }
        }
        Ok(uncompared)
    }

    /// Whether a verified, retained history supersedes `old`. That history must also show that the member that wrote
    /// `old` has since started a new history or been removed from the cluster.
    fn is_replaced(
        &self,
        old: &Candidate,
        retained: &mut [Candidate],
    ) -> Result<bool, BackupError> {
        if let Some(newer) = (retained.iter_mut())
            .find(|candidate| candidate.supersedes(old) && candidate.is_successor_of(old))
        {
            return self.ensure_verified(newer).map(|_| true);
        }
        let Some(newest) = retained
            .iter_mut()
            .find(|candidate| candidate.supersedes(old))
        else {
            return Ok(false);
        };
        let members = &self.ensure_verified(newest)?.membership;
        Ok(members.is_removed(MemberId(old.info.member_id)))
    }

    /// Verifies a history and caches the result. This must happen before its old bases are deleted, because only a
    /// replay from them can show whether the member's data was corrupted after they were taken.
    fn ensure_verified<'a>(
        &self,
        candidate: &'a mut Candidate,
    ) -> Result<&'a VerifiedHistory, BackupError> {
        let verified = match candidate.verified.take() {
            Some(verified) => verified,
            None => self.verify_bases(&candidate.history)?,
        };
        Ok(candidate.verified.insert(verified))
    }

    /// Deletes the objects in order, with several segment deletions in flight at a time. Stops at the first error.
    pub fn remove(&self, removal: &Removal) -> Result<(), BackupError> {
        let bytes = removal.objects.iter().map(|(_, bytes)| bytes).sum();
        (self.progress)(Progress::Step(
            &format!("deleting from {}", removal.history),
            bytes,
        ));
        let is_segment = |(name, _): &(Name, u64)| matches!(name, Name::Segment(..));
        let groups = removal
            .objects
            .chunk_by(|a, b| is_segment(a) && is_segment(b));
        for objects in groups.flat_map(|group| group.chunks(MAX_IN_FLIGHT)) {
            let send = |&(name, bytes): &(Name, u64)| {
                let request = self.send("delete", self.object_url(name), move |bucket| {
                    bucket.delete(name)
                });
                (request, bytes)
            };
            for (request, bytes) in Vec::from_iter(objects.iter().map(send)) {
                self.wait(request)?;
                (self.progress)(Progress::Advanced(bytes));
            }
        }
        Ok(())
    }
}
