//! Delivers newly published events to the synced watchers.

use std::{sync::Arc, task::Waker};

use super::{
    delivery::Delivery,
    piece::{Hit, Piece},
    registry::{Registry, SyncState},
};
use crate::{
    error::ApplyError,
    mvcc::{Event, keyspace::Keyspace},
};

/// The result of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Step {
    /// Whether there is more to deliver.
    pub more: bool,
    /// Events that were queued.
    pub queued: usize,
}

impl Registry {
    /// Sends the next published revisions to synced watchers. All watchers get a revision before any gets the next one.
    /// The exception are consecutive revisions that concern watchers of a single interval: they are sent together.
    pub(super) fn follow(
        &mut self,
        keyspace: &Arc<Keyspace>,
        wakers: &mut Vec<Waker>,
    ) -> Result<Step, ApplyError> {
        if self.watchers.is_empty() {
            return Ok(Step::default());
        }
        let head = self.head_on(keyspace);
        let (delivered, published) = (head.delivered, keyspace.current());
        let last = head.partly_delivered.unwrap_or(published);
        if delivered >= published {
            return Ok(Step::default());
        }
        let groups = &self.groups;
        let mut piece = Piece::read(
            &keyspace.unpinned_view(),
            &self.index,
            |group| groups[group as usize].prev_kv > 0,
            (delivered + 1, last),
            self.limits.step,
        )?;
        let mut delivery = Delivery {
            watchers: &mut self.watchers,
            streams: &self.streams,
            wakers,
            budget: self.limits.step_notifications,
            batch_bytes: self.limits.batch_bytes,
            queued: 0,
            blocked: 0,
        };
        let events = &piece.events;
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
            more: reached < published,
            queued: delivery.queued,
        };
        self.unsynced += delivery.blocked;
        let head = self.head_on(keyspace);
        head.advance(reached);
        head.partly_delivered = partly_delivered;
        self.answer_progress(wakers);
        Ok(step)
    }
}

/// How many of the first `hits` are delivered together: either consecutive revisions that concern the same single
/// interval, or the first revision. Returns 0 only if there are no hits.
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
