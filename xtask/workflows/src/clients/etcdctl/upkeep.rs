//! Snapshots, defragmentation, downgrades and performance checks.

use std::{thread, time::Duration};

use anyhow::{Result, bail};

use crate::{cluster::Cluster, etcdctl::Etcdctl};

/// Time after which a performance check is interrupted. It would take a minute.
const PERF_DURATION: Duration = Duration::from_secs(3);

/// Saves a snapshot of one member, and defragments every member.
pub fn database(ctl: &mut Etcdctl, cluster: &Cluster) -> Result<()> {
    let file = cluster.members[0].data_dir.with_extension("db");
    let endpoints = ctl.endpoints.clone();
    ctl.endpoints.truncate(1);
    let saved = ctl.call(&format!("snapshot save {}", file.display()), "");
    ctl.endpoints = endpoints;
    if !saved?.contains("napshot saved at") {
        bail!("`snapshot save` does not report success");
    }
    // The output has durations, so it is not compared with that of Go's cluster.
    ctl.call("defrag", "").map(drop)
}

/// Checks the answers to requests that change nothing. `cargo xtask interop downgrade` does a downgrade.
pub fn downgrade(ctl: &mut Etcdctl) -> Result<()> {
    if !ctl.knows("downgrade enable")? {
        return Ok(());
    }
    ctl.run("downgrade validate 3.5")?;
    ctl.refused("downgrade validate 9.9", "invalid downgrade target version")?;
    ctl.refused(
        "downgrade enable x",
        "wrong downgrade target version format",
    )?;
    ctl.run("downgrade cancel").map(drop)
}

/// The checks of performance and memory end without an error. Their results do not matter here.
pub fn checks(ctl: &mut Etcdctl) -> Result<()> {
    let mut perf = ctl.start("check perf")?;
    thread::sleep(PERF_DURATION);
    perf.interrupt()?;
    let printed = perf.rest()?;
    // An interrupted 3.4 prints only its progress.
    let has_worked = printed.contains("Throughput") || printed.contains("1 / 60");
    if !has_worked || printed.contains("ERROR") {
        bail!("`check perf` prints {printed:?}");
    }
    let printed = ctl.call("check datascale", "")?;
    if !printed.contains("PASS: Approximate system memory used") {
        bail!("`check datascale` prints {printed:?}");
    }
    Ok(())
}
