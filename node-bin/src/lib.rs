#![doc = include_str!("../README.md")]
//!
//! # The modules
//!
//! This crate composes the crates in its folder. [`config`] reads flags, environment and file; [`start`] starts a
//! member from them; [`embed`] is for programs that run a member themselves; [`tools`] are the other programs.
//!
//! Architecture invariant: replicated state changes only through the log. [`Member::stop`] stops and joins
//! everything that [`start::start`] started.

#![forbid(unsafe_code)]

pub mod embed;
#[doc(hidden)]
pub mod life;
mod old_paths;
pub mod start;
pub mod tools;

pub use node_api::{grpc::error::ServerError, local_client::LocalClient};
pub use node_config as config;

pub use self::embed::Member;
#[doc(hidden)]
pub use self::old_paths::*;
