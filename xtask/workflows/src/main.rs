//! The `cargo xtask` workflows that need gRPC clients, TLS or the workspace's crates.
//!
//! `cargo xtask` builds and runs this binary for the subcommands in [`Workflow`]. Each subcommand is a module. The exit
//! status is that of a [`xtask::outcome::Outcome`].

#![allow(unreachable_pub, reason = "a program exports nothing")]

mod bench;
mod certificates;
mod client;
mod clients;
mod compare;
mod crash;
mod debian;
mod dist;
mod etcdctl;
mod failover;
mod fuzz;
mod helm;
mod history;
mod interop;
mod kubernetes;
mod layouts;
mod load;
mod monitoring;
mod pgo;
mod relay;
mod sandbox;
mod soak;
mod steps;
mod suites;
mod tutorial;
mod watch_stream;
mod workers;

// These dependencies only select features; see the manifest.
#[cfg(test)]
use {proptest as _, turmoil as _};

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use testkit::background;
use xtask::{
    cli::{self, Workflow, XtaskCommand},
    cluster, go_etcd, http_client, process, workspace,
};

fn main() -> ExitCode {
    cli::run(None, |command| match command {
        XtaskCommand::Workflow(workflow) => run(workflow),
        _ => bail!("only `cargo xtask` runs this verb"),
    })
}

fn run(workflow: Workflow) -> Result<()> {
    let needs_linux = matches!(
        workflow,
        Workflow::Soak(_) | Workflow::Suites(_) | Workflow::Bench(_) | Workflow::Dist(_)
    );
    if needs_linux && !cfg!(target_os = "linux") {
        return workspace::skip("this workflow needs Linux, for /proc or namespaces".into());
    }
    let runtime = tokio::runtime::Runtime::new().context("cannot start a runtime")?;
    let _entered = runtime.enter();
    match workflow {
        Workflow::Crash {
            seed,
            short,
            server,
        } => crash::crash(seed.unwrap_or_else(new_seed), short, server.as_deref()),
        Workflow::Soak(options) => soak::soak(options),
        Workflow::Failover => failover::failover(),
        Workflow::Compare(options) => compare::compare(options),
        Workflow::Clients(options) => clients::clients(options),
        Workflow::Interop { part, short } => interop::interop(part, short),
        Workflow::Suites(options) => suites::suites(options),
        Workflow::Monitoring(options) => monitoring::monitoring(options),
        Workflow::Tutorial => tutorial::tutorial(),
        Workflow::Helm(options) => helm::helm(options),
        Workflow::Bench(options) => bench::bench(options),
        Workflow::Pgo { profile } => pgo::pgo(profile),
        Workflow::Fuzz { targets, seconds } => fuzz::fuzz(&targets, seconds),
        Workflow::Dist(options) => dist::dist(options),
    }
}

/// Creates a temporary directory, which is deleted when dropped.
fn tempdir() -> Result<tempfile::TempDir> {
    tempfile::tempdir().context("no temporary folder")
}

/// The seed of a run without `--seed`.
fn new_seed() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed();
    now.unwrap_or_default().as_secs()
}
