//! `cargo xtask soak [PART] [--minutes N] [--seed N] [--server PROGRAM]`: runs clusters without any operator
//! intervention.
//!
//! The long run has a small quota and steady clients, and one member is repeatedly wiped, corrupted or killed. The
//! workflow only restarts that member, as systemd would. It runs twice: with three node-bin members, and with one of
//! them replaced by etcd.
//!
//! | command | what it checks |
//! |---|---|
//! | `soak healing` | a stale copy or a modified value must make the member exit or raise the alarm; the member heals once its data directory is emptied |
//! | `soak space` | with a quota of 256 MiB: a history of 20 times that size, live data that fills the quota, and files that shrink during puts; also alongside two etcd members, and with kills; uses no `--unsafe-*` flag |
//! | `soak kubernetes` | `etcdctl undelete` restores a deleted, a stuck and a compacted namespace while real controllers run, and `du` finds a runaway custom resource, also in an etcd snapshot (`--short` runs only these); a real API server fills the quota of etcd members, and node-bin members free the space; a cluster grows from one member as it does with kubeadm, and each member is wiped in turn |
//!
//! `soak` and `soak healing` fail if an acknowledged put, an event or a renewed lease is lost, if a put is rejected for
//! 30 s, or if a member has not recovered within 30 s. The long run also fails if a fault-free member
//! [keeps using more resources](growth). The first sixth is not measured.

mod du;
mod fault;
mod growth;
mod healing;
mod kubernetes;
mod load;
mod space;
mod undelete;

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use xtask::cli::{self, SoakPart};

use self::{fault::Fault, growth::Usage, load::Load};
use crate::{
    cluster::{Cluster, Member},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    workspace,
};

/// Flags of all members.
const FLAGS: &[&str] = &["--quota-backend-bytes=33554432", "--snapshot-count=500"];
/// Flags of the node-bin members. The load takes over a minute to fill the quota.
const NODE_BIN_FLAGS: &[&str] = &[
    "--auto-compaction-at-quota=15s",
    "--unsafe-wal-segment-bytes=4194304",
];
/// Flags that let a member self-heal every time it is corrupted.
const SELF_HEAL_FLAGS: &[&str] = &["--self-heal", "--unsafe-self-heal-interval=0"];
const FAULTS: [Fault; 5] = [
    Fault::Kill,
    Fault::Wipe,
    Fault::ZeroPage,
    Fault::CutLog,
    Fault::DeleteDatabase,
];
/// Number of rounds in a run, each with one fault. The first two are not measured: the first five minutes of a
/// 30-minute run.
const ROUNDS: u32 = 12;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Index of the member that never gets a fault, because a restart would hide a leak.
const MEASURED_INDEX: usize = 1;

/// Runs the workflow.
pub fn soak(options: cli::Soak) -> Result<()> {
    let part = options.part;
    let seed = options.seed.unwrap_or_else(crate::new_seed);
    let server = workspace::resolve_server_binary(options.server)?;
    match part {
        None | Some(SoakPart::Ours | SoakPart::Mixed) => {}
        Some(SoakPart::Space { short }) => {
            return space::space(&server, if short { 3 } else { 20 });
        }
        Some(SoakPart::Healing { short }) => {
            return healing::run_with_each_release(&server, short.then_some(seed));
        }
        Some(SoakPart::Kubernetes { short }) => return kubernetes::kubernetes(&server, short),
    }
    let duration = Duration::from_secs(60) * options.minutes;
    let etcd = match part {
        Some(SoakPart::Ours) => None,
        _ => workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))?,
    };
    let node_bin = (part != Some(SoakPart::Mixed)).then_some(&server);
    let third_binaries = [
        node_bin,
        etcd.as_ref().map(|etcd_release| &etcd_release.etcd),
    ];
    for third_binary in third_binaries.into_iter().flatten() {
        println!("== seed {seed}, beside {}", third_binary.display());
        let mut cluster = Cluster::new(&[&server, &server, third_binary], FLAGS)?;
        let node_bin_count = if *third_binary == server { 3 } else { 2 };
        for member in &mut cluster.members[..node_bin_count] {
            add_flags(member, &[NODE_BIN_FLAGS, SELF_HEAL_FLAGS].concat());
        }
        cluster.run(|cluster| run(cluster, node_bin_count, duration, seed))?;
    }
    Ok(())
}

fn add_flags(member: &mut Member, flags: &[&str]) {
    member
        .extra_flags
        .extend(flags.iter().map(ToString::to_string));
}

fn run(cluster: &mut Cluster, node_bin_count: usize, duration: Duration, seed: u64) -> Result<()> {
    let mut load = Load::start(&cluster.endpoints())?;
    let started = Instant::now();
    let victims: Vec<usize> = (0..node_bin_count)
        .filter(|index| *index != MEASURED_INDEX)
        .collect();
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut samples = Vec::new();
    for round in 1..=ROUNDS {
        while started.elapsed() < duration * round / ROUNDS {
            sleep(SAMPLE_INTERVAL);
            load.check()?;
            if round > 2 {
                samples.push(Usage::of(&cluster.members[MEASURED_INDEX])?);
            }
        }
        let usage = Usage::of(&cluster.members[MEASURED_INDEX])?;
        println!("round {round} of {ROUNDS}: n{MEASURED_INDEX} uses {usage}");
        let (Some(index), Some(fault)) = (victims.choose(rng), FAULTS.choose(rng)) else {
            continue;
        };
        fault.inject(cluster, *index)?;
    }
    load.finish()?;
    growth::check(&samples)
}
