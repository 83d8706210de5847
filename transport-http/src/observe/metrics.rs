//! Handles for the metrics of a transport and its peers.
//!
//! Handles are resolved once per peer, not per message. Cardinality is bounded: a label value is always the ID of a
//! known peer or remote, never an unchecked value from a request.

use std::sync::Arc;

use transport_core::{
    MemberId,
    metrics::{Counter, Gauge, Histogram, SharedRecorder},
    priority_queue::DropReason,
};
use transport_http_net::{HandshakeFailures, internal::Side};

use super::{
    counter_vec::CounterVec,
    progress::Progress,
    registry::*,
    stale_series::{RemoteLabel, StaleSeries},
};

/// The `From` label of a snapshot whose sender is neither a peer nor a remote.
pub(crate) const UNKNOWN_SNAPSHOT_SENDER: &str = "UNKNOWN_SNAPSHOT_SENDER";
/// The `Remote` label of a member that is neither a peer nor a remote.
const UNKNOWN_REMOTE: &str = "unknown";

/// The drop reasons that indicate overload. A monitoring alert covers them.
const OVERLOAD_REASONS: [DropReason; 4] = [
    DropReason::ControlFull,
    DropReason::BulkFull,
    DropReason::ProcessFull,
    DropReason::TooLong,
];
/// The reasons why a stream can close. A monitoring alert covers all of them.
pub(crate) const STREAM_CLOSE_REASONS: [&str; 4] = ["ended", "connection", "frame", "silent"];

/// Only one in this many batches is timed, because reading the clock and updating the histogram cost as much as
/// handling a small message.
pub(crate) const TIMING_SAMPLE_INTERVAL: u32 = 16;

/// The metrics of one transport.
pub(crate) struct Metrics {
    recorder: SharedRecorder,
    local: String,
    /// Counts the bytes of received link heartbeats.
    pub(crate) received_heartbeat_bytes: Counter,
    /// Counts the log entries that were encoded for sending.
    pub(crate) entry_encodes: Counter,
    /// Connections to the peer port that failed before their first request.
    pub(crate) handshakes: HandshakeFailures,
    /// Counts messages dropped because the recipient is neither a peer nor a remote.
    pub(crate) unrouted: DroppedMessages,
    /// Counts dropped messages that were posted by a member that is neither a peer nor a remote.
    pub(crate) posted_by_unknown_peers: DroppedMessages,
    /// The series of removed peers.
    pub(crate) stale_series: StaleSeries,
}

impl Metrics {
    pub(crate) fn new(recorder: SharedRecorder, local: MemberId) -> Self {
        Metrics {
            handshakes: HandshakeFailures::new(recorder.clone(), Side::Accept),
            unrouted: DroppedMessages::new(&recorder, UNKNOWN_REMOTE, "none", &[]),
            posted_by_unknown_peers: DroppedMessages::new(&recorder, UNKNOWN_REMOTE, "post", &[]),
            entry_encodes: ENTRY_ENCODES.counter(&recorder, &[]),
            received_heartbeat_bytes: RECEIVED_BYTES.counter(&recorder, &[("From", "0")]),
            stale_series: StaleSeries::default(),
            recorder,
            local: local.to_string(),
        }
    }

    /// Handles for a peer, or for a remote that the application added.
    pub(crate) fn peer(&self, id: MemberId) -> PeerMetrics {
        self.handles(self.stale_series.register(id))
    }

    /// Returns the metric handles for a remote that was learned from request headers. Only a limited number of such
    /// remotes get their own series.
    pub(crate) fn discovered_remote(&self, id: MemberId) -> PeerMetrics {
        self.handles(self.stale_series.register_bounded(id))
    }

    fn handles(&self, label: RemoteLabel) -> PeerMetrics {
        let remote = label.as_str();
        let labels = [("Local", self.local.as_str()), ("Remote", remote)];
        PeerMetrics {
            active: ACTIVE_PEERS.gauge(&self.recorder, &labels),
            disconnected: DISCONNECTED_PEERS.counter(&self.recorder, &labels),
            sent_bytes: SENT_BYTES.counter(&self.recorder, &[("To", remote)]),
            sent_failures: SENT_FAILURES.counter(&self.recorder, &[("To", remote)]),
            received_bytes: RECEIVED_BYTES.counter(&self.recorder, &[("From", remote)]),
            received_failures: RECEIVED_FAILURES.counter(&self.recorder, &[("From", remote)]),
            round_trip: ROUND_TRIP_SECONDS.histogram(&self.recorder, &[("To", remote)]),
            dropped_posts: DroppedMessages::new(&self.recorder, remote, "post", &[]),
            recorder: self.recorder.clone(),
            remote: label,
        }
    }

    /// Counts a rejected request. Rejections are rare, so the counter is resolved each time.
    pub(crate) fn request_rejected(&self, endpoint: &'static str, cause: &'static str) {
        let labels = [("endpoint", endpoint), ("cause", cause)];
        REFUSED_REQUESTS
            .counter(&self.recorder, &labels)
            .increment(1);
    }

    /// Counts an unreadable request whose sender is neither a peer nor a remote.
    pub(crate) fn received_failure_unknown(&self) {
        RECEIVED_FAILURES
            .counter(&self.recorder, &[("From", "unknown")])
            .increment(1);
    }

    /// Counts a snapshot that was rejected before its sender was known.
    pub(crate) fn snapshot_rejected(&self) {
        let label = [("From", UNKNOWN_SNAPSHOT_SENDER)];
        SNAPSHOT_RECEIVE_FAILURES
            .counter(&self.recorder, &label)
            .increment(1);
    }

    /// Returns the metric handles for sending a snapshot to member `to`.
    pub(crate) fn snapshot_send(&self, to: MemberId) -> SnapshotMetrics {
        let id = to.to_string();
        let label = [("To", id.as_str())];
        SnapshotMetrics {
            success: SNAPSHOT_SEND_SUCCESS.counter(&self.recorder, &label),
            failures: SNAPSHOT_SEND_FAILURES.counter(&self.recorder, &label),
            inflights: SNAPSHOT_SEND_INFLIGHTS.gauge(&self.recorder, &label),
            seconds: SNAPSHOT_SEND_SECONDS.histogram(&self.recorder, &label),
        }
    }

    /// Counts a snapshot transfer to `to` that resumed after an interruption.
    pub(crate) fn snapshot_resumed(&self, to: MemberId) {
        let id = to.to_string();
        (SNAPSHOT_RESUMES.counter(&self.recorder, &[("To", id.as_str())])).increment(1);
    }

    /// Creates a progress tracker for a snapshot sent to or received from `peer`. `remote` is the peer's label value.
    pub(crate) fn progress(
        &self,
        peer: MemberId,
        remote: &str,
        direction: &'static str,
        total: Option<u64>,
    ) -> Progress {
        let labels = [("Remote", remote), ("direction", direction)];
        let gauges = [&SNAPSHOT_BYTES, &SNAPSHOT_TRANSFERRED_BYTES];
        let gauges = gauges.map(|metric| metric.gauge(&self.recorder, &labels));
        Progress::new(peer, direction, total, gauges)
    }

    /// Returns the metric handles for receiving a snapshot. `from` is the ID of a peer or remote, or
    /// [`UNKNOWN_SNAPSHOT_SENDER`].
    pub(crate) fn snapshot_receive(&self, from: &str) -> SnapshotMetrics {
        let label = [("From", from)];
        SnapshotMetrics {
            success: SNAPSHOT_RECEIVE_SUCCESS.counter(&self.recorder, &label),
            failures: SNAPSHOT_RECEIVE_FAILURES.counter(&self.recorder, &label),
            inflights: SNAPSHOT_RECEIVE_INFLIGHTS.gauge(&self.recorder, &label),
            seconds: SNAPSHOT_RECEIVE_SECONDS.histogram(&self.recorder, &label),
        }
    }
}

/// Handles for one snapshot.
pub(crate) struct SnapshotMetrics {
    pub(crate) success: Counter,
    pub(crate) failures: Counter,
    pub(crate) inflights: Gauge,
    pub(crate) seconds: Histogram,
}

/// Handles for one peer or remote.
pub(crate) struct PeerMetrics {
    pub(crate) active: Gauge,
    pub(crate) disconnected: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) sent_failures: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) received_failures: Counter,
    pub(crate) round_trip: Histogram,
    /// Posted messages that were not delivered to Raft.
    pub(crate) dropped_posts: DroppedMessages,
    recorder: SharedRecorder,
    remote: RemoteLabel,
}

impl PeerMetrics {
    /// Returns the metric handles for the peer's queue named `queue`.
    pub(crate) fn queue(&self, queue: &'static str) -> QueueMetrics {
        let remote = self.remote.as_str();
        let labels = [("Remote", remote), ("queue", queue)];
        QueueMetrics {
            bytes: QUEUE_BYTES.gauge(&self.recorder, &labels),
            wait: QUEUE_WAIT_SECONDS.histogram(&self.recorder, &labels[1..]),
            dropped: DroppedMessages::new(&self.recorder, remote, queue, &OVERLOAD_REASONS),
        }
    }

    /// Handles for a stream to the peer.
    pub(crate) fn stream_out(&self, stream: &'static str) -> StreamOutMetrics {
        let labels = [("Remote", self.remote.as_str()), ("stream", stream)];
        StreamOutMetrics {
            attached: STREAM_ATTACHED.gauge(&self.recorder, &labels),
            flush_bytes: FLUSH_BYTES.histogram(&self.recorder, &labels[1..]),
            flushes: CounterVec::new(&self.recorder, &FLUSHES, &labels[1..], "cause"),
            encode_seconds: ENCODE_SECONDS.histogram(&self.recorder, &labels[1..]),
        }
    }

    /// Handles for a stream from the peer.
    pub(crate) fn stream_in(&self, stream: &'static str) -> StreamInMetrics {
        let labels = [("Remote", self.remote.as_str()), ("stream", stream)];
        StreamInMetrics {
            reconnects: CounterVec::new(&self.recorder, &RECONNECTS, &labels, "cause")
                .starting_at_zero(STREAM_CLOSE_REASONS),
            dial_failures: CounterVec::new(&self.recorder, &DIAL_FAILURES, &labels, "cause"),
            decode_seconds: DECODE_SECONDS.histogram(&self.recorder, &labels[1..]),
        }
    }
}

/// Handles for one stream to a peer. All peers share the histograms.
pub(crate) struct StreamOutMetrics {
    pub(crate) attached: Gauge,
    pub(crate) flush_bytes: Histogram,
    /// Counts writes, labelled by what triggered them: `drained`, `full` or `heartbeat`.
    pub(crate) flushes: CounterVec,
    pub(crate) encode_seconds: Histogram,
}

/// Handles for one stream from a peer.
pub(crate) struct StreamInMetrics {
    pub(crate) reconnects: CounterVec,
    pub(crate) dial_failures: CounterVec,
    pub(crate) decode_seconds: Histogram,
}

/// The metric handles for one queue. The wait time histogram is shared by all peers.
pub(crate) struct QueueMetrics {
    pub(crate) bytes: Gauge,
    pub(crate) wait: Histogram,
    pub(crate) dropped: DroppedMessages,
}

/// Counts the messages that one queue of one peer dropped, by reason. Clones share the counts.
#[derive(Clone)]
pub(crate) struct DroppedMessages(Arc<CounterVec>);

impl DroppedMessages {
    fn new(
        recorder: &SharedRecorder,
        remote: &str,
        queue: &'static str,
        alerted_reasons: &[DropReason],
    ) -> Self {
        let labels = [("Remote", remote), ("queue", queue)];
        let counters = CounterVec::new(recorder, &DROPPED_MESSAGES, &labels, "reason");
        let alerted_reasons = alerted_reasons.iter().map(|reason| reason.as_str());
        DroppedMessages(Arc::new(counters.starting_at_zero(alerted_reasons)))
    }

    pub(crate) fn count(&self, reason: DropReason, messages: usize) {
        self.0.count(reason.as_str(), messages);
    }
}
