//! Delivers newly published events to the synced watchers.

use std::{sync::Arc, task::Waker};

use parking_lot::MutexGuard;

use super::{
    chunk::{Chunk, Hit, ReadError, RowSource},
    delivery::Delivery,
    interval_index::IntervalIndex,
    large::Scan,
    options::Options,
    registry::{Registry, SyncState},
};
use crate::{
    error::ApplyError,
    mvcc::{Event, keyspace::Keyspace},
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
        Err(ReadError::Store(error)) => return Err(error),
        _ if source == RowSource::Memory => return Ok(None),
        _ => read_unlocked(registry, keyspace, span),
    };
    let step = match read_result {
        // Deliver to all watchers in one step, to avoid reading the chunk from disk again.
        Ok(chunk) => chunk.map(|chunk| registry.send(keyspace, chunk, usize::MAX, wakers)),
        Err(ReadError::Store(error)) => return Err(error),
        Err(ReadError::LargeRevision(revision)) => {
            follow_large(registry, shared, keyspace, (span.0, revision), wakers)?
        }
    };
    Ok(step.or(Some(Step {
        has_more: true,
        queued: 0,
    })))
}

/// Sends a large revision, which is the only one in `first..=revision` that has rows. Returns `None` if the synced
/// watchers no longer need it.
fn follow_large(
    registry: &mut MutexGuard<'_, Registry>,
    shared: &Shared,
    keyspace: &Arc<Keyspace>,
    (first, revision): (i64, i64),
    wakers: &mut Vec<Waker>,
) -> Result<Option<Step>, ApplyError> {
    let last_scanned_serial = registry.last_serial;
    let groups = registry.groups.iter();
    let intervals: Vec<_> = groups
        .map(|(key, group)| (key as u32, group.interval.clone()))
        .collect();
    let scan = MutexGuard::unlocked(registry, || {
        let mut index = IntervalIndex::default();
        for (group, interval) in &intervals {
            index.get_or_insert(interval, || *group);
        }
        Scan::read(shared, keyspace, &index, revision)
    })?;
    let Some(scan) = scan.filter(|_| registry.delivers_next(keyspace, first)) else {
        return Ok(None);
    };
    let registry = &mut **registry;
    let mut watchers = Vec::new();
    for (key, watcher) in &mut registry.watchers {
        if watcher.sync_state != SyncState::Synced || watcher.next_revision > revision {
            continue;
        }
        if watcher.serial <= last_scanned_serial {
            watchers.push((key as u32, watcher.group));
        } else {
            // It was created during the scan, so it must catch up by itself.
            watcher.next_revision = revision;
            watcher.sync_state = SyncState::Unsynced;
            registry.unsynced_count += 1;
            registry.ready.push_back(watcher.reference(key));
        }
    }
    let queued = registry.send_large(&scan, watchers.into_iter(), wakers);
    let step = registry.send(keyspace, Chunk::empty(revision), usize::MAX, wakers);
    Ok(Some(Step { queued, ..step }))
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
    let Some(mut chunk) = MutexGuard::unlocked(registry, read)? else {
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

    /// Returns whether the synced watchers still need this revision of this keyspace next.
    fn delivers_next(&self, keyspace: &Arc<Keyspace>, revision: i64) -> bool {
        let head = self.head.as_ref();
        head.is_some_and(|head| {
            Arc::ptr_eq(&head.keyspace, keyspace) && head.delivered + 1 == revision
        })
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
            batched_bytes: &self.batched_bytes,
            queued: 0,
            blocked: 0,
        };
        let events = &chunk.events;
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
