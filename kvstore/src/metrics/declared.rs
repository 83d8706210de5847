//! The declarations of the store's metrics.

use transport_core::metrics::{Buckets, Metric};

transport_core::declare_metrics! {
    pub(super) ALL;
    CLUSTER_VERSION = Gauge Flag "etcd_cluster_version" [cluster_version],
        "1 for the current cluster version, and 0 for earlier versions of the cluster.",
        "A cluster version below this member's version indicates an incomplete upgrade.";
    AUTH_REVISION = Gauge Count "etcd_debugging_auth_revision" [],
        "Current revision of the auth store.",
        "Every change invalidates the JWT tokens of all users.";
    COMMIT_REBALANCE = Histogram Seconds "etcd_debugging_disk_backend_commit_rebalance_duration_seconds" []
        in Buckets::DEFAULT,
        "Always 0, because commits in this backend have no separate rebalance phase.",
        "Informational only.";
    COMMIT_SPILL = Histogram Seconds "etcd_debugging_disk_backend_commit_spill_duration_seconds" []
        in Buckets::DEFAULT,
        "Always 0, because commits in this backend have no separate spill phase.",
        "Informational only.";
    COMMIT_WRITE = Histogram Seconds "etcd_debugging_disk_backend_commit_write_duration_seconds" []
        in Buckets::DEFAULT,
        "Time taken to write and fsync a batch of changes to the backend.",
        "High values indicate a slow disk or large batches.";
    LEASE_GRANTED = Counter Count "etcd_debugging_lease_granted_total" [],
        "Number of leases granted.",
        "If it grows much faster than the number of revoked leases, a client is leaking leases.";
    LEASES_RENEWED = Counter Count "etcd_debugging_lease_renewed_total" [],
        "Number of lease renewals processed while this member was the leader.",
        "If it stops increasing on the leader, leases will expire.";
    LEASE_REVOKED = Counter Count "etcd_debugging_lease_revoked_total" [],
        "Number of leases revoked.",
        "A spike means that many clients lost their leases at the same time.";
    LEASE_TTL = Histogram Seconds "etcd_debugging_lease_ttl_total" [] in Buckets::Exponential(1.0, 2.0, 24),
        "TTLs of granted leases.",
        "Leases with a TTL of only a few seconds can expire during a leader election.";
    COMPACT_REVISION = Gauge Count "etcd_debugging_mvcc_compact_revision" [],
        "Revision of the last compaction.",
        "If it stops increasing, history accumulates until the database reaches its quota.";
    CURRENT_REVISION = Gauge Count "etcd_debugging_mvcc_current_revision" [],
        "Current revision of the store.",
        "A rapid increase indicates a write-heavy client; `etcdctl doctor --writers` shows the written keys.";
    COMPACTION_KEYS = Counter Count "etcd_debugging_mvcc_db_compaction_keys_total" [],
        "Number of key revisions deleted by compaction.",
        "If it stops increasing while keys are changing, history is accumulating.";
    COMPACTION_LAST = Gauge Seconds "etcd_debugging_mvcc_db_compaction_last" [],
        "Time at which the last compaction finished, in Unix seconds.",
        "A value that is hours old means that nothing is compacting the history.";
    COMPACTION_PAUSE = Histogram Milliseconds "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds" []
        in Buckets::Exponential(1.0, 2.0, 13),
        "Duration of one compaction batch.",
        "High values indicate a slow disk.";
    COMPACTION_TOTAL = Histogram Milliseconds "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds" []
        in Buckets::Exponential(100.0, 2.0, 14),
        "Total duration of a compaction.",
        "If compactions run until the next one is due, some space is never reclaimed.";
    WATCH_EVENTS = Counter Count "etcd_debugging_mvcc_events_total" [],
        "Number of events sent to watchers.",
        "A rate far above the put rate means that many watchers are watching the same keys.";
    INDEX_PAUSE = Histogram Milliseconds "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds" []
        in Buckets::Exponential(0.5, 2.0, 14),
        "Time for which one compaction batch locked the key index.",
        "Long pauses delay writes.";
    KEYS = Gauge Count "etcd_debugging_mvcc_keys_total" [],
        "Number of keys in the store.",
        "A steady increase means that a client is not deleting its keys.";
    WATCH_PENDING = Gauge Count "etcd_debugging_mvcc_pending_events_total" [],
        "Number of events waiting to be sent to watchers.",
        "If it stays high, clients are consuming events too slowly.";
    SLOW_WATCHERS = Gauge Count "etcd_debugging_mvcc_slow_watcher_total" [],
        "Number of watchers that are lagging behind the store.",
        "If it stays above 0, clients are consuming events too slowly.";
    PUT_BYTES = Gauge Bytes "etcd_debugging_mvcc_total_put_size_in_bytes" [],
        "Total size of the keys and values put since the member started.",
        "A rapid increase can exhaust the quota between compactions.";
    WATCH_STREAMS = Gauge Count "etcd_debugging_mvcc_watch_stream_total" [],
        "Number of open watch streams.",
        "A steady increase means that a client is not closing its streams.";
    WATCHERS = Gauge Count "etcd_debugging_mvcc_watcher_total" [],
        "Number of active watchers.",
        "A steady increase means that a client is not cancelling its watchers.";
    ALARMS = Gauge Flag "etcd_debugging_server_alarms" [server_id, alarm_type],
        "1 for each active alarm, by member and alarm type.",
        "While an alarm is active, the cluster rejects writes.";
    LEASES_EXPIRED = Counter Count "etcd_debugging_server_lease_expired_total" [],
        "Number of leases that have expired.",
        "A spike means that clients could not renew their leases in time.";
    COMMIT = Histogram Seconds "etcd_disk_backend_commit_duration_seconds" [] in Buckets::DEFAULT,
        "Latency of backend commits, including the fsync.",
        "Commits run in the background, so slow ones matter only if `kvstore_backlog_waits_total` is increasing.";
    DEFRAGMENTATION = Histogram Seconds "etcd_disk_backend_defrag_duration_seconds" [] in Buckets::Exponential(0.1, 2.0, 13),
        "Time taken to defragment the backend database.",
        "High values indicate a large database or a slow disk.";
    SNAPSHOT = Histogram Seconds "etcd_disk_backend_snapshot_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 17),
        "Time taken to write out a snapshot of the backend database.",
        "High values indicate a large database or a slow receiver.";
    DEFRAGMENTING = Gauge Flag "etcd_disk_defrag_inflight" [],
        "1 while a defragmentation is in progress, 0 otherwise.",
        "Defragmentation adds disk load, but the member continues to serve requests.";
    OPEN_READS = Gauge Count "etcd_mvcc_db_open_read_transactions" [],
        "Number of backend snapshots currently being written out.",
        "While this is above 0, freed pages cannot be reused, so the database file grows.";
    DB_SIZE = Gauge Bytes "etcd_mvcc_db_total_size_in_bytes" [],
        "Size of the backend database file, including free pages.",
        "When it reaches the quota, puts and lease grants are rejected.";
    DB_IN_USE = Gauge Bytes "etcd_mvcc_db_total_size_in_use_in_bytes" [],
        "Size of the data in the backend database, excluding free pages.",
        "If it is close to the quota, defragmenting will not help; delete keys and compact.";
    DELETES = Counter Count "etcd_mvcc_delete_total" [],
        "Number of keys deleted.",
        "A spike means that a range was deleted or that leases expired.";
    HASH = Histogram Seconds "etcd_mvcc_hash_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 15),
        "Time taken to hash the entire backend database.",
        "High values indicate a large database or a slow disk.";
    HASH_REVISION = Histogram Seconds "etcd_mvcc_hash_rev_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 15),
        "Time taken to hash the key-value store up to a given revision.",
        "If it exceeds the request timeout, members cannot compare their data.";
    PUTS = Counter Count "etcd_mvcc_put_total" [],
        "Number of put operations.",
        "A spike can mean that a client is writing in a tight loop.";
    RANGES = Counter Count "etcd_mvcc_range_total" [],
        "Number of range operations.",
        "A spike can mean that clients are polling or have lost their watches.";
    TXNS = Counter Count "etcd_mvcc_txn_total" [],
        "Number of transactions with more than one operation.",
        "Far more transactions than puts means that comparisons are failing and clients are retrying.";
    KNOWN_PEERS = Gauge Flag "etcd_network_known_peers" [Local, Remote],
        "1 for each member of the cluster.",
        "A member that is listed but no longer exists still counts towards the quorum size.";
    APPLY = Histogram Seconds "etcd_server_apply_duration_seconds" [version, op, success]
        in Buckets::Exponential(0.0001, 2.0, 20),
        "Time taken to apply a request.",
        "Requests are applied sequentially, so a slow one delays all writes.";
    IS_LEARNER = Gauge Flag "etcd_server_is_learner" [],
        "1 if this member is a learner, 0 otherwise.",
        "If it stays at 1, this member has not been promoted.";
    QUOTA = Gauge Bytes "etcd_server_quota_backend_bytes" [],
        "Size quota of the backend database.",
        "-1 means that the quota is disabled, so the database can fill the disk.";
    RANGE = Histogram Seconds "etcd_server_range_duration_seconds" [success]
        in Buckets::Exponential(0.0001, 2.0, 20),
        "Time taken to execute a range request.",
        "High values mean that clients are reading many keys per request.";
    SLOW_APPLY = Counter Count "etcd_server_slow_apply_total" [],
        "Number of reads and writes that took too long to execute.",
        "An increase indicates large reads, large transactions or CPU starvation.";
    BACKLOG_BYTES = Gauge Bytes "kvstore_backlog_bytes" [],
        "Size of the changes that have been applied but not yet committed to the backend.",
        "If it stays high, the disk cannot keep up with the write rate.";
    BACKLOG_WAIT = Histogram Seconds "kvstore_backlog_wait_seconds" [] in Buckets::DEFAULT,
        "Time that the apply loop spent blocked on backend commits.",
        "If the sum grows by more than 0.1 per second, the database disk is the bottleneck.";
    BACKLOG_WAITS = Counter Count "kvstore_backlog_waits_total" [],
        "Number of times the apply loop blocked on a backend commit.",
        "An increase means that the database disk is slowing down writes.";
}

/// Returns all metrics that a store can record, with their histogram buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    ALL.to_vec()
}
