//! The metrics of the store. Most have etcd's names; our own begin with `kvstore_`.
//!
//! Each handle is created once, when the store is opened. Names, types and labels are those of etcd; the help texts are
//! our own.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use transport_core::{
    MemberId,
    metrics::{Counter, Gauge, Histogram, Kind, SharedRecorder},
};

use crate::{auth::AuthStore, backend::Sizes, membership::Membership, mvcc::write::Changes};

const ALARMS: &str = "etcd_debugging_server_alarms";
const APPLY: &str = "etcd_server_apply_duration_seconds";
const CLUSTER_VERSION: &str = "etcd_cluster_version";
const KNOWN_PEERS: &str = "etcd_network_known_peers";
const RANGE: &str = "etcd_server_range_duration_seconds";

/// The handles of all metrics.
pub(crate) struct StoreMetrics {
    recorder: SharedRecorder,
    /// By operation and success. Created on first use, so that unused operations are not shown. There are only as many
    /// as there are request types.
    apply: Mutex<Vec<((&'static str, bool), Histogram)>>,
    /// An apply that takes longer is counted as slow.
    slow_after: Duration,
    slow_apply: Counter,
    range_time: [Histogram; 2],
    labelled: Mutex<Labelled>,
    auth_revision: Gauge,
    backlog_bytes: Gauge,
    backlog_waits: Counter,
    backlog_wait: Histogram,
    commit: Histogram,
    commit_rebalance: Histogram,
    commit_spill: Histogram,
    commit_write: Histogram,
    compact_revision: Gauge,
    compaction_keys: Counter,
    compaction_last: Gauge,
    compaction_pause: Histogram,
    compaction_total: Histogram,
    current_revision: Gauge,
    db_in_use: Gauge,
    db_size: Gauge,
    pub defragmentation: Histogram,
    pub defragmenting: Gauge,
    deletes: Counter,
    pub hash: Histogram,
    pub hash_revision: Histogram,
    index_pause: Histogram,
    is_learner: Gauge,
    keys: Gauge,
    lease_granted: Counter,
    pub lease_revoked: Counter,
    lease_ttl: Histogram,
    open_reads: Gauge,
    put_bytes: Gauge,
    puts: Counter,
    quota: Gauge,
    ranges: Counter,
    slow_watchers: Gauge,
    snapshot: Histogram,
    txns: Counter,
    watch_events: Counter,
    watch_pending: Gauge,
    watch_streams: Gauge,
    watchers: Gauge,
}

/// Gauges whose labels depend on the replicated state, which also limits their number.
#[derive(Default)]
struct Labelled {
    version: Option<String>,
    peers: BTreeSet<u64>,
}

impl StoreMetrics {
    /// Registers all metrics.
    #[rustfmt::skip] // one metric a line
    pub(crate) fn new(recorder: SharedRecorder, slow_after: Duration) -> Self {
        let describe = |kind, name: &'static str, help| {
            recorder.describe(kind, name, help);
            name
        };
        let counter = |name, help| recorder.counter(describe(Kind::Counter, name, help), &[]);
        let gauge = |name, help| recorder.gauge(describe(Kind::Gauge, name, help), &[]);
        let histogram = |name, help| recorder.histogram(describe(Kind::Histogram, name, help), &[]);
        // Counted by other parts of the server. They exist from the start with value 0.
        counter("etcd_debugging_lease_renewed_total", "Leases renewed while leading.").absolute(0);
        counter("etcd_debugging_server_lease_expired_total", "Leases that expired.").absolute(0);
        describe(Kind::Gauge, ALARMS, "Alarms that stand.");
        describe(Kind::Histogram, APPLY, "Time of applying a request.");
        describe(Kind::Gauge, CLUSTER_VERSION, "1 for the version the cluster runs at.");
        describe(Kind::Gauge, KNOWN_PEERS, "1 for each member of the cluster.");
        describe(Kind::Histogram, RANGE, "Time of a range.");
        StoreMetrics {
            apply: Mutex::default(),
            slow_after,
            slow_apply: counter("etcd_server_slow_apply_total", "Requests that took too long to apply or read."),
            range_time: ["false", "true"].map(|success| recorder.histogram(RANGE, &[("success", success)])),
            labelled: Mutex::default(),
            auth_revision: gauge("etcd_debugging_auth_revision", "Revision of the auth store."),
            backlog_bytes: gauge("kvstore_backlog_bytes", "Applied changes that are not in the backend yet."),
            backlog_waits: counter("kvstore_backlog_waits_total", "How often apply waited for the backend."),
            backlog_wait: histogram("kvstore_backlog_wait_seconds", "How long apply waited for the backend."),
            commit: histogram("etcd_disk_backend_commit_duration_seconds", "Time of a backend commit, sync included."),
            commit_rebalance: histogram("etcd_debugging_disk_backend_commit_rebalance_duration_seconds", "Part of a commit that this backend does not have; always 0."),
            commit_spill: histogram("etcd_debugging_disk_backend_commit_spill_duration_seconds", "Part of a commit that this backend does not have; always 0."),
            commit_write: histogram("etcd_debugging_disk_backend_commit_write_duration_seconds", "Time of writing and syncing a batch."),
            compact_revision: gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction."),
            compaction_keys: counter("etcd_debugging_mvcc_db_compaction_keys_total", "Rows that compactions deleted."),
            compaction_last: gauge("etcd_debugging_mvcc_db_compaction_last", "Unix time of the last finished compaction."),
            compaction_pause: histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Time of one step of a compaction."),
            compaction_total: histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Time of a whole compaction."),
            current_revision: gauge("etcd_debugging_mvcc_current_revision", "Revision of the store."),
            db_in_use: gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Size of what the backend holds."),
            db_size: gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the backend."),
            defragmentation: histogram("etcd_disk_backend_defrag_duration_seconds", "Time of a defragmentation."),
            defragmenting: gauge("etcd_disk_defrag_inflight", "Whether a defragmentation is going on."),
            deletes: counter("etcd_mvcc_delete_total", "Keys deleted."),
            hash: histogram("etcd_mvcc_hash_duration_seconds", "Time of hashing the whole backend."),
            hash_revision: histogram("etcd_mvcc_hash_rev_duration_seconds", "Time of hashing the keys up to a revision."),
            index_pause: histogram("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Time compaction held the index for one step."),
            is_learner: gauge("etcd_server_is_learner", "Whether this member is a learner."),
            keys: gauge("etcd_debugging_mvcc_keys_total", "Keys that exist."),
            lease_granted: counter("etcd_debugging_lease_granted_total", "Leases granted."),
            lease_revoked: counter("etcd_debugging_lease_revoked_total", "Leases revoked."),
            lease_ttl: histogram("etcd_debugging_lease_ttl_total", "Times to live of granted leases."),
            open_reads: gauge("etcd_mvcc_db_open_read_transactions", "Snapshots of the backend being written."),
            put_bytes: gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put since the start."),
            puts: counter("etcd_mvcc_put_total", "Keys put."),
            quota: gauge("etcd_server_quota_backend_bytes", "The space quota."),
            ranges: counter("etcd_mvcc_range_total", "Ranges read."),
            slow_watchers: gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that lag behind."),
            snapshot: histogram("etcd_disk_backend_snapshot_duration_seconds", "Time of writing a snapshot of the backend."),
            txns: counter("etcd_mvcc_txn_total", "Transactions with more than one operation."),
            watch_events: counter("etcd_debugging_mvcc_events_total", "Events sent to watchers."),
            watch_pending: gauge("etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent."),
            watch_streams: gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
            watchers: gauge("etcd_debugging_mvcc_watcher_total", "Watchers."),
            recorder,
        }
    }

    pub(crate) fn applied(&self, op: &'static str, success: bool, took: Duration) {
        let mut histograms = self.apply.lock();
        match histograms.iter().find(|(key, _)| *key == (op, success)) {
            Some((_, histogram)) => histogram.record(took),
            None => {
                let histogram = self.apply_histogram(op, success);
                histogram.record(took);
                histograms.push(((op, success), histogram));
            }
        }
        if took > self.slow_after {
            self.slow_apply.increment(1);
        }
    }

    fn apply_histogram(&self, op: &'static str, success: bool) -> Histogram {
        let success = if success { "true" } else { "false" };
        let labels = [("version", "v3"), ("op", op), ("success", success)];
        self.recorder.histogram(APPLY, &labels)
    }

    pub(crate) fn changed(&self, changes: &Changes) {
        if changes.puts > 0 {
            self.puts.increment(u64::from(changes.puts));
            self.put_bytes.increment(changes.put_bytes as f64);
        }
        if changes.deletes > 0 {
            self.deletes.increment(u64::from(changes.deletes));
        }
        if changes.txns > 0 {
            self.txns.increment(u64::from(changes.txns));
        }
    }

    pub(crate) fn published(
        &self,
        current: i64,
        compacted: i64,
        keys: usize,
        backlog_bytes: usize,
    ) {
        self.current_revision.set(current as f64);
        self.compact_revision.set(compacted as f64);
        self.keys.set(keys as f64);
        self.backlog_bytes.set(backlog_bytes as f64);
    }

    pub(crate) fn ranged(&self, success: bool, took: Duration) {
        self.ranges.increment(1);
        self.range_time[usize::from(success)].record(took);
    }

    pub(crate) fn committed(&self, took: Duration) {
        self.commit.record(took);
        self.commit_write.record(took);
        self.commit_rebalance.record(0.0);
        self.commit_spill.record(0.0);
    }

    pub(crate) fn sized(&self, sizes: &Sizes) {
        self.db_size.set(sizes.total() as f64);
        self.db_in_use.set(sizes.in_use() as f64);
    }

    pub(crate) fn waited(&self, took: Duration) {
        self.backlog_waits.increment(1);
        self.backlog_wait.record(took);
    }

    pub(crate) fn compacted(&self, rows: usize, took: Duration) {
        self.compaction_keys.increment(rows as u64);
        let ms = took.as_secs_f64() * 1e3;
        self.compaction_pause.record(ms);
        self.index_pause.record(ms);
    }

    pub(crate) fn compaction_finished(&self, took: Duration) {
        self.compaction_total.record(took.as_secs_f64() * 1e3);
        // The wall clock is allowed here, because it only affects the metric.
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        self.compaction_last.set(now.as_secs() as f64);
    }

    pub(crate) fn lease_granted(&self, ttl_s: i64) {
        self.lease_granted.increment(1);
        self.lease_ttl.record(ttl_s as f64);
    }

    pub(crate) fn snapshot_began(&self) {
        self.open_reads.increment(1.0);
    }

    pub(crate) fn snapshot_ended(&self, took: Duration) {
        self.open_reads.decrement(1.0);
        self.snapshot.record(took);
    }

    pub(crate) fn watching(&self, streams: usize, watchers: usize, unsynced: usize) {
        self.watch_streams.set(streams as f64);
        self.watchers.set(watchers as f64);
        self.slow_watchers.set(unsynced as f64);
    }

    pub(crate) fn watch_events_queued(&self, events: usize) {
        if events > 0 {
            self.watch_pending.increment(events as f64);
        }
    }

    pub(crate) fn watch_events_sent(&self, events: usize) {
        if events > 0 {
            self.watch_pending.decrement(events as f64);
            self.watch_events.increment(events as u64);
        }
    }

    pub(crate) fn watch_events_dropped(&self, events: usize) {
        self.watch_pending.decrement(events as f64);
    }

    pub(crate) fn quota(&self, bytes: Option<u64>) {
        self.quota.set(bytes.map_or(-1.0, |bytes| bytes as f64));
    }

    pub(crate) fn alarm(&self, member: u64, alarm: &str, raised: bool) {
        let gauge = self.recorder.gauge(
            ALARMS,
            &[
                ("server_id", &MemberId(member).to_string()),
                ("alarm_type", alarm),
            ],
        );
        gauge.set(f64::from(raised));
    }

    /// The members, the cluster version or auth have changed.
    pub(crate) fn metadata(&self, local: MemberId, membership: &Membership, auth: &AuthStore) {
        self.auth_revision.set(auth.revision() as f64);
        let member = membership.member(local);
        let is_learner = member.is_some_and(|member| member.is_learner);
        self.is_learner.set(f64::from(is_learner));
        let mut labelled = self.labelled.lock();
        let peers = membership.members().map(|member| member.id.0).collect();
        let known = |remote: u64| {
            let (local, remote) = (local.to_string(), MemberId(remote).to_string());
            let labels = [("Local", &local[..]), ("Remote", &remote)];
            self.recorder.gauge(KNOWN_PEERS, &labels)
        };
        for gone in labelled.peers.difference(&peers) {
            known(*gone).set(0.0);
        }
        for new in peers.difference(&labelled.peers) {
            known(*new).set(1.0);
        }
        labelled.peers = peers;
        let version = membership.cluster_version();
        let version = version.map(|version| format!("{}.{}", version.major, version.minor));
        if labelled.version != version {
            let runs_at = |version: &Option<String>, value| {
                if let Some(version) = version {
                    let labels = [("cluster_version", &version[..])];
                    self.recorder.gauge(CLUSTER_VERSION, &labels).set(value);
                }
            };
            runs_at(&labelled.version, 0.0);
            runs_at(&version, 1.0);
            labelled.version = version;
        }
    }
}
