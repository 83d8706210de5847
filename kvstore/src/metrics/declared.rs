//! The declarations of the store's metrics.

use transport_core::metrics::{Buckets, Metric};

transport_core::declare_metrics! {
    pub(super) ALL;
    CLUSTER_VERSION = Gauge Flag "etcd_cluster_version" [cluster_version],
        "1 for the version the cluster runs at.",
        "A version below that of this member means an unfinished upgrade.";
    AUTH_REVISION = Gauge Count "etcd_debugging_auth_revision" [],
        "Revision of the auth store.",
        "Each change makes the JWT tokens of all users invalid.";
    COMMIT_REBALANCE = Histogram Seconds "etcd_debugging_disk_backend_commit_rebalance_duration_seconds" []
        in Buckets::USUAL,
        "Part of a commit that this backend does not have; always 0.",
        "No value is bad.";
    COMMIT_SPILL = Histogram Seconds "etcd_debugging_disk_backend_commit_spill_duration_seconds" []
        in Buckets::USUAL,
        "Part of a commit that this backend does not have; always 0.",
        "No value is bad.";
    COMMIT_WRITE = Histogram Seconds "etcd_debugging_disk_backend_commit_write_duration_seconds" []
        in Buckets::USUAL,
        "Time of writing and syncing a batch.",
        "Long times mean a slow disk or large batches.";
    LEASE_GRANTED = Counter Count "etcd_debugging_lease_granted_total" [],
        "Leases granted.",
        "Growth far beyond that of revoked leases means that a client leaks them.";
    LEASES_RENEWED = Counter Count "etcd_debugging_lease_renewed_total" [],
        "Leases renewed while leading.",
        "If it stands still at the leader, leases expire.";
    LEASE_REVOKED = Counter Count "etcd_debugging_lease_revoked_total" [],
        "Leases revoked.",
        "A jump means that many clients have lost their leases at once.";
    LEASE_TTL = Histogram Seconds "etcd_debugging_lease_ttl_total" [] in Buckets::Exponential(1.0, 2.0, 24),
        "Times to live of granted leases.",
        "Leases of a few seconds can expire during an election.";
    COMPACT_REVISION = Gauge Count "etcd_debugging_mvcc_compact_revision" [],
        "Revision of the last compaction.",
        "If it stands still, the history grows until the quota is reached.";
    CURRENT_REVISION = Gauge Count "etcd_debugging_mvcc_current_revision" [],
        "Revision of the store.",
        "Fast growth means that a client writes much; `doctor --writers` shows the keys.";
    COMPACTION_KEYS = Counter Count "etcd_debugging_mvcc_db_compaction_keys_total" [],
        "Rows that compactions deleted.",
        "If it stands still while keys change, the history grows.";
    COMPACTION_LAST = Gauge Seconds "etcd_debugging_mvcc_db_compaction_last" [],
        "Unix time of the last finished compaction.",
        "Hours ago means that nobody compacts.";
    COMPACTION_PAUSE = Histogram Milliseconds "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds" []
        in Buckets::Exponential(1.0, 2.0, 13),
        "Time of one step of a compaction.",
        "Long steps mean a slow disk.";
    COMPACTION_TOTAL = Histogram Milliseconds "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds" []
        in Buckets::Exponential(100.0, 2.0, 14),
        "Time of a whole compaction.",
        "A compaction that lasts until the next one never frees all space.";
    WATCH_EVENTS = Counter Count "etcd_debugging_mvcc_events_total" [],
        "Events sent to watchers.",
        "A rate far above that of puts means many watchers of the same keys.";
    INDEX_PAUSE = Histogram Milliseconds "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds" []
        in Buckets::Exponential(0.5, 2.0, 14),
        "Time compaction held the index for one step.",
        "Long steps delay writes.";
    KEYS = Gauge Count "etcd_debugging_mvcc_keys_total" [],
        "Keys that exist.",
        "Steady growth means that a client does not delete its keys.";
    WATCH_PENDING = Gauge Count "etcd_debugging_mvcc_pending_events_total" [],
        "Events that wait to be sent.",
        "If it stays high, clients read their events too slowly.";
    SLOW_WATCHERS = Gauge Count "etcd_debugging_mvcc_slow_watcher_total" [],
        "Watchers that lag behind.",
        "If it stays above 0, clients read their events too slowly.";
    PUT_BYTES = Gauge Bytes "etcd_debugging_mvcc_total_put_size_in_bytes" [],
        "Bytes of keys and values put since the start.",
        "Fast growth fills the quota between two compactions.";
    WATCH_STREAMS = Gauge Count "etcd_debugging_mvcc_watch_stream_total" [],
        "Open watch streams.",
        "Steady growth means that a client does not close its streams.";
    WATCHERS = Gauge Count "etcd_debugging_mvcc_watcher_total" [],
        "Watchers.",
        "Steady growth means that a client does not cancel its watchers.";
    ALARMS = Gauge Flag "etcd_debugging_server_alarms" [server_id, alarm_type],
        "Alarms that stand.",
        "At 1 the cluster refuses writes.";
    LEASES_EXPIRED = Counter Count "etcd_debugging_server_lease_expired_total" [],
        "Leases that expired.",
        "A jump means that clients could not renew their leases in time.";
    COMMIT = Histogram Seconds "etcd_disk_backend_commit_duration_seconds" [] in Buckets::USUAL,
        "Time of a backend commit, sync included.",
        "Commits run in the background, so long ones hurt only if `kvstore_backlog_waits_total` grows.";
    DEFRAGMENTATION = Histogram Seconds "etcd_disk_backend_defrag_duration_seconds" [] in Buckets::Exponential(0.1, 2.0, 13),
        "Time of a defragmentation.",
        "Long times mean a large database or a slow disk.";
    SNAPSHOT = Histogram Seconds "etcd_disk_backend_snapshot_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 17),
        "Time of writing a snapshot of the backend.",
        "Long times mean a large database or a slow receiver.";
    DEFRAGMENTING = Gauge Flag "etcd_disk_defrag_inflight" [],
        "Whether a defragmentation is going on.",
        "At 1 the disk has more work; the member still serves.";
    OPEN_READS = Gauge Count "etcd_mvcc_db_open_read_transactions" [],
        "Snapshots of the backend being written.",
        "While it is above 0, freed pages cannot be used again, and the file grows.";
    DB_SIZE = Gauge Bytes "etcd_mvcc_db_total_size_in_bytes" [],
        "Size of the backend.",
        "At the quota, puts and new leases are refused.";
    DB_IN_USE = Gauge Bytes "etcd_mvcc_db_total_size_in_use_in_bytes" [],
        "Size of what the backend holds.",
        "Near the quota, only deleting keys and compacting helps.";
    DELETES = Counter Count "etcd_mvcc_delete_total" [],
        "Keys deleted.",
        "A jump means that a range was deleted, or that leases have expired.";
    HASH = Histogram Seconds "etcd_mvcc_hash_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 15),
        "Time of hashing the whole backend.",
        "Long times mean a large database or a slow disk.";
    HASH_REVISION = Histogram Seconds "etcd_mvcc_hash_rev_duration_seconds" [] in Buckets::Exponential(0.01, 2.0, 15),
        "Time of hashing the keys up to a revision.",
        "Beyond the request timeout, members cannot compare their data.";
    PUTS = Counter Count "etcd_mvcc_put_total" [],
        "Keys put.",
        "A jump means that a client writes in a loop.";
    RANGES = Counter Count "etcd_mvcc_range_total" [],
        "Ranges read.",
        "A jump means that clients poll, or have lost their watches.";
    TXNS = Counter Count "etcd_mvcc_txn_total" [],
        "Transactions with more than one operation.",
        "Far more than puts means that comparisons fail and clients try again.";
    KNOWN_PEERS = Gauge Flag "etcd_network_known_peers" [Local, Remote],
        "1 for each member of the cluster.",
        "A member that no longer exists still counts for the majority.";
    APPLY = Histogram Seconds "etcd_server_apply_duration_seconds" [version, op, success]
        in Buckets::Exponential(0.0001, 2.0, 20),
        "Time of applying a request.",
        "Requests are applied one after the other, so a slow one delays all writes.";
    IS_LEARNER = Gauge Flag "etcd_server_is_learner" [],
        "Whether this member is a learner.",
        "If it stays at 1, nobody has promoted this member.";
    QUOTA = Gauge Bytes "etcd_server_quota_backend_bytes" [],
        "The space quota.",
        "At -1 nothing keeps the database from filling the disk.";
    RANGE = Histogram Seconds "etcd_server_range_duration_seconds" [success]
        in Buckets::Exponential(0.0001, 2.0, 20),
        "Time of a range.",
        "Long times mean that clients read many keys at once.";
    SLOW_APPLY = Counter Count "etcd_server_slow_apply_total" [],
        "Requests that took too long to apply or read.",
        "Growth means large reads or transactions, or too little CPU time.";
    BACKLOG_BYTES = Gauge Bytes "kvstore_backlog_bytes" [],
        "Applied changes that are not in the backend yet.",
        "If it stays high, the disk is slower than the writes.";
    BACKLOG_WAIT = Histogram Seconds "kvstore_backlog_wait_seconds" [] in Buckets::USUAL,
        "How long apply waited for the backend.",
        "If the sum grows by more than 0.1 a second, the disk of the database limits the member.";
    BACKLOG_WAITS = Counter Count "kvstore_backlog_waits_total" [],
        "How often apply waited for the backend.",
        "Growth means that the disk of the database slows down writes.";
}

/// The metrics that a store can record, with their buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    ALL.to_vec()
}
