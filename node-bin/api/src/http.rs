//! HTTP endpoints for clients and probes.

pub(crate) mod access;
pub mod endpoints;
pub mod gateway;
