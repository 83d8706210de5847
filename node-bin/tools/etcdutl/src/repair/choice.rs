//! Chooses the most recent database state that can be recovered. A state is built by replaying the WAL onto a *base*,
//! such as the database file or a received snapshot. It is then cross-checked by building it again from an older base.
//!
//! The second build applies the WAL entries again, so it reveals differences that merely checking a base against the
//! WAL would miss.

use std::{cmp::Reverse, path::Path};

use kvstore::{FatalError, OpenError, salvage::Rebuilt};
use node_cli::progress;
use transport_core::raftpb::{Entry, EntryType};

use super::evidence::{Base, Evidence};

/// Number of entries applied per commit.
const APPLY_BATCH_ENTRIES: usize = 10_000;

/// A database state that was built by replaying WAL entries onto a base.
pub(crate) struct Candidate<'e> {
    pub base: &'e Base,
    pub store: Rebuilt,
    /// The applied entries that no Raft `HardState` record marks as committed.
    pub tail: Vec<Entry>,
    /// The other base that this state was cross-checked against, and the result.
    pub cross_check: Option<(&'e Base, Comparison)>,
    /// Bases and entries that could not be used.
    pub failures: Vec<String>,
}

/// The result of comparing two states that were built from different bases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Comparison {
    Same,
    /// The other state ends earlier, and both have the same keys at its last revision.
    SameKeysAt(i64),
    /// The states differ. The string names what differs, such as "the revision".
    Differs(&'static str),
}

impl Candidate<'_> {
    pub(crate) fn is_verified(&self) -> bool {
        self.base.is_intact() && !matches!(self.cross_check, Some((_, Comparison::Differs(_))))
    }

    fn revision(&self) -> i64 {
        self.store.reader().revision()
    }
}

/// The inputs and options for choosing a state.
pub(crate) struct CandidateSelector<'e> {
    pub evidence: &'e Evidence,
    pub salvage: bool,
    pub uncommitted: bool,
    pub scratch_path: Option<&'e Path>,
}

impl<'e> CandidateSelector<'e> {
    /// Returns the best database state, or `None` if no state has any content. This is normally the most recent intact
    /// state. An unverified state is chosen instead if it has more revisions, because it may well be correct. With
    /// `salvage`, a corrupt state is also chosen if it is newer.
    pub(crate) fn best(&self) -> Result<Option<Candidate<'e>>, OpenError> {
        let mut ranked: Vec<(u64, &Base)> = (self.evidence.base_states.iter())
            .map(|base| (self.evidence.last_replayable_index(base), base))
            .filter(|(last_index, base)| *last_index > 0 || base.may_have_keys())
            .collect();
        // The sort is stable, so in a tie the newest state from the `db` file stays first.
        ranked.sort_by_key(|(last_index, base)| Reverse((*last_index, base.index())));
        let (mut intact, mut corrupt): (Vec<_>, Vec<_>) =
            ranked.into_iter().partition(|(_, base)| base.is_intact());
        let mut errors = Vec::new();
        let mut build_first = |bases: &[(u64, &'e Base)]| {
            bases.iter().find_map(|(_, base)| {
                let result = self.build(base);
                result.map_err(|error| errors.push((*base, error))).ok()
            })
        };
        let mut best = build_first(&intact);
        if let Some(first) = best.take() {
            intact.retain(|(_, other)| {
                other.index() < first.base.index() && other.detached_reason.is_none()
            });
            // Prefer the oldest base for the cross-check. More of its data then comes from the WAL, where every record
            // has a checksum.
            let last_committed = self.evidence.log.committed.keys().last().copied();
            intact.sort_by_key(|(last_index, other)| {
                (
                    Reverse(last_committed.min(Some(*last_index))),
                    other.index(),
                )
            });
            best = Some(match build_first(&intact) {
                Some(reference) => choose_between(first, reference)?,
                None => first,
            });
        }
        // `last_replayable_index` returns 0 for a base whose position in the WAL is unknown, but such a base may still
        // be the newest.
        let best_index = best
            .as_ref()
            .map(|best| self.evidence.last_replayable_index(best.base));
        let revision = best.as_ref().map(Candidate::revision);
        corrupt.retain(|(last_index, base)| {
            (base.has_intact_pages() && base.revision() > revision.unwrap_or(1))
                || (self.salvage && (*last_index == 0 || best_index < Some(*last_index)))
        });
        let is_newer = |salvaged: &Candidate<'_>| {
            let has_index = !salvaged.base.has_intact_pages() || revision.is_none();
            (has_index && salvaged.base.index() > 0) || salvaged.revision() > revision.unwrap_or(1)
        };
        let Some(mut best) = build_first(&corrupt).filter(is_newer).or(best) else {
            return errors.pop().map_or(Ok(None), |(_, error)| Err(error));
        };
        let failure =
            |(base, error): &(&Base, OpenError)| format!("{} cannot be used: {error}", base.name);
        best.failures.extend(errors.iter().map(failure));
        Ok(Some(best))
    }

    /// Replays entries onto a base, stopping before the first one that cannot be applied.
    fn build(&self, base: &'e Base) -> Result<Candidate<'e>, OpenError> {
        use FatalError::{Impossible, UnknownRequest};
        match self.build_before(base, u64::MAX) {
            Err(OpenError::Fatal(
                ref error @ (UnknownRequest { index, .. } | Impossible { index, .. }),
            )) => {
                let failures = vec![error.to_string()];
                Ok(Candidate {
                    failures,
                    ..self.build_before(base, index)?
                })
            }
            result => result,
        }
    }

    fn build_before(&self, base: &'e Base, end: u64) -> Result<Candidate<'e>, OpenError> {
        let entries = self
            .evidence
            .entries_after(base)
            .take_while(|entry| entry.index < end);
        let entries: Vec<Entry> = entries.cloned().collect();
        let bytes = |entries: &[Entry]| entries.iter().map(|e| e.data.len() as u64).sum::<u64>();
        let copy_bytes = base.inspection.as_ref().map_or(0, |s| s.bytes_to_copy());
        let name = format!("rebuilding the database from {}", base.name);
        let mut store = progress::step(&name, copy_bytes + bytes(&entries), |on_progress| {
            let mut store =
                Rebuilt::open(base.inspection.as_ref(), self.scratch_path, on_progress)?;
            for batch in entries.chunks(APPLY_BATCH_ENTRIES) {
                store.apply(batch)?;
                on_progress(bytes(batch));
            }
            Ok::<_, OpenError>(store)
        })?;
        let mut tail = following_entries(self.evidence, base, &store);
        let is_sole_voter = is_only_voter(self.evidence, &store);
        // After a membership change, the member may no longer have been the only voter.
        let is_applied = |entry: &&Entry| {
            entry.index < end
                && (self.uncommitted || (is_sole_voter && entry.kind() == Some(EntryType::Normal)))
        };
        tail.truncate(tail.iter().take_while(is_applied).count());
        store.apply(&tail)?;
        Ok(Candidate {
            base,
            store,
            tail,
            cross_check: None,
            failures: Vec::new(),
        })
    }
}

/// Returns the uncommitted entries that can be applied next to a `store` that was built from `base`.
pub(crate) fn following_entries(evidence: &Evidence, base: &Base, store: &Rebuilt) -> Vec<Entry> {
    let (index, term) = store.applied();
    let later = (evidence.log.uncommitted.iter()).filter(|entry| entry.index > index);
    let contiguous = later.zip(1..).take_while(|(entry, count)| {
        base.detached_reason.is_none() && entry.index - index == *count && entry.term >= term
    });
    contiguous.map(|(entry, _)| entry.clone()).collect()
}

/// Chooses between two candidates, and returns `first` if they agree. Otherwise returns the one with more revisions,
/// because a database with stale pages is missing records. If both have equally many, returns `reference`.
fn choose_between<'e>(
    first: Candidate<'e>,
    reference: Candidate<'e>,
) -> Result<Candidate<'e>, OpenError> {
    let comparison = progress::step("comparing the rebuilt databases", 0, |_| {
        compare_states(&first, &reference)
    })?;
    let prefers_reference = matches!(comparison, Some(Comparison::Differs(_)))
        && first.revision() <= reference.revision();
    let (chosen, other) = if prefers_reference {
        (reference, first)
    } else {
        (first, reference)
    };
    Ok(Candidate {
        cross_check: comparison.map(|comparison| (other.base, comparison)),
        ..chosen
    })
}

/// Compares two candidates. Returns `None` if `first` was compacted after the point where `reference` ends.
fn compare_states(
    first: &Candidate<'_>,
    reference: &Candidate<'_>,
) -> Result<Option<Comparison>, OpenError> {
    let corruption_error = |reason| OpenError::Damaged {
        bucket: "key",
        reason,
    };
    let first_reader = first.store.reader();
    let reference_reader = reference.store.reader();
    let revision = reference.revision();
    let ends_earlier = reference.store.applied().0 < first.store.applied().0;
    // In a database without checksums, the applied index can also be wrong.
    if revision > first.revision() || (!ends_earlier && revision < first.revision()) {
        return Ok(Some(Comparison::Differs("the revision")));
    }
    if ends_earlier && first_reader.compact_revision() != reference_reader.compact_revision() {
        return Ok(None);
    }
    let [first_hash, reference_hash] =
        [first_reader, reference_reader].map(|reader| reader.hash_kv(revision));
    let (reference_hash, _) =
        reference_hash.map_err(|error| corruption_error(error.to_string()))?;
    if first_hash.ok().map(|(hash, _)| hash) != Some(reference_hash) {
        return Ok(Some(Comparison::Differs("keys or values")));
    }
    if ends_earlier {
        return Ok(Some(Comparison::SameKeysAt(revision)));
    }
    let difference = first.store.non_key_difference(&reference.store);
    let difference = difference.map_err(|error| corruption_error(error.to_string()))?;
    Ok(Some(
        difference.map_or(Comparison::Same, Comparison::Differs),
    ))
}

/// Whether this member was the only voter. A sole voter acknowledges an entry as soon as it is on disk and writes the
/// hard state later, so it would commit the final entries on its next startup.
fn is_only_voter(evidence: &Evidence, store: &Rebuilt) -> bool {
    let reader = store.reader();
    let members = reader.members();
    let local = evidence.log.owner.map(|local| local.node_id);
    let voters = members.iter().filter(|member| !member.is_learner);
    // Some versions of 3.5 store a promoted member as a learner.
    local.is_some()
        && voters.map(|voter| Some(voter.id)).eq([local])
        && (members.len() == 1 || reader.conf_state().voters.len() == 1)
}
