//! The HTTP routes of the client port: the JSON gateway, and the health, version and metrics endpoints.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

mod access;
pub mod endpoints;
pub mod fuzzing;
pub mod gateway;
