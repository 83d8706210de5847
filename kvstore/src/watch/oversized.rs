//! Chooses the watchers to cancel if a revision's events do not fit in memory.
//!
//! The watch API delivers a revision as a whole, so a large delete could exhaust the member's memory, and then that of
//! each member on which the client resumes. Instead, the watcher is canceled as if the revision had been compacted, which
//! tells the client to list its keys again.
//!
//! Invariants:
//!
//! 1. Reading a revision stops as soon as its events exceed the limit, less the events that are already queued. None
//!    of its events is delivered from that read.
//! 2. A watcher is canceled only if its interval is among those with the largest share of the events that had been read by
//!    then. Filters do not count, because they are applied after the read.
//! 3. A canceled watcher has been sent all of its events before that revision.
//! 4. A watcher is not canceled while its own stream holds a large revision.

use std::{cmp::Reverse, collections::BTreeMap};

use super::piece::Oversized;
use crate::mvcc::Event;

impl Oversized {
    /// Returns the fewest intervals that hold half of the bytes read so far, in ascending order. Removing only the largest
    /// could take as many attempts as there are intervals.
    pub(super) fn largest_intervals(self, wants_previous: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut shares = BTreeMap::<u32, usize>::new();
        for hit in &self.hits {
            let event = &self.events[hit.event as usize];
            let is_cause = !self.is_due_to_previous || wants_previous(hit.interval);
            if is_cause && event.revision().main == self.revision {
                let bytes = size_of::<Event>() + event.encoded_len(true);
                *shares.entry(hit.interval).or_default() += bytes;
            }
        }
        let mut excess = shares.values().sum::<usize>().div_ceil(2);
        let mut shares: Vec<_> = shares.into_iter().collect();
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
