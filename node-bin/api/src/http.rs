//! HTTP endpoints for clients and probes.

mod access;
pub mod endpoints;
pub mod gateway;
