#![doc = include_str!("../README.md")]
//!
//! # How a message travels
//!
//! A stream is requested by the member that wants to receive. Each member sends two GETs to every other one, and the
//! endless responses carry the messages. So this member's messages leave in responses to requests that *the peer* made.
//!
//! [`Transport::send`] passes the messages for a peer to `peer.rs`, which picks a channel: appends take one stream, all
//! other messages the other one. Without a stream, a message is posted by the pipeline. The messages of a stream wait in
//! `stream/outbox.rs`, and `stream/writer.rs` writes everything that waits in one chunk. A single small message is
//! written directly by the caller of `send`. Entries that several peers get are encoded once
//! (`queue/encoded_message.rs`), and payloads of 4 KiB or more are never copied.
//!
//! `stream/reader.rs` reads the streams of the peers. Received messages wait in `stream/inbox.rs` for [`Raft::process`],
//! unless raft accepts them at once with [`Raft::try_process`]. A snapshot is a POST of its own, with the database
//! after the message; `snapshot/transfer.rs` says how it resumes. Streams, posts, snapshots and probes are requested with hyper's client, in
//! `net/http_connection.rs`.
//!
//! # Memory and limits
//!
//! An idle peer takes less than 256 KiB, and a message in a batch one allocation; `tests/memory.rs` checks both.
//! `cargo xtask bench transport` compares the speed with Go's transport and with bare TCP.
//!
//! Every queue, buffer and list has a limit: a field of [`Limits`], or a constant whose name ends in `_MAX`. Its
//! documentation says what happens beyond it. A heartbeat always finds room, because a newer one replaces the queued
//! one.
//!
//! # TLS
//!
//! With the feature `tls`, which is on by default, [`tls`] adds TLS by etcd's rules: set [`TransportConfig::connector`]
//! to a [`tls::TlsConnector`], and pass a [`tls::TlsAcceptor`] to [`serve_peers`]. Failed handshakes are counted in
//! `rafthttp_handshake_failures_total` by side and cause.
//!
//! # Errors
//!
//! | event | reported to |
//! |---|---|
//! | a setting or a URL cannot be used | the caller: [`StartError`], [`UrlError`] |
//! | a message cannot be queued, its stream breaks, or it is wrapped and its receiver takes no such messages | [`Raft::report_unreachable`], once per message or stream |
//! | a snapshot was accepted or has failed | [`Raft::report_snapshot`] and [`OutgoingSnapshot::done`]; the cause is a [`LinkEvent`] |
//! | a peer answers that this member was removed (410 on a stream, 403 on a POST) | [`Transport::critical_error`]: stop the member |
//! | a peer refuses the connection: another cluster, an unknown member, an old version | the log; the next dial tries again |
//! | received bytes are not a frame, a message or a request | the log; only that stream or request ends |
//! | [`Raft::process`] fails | the log for a stream; 500 for a POST, which the sender reports to its raft |
//!
//! Without a [`Raft`] of your own, the calls to it arrive as [`RaftEvent`]s.
//!
//! A message that may have been sent is never sent again, except for a [merged append](TransportConfig::merges_posted_appends).
//! Lost streams are dialled again: the first time at once, then every 100 ms.
//!
//! # Versions
//!
//! Peers announce `X-Server-Version` and `X-Min-Cluster-Version` in every request and answer, and refuse versions that
//! do not overlap with their own. This member announces [`TransportConfig::server_version`], by default 3.6, and
//! accepts versions from 3.0 on. It reads what Go members from 3.4 on send, and sends only what they understand.
//!
//! # Networks
//!
//! The transport sees byte streams only. [`net::TcpConnector`] and tokio's `TcpListener` are plain TCP. With the
//! feature `test-util`, `net::memory` connects the transports of one process. For another network, implement
//! [`net::Connector`] and [`net::Acceptor`]: `tests/transport/simulation.rs` runs five transports for hours of virtual
//! time on a simulated one.
//!
//! # Architecture invariants
//!
//! - [`Transport::send`] never waits, and holds locks only while it queues.
//! - No request makes the port panic or answer 403, which a Go member takes for its own removal.
//! - No memory is reserved for bytes that have not arrived.
//! - Every wait has a deadline, and [`Transport::stop`] waits for every task.
//! - The HTTP proxy of the environment is never used.
//! - Only the feature `raft` adds types of a raft implementation to the public API. Types of a gRPC library are never
//!   in it. `cargo xtask layers` checks the dependencies.

#![forbid(unsafe_code)]

mod config;
mod environment;
mod error;
mod events;
#[cfg(any(doc, doctest))]
#[doc = include_str!("../GUIDE.md")]
pub mod guide {}
pub mod net;
mod observe;
#[cfg(feature = "test-util")]
mod pause;
mod peer;
mod pipeline;
mod port;
mod prober;
mod queue;
mod raft;
#[cfg(feature = "raft")]
mod raft_rs;
mod rate_limit;
mod remote;
mod roster;
mod snapshot;
mod snapshot_sender;
mod stream;
mod transport;
mod wrapped;

pub use config::{DEFAULT_SERVER_VERSION, Limits, TransportConfig};
pub use error::{ClientError, CriticalError, StartError};
pub use events::{EVENT_MESSAGES_MAX, EventSender, RaftEvent, RaftEvents};
#[doc(hidden)]
pub use net::connection_limit::OpenRequest;
pub use net::{
    client,
    connection_limit::{ConnectionLimit, ConnectionPermit},
};
pub use observe::{
    ended_series::EndedSeries,
    link::{LinkEvent, LinkEvents, PeerStats},
    registry::{declared_metrics, histogram_buckets},
};
pub use port::{
    listener::{serve_connection, serve_peers},
    response_body::PeerBody,
};
pub use raft::{ProcessError, Raft, SnapshotStatus, Tried};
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
    lane::{DropReason, NotQueued},
    metrics::{Metric, SharedRecorder},
    raftpb::Message,
};
pub use transport_http_net::{HandshakeCause, HandshakeError, HandshakeFailures, UrlError};
#[cfg(feature = "tls-light")]
#[doc(inline)]
pub use transport_http_tls_core as tls;
