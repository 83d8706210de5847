//! Node metrics. Most use etcd's names; those that etcd does not have start with `raft_node_`.

use transport_core::metrics::{Buckets, Counter, Gauge, Histogram, Metric, SharedRecorder};

use crate::{Fault, Health, admit::DropReason};

transport_core::declare_metrics! {
    ALL;
    HAS_LEADER = Gauge Flag "etcd_server_has_leader" [],
        "1 if this member knows of a leader, 0 otherwise.",
        "Without a leader, this member cannot serve writes or linearizable reads.";
    IS_LEADER = Gauge Flag "etcd_server_is_leader" [],
        "1 if this member is the leader, 0 otherwise.",
        "If the sum across all members is 0, the cluster cannot accept writes.";
    LEADER_CHANGES = Counter Count "etcd_server_leader_changes_seen_total" [],
        "Number of leader changes seen by this member.",
        "An increase without a restart indicates a slow disk, an unreliable network or CPU starvation.";
    HEARTBEAT_SEND_FAILURES = Counter Count "etcd_server_heartbeat_send_failures_total" [],
        "Number of heartbeats sent late, usually because of a slow disk.",
        "If it keeps increasing, a leader election is likely.";
    PROPOSALS_APPLIED = Gauge Count "etcd_server_proposals_applied_total" [],
        "Index of the last applied entry.",
        "If it is thousands below the leader's commit index, this member cannot keep up.";
    PROPOSALS_COMMITTED = Gauge Count "etcd_server_proposals_committed_total" [],
        "Index of the last entry known to be committed.",
        "If it stops increasing while clients are writing, this member has lost contact with the quorum.";
    PROPOSALS_FAILED = Counter Count "etcd_server_proposals_failed_total" [],
        "Number of proposals submitted through this member that failed.",
        "An increase indicates a leader election, quorum loss or overload.";
    PROPOSALS_PENDING = Gauge Count "etcd_server_proposals_pending" [],
        "Number of proposals submitted through this member that are waiting for a result.",
        "If it rises while few entries are being applied, writes are stalled.";
    READ_INDEXES_FAILED = Counter Count "etcd_server_read_indexes_failed_total" [],
        "Number of ReadIndex requests that timed out.",
        "An increase means that linearizable reads are failing because there is no leader or no quorum.";
    SLOW_READ_INDEXES = Counter Count "etcd_server_slow_read_indexes_total" [],
        "Number of ReadIndex requests that had to be retried.",
        "An increase means that the leader is slow to respond or that messages are being lost.";
    SNAPSHOT_APPLYING = Gauge Flag "etcd_server_snapshot_apply_in_progress_total" [],
        "1 while a received snapshot is being installed, 0 otherwise.",
        "While this is 1, this member's data is stale.";
    TICK_DELAY = Histogram Seconds "raft_node_tick_delay_seconds" [] in Buckets::Exponential(0.000_25, 2.0, 16),
        "Delay between when a Raft tick was due and when it ran.",
        "Delays close to the election timeout trigger elections; the process is starved of CPU or was paused.";
    HELD_PROPOSAL_BYTES = Gauge Bytes "raft_node_held_proposal_bytes" [],
        "Size of the proposals from other members that this member is holding while it transfers leadership.",
        "It returns to 0 within the request timeout. Proposals that would take it above 16 MiB are dropped.";
    WAL_ENTRIES_READ = Counter Count "raft_node_wal_entries_read_total" [],
        "Number of entries that this member has read from its WAL for lagging followers.",
        "If it keeps increasing, a follower is too slow for the write rate.";
    FAULT = Gauge Flag "raft_node_trouble" [cause],
        "1 while this member has a fault with the given cause, 0 otherwise.",
        "1 indicates a full or stalled disk, a corrupt database, or that entries are not being applied or committed.";
    BEHIND = Gauge Flag "raft_node_behind" [],
        "1 while a fault prevents this member from keeping up with committed entries, 0 otherwise.",
        "While this is 1, writes and linearizable reads on this member wait or fail.";
    MESSAGES_DROPPED = Counter Count "raft_node_messages_dropped_total" [reason],
        "Number of received messages dropped before reaching Raft, by reason.",
        "A steady increase indicates overload or a peer that is sending invalid messages.";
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
    pub held_proposal_bytes: Gauge,
    pub wal_entries_read: Counter,
    pub tick_delay: Histogram,
    behind: Gauge,
    faults: [Gauge; Fault::ALL.len()],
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
            held_proposal_bytes: gauge(HELD_PROPOSAL_BYTES),
            wal_entries_read: counter(WAL_ENTRIES_READ),
            tick_delay: TICK_DELAY.histogram(recorder, &[]),
            behind: gauge(BEHIND),
            faults: std::array::from_fn(|index| {
                FAULT.gauge(recorder, &[("cause", Fault::ALL[index].as_str())])
            }),
            dropped: DropReason::ALL
                .map(|reason| MESSAGES_DROPPED.counter(recorder, &[("reason", reason.as_str())])),
        };
        metrics.set_health(Health::Well);
        metrics
    }

    /// Updates the health gauges.
    pub(crate) fn set_health(&self, health: Health) {
        self.behind.set(f64::from(health.behind().is_some()));
        for (gauge, cause) in self.faults.iter().zip(Fault::ALL) {
            gauge.set(f64::from(health.fault() == Some(*cause)));
        }
    }

    /// Counts a dropped incoming message.
    pub(crate) fn message_dropped(&self, reason: DropReason) {
        self.dropped[reason as usize].increment(1);
    }
}

/// Tracks a proposal in the pending and failed metrics. A canceled proposal counts as failed.
pub(crate) struct PendingProposal<'a> {
    metrics: &'a Metrics,
    pub has_failed: bool,
}

impl<'a> PendingProposal<'a> {
    pub(crate) fn new(metrics: &'a Metrics) -> Self {
        metrics.proposals_pending.increment(1.0);
        PendingProposal {
            metrics,
            has_failed: true,
        }
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.metrics.proposals_pending.decrement(1.0);
        if self.has_failed {
            self.metrics.proposals_failed.increment(1);
        }
    }
}
