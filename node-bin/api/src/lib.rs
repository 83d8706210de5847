//! The client port of the `node-bin` server: etcd's gRPC API, the JSON gateway and the health endpoints.
//!
//! [`client_urls`] sets up listeners for the configured URLs, [`client_port`] serves the connections on one listener,
//! and [`grpc`] and [`http`] handle the requests. [`local_client`] provides the same API in process, without a socket.
//!
//! Invariant: requests modify replicated state only through [`node_member_core::backend`].

#![forbid(unsafe_code)]

pub mod client_port;
pub mod client_urls;
mod compat;
pub mod grpc;
pub mod healing_probes;
pub mod http;
#[doc(hidden)]
pub mod internal;
mod load;
pub mod local_client;
