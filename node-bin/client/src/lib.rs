#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod client;
pub mod concurrency;
mod config;
mod connection;
mod contender;
#[doc(hidden)]
pub mod encoded_events;
pub mod endpoint;
mod error;
#[doc(hidden)]
pub mod keep_alive;
pub mod keys;
mod lease;
mod members;
mod monitor;
mod rpc;
// Public for the gRPC proxy. Other programs should use `Client::with_namespace`.
#[doc(hidden)]
pub mod namespace;
mod operations;
mod pages;
mod range;
mod retry;
// Public for the span exporter.
#[doc(hidden)]
pub mod status_details;
mod txn;
mod watch;
mod wrong_port;

pub use kvstore_pb as pb;
pub use tonic::Code;
pub use transport_http_tls_core::TlsSettings;

pub use self::{
    client::Client,
    config::{Config, User},
    contender::{Contender, Observer},
    error::{Error, Result},
    lease::Lease,
    pages::Pages,
    rpc::{Requests, Responses, Rpc},
    txn::{Txn, TxnOutcome},
    watch::Watch,
};
