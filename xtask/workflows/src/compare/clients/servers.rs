//! Runs a mix against a new member, and against its `grpc-proxy` if the mix needs one.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result};

use super::{
    mix::Mix,
    verdict::{LIMIT_BYTES, MixResult},
};
use crate::{
    bench::{Container, usage},
    cluster::{Cluster, Member, free_ports, wait_healthy},
    process::Process,
    workspace,
};

/// How long to wait for a server to become healthy, before or after the mix.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(20);

/// How a server is limited to [`LIMIT_BYTES`].
#[derive(Clone, Copy, PartialEq)]
pub enum MemoryLimit {
    None,
    Cgroup,
    /// The member gets the budget that it would choose in the cgroup. The proxy has no limit.
    Flag,
}

/// A running `grpc-proxy`.
pub struct Proxy {
    process: Process,
    pub address: String,
}

/// Runs the mix. A server crash is reported in the result, not as an error.
pub fn run(binary: &Path, limit: MemoryLimit, mix: &Mix) -> Result<MixResult> {
    let container = || (limit == MemoryLimit::Cgroup).then(|| Container::new(LIMIT_BYTES));
    // Declared first, so that the servers stop before their containers are removed.
    let member_container = container().transpose()?;
    let proxy_container = container().transpose()?;
    let mut cluster = Cluster::new(&[binary], &[])?;
    let member = &mut cluster.members[0];
    member.launcher = member_container
        .iter()
        .flat_map(Container::launcher)
        .collect();
    if limit == MemoryLimit::Flag {
        member.extra_flags = vec![format!("--max-in-flight-bytes={}", LIMIT_BYTES / 4)];
    }
    cluster.run(|cluster| {
        let member = &mut cluster.members[0];
        let proxy = mix
            .uses_proxy
            .then(|| Proxy::start(member, proxy_container.as_ref()));
        let mut proxy = proxy.transpose()?;
        let clients = mix.run(address(member), proxy.as_ref().map(|proxy| &*proxy.address));
        let health = member
            .wait_healthy(HEALTH_TIMEOUT)
            .and_then(|()| proxy.as_mut().map_or(Ok(()), Proxy::wait_healthy));
        // A process that has exited has no peak memory usage to read.
        let peak_mb = |process| usage::process_peak_mb(process).unwrap_or_default();
        Ok(MixResult {
            member_mb: peak_mb(member.process()?),
            proxy_mb: proxy.as_ref().map_or(0.0, |proxy| peak_mb(&proxy.process)),
            clients: match health {
                Ok(()) => clients?,
                Err(_) => clients.unwrap_or_default(),
            },
            health_error: health.err().map(|error| format!("{error:#}")),
        })
    })
}

fn address(member: &Member) -> &str {
    member.client_url.trim_start_matches("http://")
}

impl Proxy {
    /// Starts the member's binary as a proxy for that member, and waits until it is healthy.
    pub fn start(member: &Member, container: Option<&Container>) -> Result<Proxy> {
        let listen_addr = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let log = member.log_path.with_file_name("proxy.log");
        let log = workspace::create(&log)?;
        let mut args: Vec<String> = container
            .into_iter()
            .flat_map(Container::launcher)
            .collect();
        args.push(member.binary.display().to_string());
        let mut command = workspace::new_command(&args[0]);
        command.args(&args[1..]).args(["grpc-proxy", "start"]);
        command.args(["--endpoints", address(member)]);
        command.args([
            "--listen-addr",
            &listen_addr,
            "--advertise-client-url",
            &listen_addr,
        ]);
        let mut proxy = Proxy {
            process: Process::start(
                command
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(log),
            )?,
            address: listen_addr,
        };
        proxy.wait_healthy().map(|()| proxy)
    }

    fn wait_healthy(&mut self) -> Result<()> {
        let url = format!("http://{}/health", self.address);
        wait_healthy(&url, HEALTH_TIMEOUT, || self.process.is_running()).context("the proxy")
    }
}
