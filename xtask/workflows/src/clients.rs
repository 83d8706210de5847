//! `cargo xtask clients [--short | faults [TEXT] [--sample SEED]]`: runs unmodified clients of etcd against three members.
//!
//! A client that cannot be installed is skipped with a note. In CI this is an error.
//!
//! | client | also with `--short` |
//! |---|---|
//! | our `etcdctl`, with its output compared to that of Go's | yes |
//! | Go's `clientv3` and the packages above it | yes |
//! | `curl` | yes |
//! | Go's `etcdctl` 3.4 to 3.7 | |
//! | Python's `etcd3` and `etcd3gw`, npm's `etcd3`, the crate `etcd-client` | |
//! | Go's `etcdctl` and ours while the first member hangs, is a learner, is cut off, restarts, or stands behind nginx; `clients faults` has all layouts | |

mod etcdctl;
mod faults;
mod files;
mod formats;
mod gateway;
mod scripts;

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result};
use signal_hook::consts::SIGINT;
use xtask::cli;

use crate::{
    cluster::Cluster,
    go_etcd::{self, COMPARED, DEBIAN, GoEtcd},
    workspace,
};

/// Number of members.
const MEMBERS: usize = 3;
/// Flag that makes password hashes cheap.
const FLAGS: &[&str] = &["--bcrypt-cost=4"];
/// The releases of etcdctl that only the long form runs.
const RELEASES: [&str; 3] = [DEBIAN, "3.5.35", "3.7.3"];

/// Runs every client, or only the quick ones. The long form goes on without clients that cannot be installed.
pub fn clients(
    cli::Clients {
        part,
        short,
        sample,
    }: cli::Clients,
) -> Result<()> {
    // A shell starts a background job with SIGINT ignored. Clients would inherit that, but they inherit no handler.
    signal_hook::flag::register_conditional_default(SIGINT, Arc::new(true.into()))
        .context("cannot handle SIGINT")?;
    let server = workspace::build_server()?;
    if let Some(cli::ClientsPart::Faults(filter)) = part {
        return faults::faults(
            &server,
            &ours(&server, "etcdctl")?,
            &GoEtcd::obtain(COMPARED)?,
            &filter.text,
            sample,
        );
    }
    let go = workspace::or_skip(GoEtcd::obtain(COMPARED))?;
    if let Some(go) = &go {
        let ours = GoEtcd {
            etcdctl: ours(&server, "etcdctl")?,
            version: "of ours".into(),
            ..go.clone()
        };
        formats::formats(&server, &ours.etcdctl, go)?;
        files::files(&server, &self::ours(&server, "etcdutl")?, go)?;
        etcdctl::etcdctl(go, &server, go)?;
        if !short {
            etcdctl::etcdctl(&ours, &server, go)?;
            faults::faults(&server, &ours.etcdctl, go, "plain ours", None)?;
        }
    }
    on_three(&server, |endpoints| {
        for program in go_etcd::CLIENTS {
            if let Some(built) = workspace::or_skip(go_etcd::build_peer(program))? {
                run(Command::new(built), endpoints)?;
            }
        }
        gateway::curl(endpoints)
    })?;
    if short {
        return Ok(());
    }
    for release in RELEASES {
        match (GoEtcd::obtain(release), &go) {
            (Ok(client), Some(go)) => etcdctl::etcdctl(&client, &server, go)?,
            (Err(why), _) => workspace::skip(format!("{why:#}"))?,
            _ => {}
        }
    }
    on_three(&server, |endpoints| {
        for program in [scripts::python(), scripts::npm(), scripts::rust()] {
            match program {
                Ok(program) => run(program, endpoints)?,
                Err(why) => workspace::skip(format!("{why:#}"))?,
            }
        }
        Ok(())
    })
}

/// Our server under the name of a tool.
fn ours(server: &Path, tool: &str) -> Result<PathBuf> {
    let link = workspace::folder("clients/ours")?.join(tool);
    // There is none before the first run.
    let _ = fs::remove_file(&link);
    let linked = symlink(server, &link);
    linked.with_context(|| format!("cannot link {}", link.display()))?;
    Ok(link)
}

/// Starts three members and calls `run` with their URLs.
fn on_three(server: &Path, run: impl FnOnce(&[String]) -> Result<()>) -> Result<()> {
    Cluster::new(&[server; MEMBERS], FLAGS)?.run(|cluster| run(&cluster.endpoints()))
}

/// Runs a program that uses a client library.
fn run(mut program: Command, endpoints: &[String]) -> Result<()> {
    workspace::run(program.arg(endpoints.join(",")))
}
