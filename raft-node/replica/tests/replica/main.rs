//! Integration tests of the replica's public API, both in the test cluster and on real sockets and disks.

mod addresses;
mod applied_commands;
mod bootstrap;
mod commands;
mod directories;
mod members;
mod persistent_state;
mod pitfalls;
mod released_data;
mod slow;
mod snapshots;
mod sockets;
mod support;
mod views;
