//! Builds, launches and queries server processes for tests and workflows. This crate is not published.
//!
//! Every `cargo xtask` command waits for it to build, so helpers that need tokio or the product belong in `testkit`.

pub mod cluster;
pub mod go_etcd;
pub mod http_client;
pub mod ports;
pub mod process;
pub mod scrape;
pub mod workspace;
