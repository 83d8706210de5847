//! `cargo xtask crash [--seed N] [--short]`: kills members under load and checks that nothing was lost.
//!
//! WAL segments and the snapshot count are small, so a run cuts segments and takes, sends and installs snapshots, which
//! is verified from the members' files and metrics. The members are also backed up, defragmented and compacted under
//! load.
//!
//! At the end, every member's history is read. All histories must be equal, and watchers must have received every
//! revision. A renewed lease must not have expired, and a lock must never have had two holders at once.

mod activity;
mod leases;
mod lock_history;
mod locks;
mod maintenance;
mod records;
mod watchers;

use std::{
    fs,
    path::Path,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};

pub use self::activity::Activity;
use crate::{
    client::block_on,
    cluster::{Cluster, Member},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    process::eventually,
    steps::rejoin,
    workspace,
};

/// The size of a run.
struct RunSize {
    /// Number of kills. Every third one targets a follower, and the others the leader.
    kills: usize,
    /// Minimum number of acknowledged operations.
    min_operations: usize,
    /// Maximum number of records.
    max_records: usize,
}

const LONG: RunSize = RunSize {
    kills: 15,
    min_operations: 50_000,
    max_records: usize::MAX,
};
const SHORT: RunSize = RunSize {
    kills: 3,
    min_operations: 15_000,
    max_records: 100,
};

/// Timeout for the kills and the load, which usually take a minute or two.
const MAX_LOAD_DURATION: Duration = Duration::from_secs(900);
/// Concurrent clients.
const WORKERS: usize = 48;
/// Delay between a client's operations. It bounds the history that must be verified.
const OPERATION_DELAY: Duration = Duration::from_millis(20);
/// How long to wait for a member to install a snapshot.
const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Flags that make segments and snapshots small and frequent.
const FLAGS: &[&str] = &[
    "--snapshot-count=2000",
    "--snapshot-catchup-entries=500",
    "--unsafe-wal-segment-bytes=1048576",
];

/// Runs the workflow.
pub fn crash(seed: u64, short: bool, server: Option<&Path>) -> Result<()> {
    let size = if short { SHORT } else { LONG };
    let server = workspace::resolve_server_binary(server)?;
    // If etcd's etcdctl is unavailable, the built-in client writes the records.
    let etcd = workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))?;
    println!("seed {seed}");
    Cluster::new(&[server.as_path(); 3], FLAGS)?
        .run(|cluster| {
            run_scenario(
                cluster,
                etcd.map(|etcd| etcd.etcdctl).as_deref(),
                &size,
                seed,
            )
        })
        .with_context(|| format!("seed {seed}"))
}

fn run_scenario(
    cluster: &mut Cluster,
    etcdctl: Option<&Path>,
    size: &RunSize,
    seed: u64,
) -> Result<()> {
    let started = Instant::now();
    let endpoints = cluster.endpoints();
    let activity = block_on(Activity::start(
        cluster,
        &endpoints,
        WORKERS,
        OPERATION_DELAY,
        seed,
    ))?;
    let deadline = started + MAX_LOAD_DURATION;
    let runtime = tokio::runtime::Handle::current();
    let (write_result, kill_result) = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let _entered = runtime.enter();
            let mut records = records::load_records();
            records.truncate(size.max_records);
            records::put_all(records, &endpoints, etcdctl, deadline)
        });
        let kill_result = kill_members(cluster, size.kills, seed);
        (writer.join(), kill_result)
    });
    // The wiped member starts with an empty log, possibly after most of the operations. It must fill a segment, too.
    let has_rotated = |member| RotationStats::read(member).has_rotated();
    let has_enough_load =
        || activity.acked_count() >= size.min_operations && cluster.members.iter().all(has_rotated);
    while kill_result.is_ok() && !has_enough_load() && Instant::now() < deadline {
        sleep(Duration::from_millis(50));
    }
    let results = block_on(activity.finish())?;
    kill_result?;
    let records = write_result
        .ok()
        .context("the writer of records panicked")??;
    let acked_count = results.report.acknowledged_at.len();
    if acked_count < size.min_operations {
        bail!("only {acked_count} operations were acknowledged within {MAX_LOAD_DURATION:?}");
    }
    println!(
        "{} records; {:.0} s so far",
        records.len(),
        started.elapsed().as_secs_f64()
    );
    check_rotation(cluster)?;
    let lock_responses = results.verify(&endpoints, &records)?;
    if size.kills == LONG.kills {
        // A short run may have few locks.
        lock_responses.check()?;
    }
    let elapsed = started.elapsed();
    println!("verified after {:.0} s in all", elapsed.as_secs_f64());
    Ok(())
}

/// Kills members repeatedly, and wipes one of them halfway through.
fn kill_members(cluster: &mut Cluster, kills: usize, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..kills {
        sleep(Duration::from_millis(rng.random_range(500..2500)));
        let leader = cluster.leader()?;
        let (victim, role) = match round % 3 {
            2 => ((leader + rng.random_range(1..3)) % 3, "follower"),
            _ => (leader, "leader"),
        };
        cluster.members[victim].kill();
        println!("killed {} ({role})", cluster.members[victim].name);
        sleep(Duration::from_millis(rng.random_range(0..2000)));
        if round == kills / 2 {
            rejoin_by_snapshot(cluster, victim)?;
        } else {
            cluster.start(victim)?;
        }
        cluster.wait_healthy()?;
    }
    Ok(())
}

/// Deletes the data of a dead member and adds it again. It must receive a snapshot from another member.
fn rejoin_by_snapshot(cluster: &mut Cluster, victim: usize) -> Result<()> {
    let snapshots_sent = |cluster: &Cluster| -> f64 {
        let members = cluster.members.iter();
        members
            .filter_map(|member| member.metric("etcd_network_snapshot_send_success"))
            .sum()
    };
    let sent_before = snapshots_sent(cluster);
    let log_offset = workspace::read(&cluster.members[victim].log_path)?.len();
    rejoin(cluster, victim, false)?;
    cluster.wait_healthy()?;
    let member = &cluster.members[victim];
    eventually(SNAPSHOT_INSTALL_TIMEOUT, || {
        let sent = snapshots_sent(cluster) - sent_before;
        let received = member
            .metric("etcd_network_snapshot_receive_success")
            .unwrap_or_default();
        let is_installed =
            workspace::read(&member.log_path)?[log_offset..].contains("applied snapshot");
        ensure!(
            sent >= 1.0 && received >= 1.0 && is_installed,
            "{} was wiped, but snapshots sent: {sent}, received: {received}, installed: {is_installed}",
            member.name
        );
        Ok(())
    })?;
    println!(
        "{} lost its data and joined again: a snapshot was sent, received and installed",
        member.name
    );
    Ok(())
}

/// The evidence of log rotation in a member's data directory.
struct RotationStats {
    segments_cut: u64,
    snapshots_retained: usize,
}

impl RotationStats {
    fn read(member: &Member) -> Self {
        let file_names = |dir: &str| {
            let entries = fs::read_dir(member.data_dir.join(dir))
                .into_iter()
                .flatten()
                .flatten();
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
        };
        Self {
            segments_cut: file_names("member/wal")
                .filter_map(|name| segment_number(&name))
                .max()
                .unwrap_or_default(),
            snapshots_retained: file_names("member/snap")
                .filter(|name| name.ends_with(".snap"))
                .count(),
        }
    }

    fn has_rotated(&self) -> bool {
        self.segments_cut > 0 && self.snapshots_retained > 0
    }
}

/// Checks in every member's data directory that segments were cut and snapshots were taken.
fn check_rotation(cluster: &Cluster) -> Result<()> {
    for member in &cluster.members {
        let stats = RotationStats::read(member);
        println!(
            "{}: {} segments were cut, {} snapshot files are kept",
            member.name, stats.segments_cut, stats.snapshots_retained
        );
        ensure!(
            stats.has_rotated(),
            "{} cut no segment or took no snapshot",
            member.name
        );
    }
    Ok(())
}

/// The sequence number in a segment's name, which is `NUMBER-INDEX.wal` in hexadecimal.
fn segment_number(name: &str) -> Option<u64> {
    let (number, _) = name.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(number, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_number_is_parsed_from_the_file_name() {
        let name = "000000000000001f-00000000000a2b3c.wal";
        assert_eq!(segment_number(name), Some(31));
        assert_eq!(segment_number("0.tmp"), None);
    }
}
