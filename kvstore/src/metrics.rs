//! The store's metrics. Most are also exported by etcd; the rest have the prefix `kvstore_`.
//!
//! Each handle is created once, when the store is opened. Names, types and labels match etcd's, but the help texts
//! differ.

pub(crate) mod declared;

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use transport_core::{
    MemberId,
    metrics::{Counter, Gauge, Histogram, Metric, SharedRecorder},
};

use self::declared::*;
use crate::{auth::AuthStore, backend::Sizes, membership::Membership, mvcc::write::Changes};

/// The handles of all metrics.
pub(crate) struct StoreMetrics {
    recorder: SharedRecorder,
    /// Apply durations by operation and success. Each histogram is created on first use, so unused operations are not
    /// exported. Their number is bounded by the number of request types.
    apply: Mutex<Vec<((&'static str, bool), Histogram)>>,
    /// An apply that takes longer than this is counted as slow.
    slow_apply_threshold: Duration,
    slow_apply: Counter,
    range_time: [Histogram; 2],
    gauge_labels: Mutex<GaugeLabels>,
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

/// The current label values of gauges whose labels come from the replicated state, which also bounds their cardinality.
#[derive(Default)]
struct GaugeLabels {
    version: Option<String>,
    peers: BTreeSet<u64>,
}

impl StoreMetrics {
    /// Registers all metrics.
    pub(crate) fn new(recorder: SharedRecorder, slow_apply_threshold: Duration) -> Self {
        let counter = |metric: Metric| metric.counter(&recorder, &[]);
        let gauge = |metric: Metric| metric.gauge(&recorder, &[]);
        let histogram = |metric: Metric| metric.histogram(&recorder, &[]);
        // Other parts of the server increment these. Register them here so that they are exported as 0 from startup.
        counter(LEASES_RENEWED).absolute(0);
        counter(LEASES_EXPIRED).absolute(0);
        StoreMetrics {
            apply: Mutex::default(),
            slow_apply_threshold,
            slow_apply: counter(SLOW_APPLY),
            range_time: ["false", "true"]
                .map(|success| RANGE.histogram(&recorder, &[("success", success)])),
            gauge_labels: Mutex::default(),
            auth_revision: gauge(AUTH_REVISION),
            backlog_bytes: gauge(BACKLOG_BYTES),
            backlog_waits: counter(BACKLOG_WAITS),
            backlog_wait: histogram(BACKLOG_WAIT),
            commit: histogram(COMMIT),
            commit_rebalance: histogram(COMMIT_REBALANCE),
            commit_spill: histogram(COMMIT_SPILL),
            commit_write: histogram(COMMIT_WRITE),
            compact_revision: gauge(COMPACT_REVISION),
            compaction_keys: counter(COMPACTION_KEYS),
            compaction_last: gauge(COMPACTION_LAST),
            compaction_pause: histogram(COMPACTION_PAUSE),
            compaction_total: histogram(COMPACTION_TOTAL),
            current_revision: gauge(CURRENT_REVISION),
            db_in_use: gauge(DB_IN_USE),
            db_size: gauge(DB_SIZE),
            defragmentation: histogram(DEFRAGMENTATION),
            defragmenting: gauge(DEFRAGMENTING),
            deletes: counter(DELETES),
            hash: histogram(HASH),
            hash_revision: histogram(HASH_REVISION),
            index_pause: histogram(INDEX_PAUSE),
            is_learner: gauge(IS_LEARNER),
            keys: gauge(KEYS),
            lease_granted: counter(LEASE_GRANTED),
            lease_revoked: counter(LEASE_REVOKED),
            lease_ttl: histogram(LEASE_TTL),
            open_reads: gauge(OPEN_READS),
            put_bytes: gauge(PUT_BYTES),
            puts: counter(PUTS),
            quota: gauge(QUOTA),
            ranges: counter(RANGES),
            slow_watchers: gauge(SLOW_WATCHERS),
            snapshot: histogram(SNAPSHOT),
            txns: counter(TXNS),
            watch_events: counter(WATCH_EVENTS),
            watch_pending: gauge(WATCH_PENDING),
            watch_streams: gauge(WATCH_STREAMS),
            watchers: gauge(WATCHERS),
            recorder,
        }
    }

    pub(crate) fn record_apply(&self, op: &'static str, success: bool, elapsed: Duration) {
        let mut histograms = self.apply.lock();
        match histograms.iter().find(|(key, _)| *key == (op, success)) {
            Some((_, histogram)) => histogram.record(elapsed),
            None => {
                let histogram = self.apply_histogram(op, success);
                histogram.record(elapsed);
                histograms.push(((op, success), histogram));
            }
        }
        if elapsed > self.slow_apply_threshold {
            self.slow_apply.increment(1);
        }
    }

    fn apply_histogram(&self, op: &'static str, success: bool) -> Histogram {
        let success = if success { "true" } else { "false" };
        let labels = [("version", "v3"), ("op", op), ("success", success)];
        APPLY.histogram(&self.recorder, &labels)
    }

    pub(crate) fn record_changes(&self, changes: &Changes) {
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

    pub(crate) fn record_publish(&self, current: i64, compacted: i64, keys: usize) {
        self.current_revision.set(current as f64);
        self.compact_revision.set(compacted as f64);
        self.keys.set(keys as f64);
    }

    pub(crate) fn set_backlog_bytes(&self, bytes: usize) {
        self.backlog_bytes.set(bytes as f64);
    }

    pub(crate) fn record_range(&self, success: bool, elapsed: Duration) {
        self.ranges.increment(1);
        self.range_time[usize::from(success)].record(elapsed);
    }

    pub(crate) fn record_commit(&self, elapsed: Duration) {
        self.commit.record(elapsed);
        self.commit_write.record(elapsed);
        self.commit_rebalance.record(0.0);
        self.commit_spill.record(0.0);
    }

    pub(crate) fn set_db_sizes(&self, sizes: &Sizes) {
        self.db_size.set(sizes.total() as f64);
        self.db_in_use.set(sizes.in_use() as f64);
    }

    pub(crate) fn record_backlog_wait(&self, elapsed: Duration) {
        self.backlog_waits.increment(1);
        self.backlog_wait.record(elapsed);
    }

    pub(crate) fn record_compaction_batch(&self, rows: usize, elapsed: Duration) {
        self.compaction_keys.increment(rows as u64);
        let ms = elapsed.as_secs_f64() * 1e3;
        self.compaction_pause.record(ms);
        self.index_pause.record(ms);
    }

    pub(crate) fn compaction_finished(&self, elapsed: Duration) {
        self.compaction_total.record(elapsed.as_secs_f64() * 1e3);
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

    pub(crate) fn snapshot_started(&self) {
        self.open_reads.increment(1.0);
    }

    pub(crate) fn snapshot_finished(&self, elapsed: Duration) {
        self.open_reads.decrement(1.0);
        self.snapshot.record(elapsed);
    }

    pub(crate) fn set_watch_counts(&self, streams: usize, watchers: usize, unsynced: usize) {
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

    pub(crate) fn set_quota(&self, bytes: Option<u64>) {
        self.quota.set(bytes.map_or(-1.0, |bytes| bytes as f64));
    }

    pub(crate) fn set_alarm(&self, member: u64, alarm: &str, is_active: bool) {
        let gauge = ALARMS.gauge(
            &self.recorder,
            &[
                ("server_id", MemberId(member).to_string().as_str()),
                ("alarm_type", alarm),
            ],
        );
        gauge.set(f64::from(is_active));
    }

    /// Updates the gauges after a change to the membership, the cluster version or auth.
    pub(crate) fn update_metadata(
        &self,
        local: MemberId,
        membership: &Membership,
        auth: &AuthStore,
    ) {
        self.auth_revision.set(auth.revision() as f64);
        let member = membership.member(local);
        let is_learner = member.is_some_and(|member| member.is_learner);
        self.is_learner.set(f64::from(is_learner));
        let mut gauge_labels = self.gauge_labels.lock();
        let peers = membership.members().map(|member| member.id.0).collect();
        let known_peer_gauge = |remote: u64| {
            let local = local.to_string();
            let remote = MemberId(remote).to_string();
            let labels = [("Local", &local[..]), ("Remote", &remote)];
            KNOWN_PEERS.gauge(&self.recorder, &labels)
        };
        for removed in gauge_labels.peers.difference(&peers) {
            known_peer_gauge(*removed).set(0.0);
        }
        for added in peers.difference(&gauge_labels.peers) {
            known_peer_gauge(*added).set(1.0);
        }
        gauge_labels.peers = peers;
        let version = membership.cluster_version();
        let version = version.map(|version| format!("{}.{}", version.major, version.minor));
        if gauge_labels.version != version {
            let set_version_gauge = |version: &Option<String>, value| {
                if let Some(version) = version {
                    let labels = [("cluster_version", &version[..])];
                    CLUSTER_VERSION.gauge(&self.recorder, &labels).set(value);
                }
            };
            set_version_gauge(&gauge_labels.version, 0.0);
            set_version_gauge(&version, 1.0);
            gauge_labels.version = version;
        }
    }
}
