//! The gRPC API of the client port.
//!
//! `methods` dispatches each method and says how to add one. `call` handles each call from request to response.
//! The modules with the names of etcd's services have their methods. [`member::backend`](node_member::backend) is the
//! interface to the running member.
//!
//! Invariant: an error that etcd has, too, has etcd's text and code.

pub mod auth;
pub mod call;
pub mod caller;
pub mod check;
pub mod cluster;
mod concurrency;
mod downgrade;
mod election;
pub mod error;
pub mod frames;
mod gzip;
pub mod health;
pub(crate) mod intake;
mod interruption;
pub mod kv;
pub mod lease;
mod lock;
mod login;
pub mod long_work;
pub mod maintenance;
pub mod methods;
pub mod metrics;
mod outcome;
mod permission;
pub(crate) mod pieces;
mod proposal;
mod range_stream;
mod reading;
pub mod record;
pub mod request;
pub mod response;
pub mod services;
mod snapshot;
mod space;
mod storage;
pub mod stream;
pub mod watch;
