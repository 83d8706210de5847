//! Log compaction in memory, and the entries that a leader keeps for followers that catch up.
//!
//! Invariants:
//!
//! * A follower keeps its entries while its snapshot is on the way, and while it lags and advances. So it needs at most one
//!   snapshot if its link is faster than the writes.
//! * A follower that was up to date when it fell silent keeps nothing.
//! * Entries are kept only while the log fits [`NodeConfig::kept_bytes_max`](crate::NodeConfig::kept_bytes_max).
//! * An election changes none of this, unless another member wins it.

use std::{collections::BTreeMap, mem, time::Duration};

use transport_core::MemberId;

use super::Driver;

/// A follower that stores nothing for this long no longer catches up. A broken snapshot gets as long to resume.
const STALLED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct CatchUp {
    /// The log would be compacted up to here, if no follower needed more.
    pub target: u64,
    needs: BTreeMap<MemberId, Need>,
    sample: Sample,
}

/// What one follower needs.
struct Need {
    /// The entries after this one.
    index: u64,
    /// When it last advanced. `None` while its snapshot is on the way.
    advanced_at: Option<Duration>,
}

/// The progress an election timeout ago. A follower lags if it lacks what was committed then.
#[derive(Default)]
struct Sample {
    at: Duration,
    committed: u64,
    matched: BTreeMap<MemberId, u64>,
}

impl CatchUp {
    /// Whether this follower is catching up.
    pub(super) fn has(&self, id: MemberId) -> bool {
        self.needs.contains_key(&id)
    }

    /// The members whose snapshots are on the way.
    pub(super) fn receivers(&self) -> impl Iterator<Item = MemberId> {
        let receiving = self
            .needs
            .iter()
            .filter(|(_, need)| need.advanced_at.is_none());
        receiving.map(|(id, _)| *id)
    }

    /// A snapshot that reaches at least `index` is on the way.
    pub(super) fn sending(&mut self, to: MemberId, index: u64) {
        let advanced_at = None;
        self.needs.insert(to, Need { index, advanced_at });
    }

    /// The snapshot has arrived. Returns its index.
    pub(super) fn arrived(&mut self, now: Duration, to: MemberId) -> Option<u64> {
        let need = self.needs.get_mut(&to)?;
        need.advanced_at = Some(now);
        Some(need.index)
    }

    pub(super) fn failed(&mut self, to: MemberId) {
        self.needs.remove(&to);
    }

    /// Finds the followers that have begun to catch up, have advanced, or are done.
    fn observe(&mut self, sample: Sample) {
        let before = mem::replace(&mut self.sample, sample);
        for (&id, &index) in &self.sample.matched {
            let need = self.needs.get(&id);
            if need.is_some_and(|need| need.advanced_at.is_none() || index < need.index) {
                continue;
            }
            let lags = index < before.committed || (need.is_some() && index < self.target);
            if !lags {
                self.needs.remove(&id);
            } else if index > before.matched.get(&id).copied().unwrap_or(0) {
                let advanced_at = Some(self.sample.at);
                self.needs.insert(id, Need { index, advanced_at });
            }
        }
    }
}

impl Driver {
    /// Frees the entries that followers no longer need. Call it once per tick.
    pub(super) fn tick_catch_up(&mut self, now: Duration) {
        if now >= self.catch_up.sample.at + self.config.election_timeout() {
            let followers = self.progress().into_iter().filter(|(id, _)| *id != self.id);
            self.catch_up.observe(Sample {
                at: now,
                committed: self.raw.raft.raft_log.committed,
                matched: followers.collect(),
            });
        }
        let follows = self.leader().is_some_and(|leader| leader != self.id);
        let goes_on = |advanced_at| !follows && now < advanced_at + STALLED_AFTER;
        let needs = &mut self.catch_up.needs;
        needs.retain(|_, need| need.advanced_at.is_none_or(goes_on));
        self.compact();
    }

    /// Compacts as far as the followers allow. Beyond the limit, the one that lags most loses its entries first.
    pub(super) fn compact(&mut self) {
        let (target, base) = (self.catch_up.target, self.raw.store().first() - 1);
        let needs = self
            .catch_up
            .needs
            .iter()
            .map(|(id, need)| (need.index, Some(*id)));
        let mut stops = Vec::from_iter(needs.filter(|(index, _)| (base..target).contains(index)));
        stops.sort_unstable();
        for (index, follower) in stops.into_iter().chain([(target, None)]) {
            if let Err(error) = self.raw.mut_store().compact(index) {
                return self.fatal(error);
            }
            let (bytes, bytes_max) = (
                self.raw.store().bytes() as u64,
                self.config.kept_bytes_max(),
            );
            let Some(follower) = follower.filter(|_| bytes > bytes_max) else {
                return;
            };
            tracing::warn!(
                local_member_id = %self.id, remote_peer_id = %follower, bytes, bytes_max,
                "a follower lacks more entries than the log may keep, and may need another snapshot; it needs a faster link \
                 or fewer writes"
            );
        }
    }
}

#[cfg(test)]
mod tests;
