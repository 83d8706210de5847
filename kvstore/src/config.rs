//! The settings of a store.

use std::{path::PathBuf, sync::Arc, time::Duration};

use transport_core::{MemberId, metrics::SharedRecorder};

use crate::error::FatalError;

/// Default time between two commits. Each writes at least five pages, and syncs the disk that the log may be on; a put at
/// that moment takes several times as long. A crash loses nothing, because the log has the rest. But people restore the
/// database file alone, so it is at most about a second old.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// By default, a commit begins as soon as this many changes wait. They stay in memory until then, and so do their entries
/// in the raft log.
const FLUSH_ROWS: usize = 5000;

/// The default caches and backlog are for a process that may use this much memory or more.
const AMPLE_MEMORY_BYTES: u64 = 2 << 30;
/// The caches are smallest at this memory limit.
const SCARCE_MEMORY_BYTES: u64 = 64 << 20;

/// Settings of a [`Store`](crate::Store). Begin with [`StoreConfig::new`] and change what you need.
#[derive(Clone)]
pub struct StoreConfig {
    /// The database file. It is created if it does not exist.
    pub path: PathBuf,
    /// The id of this member, for metrics.
    pub member_id: MemberId,
    /// Bytes of database pages kept in memory.
    pub backend_cache_bytes: usize,
    /// Bytes of recently read or written rows kept in memory.
    pub row_cache_bytes: usize,
    /// `--quota-backend-bytes`: 0 for the default of 2 GiB, negative for no quota.
    pub quota_bytes: i64,
    /// `--max-learners`. It decides whether a replicated change is valid, so it must be equal on all members.
    pub max_learners: usize,
    /// Shortest TTL of a lease in seconds: 1.5 election timeouts, rounded up. TTLs are replicated, so it must be equal
    /// on all members.
    pub min_lease_ttl_s: i64,
    /// Whether checkpoints of leases are stored even if the cluster version is below 3.6.
    pub persist_lease_checkpoints: bool,
    /// Time between two commits of the backend, and so the longest delay of a change; `--backend-batch-interval`. After
    /// a longer pause, a change waits 100 ms, or a tenth of this time if that is longer.
    pub flush_interval: Duration,
    /// Changes of this many bytes are written at once.
    pub flush_bytes: usize,
    /// This many changes are written at once; `--backend-batch-limit`.
    pub flush_rows: usize,
    /// Apply waits while changes of more than this many bytes are not in the backend yet.
    pub backlog_bytes_max: usize,
    /// Rows that a compaction deletes per batch; `--compaction-batch-limit`.
    pub compaction_batch_rows: usize,
    /// Pause after each such batch; `--compaction-sleep-interval`.
    pub compaction_pause: Duration,
    /// Whether each compaction keeps the hash of the history at its revision: `HashKV` then returns the same hash before
    /// and after it, and members can compare it. This reads all rows up to its revision, in the background.
    pub hash_compactions: bool,
    /// Entries that take longer to apply are counted as slow; `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// Where metrics are registered. By default this is the global recorder of the `metrics` crate, if there is one.
    pub recorder: SharedRecorder,
    /// Called when a background thread has failed. The process must end.
    pub on_fatal: Arc<dyn Fn(FatalError) + Send + Sync>,
}

impl StoreConfig {
    /// The defaults for the file at `path`. They are etcd's where etcd has such a setting. Fatal errors are
    /// logged.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        StoreConfig {
            path: path.into(),
            member_id: MemberId(0),
            backend_cache_bytes: 64 << 20,
            row_cache_bytes: 32 << 20,
            quota_bytes: 0,
            max_learners: 1,
            min_lease_ttl_s: 2,
            persist_lease_checkpoints: false,
            flush_interval: FLUSH_INTERVAL,
            flush_bytes: 8 << 20,
            flush_rows: FLUSH_ROWS,
            backlog_bytes_max: 128 << 20,
            compaction_batch_rows: 1000,
            compaction_pause: Duration::from_millis(10),
            hash_compactions: true,
            slow_apply: Duration::from_millis(100),
            recorder: SharedRecorder::default(),
            on_fatal: Arc::new(|error| tracing::error!(%error, "the store has failed")),
        }
    }

    /// Shrinks the caches and the backlog in proportion to a memory limit below 2 GiB. The defaults then take at most
    /// a ninth of it.
    pub fn fit_into(&mut self, memory_bytes: u64) {
        let memory = memory_bytes.clamp(SCARCE_MEMORY_BYTES, AMPLE_MEMORY_BYTES);
        let shrink = |bytes: &mut usize| {
            *bytes =
                (*bytes as u128 * u128::from(memory) / u128::from(AMPLE_MEMORY_BYTES)) as usize;
        };
        shrink(&mut self.backend_cache_bytes);
        shrink(&mut self.row_cache_bytes);
        shrink(&mut self.backlog_bytes_max);
        // One batch is written while the next ones fill.
        self.flush_bytes = self.flush_bytes.min(self.backlog_bytes_max / 4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_backlog_follow_a_memory_limit() {
        let mebibytes = |memory: u64| {
            let mut config = StoreConfig::new("unused");
            config.fit_into(memory << 20);
            let caches = [config.backend_cache_bytes, config.row_cache_bytes];
            [caches, [config.backlog_bytes_max, config.flush_bytes]]
                .map(|two| two.map(|bytes| bytes >> 20))
        };
        assert_eq!(mebibytes(64 << 10), [[64, 32], [128, 8]]);
        assert_eq!(mebibytes(512), [[16, 8], [32, 8]]);
        assert_eq!(mebibytes(1), [[2, 1], [4, 1]]);
    }
}
