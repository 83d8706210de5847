#![doc = include_str!("../README.md")]
//!
//! Architecture invariant: [`Member::stop`] stops and joins everything that [`MemberBuilder::start`] started.

#![forbid(unsafe_code)]

mod builder;
mod member;
mod process;
mod start;

pub use kvstore::pb;
pub use node_api::{
    grpc::error::ServerError,
    local_client::{LocalClient, ResponseStream},
};
pub use node_config::{ClusterState, LoadError};
pub use node_host::listen::PeerNetwork;
pub use node_telemetry::metrics::Metrics;
pub use node_upkeep::tasks::ShutdownReason;

pub use self::{
    builder::MemberBuilder,
    member::Member,
    start::{EmbedError, StartError},
};

/// What the `node-bin` server needs in addition to the documented API. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        process::{ExitReason, Failure, run_process},
        start::{COMMIT, Running, SHUTDOWN_TIMEOUT},
    };
}
