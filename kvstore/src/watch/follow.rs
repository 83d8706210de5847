//! Delivers newly published events to the synced watchers.

use std::{sync::Arc, task::Waker};

use parking_lot::MutexGuard;

use super::{
    chunk::{Chunk, Hit, ReadError, RowSource, for_each_change},
    delivery::Delivery,
    interval_index::{Interval, IntervalIndex},
    notification::Events,
    options::Options,
    registry::{Registry, SyncState, Watcher},
};
use crate::{
    error::ApplyError,
    mvcc::{Event, EventKind, keyspace::Keyspace},
    reader::Shared,
};

/// The result of one delivery step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Whether there is more to deliver.
    pub has_more: bool,
    /// Number of events queued.
    pub queued: usize,
}

/// Sends the next published revisions to synced watchers. Returns `None` if they cannot be read from `source`.
pub(super) fn follow(
    registry: &mut MutexGuard<'_, Registry>,
    shared: &Shared,
    keyspace: &Arc<Keyspace>,
    wakers: &mut Vec<Waker>,
    source: RowSource,
) -> Result<Option<Step>, ApplyError> {
    if registry.watchers.is_empty() {
        return Ok(Some(Step::default()));
    }
    let head = registry.head_for(keyspace);
    let delivered = head.delivered;
    let partly_delivered = head.partly_delivered;
    let published = keyspace.current();
    let auth = shared.load().state.auth.clone();
    // The check visits every watcher, which can take too long for the fast path.
    if source == RowSource::Memory && registry.needs_access_check(&auth) {
        return Ok(None);
    }
    registry.cancel_denied(&auth, published, wakers);
    if delivered >= published {
        return Ok(Some(Step::default()));
    }
    let span = (delivered + 1, partly_delivered.unwrap_or(published));
    let view = keyspace.unpinned_view();
    let limits = registry.current_limits();
    let unfiltered = Options::default();
    let read_result = match Chunk::read(
        &view,
        &registry.index,
        |group| registry.wants_previous(group),
        unfiltered,
        span,
        limits.step,
        RowSource::Memory,
    ) {
        Ok(Some(chunk)) => {
            let step = registry.send(keyspace, chunk, limits.step_notifications, wakers);
            return Ok(Some(step));
        }
        Ok(None) | Err(ReadError::Oversized(_)) if source == RowSource::Memory => return Ok(None),
        Ok(None) => read_unlocked(registry, keyspace, span),
        Err(error) => Err(error),
    };
    let chunk = match read_result {
        Ok(chunk) => chunk,
        Err(ReadError::Store(error)) => return Err(error),
        Err(ReadError::Oversized(oversized)) => {
            let last = oversized.revision;
            // Free the events before `catch_up` reads them again.
            drop(oversized);
            hand_off_to_catch_up(registry, keyspace, (span.0, last))?
        }
    };
    Ok(Some(match chunk {
        // Deliver to all watchers in one step, to avoid reading the chunk from disk again.
        Some(chunk) => registry.send(keyspace, chunk, usize::MAX, wakers),
        None => Step {
            has_more: true,
            queued: 0,
        },
    }))
}

/// Leaves the revisions in `span` to `catch_up`, for those watchers that have events in them. Returns an empty chunk,
/// which takes all other watchers past these revisions. They stay synced, so a compaction cannot cancel them. Returns
/// `None` if the synced watchers no longer need the chunk.
fn hand_off_to_catch_up(
    registry: &mut MutexGuard<'_, Registry>,
    keyspace: &Arc<Keyspace>,
    span: (i64, i64),
) -> Result<Option<Chunk>, ApplyError> {
    let last_included_serial = registry.last_serial;
    let intervals = registry.intervals();
    let mut has_puts = vec![false; registry.groups.capacity()];
    let mut has_deletes = has_puts.clone();
    MutexGuard::unlocked(registry, || {
        let mark = |group: u32, kind| match kind {
            EventKind::Put => has_puts[group as usize] = true,
            EventKind::Delete => has_deletes[group as usize] = true,
        };
        for_each_change(
            &keyspace.unpinned_view(),
            &build_index(&intervals),
            span,
            mark,
        )
    })?;
    if !registry.delivers_next(keyspace, span.0) {
        return Ok(None);
    }
    registry.mark_unsynced(span, |watcher| {
        let group = watcher.group as usize;
        watcher.serial > last_included_serial
            || has_puts[group] && watcher.options.wants(EventKind::Put)
            || has_deletes[group] && watcher.options.wants(EventKind::Delete)
    });
    Ok(Some(Chunk {
        events: Vec::new(),
        hits: Vec::new(),
        last_revision: span.1,
    }))
}

/// Builds an index that can be used without the registry lock.
fn build_index(intervals: &[(u32, Interval)]) -> IntervalIndex {
    let mut index = IntervalIndex::default();
    for (group, interval) in intervals {
        index.get_or_insert(interval, || *group);
    }
    index
}

/// Reads a chunk of history from disk, releasing the registry lock during I/O. The chunk's events are matched against
/// the watchers that exist when this function returns, and include any previous records that those watchers need.
/// Returns `None` if the synced watchers no longer need the chunk.
fn read_unlocked(
    registry: &mut MutexGuard<'_, Registry>,
    keyspace: &Arc<Keyspace>,
    span: (i64, i64),
) -> Result<Option<Chunk>, ReadError> {
    let view = keyspace.unpinned_view();
    let limits = registry.current_limits().step;
    let unfiltered = Options::default();
    let read = || Chunk::read_rows(&view, None, unfiltered, span, limits, RowSource::Disk);
    let mut chunk = MutexGuard::unlocked(registry, read)?;
    // A large revision is only read for the watchers that exist now, so that unwatched keys take no memory.
    let last_included_serial = chunk.is_none().then_some(registry.last_serial);
    if chunk.is_none() {
        let intervals = registry.intervals();
        chunk = MutexGuard::unlocked(registry, || {
            let index = build_index(&intervals);
            Chunk::read_rows(
                &view,
                Some(&index),
                unfiltered,
                span,
                limits,
                RowSource::Disk,
            )
        })?;
    }
    let Some(mut chunk) = chunk else {
        return Ok(None);
    };
    // The loop terminates, because the chunk is finite and every iteration except the last looks up more of its
    // previous records.
    loop {
        if !registry.delivers_next(keyspace, span.0) {
            return Ok(None);
        }
        chunk.find_hits(&registry.index);
        let missing = chunk.events_missing_previous(|group| registry.wants_previous(group));
        if missing.is_empty() {
            if let Some(serial) = last_included_serial {
                registry.mark_unsynced((span.0, chunk.last_revision), |watcher| {
                    watcher.serial > serial
                });
            }
            return Ok(Some(chunk));
        }
        MutexGuard::unlocked(registry, || {
            chunk.add_previous(&view, &missing, limits, RowSource::Disk)
        })?;
    }
}

impl Registry {
    fn wants_previous(&self, group: u32) -> bool {
        self.groups[group as usize].prev_kv_count > 0
    }

    /// Returns the key and interval of each group.
    fn intervals(&self) -> Vec<(u32, Interval)> {
        let groups = self.groups.iter();
        groups
            .map(|(key, group)| (key as u32, group.interval.clone()))
            .collect()
    }

    /// Returns whether the synced watchers still need this revision of this keyspace next.
    fn delivers_next(&self, keyspace: &Arc<Keyspace>, revision: i64) -> bool {
        let head = self.head.as_ref();
        head.is_some_and(|head| {
            Arc::ptr_eq(&head.keyspace, keyspace) && head.delivered + 1 == revision
        })
    }

    /// Makes the selected watchers catch up on revisions `first..=last` by themselves.
    fn mark_unsynced(&mut self, (first, last): (i64, i64), is_selected: impl Fn(&Watcher) -> bool) {
        for (key, watcher) in &mut self.watchers {
            let is_synced = watcher.sync_state == SyncState::Synced;
            if is_synced && watcher.next_revision <= last && is_selected(watcher) {
                watcher.next_revision = watcher.next_revision.max(first);
                watcher.sync_state = SyncState::Unsynced;
                self.unsynced_count += 1;
                self.ready.push_back(watcher.reference(key));
            }
        }
    }

    /// Sends a chunk of history to the synced watchers, creating at most `max_notifications` notifications. Every watcher
    /// receives a revision before any watcher receives the next one. As an exception, consecutive revisions that only
    /// affect a single watched interval are sent together.
    fn send(
        &mut self,
        keyspace: &Arc<Keyspace>,
        mut chunk: Chunk,
        max_notifications: usize,
        wakers: &mut Vec<Waker>,
    ) -> Step {
        let groups = &self.groups;
        let limits = self.current_limits();
        let mut delivery = Delivery {
            watchers: &mut self.watchers,
            streams: &self.streams,
            wakers,
            budget: max_notifications,
            limits,
            batched_bytes: if limits.has_large_revision(&chunk.events) {
                &self.large_batched_bytes
            } else {
                &self.batched_bytes
            },
            queued: 0,
            blocked: 0,
        };
        let events = &Events::new(chunk.events);
        let mut last_revision = chunk.last_revision;
        let mut partly_delivered = None;
        let mut rest = &mut chunk.hits[..];
        'deliveries: while !rest.is_empty() {
            let (hits, later_hits) = rest.split_at_mut(delivery_group_len(events, rest));
            rest = later_hits;
            let span = (
                revision(events, &hits[0]),
                revision(events, &hits[hits.len() - 1]),
            );
            hits.sort_by_key(|hit| hit.interval);
            for hits in hits.chunk_by(|a, b| a.interval == b.interval) {
                let members = &groups[hits[0].interval as usize].members;
                if !delivery.deliver(events, hits, members, SyncState::Synced) {
                    last_revision = span.0 - 1;
                    partly_delivered = Some(span.1);
                    break 'deliveries;
                }
            }
        }
        let step = Step {
            has_more: last_revision < keyspace.current(),
            queued: delivery.queued,
        };
        self.unsynced_count += delivery.blocked;
        let head = self.head_for(keyspace);
        head.advance(last_revision);
        let previous_partial = head.partly_delivered.filter(|last| *last > last_revision);
        head.partly_delivered = partly_delivered.max(previous_partial);
        self.respond_to_progress_requests(wakers);
        step
    }
}

/// Returns how many of the leading `hits` are delivered together. If the first revisions all affect only the same
/// watched interval, they are delivered together. Otherwise the first revision is delivered on its own. Returns 0 only
/// if `hits` is empty.
fn delivery_group_len(events: &[Event], hits: &[Hit]) -> usize {
    let Some(first) = hits.first() else {
        return 0;
    };
    let Some(other) = hits.iter().position(|hit| hit.interval != first.interval) else {
        return hits.len();
    };
    let mixed_revision = revision(events, &hits[other]);
    match hits.partition_point(|hit| revision(events, hit) < mixed_revision) {
        0 => hits.partition_point(|hit| revision(events, hit) == mixed_revision),
        count => count,
    }
}

fn revision(events: &[Event], hit: &Hit) -> i64 {
    events[hit.event as usize].revision().main
}
