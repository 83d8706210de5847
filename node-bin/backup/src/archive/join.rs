//! Reconstructs the database at a point before a history's first base snapshot, by joining that history with other
//! histories of the same member.
//!
//! A history can have entries that no base of its own precedes, for two reasons. A member may stop before its first
//! base is stored. Also, the first release of `node-bin` took the first base only after the member had caught up with
//! the cluster.
//!
//! Invariant: histories are joined only if their indexes are contiguous and replaying through all of them reproduces
//! the next base. Timestamps only determine which histories are tried.

use kvstore::salvage::ApplyRules;

use super::{Archive, History, replay::Replay, verify::check_matches_base};
use crate::{error::BackupError, name::Name};

/// One of the member's histories, with the settings needed to apply its entries.
#[derive(Clone, Copy)]
pub(super) struct Link<'a> {
    pub history: &'a History,
    pub rules: ApplyRules,
}

/// Contiguous histories, each with the index up to which it is replayed. The first one has a base to start from.
pub(super) type Chain<'a> = Vec<(Link<'a>, u64)>;

impl Archive {
    /// Reconstructs the database after entry `end_index`, stopping earlier if an entry would exceed `revision_max`. Returns
    /// `None` if the member's histories do not form a contiguous chain.
    pub(super) fn join(
        &self,
        history: &History,
        end_index: u64,
        revision_max: i64,
    ) -> Result<Option<Replay>, BackupError> {
        let info = self.info(history)?;
        let histories = self.histories()?;
        let mut others = Vec::new();
        for history in histories.iter().filter(|other| other.id != history.id) {
            match self.info(history) {
                Ok(other_info)
                    if (other_info.lineage(), other_info.member_id)
                        == (info.lineage(), info.member_id) =>
                {
                    let rules = other_info.rules;
                    others.push((
                        info.began_ms.wrapping_sub(other_info.began_ms),
                        Link { history, rules },
                    ));
                }
                Err(error) if !error.affects_one_history() => return Err(error),
                _ => {}
            }
        }
        // Sort so that the history that started just before this one comes first, and the one that started just after
        // it comes last.
        others.sort_by_key(|(earlier_ms, _)| *earlier_ms);
        let others = others.into_iter().map(|(_, link)| link).collect();
        let rules = info.rules;
        let Some(chain) = build_chain(Link { history, rules }, others, end_index) else {
            return Ok(None);
        };
        self.verify_chain(&chain).map_err(|error| {
            let source = match error {
                // Use the underlying error. The `ReplayStopped` message suggests an entry to export, which could be in any of
                // the joined histories.
                BackupError::ReplayStopped { source, .. } => source,
                error if error.is_corruption() => Box::new(error),
                error => return error,
            };
            let history = history.id.to_string();
            BackupError::UnverifiedJoin { history, source }
        })?;
        let state = self.replay_chain(&chain, end_index, revision_max)?;
        Ok(Some(state).filter(|state| state.store.reader().revision() <= revision_max))
    }

    fn verify_chain(&self, chain: &Chain<'_>) -> Result<(), BackupError> {
        // A chain is never empty, and its last history has a base.
        let (Link { history, rules }, _) = chain[chain.len() - 1];
        let base = history.bases[0];
        let replayed = (self.replay_chain(chain, base.0.index, i64::MAX)?.store).fingerprint()?;
        let mut state = self.open_base(history.id, rules, base)?;
        check_matches_base(&replayed, Name::Base(history.id, base.0), &mut state)
    }

    pub(super) fn replay_chain(
        &self,
        chain: &Chain<'_>,
        end_index: u64,
        revision_max: i64,
    ) -> Result<Replay, BackupError> {
        let (Link { history, rules }, end) = chain[0];
        let mut state = self.open_newest(history, rules, history.bases_up_to(end, i64::MAX))?;
        for (link, end) in chain {
            let end = end_index.min(*end);
            state = state.with_rules(link.rules)?;
            self.replay(link.history, &mut state, end, revision_max)?;
            if state.index() < end {
                break;
            }
        }
        Ok(state)
    }
}

/// Extends `target` with histories from `others` until the chain has a base both before and after entry `end_index`. If
/// several histories fit, the first one in `others` is chosen as a predecessor, and the last one as a successor. The
/// last history in the chain is replayed only up to its first base.
fn build_chain<'a>(
    target: Link<'a>,
    mut others: Vec<Link<'a>>,
    end_index: u64,
) -> Option<Chain<'a>> {
    let replay_end = |link: Link<'_>| {
        link.history
            .first_base_index()
            .unwrap_or(link.history.end().index)
    };
    let mut chain = vec![(target, replay_end(target))];
    let target_start = target.history.start_index()?;
    // A killed member can restart at an index below the entries it has already uploaded. The base that it takes at
    // startup may then fall within the index range of an earlier history.
    let has_base = |other: &History| {
        other
            .first_base_index()
            .is_some_and(|base| base <= target_start)
    };
    loop {
        let start = chain[0].0.history.start_index()?;
        let position = others.iter().position(|Link { history: other, .. }| {
            let is_earlier = has_base(other)
                || other
                    .start_index()
                    .is_some_and(|other_start| other_start < start);
            is_earlier && other.end().index >= start
        })?;
        let earlier = others.remove(position);
        let base = earlier
            .history
            .first_base_index()
            .filter(|base| *base <= target_start);
        chain.insert(0, (earlier, start.max(base.unwrap_or(0))));
        if base.is_some() {
            break;
        }
    }
    while let Some(&(link, end)) = chain.last()
        && link.history.bases.is_empty()
    {
        let position = others.iter().rposition(|Link { history: other, .. }| {
            let extends_chain = other
                .first_base_index()
                .map_or(other.end().index > end, |base| base >= end_index);
            extends_chain
                && other
                    .start_index()
                    .is_some_and(|other_start| other_start <= end)
        })?;
        let later = others.remove(position);
        chain.push((later, replay_end(later)));
    }
    Some(chain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::{BaseName, HistoryId, SegmentName};

    /// A history's first base, and the first and last of its entries.
    type Shape = (Option<u64>, Option<(u64, u64)>);

    /// Builds the chain for the first history, and returns the position of each history in it with the index up to
    /// which it is replayed.
    fn chain_positions(shapes: &[Shape], end_index: u64) -> Option<Vec<(u64, u64)>> {
        let revision = 1;
        let time_ms = 1;
        let histories = Vec::from_iter(shapes.iter().zip(0..).map(|((base, entries), id)| {
            let mut history = History::new(HistoryId(id));
            let base = base.map(|index| BaseName {
                index,
                revision,
                time_ms,
                parent: None,
            });
            let segment = entries.map(|(first, last)| SegmentName {
                first,
                last,
                revision,
                time_ms,
            });
            history.bases.extend(base.map(|name| (name, 1)));
            history.segments.extend(segment.map(|name| (name, 1)));
            history
        }));
        let rules = ApplyRules {
            max_learners: 1,
            min_lease_ttl_s: 1,
            persist_lease_checkpoints: false,
        };
        let mut links = Vec::from_iter(histories.iter().map(|history| Link { history, rules }));
        let chain = build_chain(links.remove(0), links, end_index)?;
        Some(Vec::from_iter(
            chain.iter().map(|(link, end)| (link.history.id.0, *end)),
        ))
    }

    #[test]
    fn joining_histories_starts_from_a_base_inside_an_earlier_history() {
        let shapes = [
            (Some(20), Some((10, 20))),
            (Some(8), None),
            (None, Some((1, 9))),
        ];
        assert_eq!(
            chain_positions(&shapes, 12),
            Some(vec![(1, 8), (2, 9), (0, 20)])
        );
    }

    #[test]
    fn a_later_base_with_the_same_index_is_retained_for_verification() {
        let shapes = [
            (None, Some((9, 12))),
            (Some(3), Some((4, 8))),
            (Some(8), None),
        ];
        assert_eq!(
            chain_positions(&shapes, 8),
            Some(vec![(1, 8), (0, 12), (2, 8)])
        );
        assert_eq!(chain_positions(&shapes, 9), None);
    }
}
