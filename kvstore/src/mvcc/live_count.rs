//! Subtree counts, which let a range count its keys without visiting them (as in a counted B-tree).
//!
//! Invariant: at main revision `since` and at every later one, exactly `keys` of the subtree's keys exist, as far as
//! those revisions are readable. Updating a key does not affect this, and neither does a compaction.

use super::revision::Revision;

/// The number of live keys in a part of the index, and the revision since which it has been the same.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LiveCount {
    pub keys: usize,
    /// No key was created or deleted after this main revision.
    pub since: i64,
}

impl LiveCount {
    /// Records that keys were created at main revision `revision`, or deleted if `delta` is negative. A restore calls this
    /// out of revision order.
    pub(crate) fn record(&mut self, revision: i64, delta: isize) {
        self.keys = self.keys.wrapping_add_signed(delta);
        self.since = self.since.max(revision);
    }

    /// Returns the count for the union of two disjoint parts.
    pub(crate) fn merge(self, other: LiveCount) -> LiveCount {
        LiveCount {
            keys: self.keys + other.keys,
            since: self.since.max(other.since),
        }
    }

    /// Returns the number of keys just before the change `end`, or `None` if it may have changed since.
    pub(crate) fn count_before(self, end: Revision) -> Option<usize> {
        (self.since < end.main).then_some(self.keys)
    }
}
