//! Admission control: bounds the memory ([`in_flight`]) and the threads ([`offload`]) that client requests may use.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

pub mod in_flight;
pub mod offload;
