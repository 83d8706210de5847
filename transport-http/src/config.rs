//! Transport configuration: member identity, timeouts and queue limits.

use std::{fmt, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};
use transport_core::{
    ClusterId, MemberId,
    frame::snapshot::ENVELOPE_BYTES_MAX,
    handshake::{Identity, Version},
    metrics::SharedRecorder,
    priority_queue::{Budget, PIPELINE_BYTES, SharedBudget},
};

use crate::{
    net::{
        Connector, TcpConnector,
        client::Client,
        dialer::{Dialer, READ_BYTES},
    },
    snapshot::{no_database::NoDatabase, traits::SnapshotSink},
};

/// The default of [`TransportConfig::server_version`].
pub const DEFAULT_SERVER_VERSION: Version = Version::new(3, 6, 0);

/// The shortest read timeout that an etcd member can have. etcd 3.4 has no flag to change it.
const MIN_PEER_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Configures a [`Transport`](crate::Transport).
///
/// etcd: server/etcdserver/api/rafthttp/transport.go, `Transport`.
///
/// ```
/// # use std::sync::Arc;
/// # use transport_http::{ClusterId, MemberId, SnapDir, TransportConfig};
/// let mut config = TransportConfig::new(MemberId(1), ClusterId(7));
/// config.advertise_urls = vec!["http://10.0.0.1:2380".into()];
/// config.snapshot_sink = Arc::new(SnapDir::new("data/snap", &config.recorder));
/// config.limits.snapshot_bytes_per_second = 50 << 20;
/// ```
#[derive(Clone)]
#[non_exhaustive]
pub struct TransportConfig {
    /// ID of the local member.
    pub id: MemberId,
    /// ID of the cluster. Peers of another cluster are rejected.
    pub cluster_id: ClusterId,
    /// Peer URLs that the local member advertises in `X-PeerURLs`. Set them if members can join the cluster, so that a
    /// new member can reply to a leader it does not know yet. If empty, the header is omitted.
    pub advertise_urls: Vec<String>,
    /// Version that the local member advertises in `X-Server-Version`. It must match the version reported at
    /// `/version`.
    pub server_version: Version,
    /// Timeout for opening a connection.
    pub dial_timeout: Duration,
    /// Maximum number of stream dial attempts per second after the first retry. 0 means 10.
    pub dial_retry_frequency: f64,
    /// A stream that receives no data for this long is closed and redialled.
    ///
    /// This timeout also applies to a stream's response headers and to each read of a posted message. The link
    /// heartbeat interval is a third of this value, and at most 5/3 s.
    pub read_timeout: Duration,
    /// A connection is closed if a write makes no progress for this long. Posted messages and snapshots use
    /// [`Limits::post_timeout`] and [`Limits::snapshot_chunk_timeout`] instead.
    pub write_timeout: Duration,
    /// Where metrics are registered. By default this is the global recorder of the `metrics` crate, if there is one.
    pub recorder: SharedRecorder,
    /// Stores the databases of received snapshots. By default, only snapshots without a database are accepted.
    pub snapshot_sink: Arc<dyn SnapshotSink>,
    /// Whether to compress snapshots when the network is the bottleneck. Both members need this setting and the `zstd`
    /// feature, and the source must support [seeking](crate::SnapshotSource::seek). Enabled by default.
    pub compresses_snapshots: bool,
    /// Whether appends to a peer without a stream are posted in order, with consecutive appends merged into one
    /// message. If enabled, the appends have the same queue limits as on a stream, and each round trip carries up to 1
    /// MiB.
    ///
    /// If disabled, concurrent POSTs can arrive out of order, as in etcd, and Raft retransmits many of them. It is
    /// disabled by default, because merged messages do not arrive exactly as they were sent.
    pub merges_posted_appends: bool,
    /// The value of [`Raft::takes_wrapped`](crate::Raft::takes_wrapped) when using
    /// [`start_with_events`](crate::Transport::start_with_events). Set it if you use raft-rs. By default it is enabled
    /// only with the `raft` feature, whose conversions understand wrapped messages.
    pub events_take_wrapped: bool,
    /// Opens the connections to peers.
    pub connector: Arc<dyn Connector>,
    /// Combined size limit, in bytes, for the bulk queues of all peers. Transports in one process can share a budget.
    pub budget: SharedBudget,
    /// Limits on queues and concurrency.
    pub limits: Limits,
    /// See [`set_request_header`](Self::set_request_header).
    pub(crate) request_headers: Arc<HeaderMap>,
}

impl TransportConfig {
    /// Creates a configuration with etcd's defaults for an election timeout of one second.
    pub fn new(id: MemberId, cluster_id: ClusterId) -> Self {
        TransportConfig {
            id,
            cluster_id,
            advertise_urls: Vec::new(),
            server_version: DEFAULT_SERVER_VERSION,
            dial_timeout: Duration::from_secs(2),
            dial_retry_frequency: 0.0,
            read_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(5),
            recorder: SharedRecorder::default(),
            snapshot_sink: Arc::new(NoDatabase),
            compresses_snapshots: true,
            merges_posted_appends: false,
            events_take_wrapped: cfg!(feature = "raft"),
            connector: Arc::new(TcpConnector::default()),
            budget: SharedBudget::default(),
            limits: Limits::default(),
            request_headers: Arc::default(),
        }
    }

    /// Adds a header, such as an API key, to every request of the transport and of its [`client`](Self::client).
    /// Replaces an earlier value for the same name. The value never appears in logs or in `Debug` output.
    ///
    /// The transport does not check incoming requests for the header; the [guide](crate::guide#an-api-key) shows how to
    /// do that. Starting the transport fails if HTTP framing or the peer protocol uses the name.
    pub fn set_request_header(&mut self, name: HeaderName, mut value: HeaderValue) {
        value.set_sensitive(true);
        Arc::make_mut(&mut self.request_headers).insert(name, value);
    }

    /// Returns a custom header that would interfere with the protocol, if there is one.
    pub(crate) fn reserved_header(&self) -> Option<&HeaderName> {
        const RESERVED_NAMES: &str = "accept-encoding connection content-encoding content-length content-type expect host \
            transfer-encoding upgrade x-etcd-cluster-id x-min-cluster-version x-peerurls x-raft-to x-raft-wrapped \
            x-server-from x-server-version";
        self.request_headers.keys().find(|name| {
            let name = name.as_str();
            name.starts_with("x-snapshot-")
                || RESERVED_NAMES.split(' ').any(|reserved| reserved == name)
        })
    }

    /// Returns a client for the peers' other HTTP endpoints. It uses the transport's connection settings.
    pub fn client(&self) -> Client {
        Client::new(self.dialer())
    }

    pub(crate) fn dialer(&self) -> Dialer {
        Dialer {
            connector: Arc::clone(&self.connector),
            dial_timeout: self.dial_timeout,
            write_timeout: self.write_timeout,
            user_timeout: self.read_timeout,
            read_bytes: READ_BYTES,
            headers: Arc::clone(&self.request_headers),
        }
    }

    /// Returns the identity that the local member advertises to its peers.
    pub(crate) fn identity(&self) -> Identity {
        let mut identity = Identity::new(self.id, self.cluster_id, self.server_version);
        identity.peer_urls.clone_from(&self.advertise_urls);
        identity
    }

    /// Returns the link heartbeat interval, chosen so that three heartbeats fit within any peer's read timeout.
    pub(crate) fn link_heartbeat_period(&self) -> Duration {
        self.read_timeout.min(MIN_PEER_READ_TIMEOUT) / 3
    }
}

impl fmt::Debug for TransportConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransportConfig")
            .field("id", &self.id)
            .field("cluster_id", &self.cluster_id)
            .field("advertise_urls", &self.advertise_urls)
            .field("dial_timeout", &self.dial_timeout)
            .field("read_timeout", &self.read_timeout)
            .field("write_timeout", &self.write_timeout)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// Limits on queues, request bodies and concurrency. Each field documents what happens when its limit is exceeded.
///
/// The queues report their size in `rafthttp_queue_bytes`, the time messages wait in `rafthttp_queue_wait_seconds`, and
/// dropped messages in `rafthttp_dropped_messages_total`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// Capacity of each of a peer's two stream queues. When the queue is full, new messages are dropped and the peer is
    /// reported unreachable.
    pub stream: Budget,
    /// Capacity of a peer's pipeline queue, which is also limited to 4096 proposals and 64 other messages. When the
    /// queue is full, new messages are dropped and the peer is reported unreachable.
    pub pipeline: Budget,
    /// Per-peer capacity of the queue for received messages that are waiting for `Raft::process`. Excess messages are
    /// dropped.
    pub receive: Budget,
    /// Per-peer capacity for received proposals, which wait while there is no leader. Excess proposals are dropped.
    pub proposal: Budget,
    /// Maximum size of one write to a stream, in bytes. Remaining messages wait for the next write. A single message
    /// may exceed this size.
    pub flush_bytes: usize,
    /// Maximum size of a `POST /raft` body in bytes, including the memory for its decoded entries. Larger requests are
    /// rejected with 400.
    pub post_body_bytes: usize,
    /// Maximum combined size of all concurrent `POST /raft` requests. A request that would exceed it is rejected with
    /// 400.
    pub post_total_bytes: usize,
    /// Minimum number of request body bytes that must arrive per [`body_progress_window`](Self::body_progress_window).
    /// Slower requests are rejected.
    pub body_progress_bytes: u64,
    /// The period over which [`body_progress_bytes`](Self::body_progress_bytes) is measured. Only time spent waiting
    /// for the sender counts.
    pub body_progress_window: Duration,
    /// Timeout that applies separately to each stage of posting a message: writing each 256 KiB chunk to the
    /// connection, running `Raft::process` on the receiver, and waiting for the response. If it expires, the request
    /// fails.
    pub post_timeout: Duration,
    /// Maximum size in bytes of the Raft message that precedes a received database. If it is larger, the snapshot is
    /// rejected with 400.
    pub snapshot_envelope_bytes: u64,
    /// Maximum number of concurrent outgoing snapshots, with at most one per peer. Additional snapshots are reported as
    /// failed.
    pub snapshot_sends: usize,
    /// Combined rate limit for outgoing snapshots, in bytes per second after compression. Snapshots are throttled to
    /// this rate. 0 means no limit.
    pub snapshot_bytes_per_second: u64,
    /// Timeout for moving each database chunk from disk to the connection, and for each read on the receiver. If it
    /// expires, the snapshot fails. Chunks are 256 KiB, or smaller under a low rate limit.
    pub snapshot_chunk_timeout: Duration,
    /// Disk space, in bytes, that must remain free while a database is received. Otherwise the snapshot is rejected
    /// with 500.
    pub snapshot_disk_reserve_bytes: u64,
    /// Maximum number of concurrent incoming snapshots. Additional snapshots are rejected with 500.
    pub snapshot_receives: usize,
    /// How long the receiver may take to store a fully transferred snapshot and respond. If it takes longer, the
    /// snapshot fails. The timeout is extended by one second for every 4 MiB of the database.
    pub snapshot_answer_timeout: Duration,
    /// Maximum number of remotes (members that are not yet peers) learned from request headers. At the limit, the
    /// remote that has been idle longest is removed, or the new one is rejected if none is idle.
    pub remotes: usize,
    /// Timeout for the TLS handshake, measured from when the connection is accepted. If it expires, the connection is
    /// closed and counted in `rafthttp_handshake_failures_total`.
    pub handshake_timeout: Duration,
    /// Maximum number of open connections on the peer port. At the limit, the oldest connection with no request in
    /// progress is closed. If all are busy, new connections wait.
    pub connections: usize,
}

impl Limits {
    /// Returns how long a receiver may take to sync and verify a database of this size. It reports no progress meanwhile.
    pub(crate) fn snapshot_response_timeout_for(&self, bytes: u64) -> Duration {
        const SLOWEST_DISK_BYTES_PER_SECOND: u64 = 4 << 20;
        let extension = Duration::from_secs(bytes / SLOWEST_DISK_BYTES_PER_SECOND);
        self.snapshot_answer_timeout.saturating_add(extension)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            stream: Budget::default(),
            pipeline: Budget {
                bulk_bytes: PIPELINE_BYTES,
                ..Budget::default()
            },
            receive: Budget::default(),
            proposal: Budget::default(),
            flush_bytes: 256 << 10,
            post_body_bytes: 512 << 20,
            post_total_bytes: 1 << 30,
            body_progress_bytes: 256 << 10,
            body_progress_window: Duration::from_secs(30),
            post_timeout: Duration::from_secs(15),
            snapshot_envelope_bytes: ENVELOPE_BYTES_MAX,
            snapshot_sends: 4,
            snapshot_bytes_per_second: 0,
            snapshot_chunk_timeout: Duration::from_secs(30),
            snapshot_disk_reserve_bytes: 2 << 20,
            snapshot_receives: 2,
            snapshot_answer_timeout: Duration::from_secs(600),
            remotes: 64,
            handshake_timeout: Duration::from_secs(10),
            connections: 1024,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_gets_more_time_for_a_larger_snapshot() {
        let seconds = |bytes| {
            Limits::default()
                .snapshot_response_timeout_for(bytes)
                .as_secs()
        };
        assert_eq!([seconds(1 << 20), seconds(32 << 30)], [600, 600 + 8192]);
    }
}
