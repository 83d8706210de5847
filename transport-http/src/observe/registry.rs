//! Every metric of this crate: its name, help text and buckets.
//!
//! Names, types, labels and buckets of `etcd_*` metrics are the same as in etcd. The `rafthttp_*` metrics are our own.

use transport_core::metrics::{Counter, Gauge, Histogram, Kind, SharedRecorder};

/// The name and the help text of a metric.
#[derive(Clone, Copy)]
pub(crate) struct Metric(&'static str, &'static str);

/// The labels of a series.
pub(crate) type Labels<'a> = [(&'static str, &'a str)];

impl Metric {
    pub(crate) fn counter(self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Counter {
        recorder.describe(Kind::Counter, self.0, self.1);
        recorder.counter(self.0, labels)
    }

    pub(crate) fn gauge(self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Gauge {
        recorder.describe(Kind::Gauge, self.0, self.1);
        recorder.gauge(self.0, labels)
    }

    pub(crate) fn histogram(self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Histogram {
        recorder.describe(Kind::Histogram, self.0, self.1);
        recorder.histogram(self.0, labels)
    }
}

pub(crate) const ACTIVE_PEERS: Metric = Metric(
    "etcd_network_active_peers",
    "Whether the peer is reachable by any channel (1) or not (0).",
);
pub(crate) const DISCONNECTED_PEERS: Metric = Metric(
    "etcd_network_disconnected_peers_total",
    "How often the peer went from reachable to unreachable.",
);
pub(crate) const SENT_BYTES: Metric = Metric(
    "etcd_network_peer_sent_bytes_total",
    "Bytes of raft messages handed to the peer's connections.",
);
pub(crate) const RECEIVED_BYTES: Metric = Metric(
    "etcd_network_peer_received_bytes_total",
    "Bytes of raft messages read. Link heartbeats are counted with From=0.",
);
pub(crate) const SENT_FAILURES: Metric = Metric(
    "etcd_network_peer_sent_failures_total",
    "Failed sends to the peer: full queue, broken stream, failed request.",
);
pub(crate) const RECEIVED_FAILURES: Metric = Metric(
    "etcd_network_peer_received_failures_total",
    "Received messages that were dropped or could not be read.",
);
pub(crate) const ROUND_TRIP_SECONDS: Metric = Metric(
    "etcd_network_peer_round_trip_time_seconds",
    "Smoothed round trip time of probes on an established connection.",
);
pub(crate) const SNAPSHOT_SEND_SUCCESS: Metric = Metric(
    "etcd_network_snapshot_send_success",
    "Snapshots the receiver accepted.",
);
pub(crate) const SNAPSHOT_SEND_INFLIGHTS: Metric = Metric(
    "etcd_network_snapshot_send_inflights_total",
    "Snapshots being sent.",
);
pub(crate) const SNAPSHOT_SEND_FAILURES: Metric = Metric(
    "etcd_network_snapshot_send_failures",
    "Snapshots that did not reach the receiver.",
);
pub(crate) const SNAPSHOT_SEND_SECONDS: Metric = Metric(
    "etcd_network_snapshot_send_total_duration_seconds",
    "Time a snapshot took from first byte to acceptance.",
);
pub(crate) const SNAPSHOT_RECEIVE_SUCCESS: Metric = Metric(
    "etcd_network_snapshot_receive_success",
    "Snapshots received, saved and accepted.",
);
pub(crate) const SNAPSHOT_RECEIVE_INFLIGHTS: Metric = Metric(
    "etcd_network_snapshot_receive_inflights_total",
    "Snapshots being received.",
);
pub(crate) const SNAPSHOT_RECEIVE_FAILURES: Metric = Metric(
    "etcd_network_snapshot_receive_failures",
    "Snapshots that were refused, interrupted or not saved.",
);
pub(crate) const SNAPSHOT_RECEIVE_SECONDS: Metric = Metric(
    "etcd_network_snapshot_receive_total_duration_seconds",
    "Time a received snapshot took until accepted.",
);
pub(crate) const SNAP_DB_SAVE_SECONDS: Metric = Metric(
    "etcd_snap_db_save_total_duration_seconds",
    "Time from the first byte of a received database to its durable final name.",
);
pub(crate) const SNAP_DB_FSYNC_SECONDS: Metric = Metric(
    "etcd_snap_db_fsync_duration_seconds",
    "Time the fsync of a received database took.",
);
pub(crate) const QUEUE_BYTES: Metric = Metric(
    "rafthttp_queue_bytes",
    "Encoded size of the messages waiting in a queue of the peer.",
);
pub(crate) const DROPPED_MESSAGES: Metric = Metric(
    "rafthttp_dropped_messages_total",
    "Messages dropped, by queue and reason.",
);
pub(crate) const FLUSH_BYTES: Metric =
    Metric("rafthttp_flush_bytes", "Size of one write to a stream.");
pub(crate) const STREAM_ATTACHED: Metric = Metric(
    "rafthttp_stream_attached",
    "Whether the peer reads this stream of ours (1) or not (0).",
);
pub(crate) const QUEUE_WAIT_SECONDS: Metric = Metric(
    "rafthttp_queue_wait_seconds",
    "How long the oldest message of a batch waited in its queue.",
);
pub(crate) const FLUSHES: Metric = Metric(
    "rafthttp_flushes_total",
    "Writes to a stream, by cause: the queue was drained, the write was full, or a link heartbeat was due.",
);
pub(crate) const ENCODE_SECONDS: Metric = Metric(
    "rafthttp_encode_seconds",
    "Time to encode one write of a stream. Every sixteenth write is measured.",
);
pub(crate) const ENTRY_ENCODES: Metric = Metric(
    "rafthttp_entry_encodes_total",
    "Log entries encoded. An entry that several peers get is encoded once.",
);
pub(crate) const DECODE_SECONDS: Metric = Metric(
    "rafthttp_decode_seconds",
    "Time to decode and deliver one piece read from a stream. Every sixteenth piece is measured.",
);
pub(crate) const RECONNECTS: Metric = Metric(
    "rafthttp_reconnects_total",
    "Streams from the peer that were lost and dialled again, by cause.",
);
pub(crate) const DIAL_FAILURES: Metric = Metric(
    "rafthttp_dial_failures_total",
    "Stream dials that failed, by cause.",
);
pub(crate) const REFUSED_REQUESTS: Metric = Metric(
    "rafthttp_refused_requests_total",
    "Requests of peers that were refused, by endpoint and cause.",
);

/// Bucket bounds of each histogram of this crate, for the exporter. Those of `etcd_*` histograms are etcd's.
pub fn histogram_buckets() -> Vec<(&'static str, Vec<f64>)> {
    fn exponential(start: f64, factor: f64, count: i32) -> Vec<f64> {
        (0..count).map(|n| start * factor.powi(n)).collect()
    }
    vec![
        (ROUND_TRIP_SECONDS.0, exponential(0.0001, 2.0, 16)),
        (SNAPSHOT_SEND_SECONDS.0, exponential(0.1, 2.0, 10)),
        (SNAPSHOT_RECEIVE_SECONDS.0, exponential(0.1, 2.0, 10)),
        (SNAP_DB_SAVE_SECONDS.0, exponential(0.1, 2.0, 10)),
        (SNAP_DB_FSYNC_SECONDS.0, exponential(0.001, 2.0, 14)),
        (FLUSH_BYTES.0, exponential(64.0, 4.0, 10)),
        (QUEUE_WAIT_SECONDS.0, exponential(0.000_01, 4.0, 10)),
        (ENCODE_SECONDS.0, exponential(0.000_001, 4.0, 10)),
        (DECODE_SECONDS.0, exponential(0.000_001, 4.0, 10)),
    ]
}
