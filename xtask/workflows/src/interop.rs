//! `cargo xtask interop [PART] [--short]`: tests that node-bin's members, transport and data directories interoperate
//! with etcd's.

mod backup;
mod continuous_backup;
pub mod corruption;
mod database;
mod directory;
mod discovery;
mod dns;
mod downgrade;
mod leader_removal;
mod lease;
mod members;
mod previous_release;
mod proxies;
mod repair;
mod snapshot_install;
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
    go_etcd::{DEBIAN, GoEtcd, REFERENCE_RELEASE},
    workspace,
};

/// Flags of every member of a mixed cluster.
const FLAGS: &[&str] = &["--snapshot-count", "500"];
/// Index of the etcd member in a mixed cluster.
const ETCD_INDEX: usize = 2;

/// A test that runs node-bin together with an etcd release.
struct Scenario {
    /// The group that the scenario belongs to. Each part can be run on its own.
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

/// The etcd releases that most mixed-cluster scenarios use.
const MIXED_RELEASES: &[&str] = &["3.5.35", REFERENCE_RELEASE, "3.7.3"];

const SCENARIOS: &[Scenario] = &[
    scenario(
        Part::Members,
        "a mixed cluster",
        &[REFERENCE_RELEASE, "3.5.4"],
        members::mixed,
    ),
    scenario(
        Part::Members,
        "exchanged logs",
        MIXED_RELEASES,
        members::exchange_wals,
    ),
    scenario(
        Part::Earlier,
        "a mixed cluster with a member of our last release",
        &[REFERENCE_RELEASE],
        previous_release::previous_release,
    ),
    scenario(
        Part::Pairs,
        "a leader leaves one other member",
        MIXED_RELEASES,
        leader_removal::leader_removal,
    ),
    scenario(
        Part::Transport,
        "our transport and Go's rafthttp",
        &[REFERENCE_RELEASE],
        transport::exchange_messages,
    ),
    scenario(
        Part::Transport,
        "our transport as a member",
        &[DEBIAN, "3.5.4", "3.5.35", REFERENCE_RELEASE, "3.7.3"],
        transport::two_member_clusters,
    ),
    scenario(
        Part::Tls,
        "a mixed cluster over TLS",
        &[REFERENCE_RELEASE],
        members::mixed_with_tls,
    ),
    scenario(
        Part::Proxies,
        "a mixed cluster behind proxies",
        &[REFERENCE_RELEASE],
        proxies::proxies,
    ),
    scenario(
        Part::Sockets,
        "a mixed cluster on Unix sockets",
        &[REFERENCE_RELEASE],
        sockets::sockets,
    ),
    scenario(
        Part::Discovery,
        "a mixed cluster from a discovery service",
        &[REFERENCE_RELEASE],
        discovery::discovery,
    ),
    scenario(Part::Dns, "name resolution", &[REFERENCE_RELEASE], dns::dns),
    scenario(
        Part::Database,
        "one database file, in turn",
        &[REFERENCE_RELEASE],
        database::alternate_engines,
    ),
    scenario(
        Part::Database,
        "sizes of files, ours divided by bbolt's",
        &[REFERENCE_RELEASE],
        database::sizes::compare,
    ),
    scenario(
        Part::Swap,
        "one data directory, in turn",
        &[DEBIAN, "3.5.35", REFERENCE_RELEASE, "3.7.3"],
        directory::alternate_servers,
    ),
    scenario(
        Part::Swap,
        "members replaced one by one",
        &["3.5.35", REFERENCE_RELEASE],
        |server, etcd| swap::replace_members(&etcd.etcd, server, etcd),
    ),
    scenario(
        Part::Swap,
        "snapshots that one server receives and the other installs",
        &["3.5.35", REFERENCE_RELEASE],
        snapshot_install::interrupted_install,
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
        &[REFERENCE_RELEASE],
        downgrade::downgrade,
    ),
    scenario(
        Part::Watch,
        "the same watches",
        &[REFERENCE_RELEASE],
        watch::compare,
    ),
    scenario(
        Part::Watch,
        "watches in a mixed cluster",
        MIXED_RELEASES,
        watch::mixed,
    ),
    scenario(
        Part::Lease,
        "leases in a mixed cluster",
        MIXED_RELEASES,
        lease::lease,
    ),
    scenario(
        Part::Auth,
        "users in a mixed cluster",
        MIXED_RELEASES,
        users::users,
    ),
    scenario(
        Part::Backup,
        "backups",
        &[REFERENCE_RELEASE],
        backup::backup,
    ),
    scenario(
        Part::Backup,
        "a continuous backup through an upgrade",
        &["3.5.35"],
        continuous_backup::continuous_backup,
    ),
    scenario(
        Part::Repair,
        "damaged directories",
        MIXED_RELEASES,
        repair::repair,
    ),
    scenario(
        Part::Repair,
        "lost writes",
        MIXED_RELEASES,
        repair::lost_writes,
    ),
    scenario(
        Part::Corruption,
        "a member with other data",
        &[REFERENCE_RELEASE],
        corruption::corruption,
    ),
];

/// Runs every scenario, or those of one part. The short form uses only one release.
pub fn interop(part: Option<Part>, short: bool) -> Result<()> {
    let server = workspace::build_server()?;
    for Scenario {
        part: scenario_part,
        name,
        releases,
        run,
    } in SCENARIOS
    {
        if part.as_ref().is_some_and(|part| part != scenario_part) {
            continue;
        }
        for release in releases
            .iter()
            .filter(|release| !short || **release == REFERENCE_RELEASE)
        {
            if let Some(etcd) = workspace::or_skip(GoEtcd::obtain(release))? {
                println!("== {name}: etcd {}", etcd.version);
                run(&server, &etcd).with_context(|| format!("{name}: etcd {}", etcd.version))?;
            }
        }
    }
    Ok(())
}

/// Creates a cluster of two node-bin members and one etcd member.
fn mixed_cluster(server: &Path, etcd: &GoEtcd, flags: &[&str]) -> Result<Cluster> {
    Cluster::new(&[server, server, &etcd.etcd], flags)
}
