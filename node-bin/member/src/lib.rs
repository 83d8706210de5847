//! The logic of a `node-bin` member between the API and the Raft and storage crates, equivalent to etcd's `etcdserver`
//! package.
//!
//! This crate is a facade that gives stable paths to the items of several internal crates. The server uses those crates
//! directly.

pub use node_admission::{in_flight, offload};
pub use node_auth as auth;
pub use node_member_core::{
    backend, deadlines, lease, lease_timers, peer_port, peers, prefix_limits, raft_thread, request,
    server, state_machine,
};
#[doc(hidden)]
pub use node_member_core::{data_fault, prefix_metrics};
pub use node_member_error as error;

/// Startup: bootstraps or joins a cluster, opens the WAL, and publishes the member's name and URLs.
pub mod bootstrap {
    #[doc(hidden)]
    pub use node_member_core::bootstrap::dropped_members;
    pub use node_member_core::bootstrap::{
        boot, cluster_version, history, join, lost_data, publish, registry, v2_data,
    };
}

/// Self-healing (`--self-heal`): a member whose files are missing or corrupt replaces itself with a new member.
pub mod healing {
    #[doc(hidden)]
    pub use node_lifecycle::check_no_unfinished_healing as check_none_unfinished;
    pub use node_lifecycle::{
        Cause, Finding, HealError, Healer, check_no_unfinished_healing, outvoted,
    };
}

/// A member's background tasks.
pub mod upkeep {
    pub use node_upkeep::{
        auto_compaction, bootstrap_guard, corruption, election, space, tasks, versions, watchers,
    };
    #[doc(hidden)]
    pub use node_upkeep::{files, founder};
}
