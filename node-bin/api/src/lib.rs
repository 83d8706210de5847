//! The client port of the `node-bin` server: etcd's gRPC API, the JSON gateway and the health endpoints.
//!
//! [`client_urls`] sets up listeners for the configured URLs, [`client_port`] serves the connections on one listener,
//! and [`grpc`] and [`http`] handle the requests. [`local_client`] provides the same API in process, without a socket.
//!
//! Invariant: requests modify replicated state only through [`node_member_core::backend`].

#![forbid(unsafe_code)]

pub mod client_port;
pub mod client_urls;
pub mod healing_probes;
pub mod internal;
pub mod local_client;

/// The gRPC API of the client port.
pub mod grpc {
    pub use node_grpc::{
        auth, check, client_context, cluster, error, frames, health, kv, lease, long_work,
        maintenance, methods, metrics, record, response, rpc, services, stream, watch,
    };
}

/// HTTP endpoints for clients and probes.
pub mod http {
    pub use node_http::{endpoints, gateway};
}
