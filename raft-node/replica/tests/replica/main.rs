//! Replicas as their users see them: in the cluster for tests, and on real sockets and disks.

mod addresses;
mod commands;
mod directories;
mod following;
mod founding;
mod members;
mod own_disk;
mod released;
mod slow;
mod snapshots;
mod sockets;
mod support;
mod traps;
mod views;
