//! Keeps a member that is catching up from outrunning its compactions.
//!
//! The other members had the whole interval between two compactions to delete old rows. A member that rejoins receives
//! hours of entries within seconds, so its file would grow by all of them, and its `NOSPACE` alarm would stop the
//! cluster.
//!
//! Waiting delays the member's readiness, and also the cluster's writes if the member is needed for quorum. It is
//! therefore only used to avoid that alarm.
//!
//! Invariants: late entries wait only while a compaction is unfinished and the database is near its quota. In that
//! state, they grow the database by at most a sixteenth, or 4 MiB. They never wait for a compaction that is itself
//! waiting for a client.

use super::Store;

/// Late entries may add `1 / AHEAD_DIVISOR` of the database while a compaction runs. A member that was away only
/// briefly therefore does not wait for a long compaction.
const AHEAD_DIVISOR: u64 = 16;
const MIN_AHEAD_BYTES: u64 = 4 << 20;
/// The database is near its quota if less than `1 / RESERVE_DIVISOR` of it would remain.
const RESERVE_DIVISOR: u64 = 4;

impl Store {
    /// Returns whether `bytes` of entries that were committed long ago may be applied now, and counts them if so. Call
    /// this after [`Store::publish`].
    #[doc(hidden)]
    pub fn admit_late_entries(&mut self, bytes: usize) -> bool {
        let reader = self.reader();
        // Rows can take twice their size in the file.
        let used_bytes = reader.size_in_use() + 2 * (reader.uncommitted_bytes() + bytes) as u64;
        let quota = self.machine.quota.limit();
        let has_free_space =
            quota.is_none_or(|quota| used_bytes <= quota - quota / RESERVE_DIVISOR);
        if has_free_space || reader.finished_compaction() >= reader.compact_revision() {
            self.ahead_of_compaction_bytes = 0;
            return true;
        }
        let backlog = &self.threads.backlog;
        let is_blocked = backlog.blockers.compaction.lock().is_some() || backlog.check().is_err();
        let ahead_bytes = self.ahead_of_compaction_bytes + bytes as u64;
        let fits = ahead_bytes <= (reader.size_in_use() / AHEAD_DIVISOR).max(MIN_AHEAD_BYTES);
        if fits || is_blocked {
            self.ahead_of_compaction_bytes = ahead_bytes;
        }
        fits || is_blocked
    }
}
