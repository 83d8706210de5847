//! Integration tests of node clusters, from the point of view of clients and operators.

mod full_disk;
mod harness;
mod in_memory;
mod last_voter;
mod leadership;
mod lifecycle;
mod limits;
mod machine;
mod membership;
mod replication;
mod snapshot_files;
mod stalled_disk;
