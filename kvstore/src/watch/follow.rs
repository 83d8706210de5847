//! Delivers newly published events to the synced watchers.

use std::{sync::Arc, task::Waker};

use parking_lot::MutexGuard;

use super::{
    delivery::Delivery,
    interval_index::IntervalIndex,
    notification::Events,
    piece::{Hit, Piece, ReadError, RowSource},
    registry::{Registry, SyncState},
};
use crate::mvcc::{Event, keyspace::Keyspace};

/// The result of one delivery step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Whether there is more to deliver.
    pub more: bool,
    /// Number of events queued.
    pub queued: usize,
}

/// Sends the next published revisions to synced watchers. Returns `None` if they cannot be read from `source`.
pub(super) fn follow(
    registry: &mut MutexGuard<'_, Registry>,
    keyspace: &Arc<Keyspace>,
    wakers: &mut Vec<Waker>,
    source: RowSource,
) -> Result<Option<Step>, ReadError> {
    if registry.watchers.is_empty() {
        return Ok(Some(Step::default()));
    }
    let head = registry.head_on(keyspace);
    let (delivered, published) = (head.delivered, keyspace.current());
    if delivered >= published {
        return Ok(Some(Step::default()));
    }
    let span = (delivered + 1, head.partly_delivered.unwrap_or(published));
    let (view, limits) = (keyspace.unpinned_view(), registry.limits_now());
    let watched = (&registry.index, |group| registry.wants_previous(group));
    let (piece, notifications) =
        match Piece::read(&view, watched, span, limits.step, RowSource::Memory)? {
            Some(piece) => (piece, limits.step_notifications),
            None if source == RowSource::Memory => return Ok(None),
            None => match read_unlocked(registry, keyspace, span)? {
                // Deliver to all watchers in one step, to avoid reading the chunk from disk again.
                Some(piece) => (piece, usize::MAX),
                None => {
                    return Ok(Some(Step {
                        more: true,
                        queued: 0,
                    }));
                }
            },
        };
    Ok(Some(registry.send(keyspace, piece, notifications, wakers)))
}

/// Reads a chunk of history from disk, releasing the registry lock during I/O. The chunk's events are matched against
/// the watchers that exist when this function returns, and include any previous records that those watchers need.
/// Returns `None` if the synced watchers no longer need the chunk.
fn read_unlocked(
    registry: &mut MutexGuard<'_, Registry>,
    keyspace: &Arc<Keyspace>,
    span: (i64, i64),
) -> Result<Option<Piece>, ReadError> {
    let (view, limits) = (keyspace.unpinned_view(), registry.limits_now().step);
    let read = || Piece::read_rows(&view, None, span, limits, RowSource::Disk);
    let mut piece = MutexGuard::unlocked(registry, read)?;
    // A large revision is only read for the watchers that exist now, so that unwatched keys take no memory.
    let last_included = piece.is_none().then_some(registry.created);
    if piece.is_none() {
        let groups = registry.groups.iter();
        let intervals: Vec<_> = groups.map(|(_, group)| group.interval.clone()).collect();
        piece = MutexGuard::unlocked(registry, || {
            let mut index = IntervalIndex::default();
            for (interval, id) in intervals.iter().zip(0..) {
                index.get_or_insert(interval, || id);
            }
            Piece::read_rows(&view, Some(&index), span, limits, RowSource::Disk)
        })?;
    }
    let Some(mut piece) = piece else {
        return Ok(None);
    };
    // The loop terminates, because the chunk is finite and every iteration except the last looks up more of its
    // previous records.
    loop {
        let head = registry.head.as_ref();
        if !head.is_some_and(|head| {
            Arc::ptr_eq(&head.keyspace, keyspace) && head.delivered + 1 == span.0
        }) {
            return Ok(None);
        }
        piece.find_hits(&registry.index);
        let lacking = piece.lacking_previous(|group| registry.wants_previous(group));
        if lacking.is_empty() {
            if let Some(serial) = last_included {
                registry.unsync_created_after(serial, (span.0, piece.reached));
            }
            return Ok(Some(piece));
        }
        MutexGuard::unlocked(registry, || {
            piece.add_previous(&view, &lacking, limits, RowSource::Disk)
        })?;
    }
}

impl Registry {
    fn wants_previous(&self, group: u32) -> bool {
        self.groups[group as usize].prev_kv > 0
    }

    /// Makes the watchers that are newer than `serial` catch up on revisions `first..=last` by themselves.
    fn unsync_created_after(&mut self, serial: u64, (first, last): (i64, i64)) {
        for (key, watcher) in &mut self.watchers {
            let is_synced = watcher.sync_state == SyncState::Synced;
            if is_synced && watcher.serial > serial && watcher.next <= last {
                watcher.next = watcher.next.max(first);
                watcher.sync_state = SyncState::Unsynced;
                self.unsynced += 1;
                self.ready.push_back(watcher.reference(key));
            }
        }
    }

    /// Sends a chunk of history to the synced watchers, creating at most `notifications` notifications. Every watcher
    /// receives a revision before any watcher receives the next one. As an exception, consecutive revisions that only
    /// affect a single watched interval are sent together.
    fn send(
        &mut self,
        keyspace: &Arc<Keyspace>,
        mut piece: Piece,
        notifications: usize,
        wakers: &mut Vec<Waker>,
    ) -> Step {
        let (groups, limits) = (&self.groups, self.limits_now());
        let mut delivery = Delivery {
            watchers: &mut self.watchers,
            streams: &self.streams,
            wakers,
            budget: notifications,
            limits,
            batched: &self.batched,
            queued: 0,
            blocked: 0,
        };
        let events = &Events::new(piece.events);
        let (mut reached, mut partly_delivered) = (piece.reached, None);
        let mut rest = &mut piece.hits[..];
        'deliveries: while !rest.is_empty() {
            let (hits, later) = rest.split_at_mut(delivered_together(events, rest));
            rest = later;
            let span = (
                revision(events, &hits[0]),
                revision(events, &hits[hits.len() - 1]),
            );
            hits.sort_by_key(|hit| hit.interval);
            for hits in hits.chunk_by(|a, b| a.interval == b.interval) {
                let members = &groups[hits[0].interval as usize].members;
                if !delivery.deliver(events, hits, members, SyncState::Synced) {
                    (reached, partly_delivered) = (span.0 - 1, Some(span.1));
                    break 'deliveries;
                }
            }
        }
        let step = Step {
            more: reached < keyspace.current(),
            queued: delivery.queued,
        };
        self.unsynced += delivery.blocked;
        let head = self.head_on(keyspace);
        head.advance(reached);
        let earlier = head.partly_delivered.filter(|last| *last > reached);
        head.partly_delivered = partly_delivered.max(earlier);
        self.answer_progress(wakers);
        step
    }
}

/// Returns how many of the leading `hits` are delivered together. If the first revisions all affect only the same
/// watched interval, they are delivered together. Otherwise the first revision is delivered on its own. Returns 0 only
/// if `hits` is empty.
fn delivered_together(events: &[Event], hits: &[Hit]) -> usize {
    let Some(first) = hits.first() else {
        return 0;
    };
    let Some(other) = hits.iter().position(|hit| hit.interval != first.interval) else {
        return hits.len();
    };
    let mixed = revision(events, &hits[other]);
    match hits.partition_point(|hit| revision(events, hit) < mixed) {
        0 => hits.partition_point(|hit| revision(events, hit) == mixed),
        alone => alone,
    }
}

fn revision(events: &[Event], hit: &Hit) -> i64 {
    events[hit.event as usize].revision().main
}
