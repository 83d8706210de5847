#![cfg_attr(feature = "serde", doc = include_str!("../README.md"))]
//! # The path of a command
//!
//! 1. [`Replica::propose`] encodes the command with a request ID (`entry`) and passes it to `raft-node`.
//! 2. Raft and the peer sockets share one thread (`raft_runtime`, `wire`). The WAL is written on a second thread.
//! 3. On a third thread, `machine` applies each committed entry to the state. It tracks the membership and the used
//!    idempotency tokens in a `bookmark`, which is saved together with the state.
//! 4. A `supervisor` task polls the other members for status reports. It uses them to stagger snapshots, to compare
//!    state hashes, and to detect that the cluster has been replaced by a recovery.
//!
//! # Architecture invariants
//!
//! * Application code never runs on the raft thread, and raft tasks never run on the application's runtime.
//! * If startup rejects the data directory, no existing file is modified. At most, a marker file is added to record
//!   that the cluster was recovered without this member.
//! * A committed command is never skipped. A member that cannot apply it shuts down.
#![forbid(unsafe_code)]

mod bookmark;
mod boot;
mod bootstrap;
mod builder;
mod codec;
mod directory;
mod entry;
mod error;
#[cfg(feature = "serde")]
mod fields;
#[cfg(doc)]
#[doc = include_str!("../GUIDE.md")]
pub mod guide {}
mod machine;
mod membership;
mod metrics;
mod node_transport;
mod port;
mod replica;
mod settings;
mod shared;
mod snapshot_slot;
mod snapshots;
mod start;
mod state;
mod subscription;
mod supervisor;
#[cfg(feature = "test-util")]
pub mod testing;
mod token;
mod watches;
mod wire;

pub use self::metrics::declared_metrics;
pub use builder::Builder;
pub use codec::{Codec, Raw};
pub use entry::COMMAND_BYTES_MAX;
pub use error::{Error, ErrorKind, ShutdownReason, StartError};
pub use membership::{Member, Rejection};
pub use node_transport::{NodeReceiver, NodeTransport};
pub use raft_node::{
    Corruption, Fault, Health, Leadership, MemberId, Metric, Role, SharedRecorder, Status,
};
#[doc(hidden)]
pub use raft_node_runtime as join;
pub use raft_node_runtime::RaftRuntime;
pub use replica::Replica;
pub use state::{Application, OnDisk, Persistent, Replicated, View};
pub use subscription::{Gap, Subscription};
pub use token::{InvalidToken, MAX_RETAINED_TOKENS, Token};
#[cfg(feature = "tls-light")]
pub use transport_http::tls::TlsSettings;
