//! Deterministic simulation: a cluster of real nodes in one thread and virtual time. A seed decides everything.
//!
//! The network delays, loses and duplicates messages. Disks and state machines stall; members crash, restart, join
//! and leave.
//!
//! Invariants, checked in every step:
//!
//! * All members apply the same entry at the same index, and an index and term identify one entry.
//! * A read covers every proposal that was acknowledged before it.
//! * The cluster has a leader soon after it could elect one.
//! * Raft's own invariants hold; see [`crate::audit`].
//!
//! At the end, every acknowledged proposal must have been applied exactly once, and no proposal that definitely failed
//! may have been applied.
//!
//! `world::crash_points` runs scripts instead of random faults, and tries every point at which a member can crash.

pub(crate) mod machine;
mod process;
mod received_snapshots;
pub(crate) mod store;
mod world;

pub(crate) use self::world::seeds_factor;
