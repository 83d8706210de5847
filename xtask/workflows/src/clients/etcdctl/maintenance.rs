//! Snapshots, defragmentation, downgrades and performance checks.

use std::{thread, time::Duration};

use anyhow::{Result, bail};

use crate::{cluster::Cluster, etcdctl::Etcdctl};

/// The performance check is interrupted after this time, because it would take a minute.
const PERF_DURATION: Duration = Duration::from_secs(3);

/// Saves a snapshot of one member, and defragments every member.
pub fn check_snapshot_and_defrag(ctl: &mut Etcdctl, cluster: &Cluster) -> Result<()> {
    let file = cluster.members[0].data_dir.with_extension("db");
    let endpoints = ctl.endpoints.clone();
    ctl.endpoints.truncate(1);
    let save_output = ctl.execute(&format!("snapshot save {}", file.display()), "");
    ctl.endpoints = endpoints;
    if !save_output?.contains("napshot saved at") {
        bail!("`snapshot save` does not report success");
    }
    // The output contains durations, so it is not compared with that of the etcd cluster.
    ctl.execute("defrag", "").map(drop)
}

/// Checks the responses to downgrade requests that change nothing. `cargo xtask interop downgrade` tests a real
/// downgrade.
pub fn check_downgrade(ctl: &mut Etcdctl) -> Result<()> {
    if !ctl.has_command("downgrade enable")? {
        return Ok(());
    }
    ctl.run("downgrade validate 3.5")?;
    ctl.expect_error("downgrade validate 9.9", "invalid downgrade target version")?;
    ctl.expect_error(
        "downgrade enable x",
        "wrong downgrade target version format",
    )?;
    ctl.run("downgrade cancel").map(drop)
}

/// Checks that `check perf` and `check datascale` run without an error. Their measurements do not matter here.
pub fn run_perf_checks(ctl: &mut Etcdctl) -> Result<()> {
    let mut perf = ctl.start("check perf")?;
    thread::sleep(PERF_DURATION);
    perf.interrupt()?;
    let output = perf.read_to_end()?;
    // When interrupted, etcdctl 3.4 prints only its progress.
    let has_run = output.contains("Throughput") || output.contains("1 / 60");
    if !has_run || output.contains("ERROR") {
        bail!("`check perf` prints {output:?}");
    }
    let output = ctl.execute("check datascale", "")?;
    if !output.contains("PASS: Approximate system memory used") {
        bail!("`check datascale` prints {output:?}");
    }
    Ok(())
}
