//! etcd's gRPC services, which turn a request's messages into operations on a member.
//!
//! The `methods` module dispatches RPCs and explains how to add one. The `rpc` module takes each RPC from request to
//! response. The handlers are in modules named after etcd's services, and they access the running member through
//! [`member::backend`](node_member_core::backend).
//!
//! Invariant: every error that also exists in etcd has the same message and status code as in etcd.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

pub mod auth;
pub mod body_buffer;
pub mod check;
pub mod chunked;
pub mod client_context;
pub mod cluster;
mod concurrency;
mod downgrade;
mod election;
pub mod error;
pub mod frames;
mod gzip;
pub mod health;
mod history_guard;
mod interruption;
pub mod kv;
mod kv_response;
pub mod lease;
mod load;
mod load_accounting;
mod lock;
mod login;
pub mod long_work;
pub mod maintenance;
pub mod methods;
pub mod metrics;
mod outcome;
mod permission;
mod proposal;
mod range_stream;
pub mod record;
pub mod response;
pub mod rpc;
pub mod services;
mod snapshot;
mod space;
mod storage;
pub mod stream;
mod usage;
pub mod watch;
