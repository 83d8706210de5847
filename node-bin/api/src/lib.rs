//! A part of the server `node-bin`: the client port, with etcd's gRPC API, its JSON gateway, and the endpoints for probes.
//!
//! [`client_urls`] serves the URLs of a configuration, [`client_port`] the connections of one listener, and [`grpc`] and
//! [`http`] their requests. [`local_client`] makes the same calls without a socket.
//!
//! Invariant: a call changes replicated state only through [`node_member::backend`].

#![forbid(unsafe_code)]

pub mod client_port;
pub mod client_urls;
pub mod grpc;
pub mod healing_probes;
pub mod http;
#[doc(hidden)]
pub mod internal;
pub mod local_client;
