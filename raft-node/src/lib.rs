#![doc = include_str!("../README.md")]
//! # How a proposal travels
//!
//! 1. [`Node::propose`] registers the proposer in `waiters` and pushes the entry into the `inbox`.
//! 2. The `raft_loop` feeds the `driver`, which wraps raft-rs. `exchange` lists what the loops say to each other.
//! 3. The entry goes to the transport and to the `wal_loop` at the same time. One sync covers all entries that wait.
//! 4. Once committed, `apply` hands the entry to the state machine and the result to the proposer.
//!
//! The loops have no threads, clocks or I/O of their own: `threads` runs them, and the simulation in `sim` runs the same
//! loops in virtual time.
//!
//! # Architecture invariants
//!
//! * Nothing is acknowledged before it is durable: no proposal to a client, no entry to a leader, no vote.
//! * Raft never waits for the disk or the state machine. Ticks, heartbeats and step-down continue while either stalls.
//!   A member that falls behind says so in its [`Health`], and hands leadership over.
//! * Every queue has a bound in [`NodeConfig`].
//! * This crate does not know what an entry means, and speaks no HTTP.

#![forbid(unsafe_code)]

#[cfg(feature = "test-util")]
pub mod admit;
#[cfg(not(feature = "test-util"))]
#[allow(unreachable_pub, reason = "public with the feature")]
mod admit;
mod append_responses;
mod apply;
mod backpressure;
pub mod bootstrap;
mod classify;
mod conf_change;
mod config;
mod damage;
mod driver;
mod durable_log;
mod error;
mod exchange;
mod fatal;
mod health;
mod inbox;
mod log;
mod mailbox;
mod metrics;
mod node;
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
pub use damage::Damage;
pub use durable_log::{DurableLog, DurableLogError, DurableLogOptions};
pub use error::{ChangeError, ProposeError, ReadError, SnapshotError, StepError, TransferError};
pub use fatal::FatalError;
pub use health::{Health, Trouble};
pub use metrics::declared_metrics;
pub use node::{Node, request_id};
#[doc(inline)]
pub use raft_node_wal::{self as wal, disk, snap};
pub use recovery::StartError;
pub use state_machine::{ConfChangeVerdict, StateMachine};
pub use status::{Leadership, Role, Status};
#[allow(deprecated, reason = "released")]
pub use threads::lend_thread;
pub use transport::Transport;
pub use transport_core::metrics::{Metric, SharedRecorder};
#[doc(no_inline)]
pub use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState, Entry, Message, Snapshot, SnapshotMetadata},
};
