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
mod repair;
mod sockets;
mod swap;
pub mod transport;
mod upgrade;
mod users;
mod watch;

use std::path::Path;

use crate::{
    arguments::Arguments,
    cluster::Cluster,
    go_etcd::{COMPARED, DEBIAN, GoEtcd},
    workspace::{self, Outcome},
};

/// Flags of every member of a mixed cluster.
const FLAGS: &[&str] = &["--snapshot-count", "500"];
/// Position of the Go member in a mixed cluster.
const GO: usize = 2;

/// A test that runs our server together with a release of Go's.
struct Scenario {
    /// Scenarios of one part can be run alone.
    part: &'static str,
    name: &'static str,
    releases: &'static [&'static str],
    run: fn(&Path, &GoEtcd) -> Outcome,
}

const fn scenario(
    part: &'static str,
    name: &'static str,
    releases: &'static [&'static str],
    run: fn(&Path, &GoEtcd) -> Outcome,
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
        "members",
        "a mixed cluster",
        &[COMPARED, "3.5.4"],
        members::mixed,
    ),
    scenario("members", "exchanged logs", MIXED, members::exchanged_logs),
    scenario(
        "earlier",
        "a mixed cluster with a member of our last release",
        &[COMPARED],
        earlier::earlier,
    ),
    scenario(
        "pairs",
        "a leader leaves one other member",
        MIXED,
        pairs::pairs,
    ),
    scenario(
        "transport",
        "our transport and Go's rafthttp",
        &[COMPARED],
        transport::exchanges,
    ),
    scenario(
        "transport",
        "our transport as a member",
        &[DEBIAN, "3.5.4", "3.5.35", COMPARED, "3.7.3"],
        transport::members_of_two,
    ),
    scenario(
        "tls",
        "a mixed cluster over TLS",
        &[COMPARED],
        members::secured,
    ),
    scenario(
        "sockets",
        "a mixed cluster on Unix sockets",
        &[COMPARED],
        sockets::sockets,
    ),
    scenario(
        "discovery",
        "a mixed cluster from a discovery service",
        &[COMPARED],
        discovery::discovery,
    ),
    scenario("dns", "a mixed cluster from DNS", &[COMPARED], dns::dns),
    scenario(
        "database",
        "one database file, in turn",
        &[COMPARED],
        database::alternate,
    ),
    scenario(
        "swap",
        "one data directory, in turn",
        &[DEBIAN, "3.5.35", COMPARED, "3.7.3"],
        directory::alternate,
    ),
    scenario(
        "swap",
        "members replaced one by one",
        &["3.5.35", COMPARED],
        swap::replace_members,
    ),
    scenario(
        "swap",
        "snapshots that one server receives and the other installs",
        &["3.5.35", COMPARED],
        installation::interrupted,
    ),
    scenario(
        "upgrade",
        "an upgrade",
        &[DEBIAN, "3.5.4", "3.5.35"],
        upgrade::upgrade,
    ),
    scenario(
        "downgrade",
        "a downgrade",
        &[COMPARED],
        downgrade::downgrade,
    ),
    scenario("watch", "the same watches", &[COMPARED], watch::compare),
    scenario("watch", "watches in a mixed cluster", MIXED, watch::mixed),
    scenario("lease", "leases in a mixed cluster", MIXED, lease::lease),
    scenario("auth", "users in a mixed cluster", MIXED, users::users),
    scenario("backup", "backups", &[COMPARED], backup::backup),
    scenario(
        "backup",
        "a continuous backup through an upgrade",
        &["3.5.35"],
        continuous::continuous,
    ),
    scenario("repair", "damaged directories", MIXED, repair::repair),
    scenario("repair", "lost writes", MIXED, repair::lost_writes),
    scenario(
        "corruption",
        "a member with other data",
        &[COMPARED],
        corruption::corruption,
    ),
];

/// Runs every scenario, or those of one part. The short form uses only one release.
pub fn interop(mut args: Arguments) -> Outcome {
    let (short, part) = (args.flag("--short"), args.word());
    args.end()?;
    let mut parts: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.part).collect();
    parts.dedup();
    if part
        .as_ref()
        .is_some_and(|part| !parts.contains(&part.as_str()))
    {
        return Err(format!("takes one of {parts:?} or nothing"));
    }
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
                run(&server, &go)
                    .map_err(|error| format!("{name}: etcd {}: {error}", go.version))?;
            }
        }
    }
    Ok(())
}

/// Two members of ours and one of Go.
fn mixed_cluster(server: &Path, go: &GoEtcd, flags: &[&str]) -> Outcome<Cluster> {
    Cluster::new(&[server, server, &go.etcd], flags)
}
