//! The memory limit for large revisions: which watchers wait for memory, and which are canceled.
//!
//! The watch API delivers a revision as a whole, so a large delete could exhaust the member's memory, and then that of
//! each member on which the client resumes. Instead, the watcher is canceled as if the revision had been compacted, which
//! tells the client to list its keys again.
//!
//! Large revisions share the limit until they have been sent. A watcher whose revision does not fit into the remainder is
//! deferred. Later revisions that fit may overtake it, but only up to the size of the limit in total, so that they cannot
//! keep it waiting for ever. A deferred watcher holds neither events nor history, so a compaction can overtake it like any
//! other unsynced watcher. The hub has no clock: the owner of a stream must end it if it
//! [blocks others](WatchStream::blocks_others) and has stalled.
//!
//! Invariants:
//!
//! 1. Reading a large revision stops as soon as its events exceed the limit, less the large revisions that streams hold.
//!    None of its events is delivered from that read.
//! 2. A revision that has no events for a watcher, after its filters, neither unsyncs, defers nor cancels it.
//! 3. A watcher is canceled only by a read that had the whole limit, and only if its interval is among those with the
//!    largest share of that read. It has been sent all of its events before that revision.
//! 4. While a watcher is deferred, either a stream holds a large revision or `catch_up` has been signaled.
//! 5. Once a watcher has been overtaken by as many bytes as the limit, no read of another large revision starts while it is
//!    deferred. The oldest revision is retried first.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{
    WatchStream,
    chunk::Oversized,
    registry::{Registry, Retry, SyncState},
};
use crate::mvcc::{Event, keyspace::Keyspace};

impl Registry {
    /// Returns how much of the limit a read of a large revision must leave to others.
    pub(super) fn unavailable_bytes(&self) -> usize {
        match self.retry {
            Some(retry) if self.large_batched_bytes.created_bytes() >= retry.overtaken_until => {
                usize::MAX
            }
            _ => self.large_batched_bytes.get(),
        }
    }

    /// Makes a watcher wait, because its next revision did not fit while `unavailable_bytes` of the limit were taken.
    pub(super) fn defer(&mut self, key: u32, unavailable_bytes: usize, compacted: i64) {
        let allowance = self.limits.round.revision_bytes as u64;
        let watcher = &mut self.watchers[key as usize];
        watcher.sync_state = SyncState::Deferred;
        let overtaken_until = *watcher.overtaken_until.get_or_insert(
            self.large_batched_bytes
                .created_bytes()
                .saturating_add(allowance),
        );
        // A watcher that only queues behind others is retried with them, or immediately if they no longer wait.
        let held_bytes_max = match (unavailable_bytes, self.retry) {
            (usize::MAX, Some(_)) => 0,
            // A retry reads the revision again, which is not worthwhile for every small batch that is released.
            _ => unavailable_bytes.saturating_sub(self.limits.ordinary_bytes),
        };
        let retry = self.retry.get_or_insert(Retry {
            held_bytes_max,
            compacted,
            overtaken_until,
        });
        retry.overtaken_until = retry.overtaken_until.min(overtaken_until);
        retry.held_bytes_max = retry.held_bytes_max.max(held_bytes_max);
    }

    /// Requeues the deferred watchers if another attempt may have a different outcome.
    pub(super) fn retry_deferred(&mut self, keyspace: &Keyspace) {
        let is_due = |retry: &mut Retry| {
            self.large_batched_bytes.get() <= retry.held_bytes_max
                || keyspace.compacted() != retry.compacted
        };
        if self.retry.take_if(is_due).is_none() {
            return;
        }
        let mut deferred = Vec::new();
        for (key, watcher) in &mut self.watchers {
            if watcher.sync_state == SyncState::Deferred {
                watcher.sync_state = SyncState::Unsynced;
                deferred.push((watcher.next_revision, watcher.reference(key)));
            }
        }
        deferred.sort_by_key(|(next, _)| Reverse(*next));
        for (_, watcher) in deferred {
            self.ready.push_front(watcher);
        }
    }
}

impl WatchStream {
    /// Returns whether this stream holds a large revision while a watcher on another stream waits for that memory.
    #[doc(hidden)]
    pub fn blocks_others(&self) -> bool {
        if !self.queue.holds_large_revision() {
            return false;
        }
        let registry = self.hub.registry.lock();
        registry.retry.is_some()
            && registry.watchers.iter().any(|(_, watcher)| {
                watcher.sync_state == SyncState::Deferred && watcher.stream != self.key
            })
    }
}

impl Oversized {
    /// Returns the fewest intervals that hold half of the bytes read so far, in ascending order. Removing only the largest
    /// could take as many attempts as there are intervals.
    pub(super) fn largest_intervals(self, wants_previous: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut bytes_by_interval = BTreeMap::<u32, usize>::new();
        for hit in &self.hits {
            let event = &self.events[hit.event as usize];
            let is_cause = !self.is_due_to_previous || wants_previous(hit.interval);
            if is_cause && event.revision().main == self.revision {
                let bytes = size_of::<Event>() + event.encoded_len(true);
                *bytes_by_interval.entry(hit.interval).or_default() += bytes;
            }
        }
        let mut excess = bytes_by_interval.values().sum::<usize>().div_ceil(2);
        let mut shares: Vec<_> = bytes_by_interval.into_iter().collect();
        shares.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let mut largest = Vec::new();
        for (interval, bytes) in shares {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(bytes);
            largest.push(interval);
        }
        largest.sort_unstable();
        largest
    }
}
