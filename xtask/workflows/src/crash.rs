//! `cargo xtask crash [--seed N] [--short]`: kills members under load and checks that nothing was lost.
//!
//! Log segments and the snapshot count are small, so a run cuts segments and takes, sends and installs snapshots. Files
//! and metrics of the members prove it. During the load, members are also backed up, defragmented and compacted.
//!
//! At the end the history of every member is read. All histories must be equal, and watchers must have seen every
//! revision. A renewed lease must not have expired. A lock must have had one holder at a time.

mod activity;
mod leases;
mod lock_history;
mod locks;
mod records;
mod upkeep;
mod watchers;

use std::{
    fs,
    path::Path,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rand::{Rng, SeedableRng, rngs::StdRng};

pub use self::activity::Activity;
use crate::{
    client::block_on,
    cluster::{Cluster, Member},
    go_etcd::{COMPARED, GoEtcd},
    process::eventually,
    steps::rejoin,
    workspace,
};

/// The size of a run.
struct Size {
    /// Number of kills; every third hits a follower, the others the leader.
    kills: usize,
    /// Smallest number of acknowledged operations.
    operations: usize,
    /// Largest number of records.
    records: usize,
}

const LONG: Size = Size {
    kills: 15,
    operations: 50_000,
    records: usize::MAX,
};
const SHORT: Size = Size {
    kills: 3,
    operations: 15_000,
    records: 100,
};

/// Deadline for kills and load. They usually take a minute or two.
const LOAD_DURATION_MAX: Duration = Duration::from_secs(900);
/// Concurrent clients.
const WORKERS: usize = 48;
/// Pause of a client between two operations. It limits the history that must be verified.
const PAUSE: Duration = Duration::from_millis(20);
/// Longest time until a member has installed a snapshot.
const INSTALLED_DEADLINE: Duration = Duration::from_secs(60);
/// Flags that make segments and snapshots small and frequent.
const FLAGS: &[&str] = &[
    "--snapshot-count=2000",
    "--snapshot-catchup-entries=500",
    "--unsafe-wal-segment-bytes=1048576",
];

/// Runs the workflow.
pub fn crash(seed: u64, short: bool, server: Option<&Path>) -> Result<()> {
    let size = if short { SHORT } else { LONG };
    let server = workspace::given_or_built_server(server)?;
    // Without Go's client, our own puts the records.
    let go = workspace::or_skip(GoEtcd::obtain(COMPARED))?;
    println!("seed {seed}");
    Cluster::new(&[server.as_path(); 3], FLAGS)?
        .run(|cluster| scenario(cluster, go.map(|go| go.etcdctl).as_deref(), &size, seed))
        .with_context(|| format!("seed {seed}"))
}

fn scenario(cluster: &mut Cluster, etcdctl: Option<&Path>, size: &Size, seed: u64) -> Result<()> {
    let begun = Instant::now();
    let endpoints = cluster.endpoints();
    let clients = block_on(Activity::start(cluster, &endpoints, (WORKERS, PAUSE), seed))?;
    let deadline = begun + LOAD_DURATION_MAX;
    let runtime = tokio::runtime::Handle::current();
    let (written, killed) = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let _entered = runtime.enter();
            let mut records = records::records();
            records.truncate(size.records);
            records::put_all(records, &endpoints, etcdctl, deadline)
        });
        let killed = kill_members(cluster, size.kills, seed);
        (writer.join(), killed)
    });
    // The wiped member starts with an empty log, possibly after most of the operations. It must fill a segment, too.
    let has_rotated = |member| Files::of(member).have_rotated();
    let is_enough =
        || clients.acknowledged() >= size.operations && cluster.members.iter().all(has_rotated);
    while killed.is_ok() && !is_enough() && Instant::now() < deadline {
        sleep(Duration::from_millis(50));
    }
    let ended = block_on(clients.finish())?;
    killed?;
    let records = written.ok().context("the writer of records panicked")??;
    let acknowledged = ended.report.acknowledged_at.len();
    if acknowledged < size.operations {
        bail!("only {acknowledged} operations were acknowledged within {LOAD_DURATION_MAX:?}");
    }
    println!(
        "{} records; {:.0} s so far",
        records.len(),
        begun.elapsed().as_secs_f64()
    );
    check_files(cluster)?;
    let locks = ended.compare(&endpoints, &records)?;
    if size.kills == LONG.kills {
        // A short run may have few locks.
        locks.check()?;
    }
    let took = begun.elapsed();
    println!("verified after {:.0} s in all", took.as_secs_f64());
    Ok(())
}

/// Kills members, and wipes one of them in between.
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
    let sent = |cluster: &Cluster| -> f64 {
        let members = cluster.members.iter();
        members
            .filter_map(|member| member.metric("etcd_network_snapshot_send_success"))
            .sum()
    };
    let sent_before = sent(cluster);
    let log_before = workspace::read(&cluster.members[victim].log)?.len();
    rejoin(cluster, victim, false)?;
    cluster.wait_healthy()?;
    let member = &cluster.members[victim];
    eventually(INSTALLED_DEADLINE, || {
        let sent = sent(cluster) - sent_before;
        let received = member
            .metric("etcd_network_snapshot_receive_success")
            .unwrap_or_default();
        let installed = workspace::read(&member.log)?[log_before..].contains("applied snapshot");
        ensure!(
            sent >= 1.0 && received >= 1.0 && installed,
            "{} was wiped, but snapshots sent: {sent}, received: {received}, installed: {installed}",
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

/// What a member's data directory shows of its log rotation.
struct Files {
    segments_cut: u64,
    snapshots_kept: usize,
}

impl Files {
    fn of(member: &Member) -> Self {
        let names = |folder: &str| {
            let entries = fs::read_dir(member.data_dir.join(folder))
                .into_iter()
                .flatten()
                .flatten();
            entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
        };
        Self {
            segments_cut: names("member/wal")
                .filter_map(|name| segment_number(&name))
                .max()
                .unwrap_or_default(),
            snapshots_kept: names("member/snap")
                .filter(|name| name.ends_with(".snap"))
                .count(),
        }
    }

    fn have_rotated(&self) -> bool {
        self.segments_cut > 0 && self.snapshots_kept > 0
    }
}

/// Checks on the disk of every member that segments were cut and snapshots taken.
fn check_files(cluster: &Cluster) -> Result<()> {
    for member in &cluster.members {
        let files = Files::of(member);
        println!(
            "{}: {} segments were cut, {} snapshot files are kept",
            member.name, files.segments_cut, files.snapshots_kept
        );
        ensure!(
            files.have_rotated(),
            "{} cut no segment or took no snapshot",
            member.name
        );
    }
    Ok(())
}

/// The number in the name of a segment, `NUMBER-INDEX.wal` in hexadecimal digits.
fn segment_number(name: &str) -> Option<u64> {
    let (number, _) = name.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(number, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_says_how_many_were_cut_before_it() {
        let name = "000000000000001f-00000000000a2b3c.wal";
        assert_eq!(segment_number(name), Some(31));
        assert_eq!(segment_number("0.tmp"), None);
    }
}
