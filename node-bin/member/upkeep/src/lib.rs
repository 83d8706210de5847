//! A member's background tasks: publishing its attributes, version monitoring, compaction, corruption checks and watch
//! delivery. [`tasks`] starts them.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

pub mod auto_compaction;
pub mod bootstrap_guard;
pub mod corruption;
mod disk;
pub mod election;
pub mod files;
pub mod restore_check;
pub mod space;
pub mod tasks;
pub mod versions;
pub mod watchers;
