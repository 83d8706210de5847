#![doc = include_str!("../README.md")]
//!
//! # Modules
//!
//! This crate composes the crates in its subdirectories. [`config`] reads flags, environment variables and the
//! configuration file, and [`start`] starts a member from the result. [`embed`] runs a member inside another program.
//! Both re-export `node-embed`. [`tools`] dispatches to the command-line tools and proxies.
//!
//! Architecture invariant: replicated state changes only through the Raft log. [`Member::stop`] stops and joins
//! everything that [`start::start`] started.

#![forbid(unsafe_code)]

mod compat;
pub mod embed;
#[doc(hidden)]
pub mod life;
pub mod start;
pub mod tools;

pub use node_api::{grpc::error::ServerError, local_client::LocalClient};
pub use node_config as config;

#[doc(hidden)]
pub use self::compat::*;
pub use self::embed::Member;
