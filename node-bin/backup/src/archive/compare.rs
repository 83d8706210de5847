//! Compares the histories of a cluster with each other.
//!
//! Verifying a backup history only shows that it is consistent with its own first base snapshot. If the member's data
//! was corrupted before that snapshot was taken, only a comparison with another history can reveal the corruption.
//!
//! The histories of a cluster are sorted by the index of their first base. Each history is compared with one earlier
//! history, namely the one that ends at the highest index. This needs only one comparison per history, yet all
//! histories that cover the same entry are compared directly or indirectly.
//!
//! - Overlapping histories are compared at the first and the last entry that they share.
//! - If they do not overlap, the earlier history is replayed up to the later one's first base. The entries in between
//!   may come from any history.
//! - If no history has all of the entries in between, only the keys are compared, at the earlier history's last
//!   revision. If that revision was compacted in between, only the keys that have not changed since then are compared.
//!
//! Invariant: two histories are reported as matching only after their data has actually been compared.

use std::cmp::{Reverse, min_by_key};

use kvstore::{
    FatalError,
    salvage::{KeyAgreement, KeysAt},
};

use super::{
    Archive, History,
    join::{Chain, Link},
};
use crate::{error::BackupError, info::Info, name::HistoryId};

/// The comparison of two histories of one cluster.
#[derive(Debug)]
pub struct Comparison {
    /// The history whose first base comes first.
    pub earlier: HistoryId,
    /// The other history.
    pub later: HistoryId,
    /// The result.
    pub result: ComparisonResult,
}

/// Whether two histories hold the same data.
#[derive(Debug)]
pub enum ComparisonResult {
    /// The two histories produce the same database contents at each of these Raft indexes. The list is not empty.
    SameState(Vec<u64>),
    /// Entries are missing between the two histories, but both have the same keys at this revision.
    SameKeys(i64),
    /// Entries are missing between the two histories, and include a compaction. The later history has this many keys
    /// that have not changed since the end of the earlier one, and all of them match. The number is not zero.
    SameUnchangedKeys(usize),
    /// They contradict each other. The error is a [`BackupError::Mismatch`].
    Mismatch(BackupError),
    /// They could not be compared, for this reason.
    Unknown(String),
}

/// A history with its metadata.
#[derive(Clone, Copy)]
pub(super) struct HistoryWithInfo<'a> {
    pub history: &'a History,
    pub info: &'a Info,
}

impl<'a> HistoryWithInfo<'a> {
    fn link(self) -> Link<'a> {
        let history = self.history;
        let rules = self.info.rules;
        Link { history, rules }
    }
}

/// Two histories that both have a base.
#[derive(Clone, Copy)]
struct Pair<'a> {
    /// The backup's URL.
    url: &'a str,
    earlier: HistoryWithInfo<'a>,
    later: HistoryWithInfo<'a>,
    /// Index of the later history's first base.
    start: u64,
}

impl Pair<'_> {
    fn mismatch(self, index: u64, difference: String) -> ComparisonResult {
        let older = min_by_key(self.earlier, self.later, |candidate| {
            candidate.info.began_ms
        });
        ComparisonResult::Mismatch(BackupError::Mismatch {
            older_url: format!("{}/{}", self.url, older.history.id),
            earlier: self.earlier.history.id.to_string(),
            later: self.later.history.id.to_string(),
            index,
            difference,
        })
    }

    /// Converts a replay error into a comparison result. An error that the histories did not cause is returned as an
    /// error instead.
    fn classify_error(self, error: BackupError) -> Result<ComparisonResult, BackupError> {
        match error {
            // Use the underlying error, because the advice in the `ReplayStopped` message applies only to exports.
            BackupError::ReplayStopped { source, .. } => self.classify_error(*source),
            BackupError::Diverged { index, difference } => Ok(self.mismatch(
                index,
                format!(
                    "replaying the backed-up Raft entry gives a different result: {difference}"
                ),
            )),
            error if error.affects_one_history() => {
                Ok(ComparisonResult::Unknown(error.to_string()))
            }
            error => Err(error),
        }
    }
}

impl Archive {
    /// Compares the histories of each cluster. If `only_history` is set, runs only the comparisons that involve that
    /// history. Histories without a readable `info` object are skipped, because verifying them already reports an
    /// error.
    pub fn compare_histories(
        &self,
        only_history: Option<HistoryId>,
    ) -> Result<Vec<Comparison>, BackupError> {
        self.retry_if_pruned(|_| {
            let mut readable = Vec::new();
            for history in self.histories()? {
                match self.info(&history) {
                    Ok(info) => readable.push((history, info)),
                    Err(error) if error.affects_one_history() => {}
                    Err(error) => return Err(error),
                }
            }
            let histories = readable
                .iter()
                .map(|(history, info)| HistoryWithInfo { history, info });
            self.compare_among(histories.collect(), only_history)
        })
    }

    pub(super) fn compare_among(
        &self,
        mut histories: Vec<HistoryWithInfo<'_>>,
        only_history: Option<HistoryId>,
    ) -> Result<Vec<Comparison>, BackupError> {
        histories.sort_by_key(|candidate| {
            (
                candidate.info.lineage(),
                candidate.history.first_base_index(),
                candidate.info.began_ms,
            )
        });
        let mut comparisons = Vec::new();
        for cluster in histories.chunk_by(|a, b| a.info.lineage() == b.info.lineage()) {
            // The histories seen so far with their last indexes, in descending order of last index.
            let mut earlier_histories: Vec<(HistoryWithInfo<'_>, u64)> = Vec::new();
            for &later in cluster {
                let Some(start) = later.history.first_base_index() else {
                    continue;
                };
                // If the earlier history that ends last is unreadable, fall back to another overlapping history.
                let overlapping = earlier_histories.partition_point(|(_, end)| *end >= start);
                for &(earlier, _) in earlier_histories.iter().take(overlapping.max(1)) {
                    let ids = [earlier.history.id, later.history.id];
                    if only_history.is_some_and(|id| !ids.contains(&id)) {
                        continue;
                    }
                    let pair = Pair {
                        url: &self.url,
                        earlier,
                        later,
                        start,
                    };
                    let result = self.compare_pair(pair, cluster)?;
                    let is_conclusive = !matches!(result, ComparisonResult::Unknown(_));
                    comparisons.push(Comparison {
                        earlier: ids[0],
                        later: ids[1],
                        result,
                    });
                    if is_conclusive {
                        break;
                    }
                }
                earlier_histories.insert(0, (later, later.history.end().index));
                earlier_histories.sort_by_key(|(_, end)| Reverse(*end));
            }
        }
        Ok(comparisons)
    }

    fn compare_pair(
        &self,
        pair: Pair<'_>,
        cluster: &[HistoryWithInfo<'_>],
    ) -> Result<ComparisonResult, BackupError> {
        let [earlier_end, later_end] =
            [pair.earlier, pair.later].map(|candidate| candidate.history.end().index);
        let mut indexes = vec![pair.start, earlier_end.clamp(pair.start, later_end)];
        indexes.dedup();
        let mut matching_indexes = Vec::new();
        let mut unknown_reason = None;
        for index in indexes {
            let result = match find_chain(pair.earlier, index, cluster) {
                Ok(chain) => self.compare_states(pair, &chain, index),
                Err(missing_index) => self.compare_keys(pair, missing_index),
            };
            match result.or_else(|error| pair.classify_error(error))? {
                ComparisonResult::SameState(_) => matching_indexes.push(index),
                ComparisonResult::Unknown(reason) => unknown_reason = Some(reason),
                conclusive => return Ok(conclusive),
            }
        }
        Ok(match unknown_reason {
            Some(reason) if matching_indexes.is_empty() => ComparisonResult::Unknown(reason),
            _ => ComparisonResult::SameState(matching_indexes),
        })
    }

    /// Compares the database contents of both histories after entry `index`. `chain` holds the histories to replay to
    /// get from a base of the earlier history to that entry.
    fn compare_states(
        &self,
        pair: Pair<'_>,
        chain: &Chain<'_>,
        index: u64,
    ) -> Result<ComparisonResult, BackupError> {
        // Open only one database at a time, because each keeps its key index in memory.
        let fingerprint = |chain: &Chain<'_>| {
            let fingerprint = self
                .replay_chain(chain, index, i64::MAX)?
                .store
                .fingerprint()?;
            if pair.earlier.info.member_id == pair.later.info.member_id {
                Ok::<_, BackupError>(fingerprint)
            } else {
                Ok(fingerprint.without_passwords())
            }
        };
        let earlier = fingerprint(chain)?;
        let later = fingerprint(&vec![(pair.later.link(), index)])?;
        Ok(match earlier.difference(&later) {
            Some(part) => pair.mismatch(
                index,
                format!("the two backup histories contain different data ({part})"),
            ),
            None => ComparisonResult::SameState(vec![index]),
        })
    }

    /// Compares the keys of two histories that have a gap between them, starting at entry `missing_index`. Like etcd's
    /// corruption check, this compares HashKV results at the same revision and the same compaction revision.
    ///
    /// A compaction in the gap rules that out. However, each key that the later history inherited unchanged must still
    /// be identical in the earlier one.
    fn compare_keys(
        &self,
        pair: Pair<'_>,
        missing_index: u64,
    ) -> Result<ComparisonResult, BackupError> {
        let end = pair.earlier.history.end();
        let (base, _) = pair.later.history.bases[0];
        if base.revision < end.revision {
            let difference = format!(
                "the revision goes backwards between two backup histories, from {} at Raft entry {} to {} at Raft \
                 entry {}",
                end.revision, end.index, base.revision, base.index
            );
            return Ok(pair.mismatch(base.index, difference));
        }
        let read_keys = |candidate: HistoryWithInfo<'_>, index| {
            let state = self.replay_chain(&vec![(candidate.link(), index)], index, i64::MAX)?;
            let keys = KeysAt::read(&state.store.reader(), end.revision);
            keys.map_err(|error| BackupError::from(FatalError::Read(error.to_string())))
        };
        let earlier = read_keys(pair.earlier, end.index)?;
        let later = read_keys(pair.later, base.index)?;
        Ok(match earlier.compare(&later) {
            KeyAgreement::Differ => {
                let difference = format!("the keys differ at revision {}", end.revision);
                pair.mismatch(end.index, difference)
            }
            KeyAgreement::Same => ComparisonResult::SameKeys(end.revision),
            KeyAgreement::SameUnchanged(0) => ComparisonResult::Unknown(format!(
                "entry {missing_index} is not in the backup, and every key was changed and compacted between the two histories"
            )),
            KeyAgreement::SameUnchanged(keys) => ComparisonResult::SameUnchangedKeys(keys),
        })
    }
}

/// Returns a chain of histories whose segments lead from a base of `from` to entry `index`. On failure, returns the
/// first entry that no history contains.
fn find_chain<'a>(
    from: HistoryWithInfo<'a>,
    index: u64,
    cluster: &[HistoryWithInfo<'a>],
) -> Result<Chain<'a>, u64> {
    let mut reached_index = from.history.end().index.min(index);
    let mut chain = vec![(from.link(), reached_index)];
    while reached_index < index {
        let extensions = cluster.iter().map(|candidate| {
            (
                candidate.link(),
                candidate.history.last_contiguous_index(reached_index),
            )
        });
        let furthest = extensions
            .filter(|(_, end)| *end > reached_index)
            .max_by_key(|(_, end)| *end);
        let (link, end) = furthest.ok_or(reached_index + 1)?;
        reached_index = end.min(index);
        chain.push((link, reached_index));
    }
    Ok(chain)
}
