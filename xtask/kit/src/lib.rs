//! Test utilities shared by the tests of all crates, the workflows and the simulator. This crate is not published.
//!
//! Invariant: it does not depend on the store, the raft node or the network transport, only on their message types.
//! This lets their tests use it, and keeps its model independent.

pub mod allocator;
pub mod authority;
pub mod background;
pub mod keyspace;
pub mod raftpb;
pub mod recorder;
pub mod relay;
pub mod request;
pub mod wait;
pub mod warnings;

// `cargo xtask up` needs these too, and must not wait for the dependencies of this crate.
pub use test_harness::{cluster, go_etcd, http_client, process, scrape, workspace};

pub use kvstore_pb::etcdserverpb::InternalRaftRequest;

/// A free port on 127.0.0.1 that no other test gets.
pub fn free_port() -> u16 {
    test_harness::ports::free_port().unwrap()
}
