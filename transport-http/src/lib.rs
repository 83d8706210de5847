#![doc = include_str!("../README.md")]
//!
//! # How a message travels
//!
//! Streams are opened by the receiver. Each member sends two GET requests to every peer, and the long-lived response
//! bodies carry the messages. A member therefore sends its messages in responses to requests that *the peer* made.
//!
//! [`Transport::send`] passes a peer's messages to `peer.rs`, which picks a channel: appends use one stream and all
//! other messages use the other. If no stream is connected, the pipeline sends the message in a POST. Stream messages
//! are queued in `stream/outbox.rs`, and `stream/writer.rs` writes the queued messages as one chunk. A single small
//! message is written directly by the caller of `send`. Entries sent to several peers are encoded once
//! (`queue/encoded_message.rs`), and payloads of 4 KiB or more are never copied.
//!
//! `stream/reader.rs` reads the streams from peers. Received messages are queued in `stream/inbox.rs` for
//! [`Raft::process`], unless [`Raft::try_process`] accepts them immediately. A snapshot is sent in a separate POST
//! whose body is the message followed by the database; `snapshot/transfer.rs` describes how an interrupted transfer
//! resumes. All outgoing requests (streams, posted messages, snapshots and probes) use hyper's client, in
//! `net/http_connection.rs`.
//!
//! # Memory and limits
//!
//! An idle peer uses less than 256 KiB, and each message in a batch costs one allocation; `tests/memory.rs` checks
//! both. `cargo xtask bench transport` compares performance with etcd's transport and with bare TCP.
//!
//! Every queue, buffer and list is bounded, either by a field of [`Limits`] or by a constant whose name ends in `_MAX`.
//! The documentation of each limit says what happens when it is exceeded. A full queue never rejects a heartbeat,
//! because a new heartbeat replaces the queued one.
//!
//! # TLS
//!
//! The `tls` feature, enabled by default, provides etcd-compatible TLS in [`tls`]. Set [`TransportConfig::connector`]
//! to a [`tls::TlsConnector`], and pass a [`tls::TlsAcceptor`] to [`serve_peers`]. Failed handshakes are counted in
//! `rafthttp_handshake_failures_total` by side and cause.
//!
//! # Errors
//!
//! | event | reported to |
//! |---|---|
//! | a setting or a URL cannot be used | the caller: [`StartError`], [`UrlError`] |
//! | a message cannot be queued, its stream breaks, or the receiver does not accept wrapped messages | [`Raft::report_unreachable`], once per message or stream |
//! | a peer has closed its streams, and all its URLs refuse connections | [`Raft::report_refused`], after each dial |
//! | a snapshot was accepted or has failed | [`Raft::report_snapshot`] and [`OutgoingSnapshot::done`]; the cause is a [`LinkEvent`] |
//! | a peer responds that this member was removed (410 on a stream, 403 on a POST) | [`Transport::critical_error`]: stop the member |
//! | a peer rejects the connection (wrong cluster, unknown member or old version) | the log; the dial is retried |
//! | a received frame, message or request is malformed | the log; only that stream or request is closed |
//! | [`Raft::process`] fails | the log for a stream; 500 for a POST, which the sender reports to its Raft |
//!
//! If you do not implement [`Raft`] yourself, these callbacks are delivered as [`RaftEvent`]s.
//!
//! The transport never retransmits a message that may have been sent, except for a [merged
//! append](TransportConfig::merges_posted_appends). A broken stream is redialled immediately, and then every 100 ms.
//! Up to four extra dials in the first 30 ms find out whether the peer has crashed.
//!
//! # Versions
//!
//! Peers send `X-Server-Version` and `X-Min-Cluster-Version` in every request and response, and reject a member whose
//! version range does not overlap their own. This member advertises [`TransportConfig::server_version`] (3.6 by
//! default) and accepts 3.0 and later. It understands messages from etcd 3.4 and later, and sends them only what they
//! understand.
//!
//! # Networks
//!
//! The transport runs over any byte stream. [`net::TcpConnector`] and tokio's `TcpListener` provide plain TCP. With the
//! `test-util` feature, `net::memory` connects transports within one process. To use another network, implement
//! [`net::Connector`] and [`net::Acceptor`]. For example, `tests/transport/simulation.rs` runs five transports on a
//! simulated network for hours of virtual time.
//!
//! # Architecture invariants
//!
//! - [`Transport::send`] never blocks, and holds locks only while enqueuing.
//! - No request can make the peer port panic or respond with 403, which etcd interprets as its own removal.
//! - No memory is reserved for bytes that have not arrived.
//! - Every wait has a deadline, and [`Transport::stop`] waits for every task.
//! - HTTP proxy environment variables are ignored.
//! - The public API exposes types from a Raft implementation only with the `raft` feature, and never exposes types from
//!   a gRPC library. `cargo xtask layers` checks the dependencies.

#![forbid(unsafe_code)]

mod config;
mod environment;
mod error;
mod events;
#[cfg(any(doc, doctest))]
#[doc = include_str!("../GUIDE.md")]
pub mod guide {}
// Runs the example in the repository's README as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
mod repository_readme {}
pub mod net;
mod observe;
#[cfg(feature = "test-util")]
mod pause;
mod peer;
mod peer_table;
mod pipeline;
mod port;
mod prober;
mod queue;
mod raft;
#[cfg(feature = "raft")]
mod raft_rs;
mod rate_limit;
mod remote;
mod snapshot;
mod snapshot_sender;
mod stream;
mod transport;
mod wrapped;

pub use config::{DEFAULT_SERVER_VERSION, Limits, TransportConfig};
pub use error::{ClientError, CriticalError, StartError};
pub use events::{EVENT_MESSAGES_MAX, EventSender, RaftEvent, RaftEvents};
#[doc(hidden)]
pub use net::connection_limit::{Delivery, DeliveryState, OpenRequest, Undelivered};
pub use net::{
    client,
    connection_limit::{ConnectionLimit, ConnectionPermit},
};
pub use observe::{
    link::{LinkEvent, LinkEvents, PeerStats},
    registry::{declared_metrics, histogram_buckets},
    stale_series::StaleSeries,
};
pub use port::{
    listener::{serve_connection, serve_peers},
    response_body::PeerBody,
};
pub use raft::{ProcessError, Raft, SnapshotStatus, TryProcess};
#[cfg(feature = "raft")]
pub use raft_rs::StepError;
pub use snapshot::{
    file::SnapshotFile,
    snap_dir::{NoSnapshots, SnapDir},
    traits::{OutgoingSnapshot, SnapshotSink, SnapshotSource, SnapshotWriter},
};
pub use transport::Transport;
pub use transport_core::{
    ClusterId, MemberId,
    metrics::{Metric, SharedRecorder},
    priority_queue::{DropReason, NotQueued},
    raftpb::Message,
};
pub use transport_http_net::{HandshakeCause, HandshakeError, HandshakeFailures, UrlError};
#[cfg(feature = "tls-light")]
#[doc(inline)]
pub use transport_http_tls_core as tls;
