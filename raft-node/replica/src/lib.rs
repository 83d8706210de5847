#![cfg_attr(feature = "serde", doc = include_str!("../README.md"))]
//! # How a command travels
//!
//! 1. [`Replica::propose`] encodes the command behind a request id (`entry`), and gives it to `raft-node`.
//! 2. Raft and the sockets to the other members share one thread (`raft_runtime`, `wire`). The log has another.
//! 3. On a third, `machine` applies each committed entry to the state. It keeps the members and the used tokens in a
//!    `bookmark`, which is saved with the state.
//! 4. A `supervisor` task asks the other members for their reports: for turns of snapshots, hashes, and a recovered cluster.
//!
//! # Architecture invariants
//!
//! * No code of the application runs on raft's thread, and no task of raft on the application's runtime.
//! * A start that is refused for its directory changes no file. It only adds a note if the cluster was recovered without it.
//! * A committed command is never skipped: a member that cannot apply it ends.
#![forbid(unsafe_code)]

mod bookmark;
mod boot;
mod builder;
mod codec;
mod directory;
mod entry;
mod error;
#[cfg(feature = "serde")]
mod fields;
mod founding;
#[cfg(doc)]
#[doc = include_str!("../GUIDE.md")]
pub mod guide {}
#[doc(hidden)]
pub mod join;
mod machine;
mod membership;
mod metrics;
mod node_transport;
mod port;
mod raft_runtime;
mod replica;
mod settings;
mod shared;
mod snapshots;
mod start;
mod state;
mod subscription;
mod supervisor;
#[cfg(feature = "test-util")]
pub mod testing;
mod token;
mod turn;
mod watches;
mod wire;

pub use self::metrics::declared_metrics;
pub use builder::Builder;
pub use codec::{Codec, Raw};
pub use entry::COMMAND_BYTES_MAX;
pub use error::{Ended, Error, ErrorKind, StartError};
pub use membership::{Member, Refusal};
pub use node_transport::{NodeReceiver, NodeTransport};
pub use raft_node::{
    Damage, Health, Leadership, MemberId, Metric, Role, SharedRecorder, Status, Trouble,
};
pub use raft_runtime::RaftRuntime;
pub use replica::Replica;
pub use state::{Application, OnDisk, Persistent, Replicated, View};
pub use subscription::{Gap, Subscription};
pub use token::{InvalidToken, TOKENS_KEPT, Token};
#[cfg(feature = "tls-light")]
pub use transport_http::tls::TlsSettings;
