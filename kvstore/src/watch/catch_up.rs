//! Reads history for unsynced watchers until they have caught up (etcd: `syncWatchers`).
//!
//! Unsynced watchers are served in rounds. Each round takes the watcher that has waited longest, plus any others that
//! have the same filters and need nearly the same revisions. It reads one chunk of history for all of them, and then
//! requeues those that are still behind. No backend view outlives a round. If only a few revisions remain and they are in
//! memory, they are read with the watcher registry locked, so that no new events are delivered in the meantime.

use std::{sync::Arc, task::Waker};

use parking_lot::MutexGuard;

use super::{
    chunk::{Chunk, ReadError, RowSource},
    delivery::Delivery,
    interval_index::IntervalIndex,
    large::Scan,
    options::Options,
    registry::{Registry, SyncState, WatcherRef},
};
use crate::{error::ApplyError, mvcc::keyspace::Keyspace, reader::Shared};

/// The watchers of one round, with their intervals.
#[derive(Default)]
struct Round {
    /// The first revision to read.
    first_revision: i64,
    /// The filters that all of the watchers have. Events that they exclude are not read, so they make no revision large.
    filters: Options,
    index: IntervalIndex,
    groups: Vec<RoundGroup>,
}

/// The watchers of one interval.
#[derive(Default)]
struct RoundGroup {
    members: Vec<WatcherRef>,
    prev_kv: bool,
}

/// Runs one round. Returns the number of events queued, or `None` if no watcher can make progress.
pub(super) fn catch_up(
    registry: &mut MutexGuard<'_, Registry>,
    shared: &Shared,
    keyspace: &Arc<Keyspace>,
    wakers: &mut Vec<Waker>,
) -> Result<Option<usize>, ApplyError> {
    if registry.watchers.is_empty() {
        return Ok(None);
    }
    let last = registry.head_for(keyspace).delivered;
    registry.cancel_denied(&shared.load().state.auth, last, wakers);
    let Some(round) = registry.start_round() else {
        return Ok(None);
    };
    let limits = registry.current_limits();
    let mut compacted = 0;
    let mut read = |source| {
        let view = keyspace.unpinned_view();
        // Load the compaction revision after taking the view, so that it covers every compaction that has removed rows
        // from the view.
        compacted = keyspace.compacted();
        let wants_previous = |group| round.groups[group as usize].prev_kv;
        let span = (round.first_revision.max(compacted), last);
        Chunk::read(
            &view,
            &round.index,
            wants_previous,
            round.filters,
            span,
            limits.round,
            source,
        )
    };
    let mut read_result = Ok(None);
    if last - round.first_revision < limits.locked_revisions {
        read_result = read(RowSource::Memory);
    }
    if matches!(read_result, Ok(None)) {
        read_result = MutexGuard::unlocked(registry, || read(RowSource::Disk));
    }
    let (chunk, scan) = match read_result {
        // Only a read from `RowSource::Memory` can return `None`.
        Ok(chunk) => Ok((chunk.expect("the disk has every piece"), None)),
        Err(ReadError::Store(error)) => Err(error),
        Err(ReadError::LargeRevision(revision)) => {
            let scan = || Scan::read(shared, keyspace, &round.index, revision);
            MutexGuard::unlocked(registry, scan).map(|scan| {
                // Without a scan, the next round starts at this revision, and finds out what has become of it.
                (Chunk::empty(revision - i64::from(scan.is_none())), scan)
            })
        }
    }
    .inspect_err(|_| registry.fail_round(&round, wakers))?;
    Ok(Some(
        registry.finish_round(round, chunk, scan, compacted, wakers),
    ))
}

impl Registry {
    fn start_round(&mut self) -> Option<Round> {
        let limits = self.limits;
        let mut round = Round::default();
        let mut skipped = Vec::new();
        let mut selected_count = 0;
        while selected_count < limits.round_watchers
            && let Some(watcher_ref) = self.ready.pop_front()
        {
            if !self.is_waiting(watcher_ref) {
                continue;
            }
            let watcher = &self.watchers[watcher_ref.key as usize];
            if selected_count == 0 {
                round.first_revision = watcher.next_revision;
                round.filters = watcher.options;
            }
            let nearby_revisions =
                round.first_revision..round.first_revision.saturating_add(limits.round_revisions);
            let reads_alone = watcher.reads_alone;
            let is_similar = nearby_revisions.contains(&watcher.next_revision)
                && watcher.options.has_same_filters(round.filters);
            if !is_similar || (reads_alone && selected_count > 0) {
                skipped.push(watcher_ref);
                continue;
            }
            selected_count += 1;
            let interval = &self.groups[watcher.group as usize].interval;
            let groups = &mut round.groups;
            let group = round.index.get_or_insert(interval, || {
                groups.push(RoundGroup::default());
                groups.len() as u32 - 1
            });
            let group = &mut groups[group as usize];
            group.members.push(watcher_ref);
            group.prev_kv |= watcher.options.prev_kv;
            if reads_alone {
                break;
            }
        }
        for watcher_ref in skipped.into_iter().rev() {
            self.ready.push_front(watcher_ref);
        }
        (selected_count > 0).then_some(round)
    }

    /// Handles a failed round by retrying its watchers individually. If a watcher fails on its own, its stream is
    /// marked as broken.
    fn fail_round(&mut self, round: &Round, wakers: &mut Vec<Waker>) {
        let members = round.groups.iter().flat_map(|group| &group.members);
        let is_only_watcher = members.clone().count() == 1;
        for member in members {
            if !self.is_waiting(*member) {
                continue;
            }
            let watcher = &mut self.watchers[member.key as usize];
            watcher.reads_alone = true;
            if is_only_watcher {
                self.streams[watcher.stream as usize]
                    .queue
                    .mark_broken(wakers)
            } else {
                self.ready.push_back(*member)
            }
        }
    }

    /// Returns whether a watcher still exists and is unsynced.
    fn is_waiting(&self, watcher_ref: WatcherRef) -> bool {
        let watcher = self.watchers.get(watcher_ref.key as usize);
        watcher.is_some_and(|watcher| {
            watcher.serial == watcher_ref.serial && watcher.sync_state == SyncState::Unsynced
        })
    }

    /// Delivers the chunk or the large revision that a round has read, and marks the watchers that have caught up as synced.
    fn finish_round(
        &mut self,
        round: Round,
        mut chunk: Chunk,
        scan: Option<Scan>,
        compacted: i64,
        wakers: &mut Vec<Waker>,
    ) -> usize {
        let mut members: Vec<Vec<u32>> = Vec::with_capacity(round.groups.len());
        for group in &round.groups {
            let mut remaining = Vec::with_capacity(group.members.len());
            for member in &group.members {
                if !self.is_waiting(*member) {
                    continue;
                }
                if self.watchers[member.key as usize].next_revision < compacted {
                    self.cancel_compacted(member.key, compacted, wakers);
                } else {
                    remaining.push(member.key);
                }
            }
            members.push(remaining);
        }
        let limits = self.current_limits();
        let mut delivery = Delivery {
            watchers: &mut self.watchers,
            streams: &self.streams,
            wakers,
            budget: usize::MAX,
            limits,
            batched_bytes: &self.batched_bytes,
            queued: 0,
            blocked: 0,
        };
        chunk.hits.sort_by_key(|hit| hit.interval);
        for hits in chunk.hits.chunk_by(|a, b| a.interval == b.interval) {
            let members = &members[hits[0].interval as usize];
            delivery.deliver(&chunk.events, hits, members, SyncState::Unsynced);
        }
        let mut queued = delivery.queued;
        if let Some(scan) = scan {
            let groups = (0..).zip(&members);
            let watchers =
                groups.flat_map(|(interval, keys)| keys.iter().map(move |key| (*key, interval)));
            queued += self.send_large(&scan, watchers, wakers);
        }
        for key in members.into_iter().flatten() {
            self.resume(key, chunk.last_revision + 1);
        }
        queued
    }

    /// Updates an unsynced watcher that has been sent every event before revision `next`. The watcher becomes synced if
    /// it has caught up, and is otherwise queued for another round. Does nothing if it is blocked by a full queue.
    pub(super) fn resume(&mut self, key: u32, next: i64) {
        let delivered = self.head.as_ref().map_or(0, |head| head.delivered);
        let watcher = &mut self.watchers[key as usize];
        if watcher.sync_state != SyncState::Unsynced {
            return;
        }
        watcher.next_revision = watcher.next_revision.max(next);
        if watcher.next_revision > delivered {
            watcher.sync_state = SyncState::Synced;
            watcher.reads_alone = false;
            self.unsynced_count -= 1;
        } else {
            self.ready.push_back(watcher.reference(key as usize));
        }
    }

    /// Resumes the watchers that were blocked because their stream's queue was full.
    pub(super) fn unblock(&mut self, stream: u32) {
        for key in self.streams[stream as usize].watchers.values() {
            let watcher = &mut self.watchers[*key as usize];
            if watcher.sync_state == SyncState::Blocked {
                watcher.sync_state = SyncState::Unsynced;
                self.ready.push_back(watcher.reference(*key as usize));
            }
        }
    }
}
