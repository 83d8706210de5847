#![doc = include_str!("../README.md")]
//! # The path of a proposal
//!
//! 1. [`Node::propose`] registers the caller in `waiters` and pushes the entry into the `inbox`.
//! 2. The `raft_loop` feeds the entry to the `driver`, which wraps raft-rs. The messages that the loops send each other
//!    are defined in `messages`.
//! 3. The entry goes to the transport and to the `wal_loop` in parallel. A single fsync covers all queued entries.
//! 4. Once the entry is committed, `apply` passes it to the state machine and returns the result to the caller.
//!
//! The loops do not spawn threads. The `threads` module runs them in production, and the simulation in `sim` runs the
//! same loops in virtual time. The raft loop receives the current time as an argument, and all file I/O goes through
//! the [`disk::Disk`] trait. The WAL loop does read the system clock, to schedule its file checks and to retry writes
//! on a full disk. The `threads` module also reads the clock, to drive ticks and to decide when a thread should yield.
//!
//! # Architecture invariants
//!
//! * Nothing is acknowledged before it is durable. This applies to proposal results, append responses and votes.
//! * Raft never waits for the disk or the state machine. Ticks, heartbeats and step-down continue while either is
//!   stalled. A member that falls behind reports this in its [`Health`] and transfers leadership to another member.
//! * Every queue is bounded by a setting in [`NodeConfig`].
//! * This crate treats entry payloads as opaque bytes and contains no HTTP code.

#![forbid(unsafe_code)]

#[cfg(feature = "test-util")]
pub mod admit;
#[cfg(not(feature = "test-util"))]
#[allow(unreachable_pub, reason = "public with the feature")]
mod admit;
mod append_responses;
mod apply;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod audit;
mod backpressure;
pub mod bootstrap;
mod classify;
mod conf_change;
mod config;
mod corruption;
mod driver;
mod durable_log;
mod error;
mod fatal;
mod health;
mod inbox;
mod log;
mod mailbox;
mod messages;
mod metrics;
mod node;
mod observation;
mod raft_loop;
mod recovery;
mod shared;
#[cfg(test)]
mod sim;
mod snapshot_files;
mod start;
mod state_machine;
mod status;
mod threads;
mod transport;
mod waiters;
mod wal_loop;
mod yielding;

pub use config::NodeConfig;
pub use corruption::Corruption;
pub use durable_log::{DurableLog, DurableLogError, DurableLogOptions};
pub use error::{ChangeError, ProposeError, ReadError, SnapshotError, StepError, TransferError};
pub use fatal::FatalError;
pub use health::{Fault, Health};
pub use metrics::declared_metrics;
pub use node::{Node, request_id};
#[doc(inline)]
pub use raft_node_wal::{self as wal, disk, snap};
pub use recovery::StartError;
pub use state_machine::{ConfChangeVerdict, StateMachine};
pub use status::{Leadership, Role, Status};
pub use transport::Transport;
pub use transport_core::metrics::{Metric, SharedRecorder};
#[doc(no_inline)]
pub use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState, Entry, Message, Snapshot, SnapshotMetadata},
};
