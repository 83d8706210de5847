//! The configuration of a transport: identity, deadlines, and the limits of its queues.

use std::{fmt, sync::Arc, time::Duration};

use transport_core::{
    ClusterId, MemberId,
    frame::snapshot::ENVELOPE_BYTES_MAX,
    handshake::{Identity, Version},
    lane::{Budget, PIPELINE_BYTES, SharedBudget},
    metrics::SharedRecorder,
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

/// The shortest read timeout of a Go member. etcd 3.4 has no flag to change it.
const PEER_READ_TIMEOUT_MIN: Duration = Duration::from_secs(5);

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
    /// Id of the local member.
    pub id: MemberId,
    /// Id of the cluster. Peers of another cluster are refused.
    pub cluster_id: ClusterId,
    /// Peer URLs that the local member announces in `X-PeerURLs`. Set them if members join: a new member can then
    /// answer a leader that it does not know yet. If empty, the header is left out.
    pub advertise_urls: Vec<String>,
    /// Version that the local member announces in `X-Server-Version`. It must be the same as in its `/version`.
    pub server_version: Version,
    /// Time limit for opening a connection.
    pub dial_timeout: Duration,
    /// Stream dials per second after the first retry. 0 means 10.
    pub dial_retry_frequency: f64,
    /// A stream that receives no byte for this long is dropped and dialled again.
    ///
    /// It also limits the wait for a stream's response headers, and each read of a posted message. Link heartbeats are
    /// sent every third of it, and at least every 5/3 s.
    pub read_timeout: Duration,
    /// A connection whose socket takes no bytes for this long is closed. Posted messages and snapshots have deadlines of
    /// their own, [`Limits::post_timeout`] and [`Limits::snapshot_chunk_timeout`].
    pub write_timeout: Duration,
    /// Where metrics are registered. By default this is the global recorder of the `metrics` crate, if there is one.
    pub recorder: SharedRecorder,
    /// Stores the databases of received snapshots. By default, only snapshots without a database are accepted.
    pub snapshot_sink: Arc<dyn SnapshotSink>,
    /// Whether snapshots are compressed when the link is the limit. It needs the feature `zstd` and this setting at both
    /// ends, and a source that can [seek](crate::SnapshotSource::seek). On by default.
    pub compresses_snapshots: bool,
    /// Whether appends to a peer without a stream are posted in order, with consecutive ones merged into one message. They then
    /// have a queue like that of a stream, and a round trip carries 1 MiB.
    ///
    /// Otherwise they overtake each other, as in Go, and raft sends many again. Off by
    /// default, because the messages no longer arrive as they were sent.
    pub merges_posted_appends: bool,
    /// [`Raft::takes_wrapped`](crate::Raft::takes_wrapped) for [`start_with_events`](crate::Transport::start_with_events). Set
    /// it for raft-rs. By default it is on only with the feature `raft`, whose conversions read wrapped messages.
    pub events_take_wrapped: bool,
    /// Opens the connections to peers.
    pub connector: Arc<dyn Connector>,
    /// Bytes that the bulk queues of all peers may hold together. Transports of one process can share a budget.
    pub budget: SharedBudget,
    /// Limits of queues and of concurrent work.
    pub limits: Limits,
}

impl TransportConfig {
    /// etcd's defaults for an election timeout of one second.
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
        }
    }

    /// A client for the other endpoints of peers, which connects as the transport does.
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
        }
    }

    /// What the local member tells its peers about itself.
    pub(crate) fn identity(&self) -> Identity {
        let mut identity = Identity::new(self.id, self.cluster_id, self.server_version);
        identity.peer_urls.clone_from(&self.advertise_urls);
        identity
    }

    /// Time between two link heartbeats. Three of them fit into the read timeout of any peer.
    pub(crate) fn link_heartbeat_period(&self) -> Duration {
        self.read_timeout.min(PEER_READ_TIMEOUT_MIN) / 3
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

/// Limits of queues, request bodies and concurrent work. Each field says what happens beyond its limit.
///
/// The queues report their size in `rafthttp_queue_bytes`, the time messages wait in `rafthttp_queue_wait_seconds`, and
/// dropped messages in `rafthttp_dropped_messages_total`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// Messages queued for one stream. A peer has two. Beyond it, a message is dropped, and the peer is reported
    /// unreachable.
    pub stream: Budget,
    /// Messages queued for the pipeline of one peer, which also holds at most 64 messages. Beyond it, a message is
    /// dropped, and the peer is reported unreachable.
    pub pipeline: Budget,
    /// Received messages of one peer that wait for `Raft::process`. Beyond it, a message is dropped.
    pub receive: Budget,
    /// Received proposals of one peer, which wait while there is no leader. Beyond it, a proposal is dropped.
    pub proposal: Budget,
    /// Bytes of one write to a stream. Beyond it, messages wait for the next write. A single message may be larger.
    pub flush_bytes: usize,
    /// Bytes of a `POST /raft`, including the memory for its decoded entries. Beyond it, the request is refused with
    /// 400.
    pub post_body_bytes: usize,
    /// The same for all concurrent `POST /raft` together. Beyond it, a request is refused with 400.
    pub post_total_bytes: usize,
    /// Least number of bytes of a request body that must arrive per
    /// [`body_progress_window`](Self::body_progress_window). A slower sender is refused.
    pub body_progress_bytes: u64,
    /// See [`body_progress_bytes`](Self::body_progress_bytes). Only time spent waiting for the sender counts.
    pub body_progress_window: Duration,
    /// Time that `Raft::process` may take for a posted message, that each chunk of such a message may take to the
    /// connection, and that the pipeline then waits for an answer. Beyond it, the request fails. A chunk has 256 KiB.
    pub post_timeout: Duration,
    /// Bytes of the message before a received database. Beyond it, the snapshot is refused with 400.
    pub snapshot_envelope_bytes: u64,
    /// Snapshots that this member sends at the same time, at most one per peer. Beyond it, a snapshot is reported as
    /// failed.
    pub snapshot_sends: usize,
    /// Bytes per second that all sent snapshots may use together, after compression. 0 means no limit. Beyond it, the snapshots wait.
    pub snapshot_bytes_per_second: u64,
    /// Time that each chunk of a database may take from the disk to the connection, or that the receiver waits for the
    /// next bytes. Beyond it, the snapshot fails. A chunk has 256 KiB, or less at a low rate.
    pub snapshot_chunk_timeout: Duration,
    /// Bytes that must stay free on the disk while a database is received. If less is free, the snapshot is refused
    /// with 500.
    pub snapshot_disk_reserve_bytes: u64,
    /// Snapshots received at the same time. Beyond it, a snapshot is refused with 500.
    pub snapshot_receives: usize,
    /// Time that the receiver of a complete snapshot may take to store it and to answer. Beyond it, the snapshot fails.
    pub snapshot_answer_timeout: Duration,
    /// Remotes created from request headers. Beyond it, the longest idle one is removed, or the new one is refused.
    pub remotes: usize,
    /// Time from accepting a connection to the end of its TLS handshake. Beyond it, the connection is closed and
    /// counted in `rafthttp_handshake_failures_total`.
    pub handshake_timeout: Duration,
    /// Open connections of the peer port. Beyond it, the oldest one without a request is closed, or new ones wait.
    pub connections: usize,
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
