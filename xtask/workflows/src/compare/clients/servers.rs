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

/// Longest time for a server to become healthy, before or after the mix.
const HEALTHY_DEADLINE: Duration = Duration::from_secs(20);

/// How a server is limited to [`LIMIT_BYTES`].
#[derive(Clone, Copy, PartialEq)]
pub enum Limit {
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

/// Runs the mix. A server that it kills is a finding, not an error.
pub fn run(program: &Path, limit: Limit, mix: &Mix) -> Result<MixResult> {
    let container = || (limit == Limit::Cgroup).then(|| Container::new(LIMIT_BYTES));
    // Declared first, so that the servers end before their containers are removed.
    let of_member = container().transpose()?;
    let of_proxy = container().transpose()?;
    let mut cluster = Cluster::new(&[program], &[])?;
    let member = &mut cluster.members[0];
    member.launcher = of_member.iter().flat_map(Container::launcher).collect();
    if limit == Limit::Flag {
        member.extra = vec![format!("--max-in-flight-bytes={}", LIMIT_BYTES / 4)];
    }
    cluster.run(|cluster| {
        let member = &mut cluster.members[0];
        let proxy = mix
            .uses_proxy
            .then(|| Proxy::start(member, of_proxy.as_ref()));
        let mut proxy = proxy.transpose()?;
        let clients = mix.play(address(member), proxy.as_ref().map(|proxy| &*proxy.address));
        let survived = member
            .wait_healthy(HEALTHY_DEADLINE)
            .and_then(|()| proxy.as_mut().map_or(Ok(()), Proxy::wait_healthy));
        // A process that has ended has no peak.
        let peak_mb = |process| usage::process_peak_mb(process).unwrap_or_default();
        Ok(MixResult {
            member_mb: peak_mb(member.process()?),
            proxy_mb: proxy.as_ref().map_or(0.0, |proxy| peak_mb(&proxy.process)),
            clients: match survived {
                Ok(()) => clients?,
                Err(_) => clients.unwrap_or_default(),
            },
            lost: survived.err().map(|why| format!("{why:#}")),
        })
    })
}

fn address(member: &Member) -> &str {
    member.client_url.trim_start_matches("http://")
}

impl Proxy {
    /// Starts the program of the member as its proxy, and waits until it is healthy.
    pub fn start(member: &Member, container: Option<&Container>) -> Result<Proxy> {
        let own = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let log = member.log.with_file_name("proxy.log");
        let log = workspace::create(&log)?;
        let mut words: Vec<String> = container
            .into_iter()
            .flat_map(Container::launcher)
            .collect();
        words.push(member.program.display().to_string());
        let mut command = workspace::program(&words[0]);
        command.args(&words[1..]).args(["grpc-proxy", "start"]);
        command.args(["--endpoints", address(member)]);
        command.args(["--listen-addr", &own, "--advertise-client-url", &own]);
        let mut proxy = Proxy {
            process: Process::start(
                command
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(log),
            )?,
            address: own,
        };
        proxy.wait_healthy().map(|()| proxy)
    }

    fn wait_healthy(&mut self) -> Result<()> {
        let url = format!("http://{}/health", self.address);
        wait_healthy(&url, HEALTHY_DEADLINE, || self.process.is_running()).context("the proxy")
    }
}
