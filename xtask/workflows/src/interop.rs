//! `cargo xtask interop [PART] [--short]`: runs our members, transport and data directories together with those of Go's
//! etcd.

mod backup;
mod continuous;
pub mod corruption;
mod database;
mod directory;
mod discovery;
mod dns;
mod downgrade;
mod earlier;
mod installation;
mod lease;
mod members;
mod pairs;
mod proxies;
mod repair;
mod sockets;
mod swap;
pub mod transport;
mod upgrade;
mod users;
mod watch;

use std::path::Path;

use anyhow::{Context, Result};
use xtask::cli::InteropPart as Part;

use crate::{
    cluster::Cluster,
    go_etcd::{COMPARED, DEBIAN, GoEtcd},
    workspace,
};

/// Flags of every member of a mixed cluster.
const FLAGS: &[&str] = &["--snapshot-count", "500"];
/// Position of the Go member in a mixed cluster.
const GO: usize = 2;

/// A test that runs our server together with a release of Go's.
struct Scenario {
    /// Scenarios of one part can be run alone.
    part: Part,
    name: &'static str,
    releases: &'static [&'static str],
    run: fn(&Path, &GoEtcd) -> Result<()>,
}

const fn scenario(
    part: Part,
    name: &'static str,
    releases: &'static [&'static str],
    run: fn(&Path, &GoEtcd) -> Result<()>,
) -> Scenario {
    Scenario {
        part,
        name,
        releases,
        run,
    }
}

/// The releases in most mixed clusters.
const MIXED: &[&str] = &["3.5.35", COMPARED, "3.7.3"];

const SCENARIOS: &[Scenario] = &[
    scenario(
        Part::Members,
        "a mixed cluster",
        &[COMPARED, "3.5.4"],
        members::mixed,
    ),
    scenario(
        Part::Members,
        "exchanged logs",
        MIXED,
        members::exchanged_logs,
    ),
    scenario(
        Part::Earlier,
        "a mixed cluster with a member of our last release",
        &[COMPARED],
        earlier::earlier,
    ),
    scenario(
        Part::Pairs,
        "a leader leaves one other member",
        MIXED,
        pairs::pairs,
    ),
    scenario(
        Part::Transport,
        "our transport and Go's rafthttp",
        &[COMPARED],
        transport::exchanges,
    ),
    scenario(
        Part::Transport,
        "our transport as a member",
        &[DEBIAN, "3.5.4", "3.5.35", COMPARED, "3.7.3"],
        transport::members_of_two,
    ),
    scenario(
        Part::Tls,
        "a mixed cluster over TLS",
        &[COMPARED],
        members::secured,
    ),
    scenario(
        Part::Proxies,
        "a mixed cluster behind proxies",
        &[COMPARED],
        proxies::proxies,
    ),
    scenario(
        Part::Sockets,
        "a mixed cluster on Unix sockets",
        &[COMPARED],
        sockets::sockets,
    ),
    scenario(
        Part::Discovery,
        "a mixed cluster from a discovery service",
        &[COMPARED],
        discovery::discovery,
    ),
    scenario(Part::Dns, "name resolution", &[COMPARED], dns::dns),
    scenario(
        Part::Database,
        "one database file, in turn",
        &[COMPARED],
        database::alternate,
    ),
    scenario(
        Part::Database,
        "sizes of files, ours divided by bbolt's",
        &[COMPARED],
        database::sizes::compare,
    ),
    scenario(
        Part::Swap,
        "one data directory, in turn",
        &[DEBIAN, "3.5.35", COMPARED, "3.7.3"],
        directory::alternate,
    ),
    scenario(
        Part::Swap,
        "members replaced one by one",
        &["3.5.35", COMPARED],
        swap::replace_members,
    ),
    scenario(
        Part::Swap,
        "snapshots that one server receives and the other installs",
        &["3.5.35", COMPARED],
        installation::interrupted,
    ),
    scenario(
        Part::Upgrade,
        "an upgrade",
        &[DEBIAN, "3.5.4", "3.5.35"],
        upgrade::upgrade,
    ),
    scenario(
        Part::Downgrade,
        "a downgrade",
        &[COMPARED],
        downgrade::downgrade,
    ),
    scenario(Part::Watch, "the same watches", &[COMPARED], watch::compare),
    scenario(
        Part::Watch,
        "watches in a mixed cluster",
        MIXED,
        watch::mixed,
    ),
    scenario(
        Part::Lease,
        "leases in a mixed cluster",
        MIXED,
        lease::lease,
    ),
    scenario(Part::Auth, "users in a mixed cluster", MIXED, users::users),
    scenario(Part::Backup, "backups", &[COMPARED], backup::backup),
    scenario(
        Part::Backup,
        "a continuous backup through an upgrade",
        &["3.5.35"],
        continuous::continuous,
    ),
    scenario(Part::Repair, "damaged directories", MIXED, repair::repair),
    scenario(Part::Repair, "lost writes", MIXED, repair::lost_writes),
    scenario(
        Part::Corruption,
        "a member with other data",
        &[COMPARED],
        corruption::corruption,
    ),
];

/// Runs every scenario, or those of one part. The short form uses only one release.
pub fn interop(part: Option<Part>, short: bool) -> Result<()> {
    let server = workspace::build_server()?;
    for Scenario {
        part: its_part,
        name,
        releases,
        run,
    } in SCENARIOS
    {
        if part.as_ref().is_some_and(|part| part != its_part) {
            continue;
        }
        for release in releases
            .iter()
            .filter(|release| !short || **release == COMPARED)
        {
            if let Some(go) = workspace::or_skip(GoEtcd::obtain(release))? {
                println!("== {name}: etcd {}", go.version);
                run(&server, &go).with_context(|| format!("{name}: etcd {}", go.version))?;
            }
        }
    }
    Ok(())
}

/// Two members of ours and one of Go.
fn mixed_cluster(server: &Path, go: &GoEtcd, flags: &[&str]) -> Result<Cluster> {
    Cluster::new(&[server, server, &go.etcd], flags)
}
