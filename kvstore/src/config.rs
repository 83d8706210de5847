//! Store configuration.

use std::{path::PathBuf, sync::Arc, time::Duration};

use transport_core::{MemberId, metrics::SharedRecorder};

use crate::error::FatalError;

/// Default interval between backend commits. Each commit writes at least five pages and syncs a disk that may also hold
/// the WAL, so a concurrent put takes several times as long as usual.
///
/// A longer interval would lose no data in a crash, because the WAL has the remaining entries. However, operators do
/// restore from the database file alone, so the file should not be more than about a second out of date.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Default number of pending changes that triggers a commit. Until they are committed, both the changes and their raft
/// entries stay in memory.
const FLUSH_ROWS: usize = 5000;

/// The default cache and backlog sizes assume a memory limit of at least this much.
const MAX_SCALED_MEMORY_BYTES: u64 = 2 << 30;
/// The memory limit below which the caches stop shrinking.
const MIN_SCALED_MEMORY_BYTES: u64 = 64 << 20;

/// Configuration for a [`Store`](crate::Store). Start with [`StoreConfig::new`] and override the fields you need.
#[derive(Clone)]
pub struct StoreConfig {
    /// The database file. It is created if it does not exist.
    pub path: PathBuf,
    /// This member's ID, used in metrics.
    pub member_id: MemberId,
    /// Size in bytes of the caches for database pages. Half is for branches, and half for the leaves of scattered rows.
    pub backend_cache_bytes: usize,
    /// Size in bytes of the cache for recently read or written rows.
    pub row_cache_bytes: usize,
    /// The space quota (`--quota-backend-bytes`). 0 selects the default of 2 GiB, and a negative value disables the
    /// quota.
    pub quota_bytes: i64,
    /// Maximum number of learners (`--max-learners`). It determines whether a replicated membership change is valid, so
    /// it must be the same on all members.
    pub max_learners: usize,
    /// Minimum lease TTL in seconds, which is 1.5 election timeouts, rounded up. TTLs are replicated, so this must be
    /// the same on all members.
    pub min_lease_ttl_s: i64,
    /// Whether lease checkpoints are persisted even if the cluster version is below 3.6.
    pub persist_lease_checkpoints: bool,
    /// Interval between backend commits under a steady load (`--backend-batch-interval`), which is also the longest
    /// that a change waits to be committed. After a quiet period, up to four commits follow their first change after a
    /// tenth of this interval.
    pub flush_interval: Duration,
    /// A commit starts immediately once the pending changes reach this many bytes, or 1/32 of the quota if that is
    /// less.
    pub flush_bytes: usize,
    /// A commit starts immediately once this many changes are pending (`--backend-batch-limit`).
    pub flush_rows: usize,
    /// Applying entries blocks while more than this many bytes of changes are waiting to be committed.
    pub backlog_bytes_max: usize,
    /// Number of rows that a compaction deletes per batch (`--compaction-batch-limit`).
    pub compaction_batch_rows: usize,
    /// Pause between compaction batches (`--compaction-sleep-interval`).
    pub compaction_pause: Duration,
    /// Whether each compaction records the hash of the history at its revision. `HashKV` then returns the same hash
    /// before and after the compaction, so members can compare it. Computing the hash reads all rows up to that
    /// revision in the background.
    pub hash_compactions: bool,
    /// Entries that take longer than this to apply are counted as slow (`--warning-apply-duration`).
    pub slow_apply: Duration,
    /// Where metrics are registered. By default this is the global recorder of the `metrics` crate, if there is one.
    pub recorder: SharedRecorder,
    /// Called when a background thread fails. The process must then exit.
    pub on_fatal: Arc<dyn Fn(FatalError) + Send + Sync>,
}

impl StoreConfig {
    /// Returns the default configuration for the database file at `path`. Settings that etcd also has use etcd's
    /// defaults, except for `flush_interval` and `flush_rows`. Fatal errors are logged.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        StoreConfig {
            path: path.into(),
            member_id: MemberId(0),
            backend_cache_bytes: 128 << 20,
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

    /// Scales down the caches and the backlog of uncommitted changes in proportion to `memory_bytes`, if that limit is
    /// below 2 GiB. Starting from the default sizes, they then use at most a seventh of the limit.
    pub fn scale_to_memory_limit(&mut self, memory_bytes: u64) {
        let memory = memory_bytes.clamp(MIN_SCALED_MEMORY_BYTES, MAX_SCALED_MEMORY_BYTES);
        let shrink = |bytes: &mut usize| {
            *bytes = (*bytes as u128 * u128::from(memory) / u128::from(MAX_SCALED_MEMORY_BYTES))
                as usize;
        };
        shrink(&mut self.backend_cache_bytes);
        shrink(&mut self.row_cache_bytes);
        shrink(&mut self.backlog_bytes_max);
        // Leave room for further batches to fill while one is being written.
        self.flush_bytes = self.flush_bytes.min(self.backlog_bytes_max / 4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_and_backlog_scale_with_the_memory_limit() {
        let scaled_sizes_mib = |memory: u64| {
            let mut config = StoreConfig::new("unused");
            config.scale_to_memory_limit(memory << 20);
            let caches = [config.backend_cache_bytes, config.row_cache_bytes];
            [caches, [config.backlog_bytes_max, config.flush_bytes]]
                .map(|pair| pair.map(|bytes| bytes >> 20))
        };
        assert_eq!(scaled_sizes_mib(64 << 10), [[128, 32], [128, 8]]);
        assert_eq!(scaled_sizes_mib(512), [[32, 8], [32, 8]]);
        assert_eq!(scaled_sizes_mib(1), [[4, 1], [4, 1]]);
    }
}
