//! Shared parts of `cargo xtask` and its workflows: paths, builds, and clusters of real processes.
//!
//! Every workflow must first build this package, so it has few dependencies. Workflows that need more are in the
//! package `workflows`, which is built when one of them runs.

pub mod cli;
pub mod cluster;
pub mod conclusion;
pub mod contents;
pub mod gateway;
pub mod go_etcd;
pub mod http_client;
pub mod ports;
pub mod process;
pub mod scrape;
pub mod series;
pub mod traffic;
pub mod workspace;
