//! Decides whether a lagging follower catches up from the WAL or from a snapshot, and how much WAL is retained for it.
//!
//! Invariants:
//!
//! 1. Entries that are no longer in memory are read from the WAL, off the raft thread and one append at a time. No
//!    follower makes the in-memory log grow.
//! 2. From the WAL, only committed entries of the leader's own log are sent; see [`crate::wal::reader`]. On any doubt or
//!    read error, the follower gets a snapshot.
//! 3. A new member gets a snapshot. With [`CatchUp::chooses_by_size`], so does a follower that is missing more than the
//!    size of a snapshot, or [several times](SNAPSHOTS_BEFORE_REPEAT) that just after one. Without it, so does a follower
//!    that was absent, if its log ends more than `catch_up_entries` before the last snapshot.
//! 4. For an absent follower, the WAL keeps no more than its maximum number of segments. For one that is receiving or
//!    installing a snapshot, or is advancing, it keeps up to [`RETAINED_BYTES`] or the size of a snapshot, whichever is
//!    larger. It keeps nothing for followers while the disk is nearly full.
//!
//! An election changes none of this, unless another member wins it.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use transport_core::MemberId;

use super::{
    context::Context,
    wal_reads::{FetchResult, WalReads},
};
use crate::{
    messages::WalTask,
    wal::{Retention, reader::Start},
};

/// A follower that stores nothing for this long counts as absent, unless it may be installing a snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Followers do not report the progress of an installation, so it is assumed to be at least this fast.
const INSTALL_BYTES_PER_SECOND: u64 = 4 << 20;
/// A follower that restarts is assumed to open its database at least this fast.
const OPEN_BYTES_PER_SECOND: u64 = 32 << 20;
/// The WAL may retain this much for a follower that is catching up, however small a snapshot is.
const RETAINED_BYTES: u64 = 512 << 20;

/// A follower that has just received a snapshot gets another only if the entries that it is missing exceed this many
/// times the snapshot's size. Otherwise, the entries that are written during each transfer could cause the next one.
const SNAPSHOTS_BEFORE_REPEAT: u64 = 4;
/// A follower that is catching up is always sent at least this many bytes from the WAL, because a snapshot could not
/// overtake the appends in flight.
const MIN_CATCH_UP_BYTES: u64 = 4 << 20;

/// Tracks the entries that lagging followers still need.
#[derive(Default)]
pub(crate) struct CatchUp {
    /// See [`DurableLog::catch_up_by_size`](crate::DurableLog::catch_up_by_size).
    pub chooses_by_size: bool,
    /// The approximate size of a snapshot, or 0 if it is unknown.
    pub image_bytes: Arc<AtomicU64>,
    pub(super) reads: WalReads,
    needs: BTreeMap<MemberId, FollowerNeed>,
    /// The snapshot index that each follower may be installing, and until when. It accepts entries until its apply
    /// backlog is full, so it can appear to have caught up before it stalls.
    installs: BTreeMap<MemberId, (u64, Duration)>,
    sample: ProgressSample,
    /// Index of the last local snapshot that was passed to the WAL.
    recorded_snapshot_index: u64,
    /// The retention that was last passed to the WAL.
    retention: Retention,
}

/// What one follower needs.
struct FollowerNeed {
    /// The follower needs the entries after this index.
    index: u64,
    /// When it last advanced, or is expected to have restarted. `None` while its snapshot is on the way.
    advanced_at: Option<Duration>,
}

/// The followers' progress one election timeout ago. A follower lags if it is missing entries that were committed then.
#[derive(Default)]
struct ProgressSample {
    taken_at: Duration,
    committed: u64,
    matched: BTreeMap<MemberId, u64>,
}

impl CatchUp {
    /// Whether this follower is catching up.
    pub(super) fn contains(&self, id: MemberId) -> bool {
        self.needs.contains_key(&id)
    }

    /// Returns the members whose snapshots are in flight.
    pub(super) fn snapshot_receivers(&self) -> impl Iterator<Item = MemberId> {
        let receivers = self
            .needs
            .iter()
            .filter(|(_, need)| need.advanced_at.is_none());
        receivers.map(|(id, _)| *id)
    }

    /// Records that a snapshot that reaches at least `index` is in flight.
    pub(super) fn on_snapshot_sent(&mut self, to: MemberId, index: u64) {
        let advanced_at = None;
        self.needs.insert(to, FollowerNeed { index, advanced_at });
    }

    /// Records that the snapshot has arrived, and returns its index.
    pub(super) fn on_snapshot_delivered(&mut self, now: Duration, to: MemberId) -> Option<u64> {
        let need = self.needs.get_mut(&to)?;
        need.advanced_at = Some(now);
        let seconds = self.image_bytes.load(Ordering::Relaxed) / INSTALL_BYTES_PER_SECOND;
        let deadline = now + STALL_TIMEOUT + Duration::from_secs(seconds);
        self.installs.insert(to, (need.index, deadline));
        Some(need.index)
    }

    /// The follower's process has exited, so it is not installing a snapshot. It has [`STALL_TIMEOUT`] to return, plus
    /// the time to open the database. Otherwise, a follower that runs out of memory during an installation could need one
    /// snapshot after another.
    pub(super) fn on_follower_exit(&mut self, now: Duration, id: MemberId) {
        if self.installs.remove(&id).is_some()
            && let Some(need) = self.needs.get_mut(&id)
        {
            let seconds = self.image_bytes.load(Ordering::Relaxed) / OPEN_BYTES_PER_SECOND;
            let opened_at = now + Duration::from_secs(seconds);
            need.advanced_at = need.advanced_at.and(Some(opened_at));
        }
    }

    pub(super) fn on_snapshot_failed(&mut self, to: MemberId) {
        self.needs.remove(&to);
    }

    /// Returns what to send to a follower whose next entry is no longer in memory.
    pub(super) fn fetch(
        &mut self,
        cx: &mut Context,
        now: Duration,
        to: MemberId,
        start: Start,
    ) -> FetchResult {
        let Some(bytes_max) = self.wal_bytes_max(cx, to, *start.after.end()) else {
            return FetchResult::Snapshot;
        };
        let fetched = self.reads.fetch(cx, now, to, start, bytes_max);
        if let FetchResult::Entries(chunk) = &fetched {
            let index = chunk.after.0;
            let advanced_at = Some(now);
            if self.wal_bytes_max(cx, to, index).is_none() {
                // The logs diverge earlier than it first seemed.
                return FetchResult::Snapshot;
            }
            // A member that bootstraps without data writes entries in term 1, and a restore puts its snapshot at the
            // same position. A match there does not prove that the follower has the restored state.
            if chunk.after.1 <= 1 && self.needs.get(&to).is_none_or(|need| index < need.index) {
                return FetchResult::Snapshot;
            }
            let need = self
                .needs
                .entry(to)
                .or_insert(FollowerNeed { index, advanced_at });
            need.index = need.index.min(index);
        }
        fetched
    }

    /// Returns how much a follower whose log ends at `index` may get from the WAL, or `None` if it gets a snapshot.
    fn wal_bytes_max(&self, cx: &Context, to: MemberId, index: u64) -> Option<u64> {
        let need = self.needs.get(&to);
        if need.is_some_and(|need| need.advanced_at.is_none()) {
            return None;
        }
        let has_snapshot = self
            .installs
            .get(&to)
            .is_some_and(|install| index >= install.0);
        let is_present = has_snapshot || need.is_some_and(|need| index >= need.index);
        if !is_present && index < self.absent_index_min(cx) {
            return None;
        }
        Some(match self.image_bytes.load(Ordering::Relaxed) {
            _ if !self.chooses_by_size => u64::MAX,
            0 if is_present => u64::MAX,
            0 => RETAINED_BYTES,
            bytes if has_snapshot => (SNAPSHOTS_BEFORE_REPEAT * bytes).max(MIN_CATCH_UP_BYTES),
            bytes if is_present => bytes.max(MIN_CATCH_UP_BYTES),
            bytes => bytes,
        })
    }

    /// Returns the length of the shortest log with which an absent follower may catch up from the WAL.
    fn absent_index_min(&self, cx: &Context) -> u64 {
        if self.chooses_by_size {
            return 1;
        }
        self.snapshot_index(cx)
            .saturating_sub(cx.config.catch_up_entries)
            .max(1)
    }

    fn snapshot_index(&self, cx: &Context) -> u64 {
        // After a restart or a received snapshot, the in-memory log starts at the snapshot.
        self.recorded_snapshot_index
            .max(cx.raw_node.store().base().0)
    }

    /// Finds the followers that have started to catch up, have advanced, or are done.
    fn observe(&mut self, sample: ProgressSample, compacted_index: u64) {
        let before = mem::replace(&mut self.sample, sample);
        for (&id, &index) in &self.sample.matched {
            let need = self.needs.get(&id);
            if need.is_some_and(|need| need.advanced_at.is_none() || index < need.index) {
                continue;
            }
            let is_lagging =
                index < before.committed || (need.is_some() && index < compacted_index);
            let has_advanced = index > before.matched.get(&id).copied().unwrap_or(0);
            if !is_lagging {
                self.needs.remove(&id);
            } else if has_advanced || (need.is_none() && self.installs.contains_key(&id)) {
                let advanced_at = Some(self.sample.taken_at);
                self.needs.insert(id, FollowerNeed { index, advanced_at });
            }
        }
    }

    /// Samples the followers' progress once per election timeout, and releases what they no longer need.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        now: Duration,
        is_quiet: impl Fn(&Context, MemberId) -> bool,
    ) {
        self.needs.retain(|id, need| {
            let is_advancing =
                |advanced_at| now < advanced_at + STALL_TIMEOUT || self.installs.contains_key(id);
            need.advanced_at
                .is_none_or(|advanced_at| !cx.is_following() && is_advancing(advanced_at))
        });
        if now < self.sample.taken_at + cx.config.election_timeout() {
            return;
        }
        self.installs.retain(|id, (_, deadline)| {
            // An etcd member may be silent while it installs, but then it does not appear to catch up first.
            let is_present = self.needs.contains_key(id) || !is_quiet(cx, *id);
            now < *deadline
                && is_present
                && !cx.is_following()
                && cx.raw_node.raft.prs().get(id.0).is_some()
        });
        let followers = cx.progress().into_iter().filter(|(id, _)| *id != cx.id());
        let sample = ProgressSample {
            taken_at: now,
            committed: cx.log().committed,
            matched: followers.collect(),
        };
        self.observe(sample, cx.raw_node.store().base().0);
        self.reads.tick(now);
        self.update_retention(cx);
    }

    /// Call this before the WAL records a local snapshot, which makes it purge segments.
    pub(super) fn before_snapshot(&mut self, cx: &mut Context, index: u64) {
        self.recorded_snapshot_index = self.recorded_snapshot_index.max(index);
        self.update_retention(cx);
    }

    fn update_retention(&mut self, cx: &mut Context) {
        // Recovery needs the later entries anyway.
        let is_released = |index: &u64| *index < self.snapshot_index(cx);
        let slowest_index = match cx.leader() {
            Some(_) => cx.progress().iter().map(|(_, matched)| *matched).min(),
            // This member may win the election.
            None => Some(0),
        };
        let absent_index = slowest_index.map(|index| index.max(self.absent_index_min(cx)));
        let needed_indexes = self.needs.values().map(|need| need.index);
        let installing_indexes = cx.progress().into_iter().filter_map(|(id, matched)| {
            let (index, _) = self.installs.get(&id)?;
            Some(matched.max(*index))
        });
        let retention = Retention {
            absent: absent_index.filter(is_released),
            catching_up: needed_indexes
                .chain(installing_indexes)
                .chain(self.reads.positions())
                .min()
                .filter(is_released),
            bytes_max: self.image_bytes.load(Ordering::Relaxed).max(RETAINED_BYTES),
        };
        if mem::replace(&mut self.retention, retention) != retention {
            cx.effects.wal.push(WalTask::Retain(retention));
        }
    }
}

#[cfg(test)]
mod tests;
