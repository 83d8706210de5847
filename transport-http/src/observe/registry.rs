//! The declarations of this crate's metrics.
//!
//! Names, types, labels and buckets of `etcd_*` metrics are the same as in etcd. The `rafthttp_*` metrics are our own.

use transport_core::metrics::{Buckets, Metric};

const SNAPSHOT_TIMES: Buckets = Buckets::Exponential(0.1, 2.0, 10);
const CODEC_TIMES: Buckets = Buckets::Exponential(0.000_001, 4.0, 10);

transport_core::declare_metrics! {
    pub(crate) ALL;
    ACTIVE_PEERS = Gauge Flag "etcd_network_active_peers" [Local, Remote],
        "Whether the peer is reachable by any channel (1) or not (0).",
        "At 0 the peer is down, or the network to it is.";
    DISCONNECTED_PEERS = Counter Count "etcd_network_disconnected_peers_total" [Local, Remote],
        "How often the peer went from reachable to unreachable.",
        "Growth without a restart of the peer means an unsteady network.";
    SENT_BYTES = Counter Bytes "etcd_network_peer_sent_bytes_total" [To],
        "Bytes of raft messages handed to the peer's connections.",
        "A rate near that of the network card delays heartbeats.";
    RECEIVED_BYTES = Counter Bytes "etcd_network_peer_received_bytes_total" [From],
        "Bytes of raft messages read. Link heartbeats are counted with From=0.",
        "If it stands still for the leader, this member is cut off.";
    SENT_FAILURES = Counter Count "etcd_network_peer_sent_failures_total" [To],
        "Failed sends to the peer: full queue, broken stream, failed request.",
        "Steady growth means that the peer is down or too slow.";
    RECEIVED_FAILURES = Counter Count "etcd_network_peer_received_failures_total" [From],
        "Received messages that were dropped or could not be read.",
        "Growth means that this member is overloaded, or that connections break.";
    ROUND_TRIP_SECONDS = Histogram Seconds "etcd_network_peer_round_trip_time_seconds" [To]
        in Buckets::Exponential(0.0001, 2.0, 16),
        "Smoothed round trip time of probes on an established connection.",
        "Above 50 ms the network is too slow for the default election timeout.";
    SNAPSHOT_SEND_SUCCESS = Counter Count "etcd_network_snapshot_send_success" [To],
        "Snapshots the receiver accepted.",
        "Repeated snapshots mean that the receiver does not keep up with the raft log.";
    SNAPSHOT_SEND_INFLIGHTS = Gauge Count "etcd_network_snapshot_send_inflights_total" [To],
        "Snapshots being sent.",
        "While it is above 0, the receiver does not count for the majority.";
    SNAPSHOT_SEND_FAILURES = Counter Count "etcd_network_snapshot_send_failures" [To],
        "Snapshots that did not reach the receiver.",
        "Growth means that the receiver cannot catch up; its log has the cause.";
    SNAPSHOT_SEND_SECONDS = Histogram Seconds "etcd_network_snapshot_send_total_duration_seconds" [To] in SNAPSHOT_TIMES,
        "Time a snapshot took from first byte to acceptance.",
        "After a long transfer, the receiver may need the next snapshot at once.";
    SNAPSHOT_RECEIVE_SUCCESS = Counter Count "etcd_network_snapshot_receive_success" [From],
        "Snapshots received, saved and accepted.",
        "Repeated snapshots mean that this member does not keep up with the raft log.";
    SNAPSHOT_RECEIVE_INFLIGHTS = Gauge Count "etcd_network_snapshot_receive_inflights_total" [From],
        "Snapshots being received.",
        "While it is above 0, this member has old data.";
    SNAPSHOT_RECEIVE_FAILURES = Counter Count "etcd_network_snapshot_receive_failures" [From],
        "Snapshots that were refused, interrupted or not saved.",
        "Growth means a full disk or a broken connection.";
    SNAPSHOT_RECEIVE_SECONDS = Histogram Seconds "etcd_network_snapshot_receive_total_duration_seconds" [From]
        in SNAPSHOT_TIMES,
        "Time a received snapshot took until accepted.",
        "Long times mean a large database, or a slow network or disk.";
    SNAP_DB_SAVE_SECONDS = Histogram Seconds "etcd_snap_db_save_total_duration_seconds" [] in SNAPSHOT_TIMES,
        "Time from the first byte of a received database to its durable final name.",
        "Long times mean a large database, or a slow network or disk.";
    SNAP_DB_FSYNC_SECONDS = Histogram Seconds "etcd_snap_db_fsync_duration_seconds" [] in Buckets::USUAL,
        "Time the fsync of a received database took.",
        "Seconds mean that the disk is slower than the network.";
    SNAPSHOT_BYTES = Gauge Bytes "rafthttp_snapshot_bytes" [Remote, direction],
        "Size of the database that is being sent or received; 0 if there is none, or a member of Go's sends it.",
        "With the transferred bytes, it tells how long the receiver is still behind.";
    SNAPSHOT_TRANSFERRED_BYTES = Gauge Bytes "rafthttp_snapshot_transferred_bytes" [Remote, direction],
        "Bytes of that database that are transferred, before compression.",
        "If it stands still above 0, the link is down or a disk hangs.";
    SNAPSHOT_RESUMES = Counter Count "rafthttp_snapshot_resumes_total" [To],
        "Snapshots that went on after a broken connection.",
        "Growth means an unsteady link, or a receiver whose disk pauses.";
    QUEUE_BYTES = Gauge Bytes "rafthttp_queue_bytes" [Remote, queue],
        "Encoded size of the messages waiting in a queue of the peer.",
        "If it stays high, the reader of the queue is too slow, and drops follow.";
    QUEUE_WAIT_SECONDS = Histogram Seconds "rafthttp_queue_wait_seconds" [queue] in Buckets::Exponential(0.000_01, 4.0, 10),
        "How long the oldest message of a batch waited in its queue.",
        "Waits of milliseconds add to the time of each write.";
    DROPPED_MESSAGES = Counter Count "rafthttp_dropped_messages_total" [Remote, queue, reason],
        "Messages dropped, by queue and reason.",
        "A reason that ends in `_full` means overload; raft sends the entries again.";
    STREAM_ATTACHED = Gauge Flag "rafthttp_stream_attached" [Remote, stream],
        "Whether the peer reads this stream of ours (1) or not (0).",
        "At 0 the peer is down, or cannot dial this member.";
    FLUSH_BYTES = Histogram Bytes "rafthttp_flush_bytes" [stream] in Buckets::Exponential(64.0, 4.0, 10),
        "Size of one write to a stream.",
        "Small writes under heavy load cost a system call for each message.";
    FLUSHES = Counter Count "rafthttp_flushes_total" [stream, cause],
        "Writes to a stream, by cause: the queue was drained, the write was full, or a link heartbeat was due.",
        "Mostly `full` means that messages come faster than the stream takes them.";
    ENCODE_SECONDS = Histogram Seconds "rafthttp_encode_seconds" [stream] in CODEC_TIMES,
        "Time to encode one write of a stream. Every sixteenth write is measured.",
        "Milliseconds mean very large entries, or too little CPU time.";
    ENTRY_ENCODES = Counter Count "rafthttp_entry_encodes_total" [],
        "Log entries encoded. An entry that several peers get is encoded once.",
        "Far more than one for each committed entry means that entries are sent again.";
    DECODE_SECONDS = Histogram Seconds "rafthttp_decode_seconds" [stream] in CODEC_TIMES,
        "Time to decode and deliver one piece read from a stream. Every sixteenth piece is measured.",
        "Milliseconds mean very large entries, or too little CPU time.";
    RECONNECTS = Counter Count "rafthttp_reconnects_total" [Remote, stream, cause],
        "Streams from the peer that were lost and dialled again, by cause.",
        "Steady growth means that the peer restarts, or that something ends long connections.";
    DIAL_FAILURES = Counter Count "rafthttp_dial_failures_total" [Remote, stream, cause],
        "Stream dials that failed, by cause.",
        "Growth means that the peer is down, unreachable, or refuses this member.";
    REFUSED_REQUESTS = Counter Count "rafthttp_refused_requests_total" [endpoint, cause],
        "Requests of peers that were refused, by endpoint and cause.",
        "Steady growth means that a removed member, or one of another cluster, still calls.";
}

/// The metrics that a transport and its parts can record, with their buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    [ALL, transport_http_net::internal::METRICS].concat()
}

/// Bucket bounds of each histogram of this crate, for the exporter. Those of `etcd_*` histograms are etcd's.
pub fn histogram_buckets() -> Vec<(&'static str, Vec<f64>)> {
    let bounds = |metric: Metric| Some((metric.name, metric.buckets?.bounds()));
    declared_metrics().into_iter().filter_map(bounds).collect()
}
