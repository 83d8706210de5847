//! A part of the server `node-bin`: its log, metrics, traces and profiles, each in the form of etcd's.
//!
//! Invariant: nothing here changes what a member does.

#![forbid(unsafe_code)]

pub mod log;
pub mod metrics;
pub mod per_thread;
pub mod profiles;
#[doc(hidden)]
pub mod secrets;
pub mod traces;
