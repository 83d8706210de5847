#![doc = include_str!("../README.md")]
//!
//! # The modules
//!
//! [`config`] reads flags, environment and file; [`start`] starts a member from them; [`member`] is the running
//! member, which also serves other members; [`client_port`], [`grpc`] and [`http`] serve clients; [`embed`] is for programs
//! that run a member themselves.
//!
//! Architecture invariant: replicated state changes only through the log. [`Member::stop`] stops and joins
//! everything that [`start::start`] started.

#![forbid(unsafe_code)]

pub mod client_port;
mod client_urls;
pub mod config;
mod contest;
pub mod embed;
#[cfg(feature = "failpoints")]
pub mod failpoints;
mod go_http;
pub mod grpc;
mod grpc_client;
pub mod http;
pub mod listen;
pub mod local_client;
pub mod log;
pub mod member;
pub mod metrics;
pub mod open_files;
mod per_thread;
mod schema;
pub mod start;
pub mod systemd;
mod tls;
pub mod tools;
mod traces;
pub mod version;

/// Old paths of types that moved.
#[doc(hidden)]
pub mod auth {
    pub use crate::member::auth::TokenError;
}

pub use self::{embed::Member, local_client::LocalClient};
