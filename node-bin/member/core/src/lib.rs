//! The running member: the logic between the API and the Raft and storage crates, equivalent to etcd's
//! `etcdserver` package.
//!
//! [`backend`] is the entry point for clients, and [`peer_port`] for other members. Both call into the running member
//! in [`server`]. [`state_machine`] applies committed entries to the store. This crate does not serve gRPC or the
//! client HTTP endpoints.
//!
//! Invariant: replicated state only changes through the Raft log.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

pub mod backend;

/// Startup: bootstraps or joins a cluster, opens the WAL, and publishes the member's name and URLs.
pub mod bootstrap {
    pub mod boot;
    pub mod cluster_version;
    pub mod dropped_members;
    pub mod dropper_check;
    pub mod history;
    pub mod join;
    pub mod lost_data;
    pub mod peer_check;
    pub mod plan;
    pub mod publish;
    pub mod registry;
    pub mod v2_data;
}

pub mod data_fault;
pub mod deadlines;

/// Lease handling: renewal and expiry on the leader, and forwarding from followers.
///
/// Invariant: a leader's own lease proposals are only valid in the term in which it made them.
pub mod lease {
    pub mod expiry;
    mod forward;
    mod leader;
}

pub mod lease_timers;
pub mod membership;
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
pub mod prefix_metrics;
pub mod raft_thread;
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

pub use node_member_error as error;
