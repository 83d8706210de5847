//! A gRPC proxy for the benchmarks.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::Result;
use tempfile::TempDir;

use crate::{
    client::{Client, block_on},
    cluster::free_ports,
    process::{Process, eventually},
    workspace,
};

/// How long to wait for a proxy to respond.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// A running `grpc-proxy` with default settings.
pub struct Proxy {
    pub url: String,
    _process: Process,
    _dir: TempDir,
}

impl Proxy {
    pub fn start(binary: &Path, endpoints: &str) -> Result<Proxy> {
        let dir = crate::tempdir()?;
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let mut command = workspace::new_command(binary);
        command
            .args(["grpc-proxy", "start", "--listen-addr", &address])
            .args(["--endpoints", endpoints])
            .current_dir(dir.path())
            .stderr(Stdio::null());
        let process = Process::start(&mut command)?;
        let url = format!("http://{address}");
        eventually(START_TIMEOUT, || block_on(Client::lazy(&url)?.revision()))?;
        Ok(Proxy {
            url,
            _process: process,
            _dir: dir,
        })
    }
}
