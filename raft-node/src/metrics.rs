//! Node metrics. Most use etcd's names; those that etcd does not have start with `raft_node_`.

use transport_core::metrics::{Buckets, Counter, Gauge, Histogram, Metric, SharedRecorder};

use crate::{Health, Trouble, admit::DropReason};

transport_core::declare_metrics! {
    ALL;
    HAS_LEADER = Gauge Flag "etcd_server_has_leader" [],
        "1 while a leader is known, 0 otherwise.",
        "At 0 this member serves no write and no linearizable read.";
    IS_LEADER = Gauge Flag "etcd_server_is_leader" [],
        "1 while this member leads, 0 otherwise.",
        "If the sum over all members is 0, the cluster takes no writes.";
    LEADER_CHANGES = Counter Count "etcd_server_leader_changes_seen_total" [],
        "Leaders this member has come to know.",
        "Growth without a restart means a slow disk, a bad network or too little CPU time.";
    HEARTBEAT_SEND_FAILURES = Counter Count "etcd_server_heartbeat_send_failures_total" [],
        "Heartbeats that left late, most often because the disk is slow.",
        "If it grows, elections are near.";
    PROPOSALS_APPLIED = Gauge Count "etcd_server_proposals_applied_total" [],
        "Index of the last entry applied.",
        "Thousands below the leader's committed index mean that this member does not keep up.";
    PROPOSALS_COMMITTED = Gauge Count "etcd_server_proposals_committed_total" [],
        "Index of the last entry known to be committed.",
        "If it stands still while clients write, this member has no contact with a majority.";
    PROPOSALS_FAILED = Counter Count "etcd_server_proposals_failed_total" [],
        "Local proposals that failed.",
        "Growth means an election, a lost majority or overload.";
    PROPOSALS_PENDING = Gauge Count "etcd_server_proposals_pending" [],
        "Local proposals that wait for their result.",
        "If it grows while few entries are applied, writes are stuck.";
    READ_INDEXES_FAILED = Counter Count "etcd_server_read_indexes_failed_total" [],
        "Read index requests nobody answered in time.",
        "Growth means that linearizable reads fail, for lack of a leader or a majority.";
    SLOW_READ_INDEXES = Counter Count "etcd_server_slow_read_indexes_total" [],
        "Read index requests that had to be repeated.",
        "Growth means that the leader answers late, or that messages are lost.";
    SNAPSHOT_APPLYING = Gauge Flag "etcd_server_snapshot_apply_in_progress_total" [],
        "1 while a received snapshot is being installed.",
        "At 1 this member has old data.";
    TICK_DELAY = Histogram Seconds "raft_node_tick_delay_seconds" [] in Buckets::Exponential(0.000_25, 2.0, 16),
        "How late raft's thread has run each tick.",
        "Delays near the election timeout cause elections; the process lacks CPU time or was paused.";
    TROUBLE = Gauge Flag "raft_node_trouble" [cause],
        "1 while this member has a trouble of this cause, 0 otherwise.",
        "At 1 the disk is full or hangs, the database is damaged, the member applies nothing, or the cluster commits nothing.";
    BEHIND = Gauge Flag "raft_node_behind" [],
        "1 while a trouble keeps this member behind what is committed, 0 otherwise.",
        "At 1 its writes and linearizable reads wait or fail.";
    MESSAGES_DROPPED = Counter Count "raft_node_messages_dropped_total" [reason],
        "Received messages that were not handed to raft, by reason.",
        "Steady growth means overload, or a member that sends impossible messages.";
}

/// Returns the metrics that a node and its log can record, with their buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    [ALL, &raft_node_wal::declared_metrics()].concat()
}

/// Metric handles of a node, resolved once.
pub(crate) struct Metrics {
    pub has_leader: Gauge,
    pub is_leader: Gauge,
    pub leader_changes: Counter,
    pub heartbeat_send_failures: Counter,
    pub proposals_applied: Gauge,
    pub proposals_committed: Gauge,
    pub proposals_failed: Counter,
    pub proposals_pending: Gauge,
    pub read_indexes_failed: Counter,
    pub slow_read_indexes: Counter,
    pub snapshot_applying: Gauge,
    pub tick_delay: Histogram,
    behind: Gauge,
    troubles: [Gauge; Trouble::ALL.len()],
    dropped: [Counter; DropReason::ALL.len()],
}

impl Metrics {
    /// Describes and registers all metrics.
    pub(crate) fn register(recorder: &SharedRecorder) -> Self {
        let gauge = |metric: Metric| {
            let gauge = metric.gauge(recorder, &[]);
            gauge.set(0.0);
            gauge
        };
        let counter = |metric: Metric| {
            let counter = metric.counter(recorder, &[]);
            counter.increment(0);
            counter
        };
        let metrics = Metrics {
            has_leader: gauge(HAS_LEADER),
            is_leader: gauge(IS_LEADER),
            leader_changes: counter(LEADER_CHANGES),
            heartbeat_send_failures: counter(HEARTBEAT_SEND_FAILURES),
            proposals_applied: gauge(PROPOSALS_APPLIED),
            proposals_committed: gauge(PROPOSALS_COMMITTED),
            proposals_failed: counter(PROPOSALS_FAILED),
            proposals_pending: gauge(PROPOSALS_PENDING),
            read_indexes_failed: counter(READ_INDEXES_FAILED),
            slow_read_indexes: counter(SLOW_READ_INDEXES),
            snapshot_applying: gauge(SNAPSHOT_APPLYING),
            tick_delay: TICK_DELAY.histogram(recorder, &[]),
            behind: gauge(BEHIND),
            troubles: std::array::from_fn(|at| {
                TROUBLE.gauge(recorder, &[("cause", Trouble::ALL[at].as_str())])
            }),
            dropped: DropReason::ALL
                .map(|reason| MESSAGES_DROPPED.counter(recorder, &[("reason", reason.as_str())])),
        };
        metrics.show(Health::Well);
        metrics
    }

    /// Updates the health gauges.
    pub(crate) fn show(&self, health: Health) {
        self.behind.set(f64::from(health.behind().is_some()));
        for (gauge, cause) in self.troubles.iter().zip(Trouble::ALL) {
            gauge.set(f64::from(health.trouble() == Some(*cause)));
        }
    }

    /// Counts a dropped incoming message.
    pub(crate) fn message_dropped(&self, reason: DropReason) {
        self.dropped[reason as usize].increment(1);
    }
}
