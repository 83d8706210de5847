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

use super::context::Context;

/// A follower that stores nothing for this long no longer catches up. A broken snapshot gets as long to resume.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Tracks the entries that lagging followers still need.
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

    /// Frees the entries that followers no longer need.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Duration) {
        if now >= self.sample.at + cx.config.election_timeout() {
            let followers = cx.progress().into_iter().filter(|(id, _)| *id != cx.id());
            self.observe(Sample {
                at: now,
                committed: cx.raw.raft.raft_log.committed,
                matched: followers.collect(),
            });
        }
        let is_advancing = |advanced_at| !cx.is_following() && now < advanced_at + STALLED_AFTER;
        let needs = &mut self.needs;
        needs.retain(|_, need| need.advanced_at.is_none_or(is_advancing));
        self.compact(cx);
    }

    /// Compacts as far as the followers allow. If the log is too large, the slowest follower loses its entries first.
    pub(super) fn compact(&mut self, cx: &mut Context) {
        let (target, base) = (self.target, cx.raw.store().first() - 1);
        let needs = self.needs.iter().map(|(id, need)| (need.index, Some(*id)));
        let mut stops = Vec::from_iter(needs.filter(|(index, _)| (base..target).contains(index)));
        stops.sort_unstable();
        for (index, follower) in stops.into_iter().chain([(target, None)]) {
            if let Err(error) = cx.raw.mut_store().compact(index) {
                return cx.fatal(error);
            }
            let (bytes, bytes_max) = (cx.raw.store().bytes() as u64, cx.config.kept_bytes_max());
            let Some(follower) = follower.filter(|_| bytes > bytes_max) else {
                return;
            };
            tracing::warn!(
                local_member_id = %cx.id(), remote_peer_id = %follower, bytes, bytes_max,
                "a follower lacks more entries than the log may keep, and may need another snapshot; it needs a faster link \
                 or fewer writes"
            );
        }
    }
}

#[cfg(test)]
mod tests;
