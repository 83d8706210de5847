//! Part of the `node-bin` server: the member logic between the API and the Raft and storage crates, equivalent to
//! etcd's `etcdserver` package.
//!
//! [`backend`] is the entry point for clients, and [`peer_port`] for other members. Both call into the running member
//! in [`server`]. [`state_machine`] applies committed entries to the store. This crate does not serve gRPC or the
//! client HTTP endpoints.
//!
//! Invariant: replicated state only changes through the Raft log.

#![forbid(unsafe_code)]

pub mod auth;
pub mod backend;

/// Startup: bootstraps or joins a cluster, opens the WAL, and publishes the member's name and URLs.
pub mod bootstrap {
    pub mod boot;
    pub mod cluster_version;
    #[doc(hidden)]
    pub mod forced;
    pub mod history;
    pub mod join;
    pub mod lost_data;
    #[doc(hidden)]
    pub mod plan;
    pub mod publish;
    pub mod registry;
    pub mod v2_data;
}

mod compat;
#[doc(hidden)]
pub mod damage;
pub mod deadlines;
pub mod error;

/// Self-healing (`--self-heal`): a member whose files are missing or corrupt replaces itself with a new member.
pub mod healing {
    pub use crate::lifecycle::{
        Cause, Finding, HealError, Healer, check_none_unfinished, outvoted,
    };
}

pub mod in_flight;

/// Lease handling: renewal and expiry on the leader, and forwarding from followers.
///
/// Invariant: a leader's own lease proposals are only valid in the term in which it made them.
pub mod lease {
    pub mod expiry;
    mod forward;
    mod leader;
}

pub mod lease_timers;
#[doc(hidden)]
pub mod lifecycle;
mod membership;
pub mod offload;
pub mod peer_port;

/// Communication with other members: Raft messages, snapshots and HTTP requests.
pub mod peers {
    pub mod endpoints;
    pub mod hash;
    pub mod inbound;
    pub mod lease;
    pub mod peer_client;
    pub mod raft_transport;
    pub mod received_databases;
    pub mod snapshot_space;
    pub mod versions;
}

pub mod prefix_limits;
#[doc(hidden)]
pub mod prefix_metrics;
pub mod raft_thread;
#[doc(hidden)]
pub mod readiness;

/// Per-request helpers: request IDs, limits, timeout errors and logging.
pub mod request {
    pub mod id;
    pub mod limits;
    pub mod log;
    pub mod timeout;
}

pub mod server;
pub mod state_machine;

/// Background tasks: publishing member attributes, version monitoring, compaction, corruption checks and watch
/// delivery.
pub mod upkeep {
    pub mod auto_compaction;
    pub mod corruption;
    mod disk;
    pub mod election;
    #[doc(hidden)]
    pub mod files;
    pub mod founder;
    pub mod space;
    pub mod tasks;
    pub mod versions;
    pub mod watchers;
}
