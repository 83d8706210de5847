//! Metrics of the node, with etcd's names. Those of the log and of snapshot files are defined beside them.

use transport_core::metrics::{Counter, Gauge, Histogram, Kind, SharedRecorder};

use crate::{Health, Trouble, admit::DropReason};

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
        let gauge = |name, text| {
            recorder.describe(Kind::Gauge, name, text);
            let gauge = recorder.gauge(name, &[]);
            gauge.set(0.0);
            gauge
        };
        let counter = |name, text| {
            recorder.describe(Kind::Counter, name, text);
            let counter = recorder.counter(name, &[]);
            counter.increment(0);
            counter
        };
        let dropped = "raft_node_messages_dropped_total";
        let text = "Received messages that were not handed to raft, by reason.";
        recorder.describe(Kind::Counter, dropped, text);
        let trouble = "raft_node_trouble";
        let text = "1 while this member has a trouble of this cause, 0 otherwise.";
        recorder.describe(Kind::Gauge, trouble, text);
        let tick_delay = "raft_node_tick_delay_seconds";
        let text = "How late raft's thread has run each tick. Delays near the election timeout cause elections.";
        recorder.describe(Kind::Histogram, tick_delay, text);
        let metrics = Metrics {
            has_leader: gauge(
                "etcd_server_has_leader",
                "1 while a leader is known, 0 otherwise.",
            ),
            is_leader: gauge(
                "etcd_server_is_leader",
                "1 while this member leads, 0 otherwise.",
            ),
            leader_changes: counter(
                "etcd_server_leader_changes_seen_total",
                "Leaders this member has come to know.",
            ),
            heartbeat_send_failures: counter(
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats that left late, most often because the disk is slow.",
            ),
            proposals_applied: gauge(
                "etcd_server_proposals_applied_total",
                "Index of the last entry applied.",
            ),
            proposals_committed: gauge(
                "etcd_server_proposals_committed_total",
                "Index of the last entry known to be committed.",
            ),
            proposals_failed: counter(
                "etcd_server_proposals_failed_total",
                "Local proposals that failed.",
            ),
            proposals_pending: gauge(
                "etcd_server_proposals_pending",
                "Local proposals that wait for their result.",
            ),
            read_indexes_failed: counter(
                "etcd_server_read_indexes_failed_total",
                "Read index requests nobody answered in time.",
            ),
            slow_read_indexes: counter(
                "etcd_server_slow_read_indexes_total",
                "Read index requests that had to be repeated.",
            ),
            snapshot_applying: gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "1 while a received snapshot is being installed.",
            ),
            tick_delay: recorder.histogram(tick_delay, &[]),
            behind: gauge(
                "raft_node_behind",
                "1 while a trouble keeps this member behind what is committed, 0 otherwise.",
            ),
            troubles: std::array::from_fn(|at| {
                recorder.gauge(trouble, &[("cause", Trouble::ALL[at].as_str())])
            }),
            dropped: DropReason::ALL
                .map(|reason| recorder.counter(dropped, &[("reason", reason.as_str())])),
        };
        metrics.show(Health::Well);
        metrics
    }

    /// Sets the gauges of this member's health.
    pub(crate) fn show(&self, health: Health) {
        self.behind.set(f64::from(health.behind().is_some()));
        for (gauge, cause) in self.troubles.iter().zip(Trouble::ALL) {
            gauge.set(f64::from(health.trouble() == Some(*cause)));
        }
    }

    /// Counts a received message that was dropped.
    pub(crate) fn message_dropped(&self, reason: DropReason) {
        self.dropped[reason as usize].increment(1);
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use metrics::{Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Names {
        described: Mutex<BTreeMap<String, char>>,
        registered: Mutex<BTreeMap<String, char>>,
    }

    impl Recorder for Names {
        fn describe_counter(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
            let before = self.described.lock().insert(key.as_str().into(), 'c');
            assert_eq!(before, None, "described once");
        }
        fn describe_gauge(&self, key: KeyName, _: Option<Unit>, _: SharedString) {
            let before = self.described.lock().insert(key.as_str().into(), 'g');
            assert_eq!(before, None, "described once");
        }
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            self.registered.lock().insert(key.name().into(), 'c');
            Counter::noop()
        }
        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            self.registered.lock().insert(key.name().into(), 'g');
            Gauge::noop()
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    #[test]
    fn names_and_types_are_etcds() {
        let names = Arc::new(Names::default());
        let metrics = Metrics::register(&SharedRecorder::new(names.clone()));
        assert_eq!(metrics.dropped.len(), DropReason::ALL.len());
        let expected: BTreeMap<String, char> = [
            ("etcd_server_has_leader", 'g'),
            ("etcd_server_heartbeat_send_failures_total", 'c'),
            ("etcd_server_is_leader", 'g'),
            ("etcd_server_leader_changes_seen_total", 'c'),
            ("etcd_server_proposals_applied_total", 'g'),
            ("etcd_server_proposals_committed_total", 'g'),
            ("etcd_server_proposals_failed_total", 'c'),
            ("etcd_server_proposals_pending", 'g'),
            ("etcd_server_read_indexes_failed_total", 'c'),
            ("etcd_server_slow_read_indexes_total", 'c'),
            ("etcd_server_snapshot_apply_in_progress_total", 'g'),
            ("raft_node_behind", 'g'),
            ("raft_node_messages_dropped_total", 'c'),
            ("raft_node_trouble", 'g'),
        ]
        .map(|(name, kind)| (name.into(), kind))
        .into();
        assert_eq!(*names.registered.lock(), expected);
        assert_eq!(*names.described.lock(), expected);
    }
}
