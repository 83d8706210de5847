//! A part of the server `node-bin`: the member, which does etcdserver's work between the API and the crates below.
//!
//! [`backend`] is the way in for clients and [`peer_port`] for other members; both call the running member in [`server`].
//! [`state_machine`] applies committed entries to the store. Nothing here knows gRPC or the HTTP endpoints of clients.
//!
//! Invariant: replicated state changes only through the log.

#![forbid(unsafe_code)]

pub mod auth;
pub mod backend;

/// Before a member runs: found or join a cluster, open the log, publish the member's name and URLs.
pub mod bootstrap {
    pub mod boot;
    pub mod cluster_version;
    pub mod history;
    pub mod join;
    pub mod lost_data;
    pub mod publish;
    pub mod registry;
    pub mod v2_data;
}

#[doc(hidden)]
pub mod damage;
pub mod deadlines;
pub mod error;
pub mod healing;
pub mod in_flight;

/// Leases of the running member: renewal and expiry on the leader, and forwarding to the leader.
///
/// Invariant: what a leader proposes about leases is bound to its term.
pub mod lease {
    pub mod expiry;
    mod forward;
    mod leader;
}

pub mod lease_timers;
mod membership;
pub mod offload;
pub mod peer_port;

/// Traffic with other members: raft messages, snapshots and HTTP requests.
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
pub mod raft_thread;

/// Rules for one client request, as pure functions: its id, its limits, its timeout error, its log lines.
pub mod request {
    pub mod id;
    pub mod limits;
    pub mod log;
    pub mod timeout;
}

pub mod server;
pub mod state_machine;

/// Tasks that run beside the requests: publishing, versions, compaction, corruption checks, watchers.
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
