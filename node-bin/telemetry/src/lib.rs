//! Logging, metrics, tracing and profiling for the `node-bin` server, in etcd-compatible formats.
//!
//! Invariant: nothing in this crate affects a member's behaviour.

#![forbid(unsafe_code)]

pub mod log;
pub mod metrics;
pub mod per_thread;
#[cfg(feature = "profiler")]
pub mod profiles;
pub mod secrets;
pub mod traces;
