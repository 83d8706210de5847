#![doc = include_str!("../README.md")]
//!
//! [`Member`] is this crate's only API. The modules serve the binary and the simulator, and may change in any release.
//!
//! Architecture invariant: replicated state changes only through the Raft log. [`Member::stop`] stops and joins
//! everything that the member started.

#![forbid(unsafe_code)]

pub mod process;
pub mod tools;

pub use node_embed::Member;
