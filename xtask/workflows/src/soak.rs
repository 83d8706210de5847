//! `cargo xtask soak [PART] [--minutes N] [--seed N]`: clusters that get no command from anybody.
//!
//! The long run has a small quota and steady clients, and one member is wiped, damaged or killed again and again. The
//! workflow only starts that member again, as systemd would. It runs twice: with three of ours, and with one of Go.
//!
//! | verb | what |
//! |---|---|
//! | `soak healing` | an old copy or a changed value must end the member or raise the alarm; it heals once its directory is emptied |
//! | `soak space` | a quota of 256 MiB: history of 20 times that size, live data that fills it, and files that shrink beside puts; also beside two of Go, with kills; no `--unsafe-*` flag |
//! | `soak kubernetes` | `etcdctl undelete` restores a deleted, a stuck and a compacted namespace under real controllers and `du` finds a runaway custom resource, also in a snapshot of etcd (`--short` runs only these); a real API server fills the quota of Go's members, and ours free it; a cluster grows from one member as kubeadm's does, and each member is wiped in turn |
//!
//! `soak` and `soak healing` fail if an acknowledged put, an event or a renewed lease is lost, if a put is refused for
//! 30 s, or if a member is not back within 30 s. The long run also fails if memory, open files or disk of an undamaged
//! member peak 1.5 times as high in its second half as in its first. The first sixth does not count.

mod damage;
mod du;
mod healing;
mod kubernetes;
mod load;
mod space;
mod undelete;

use std::{
    fs,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use xtask::cli::{self, SoakPart};

use self::{damage::Damage, load::Load};
use crate::{
    bench::usage::resident_bytes,
    cluster::{Cluster, Member},
    go_etcd::{COMPARED, GoEtcd},
    workspace,
};

/// Flags of all members.
const FLAGS: &[&str] = &["--quota-backend-bytes=33554432", "--snapshot-count=500"];
/// Flags of ours. The load takes over a minute to fill the quota.
const OURS: &[&str] = &[
    "--auto-compaction-at-quota=15s",
    "--unsafe-wal-segment-bytes=4194304",
];
/// Flags of a member that heals as often as it is damaged.
const HEALING: &[&str] = &["--self-heal", "--unsafe-self-heal-interval=0"];
const DAMAGES: [Damage; 5] = [
    Damage::Kill,
    Damage::Wipe,
    Damage::ZeroPage,
    Damage::CutLog,
    Damage::DeleteDatabase,
];
/// A run has this many parts, each with one damage. The first two are not measured: of 30 minutes, the first five.
const PARTS: u32 = 12;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The second half of the measured time may need this many times as much as the first.
const GROWTH_MAX: f64 = 1.5;
/// This member is never damaged, because a restart would hide a leak.
const STEADY: usize = 1;

/// Runs the workflow.
pub fn soak(options: cli::Soak) -> Result<()> {
    let part = options.part;
    let seed = options.seed.unwrap_or_else(crate::new_seed);
    let server = workspace::build_server()?;
    match part {
        None | Some(SoakPart::Ours | SoakPart::Mixed) => {}
        Some(SoakPart::Space { short }) => {
            return space::space(&server, if short { 3 } else { 20 });
        }
        Some(SoakPart::Healing { short }) => {
            return healing::beside_each_release(&server, short.then_some(seed));
        }
        Some(SoakPart::Kubernetes { short }) => return kubernetes::kubernetes(&server, short),
    }
    let time = Duration::from_secs(60) * options.minutes;
    let go = match part {
        Some(SoakPart::Ours) => None,
        _ => workspace::or_skip(GoEtcd::obtain(COMPARED))?,
    };
    let ours = Some(&server).filter(|_| part != Some(SoakPart::Mixed));
    let thirds = [ours, go.as_ref().map(|go| &go.etcd)];
    for third in thirds.into_iter().flatten() {
        println!("== seed {seed}, beside {}", third.display());
        let mut cluster = Cluster::new(&[&server, &server, third], FLAGS)?;
        let ours = if *third == server { 3 } else { 2 };
        for member in &mut cluster.members[..ours] {
            add_flags(member, &[OURS, HEALING].concat());
        }
        cluster.run(|cluster| run(cluster, ours, time, seed))?;
    }
    Ok(())
}

fn add_flags(member: &mut Member, flags: &[&str]) {
    member.extra.extend(flags.iter().map(ToString::to_string));
}

fn run(cluster: &mut Cluster, ours: usize, time: Duration, seed: u64) -> Result<()> {
    let mut load = Load::start(&cluster.endpoints())?;
    let begun = Instant::now();
    let victims: Vec<usize> = (0..ours).filter(|at| *at != STEADY).collect();
    let random = &mut StdRng::seed_from_u64(seed);
    let mut samples = Vec::new();
    for part in 1..=PARTS {
        while begun.elapsed() < time * part / PARTS {
            sleep(SAMPLE_INTERVAL);
            load.check()?;
            if part > 2 {
                samples.push(usage(&cluster.members[STEADY])?);
            }
        }
        let (Some(at), Some(damage)) = (victims.choose(random), DAMAGES.choose(random)) else {
            continue;
        };
        damage.inflict(cluster, *at)?;
    }
    load.finish()?;
    let (first, second) = samples.split_at(samples.len() / 2);
    for (place, name) in ["bytes of memory", "open files", "bytes on the disk"]
        .iter()
        .enumerate()
    {
        let peak = |samples: &[[f64; 3]]| samples.iter().map(|all| all[place]).fold(0.0, f64::max);
        let first = peak(first);
        let second = peak(second);
        println!("most {name}: {first} in the first half, {second} in the second");
        if second > GROWTH_MAX * first {
            bail!("the {name} of a member keep growing");
        }
    }
    Ok(())
}

/// Memory, open files and disk of a member.
fn usage(member: &Member) -> Result<[f64; 3]> {
    let files = fs::read_dir(format!("/proc/{}/fd", member.process()?.child.id()));
    let files = files.with_context(|| format!("{} has ended", member.name))?;
    let disk = bytes_below(&member.data_dir) as f64;
    Ok([resident_bytes(member)?, files.count() as f64, disk])
}

/// Files that vanish meanwhile count as empty.
fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| bytes_below(&entry.path()))
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}
