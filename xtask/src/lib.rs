//! Shared parts of `cargo xtask` and its workflows: the command line, result reporting and the test harness.
//!
//! Every workflow must first build this package, so it has few dependencies. Workflows that need more are in the
//! package `workflows`, which is built when one of them runs.

pub mod cli;
pub mod gateway;
pub mod outcome;
pub mod sbom;
pub mod series;
pub mod traffic;

pub use test_harness::{cluster, go_etcd, http_client, ports, process, scrape, workspace};
