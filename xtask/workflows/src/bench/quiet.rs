//! `cargo xtask bench quiet`: what a small cluster costs while it does little or nothing.
//!
//! These loads leave the cores idle, so our three members and the other server's run side by side. Only the burst takes
//! turns.

mod volume;

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use serde_json::json;
use testkit::request;
use tokio::time::interval;

use self::volume::Volume;
use super::{
    calls::{MANY, VALUE_BYTES},
    clients::Clients,
    figure::{Figure, Kind::Cost, PEAK},
    report::Report,
    rounds::Programs,
    usage::{cpu_seconds, own_bytes, peak_mb},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    workspace,
};

const MEMBERS: usize = 3;
/// Time after a start that is not measured.
const SETTLING: Duration = Duration::from_secs(5);
/// Length of a case with puts; three times the longest `--backend-batch-interval`.
const PUTTING: Duration = Duration::from_secs(30);
/// Length of an idle time. Linux counts CPU time in steps of 10 ms, and an idle member takes few.
const IDLE: Duration = Duration::from_secs(60);
/// The single puts renew the leases of this many Kubernetes nodes.
const LEASES: u32 = 50;
const LEASE_BYTES: usize = 450;
/// Puts of each client of the burst, and its number of keys.
const BURST_PUTS: usize = 200;
const BURST_KEYS: usize = 20;

/// The figures of our server and of the other.
type Both = [Vec<Figure>; 2];
/// A name, and what measures both servers.
type Case = (&'static str, fn([&Path; 2]) -> Result<Option<Both>>);

const CASES: [Case; 5] = [
    ("idle", |programs| idle(programs).map(Some)),
    ("5 puts per second", |programs| puts(programs, 5, &[])),
    ("10 puts per second", |programs| puts(programs, 10, &[])),
    (
        "10 puts per second with --backend-batch-interval=10s",
        |programs| puts(programs, 10, &["--backend-batch-interval=10s"]),
    ),
    ("200 000 puts from 1000 clients", |programs| {
        burst(programs).map(Some)
    }),
];

/// Measures the cases whose names contain `part`.
pub fn bench(part: &str, programs: &Programs, report: &mut Report) -> Result<()> {
    let cases = Vec::from_iter(CASES.iter().filter(|(name, _)| name.contains(part)));
    if cases.is_empty() {
        bail!("no case contains `{part}`");
    }
    let server = programs.server()?;
    let baseline = programs.baseline()?;
    for (name, measure) in cases {
        eprintln!("{name} …");
        if let Some([ours, theirs]) = measure([&server, &baseline.program])? {
            report.add(name, &[ours], &[theirs]);
        }
    }
    Ok(())
}

fn idle(programs: [&Path; 2]) -> Result<Both> {
    let clusters = each(programs, started)?;
    let cpu = |cluster: &Cluster| cluster.members.iter().map(cpu_seconds).sum::<Result<f64>>();
    sleep(SETTLING);
    let before = each(clusters.each_ref(), cpu)?;
    sleep(IDLE);
    each([0, 1], |at| {
        let cores = (cpu(&clusters[at])? - before[at]) / IDLE.as_secs_f64();
        Ok(vec![
            Cost.of("CPU usage of all members (millicores)", cores * 1e3),
            Cost.of("anonymous memory (MB)", anonymous_mb(&clusters[at])?),
        ])
    })
}

/// Puts at a fixed rate. Each member has a device of its own. `None` if the system gives none.
fn puts(programs: [&Path; 2], per_second: u32, flags: &[&str]) -> Result<Option<Both>> {
    let volumes = each([(); 2], |()| each([(); MEMBERS], |()| Volume::new()));
    let Some(volumes) = workspace::or_skip(volumes)? else {
        return Ok(None);
    };
    let mut clusters = each([0, 1], |at| {
        let mut cluster = Cluster::new(&[programs[at]; MEMBERS], flags)?;
        for (member, volume) in cluster.members.iter_mut().zip(&volumes[at]) {
            member.data_dir = volume.path().join("data");
        }
        cluster.start_all().map(|()| cluster)
    })?;
    let clients = each(clusters.each_mut(), |cluster| {
        let leader = cluster.leader()?;
        Client::lazy(&cluster.members[leader].client_url)
    })?;
    let put_for = |time: Duration| {
        block_on(try_join_all(clients.iter().map(|client| async move {
            let mut ticks = interval(Duration::from_secs(1) / per_second);
            for put in 0..time.as_secs() as u32 * per_second {
                ticks.tick().await;
                let key = format!("/registry/leases/kube-node-lease/node-{}", put % LEASES);
                client.put(key, [b'v'; LEASE_BYTES]).await?;
            }
            anyhow::Ok(())
        })))
    };
    let written = |at: usize| -> Result<f64> { volumes[at].iter().map(Volume::written).sum() };
    put_for(SETTLING)?;
    let before = each([0, 1], written)?;
    let begun = Instant::now();
    put_for(PUTTING)?;
    let member_seconds = MEMBERS as f64 * begun.elapsed().as_secs_f64();
    let figures = each([0, 1], |at| {
        let rate = (written(at)? - before[at]) / member_seconds;
        Ok(vec![Cost.of("disk writes per member (kB/s)", rate / 1e3)])
    });
    figures.map(Some)
}

/// Many clients put, a compaction removes the history, and the members are idle for a minute.
fn burst(programs: [&Path; 2]) -> Result<Both> {
    let clients = Clients::build()?;
    let compacted = each(programs, |program| {
        let cluster = started(program)?;
        let load = json!({
            "load": "burst",
            "urls": cluster.endpoints(),
            "connections": MANY.0,
            "clients_per_connection": MANY.1,
            "puts_per_client": BURST_PUTS,
            "keys_per_client": BURST_KEYS,
            "value_bytes": VALUE_BYTES,
        });
        clients.start(&load)?.figures()?;
        let peak = peak_mb(&cluster.members)?;
        let client = Client::with_timeout(&cluster.members[0].client_url, IDLE)?;
        block_on(client.call(request::physical_compaction(block_on(client.revision())?)))?;
        Ok((cluster, peak, Instant::now()))
    })?;
    each(compacted, |(cluster, peak, at)| {
        sleep(IDLE.saturating_sub(at.elapsed()));
        Ok(vec![
            Cost.of(PEAK, peak),
            Cost.of(
                "anonymous memory one minute after compaction (MB)",
                anonymous_mb(&cluster)?,
            ),
        ])
    })
}

fn started(program: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::new(&[program; MEMBERS], &[])?;
    cluster.start_all().map(|()| cluster)
}

/// Memory of the largest member, without the pages of files. The kernel can drop those.
fn anonymous_mb(cluster: &Cluster) -> Result<f64> {
    let larger = |most: f64, member| Ok(most.max(own_bytes(member)? / 1e6));
    cluster.members.iter().try_fold(0.0, larger)
}

/// Maps an array, and stops at the first error.
fn each<T, U, const N: usize>(all: [T; N], map: impl FnMut(T) -> Result<U>) -> Result<[U; N]> {
    let mapped: Vec<U> = all.into_iter().map(map).collect::<Result<_>>()?;
    mapped
        .try_into()
        .or_else(|_| bail!("an array has changed its length"))
}
