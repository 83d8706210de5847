//! `cargo xtask bench store`: one member with many keys, ours and Go's in turn.
//!
//! Both run the same steps, and each step is a row: put the keys, read them, send snapshots to a client, kill and restart
//! the member, add a learner, put the keys again, compact and defragment. One row has the same puts as beside those steps,
//! but alone.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use kvstore::pb::etcdserverpb::{DefragmentRequest, MemberRemoveRequest, StatusRequest};
use serde_json::json;
use testkit::request;
use tokio::task::block_in_place;
use xtask::cli;
use xtask::{cluster::Member, conclusion::Conclusion};

use super::{
    clients::Clients,
    figure::{
        Figure,
        Kind::{Cost, Detail, NoisyCost, Plain},
        PEAK,
    },
    median,
    reading::bytes,
    report::Report,
    rounds::Programs,
    usage::{forget_peaks, peak_mb, resident_bytes},
    writing::{load, puts_beside},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    process::eventually,
    workspace,
};

/// Flags for a database that is large enough.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// Number of measured reads and starts.
const ROUNDS: usize = 3;
/// Number of clients that put during a step.
const PUTTERS: usize = 4;
/// Time for which puts are measured alone.
const ALONE: Duration = Duration::from_secs(5);
/// Pause after a step, for the work that it leaves behind.
const SETTLING: Duration = Duration::from_secs(5);
/// Pause between two looks at the length of the log.
const POLL: Duration = Duration::from_millis(100);
/// Longest time for a step.
const STEP_DEADLINE: Duration = Duration::from_secs(3600);
/// After this many entries, both servers have cut their logs. A new member then needs a snapshot.
const ENTRIES_UNTIL_CUT: u64 = 20_000;

/// The figure that most steps have.
const SECONDS: &str = "time (s)";
/// The figure that must be zero for our server. A run without another server has no other check.
const ELECTIONS: &str = "elections";

/// A step, and its figures.
type Row = (&'static str, Vec<Figure>);

/// Runs the workflow.
pub fn bench(options: &cli::Store, programs: &Programs, report: &mut Report) -> Result<()> {
    let server = programs.server()?;
    let clients = Clients::build()?;
    let ours = measure(&server, options, &clients)?;
    // With more keys, Go's server would take hours.
    let theirs = match options.only_ours || options.keys > cli::Store::KEYS {
        true => Vec::new(),
        false => measure(&programs.baseline()?.program, options, &clients)?,
    };
    println!(
        "{} keys with {} bytes each",
        options.keys, options.value_bytes
    );
    let mut theirs = theirs.into_iter().map(|(_, figures)| figures);
    for (step, ours) in ours {
        if let Some(elections) = ours.iter().find(|figure| figure.name == ELECTIONS) {
            let conclusion = match elections.value == 0.0 {
                true => Conclusion::Passed,
                false => Conclusion::Failed,
            };
            report.count(conclusion, format!("{step}: {} elections", elections.value));
        }
        report.add(step, &[ours], theirs.next().as_slice());
    }
    Ok(())
}

fn measure(program: &Path, options: &cli::Store, clients: &Clients) -> Result<Vec<Row>> {
    let mut cluster = Cluster::new(&[program; 2], FLAGS)?;
    let learner = cluster.members.remove(1);
    cluster.run(|cluster| {
        let url = &cluster.members[0].client_url.clone();
        let client = &Client::with_timeout(url, STEP_DEADLINE)?;
        let mut steps = Steps {
            cluster,
            client,
            rows: Vec::new(),
        };
        let put_all = || block_on(load(url, 0..options.keys, options.value_bytes));
        steps.run("load", |cluster| {
            let begun = Instant::now();
            put_all()?;
            let seconds = begun.elapsed().as_secs_f64();
            sleep(SETTLING);
            Ok(vec![
                NoisyCost.of(SECONDS, seconds),
                memory_afterwards(cluster)?,
                Cost.of("data directory (MB)", disk_mb(cluster)?),
            ])
        })?;
        // The allocator frees the rest of the load during later work. Its peak must not count for the reads.
        read_keys(client)?;
        steps.run("list all keys with --keys-only", |_| {
            timed(|| read_keys(client))
        })?;
        steps.run("snapshot to a client", |_| timed(|| snapshot(clients, url)))?;
        steps.restart()?;

        steps.run("puts only", |_| {
            let mut figures = beside_puts(url, || {
                sleep(ALONE);
                Ok(())
            })?;
            figures.retain(|figure| figure.name != SECONDS);
            Ok(figures)
        })?;
        steps.run("snapshot to a client during puts", |_| {
            beside_puts(url, || snapshot(clients, url))
        })?;
        block_on(puts_beside(url, PUTTERS, log_is_cut(client)))?;
        steps.run("snapshot to a learner during puts", |cluster| {
            teach(cluster, learner, client)
        })?;

        put_all()?;
        let compaction = request::physical_compaction(block_on(client.revision())?);
        steps.run("compaction of half the data during puts", |_| {
            beside_puts(url, || Ok(block_on(client.call(compaction)).map(drop)?))
        })?;
        steps.run("defragmentation during puts", |cluster| {
            let defragment = || Ok(block_on(client.call(DefragmentRequest {})).map(drop)?);
            let mut figures = beside_puts(url, defragment)?;
            figures.push(Cost.of("data directory (MB)", disk_mb(cluster)?));
            Ok(figures)
        })?;
        Ok(steps.rows)
    })
}

/// The member, and the rows so far.
struct Steps<'a> {
    cluster: &'a mut Cluster,
    client: &'a Client,
    rows: Vec<Row>,
}

impl Steps<'_> {
    /// Runs a step. Adds the member's peak of memory and the elections to its figures.
    fn run(
        &mut self,
        name: &'static str,
        step: impl FnOnce(&mut Cluster) -> Result<Vec<Figure>>,
    ) -> Result<()> {
        eprintln!("{name} …");
        let term = || anyhow::Ok(block_on(self.client.call(StatusRequest {}))?.raft_term);
        forget_peaks(&self.cluster.members)?;
        let before = term()?;
        let mut figures = step(self.cluster).with_context(|| name.to_owned())?;
        figures.push(Cost.of(PEAK, peak_mb(&self.cluster.members)?));
        figures.push(Detail.of(ELECTIONS, (term()? - before) as f64));
        self.rows.push((name, figures));
        Ok(())
    }

    /// Kills and starts the member. Each start has an election, so this row counts none.
    fn restart(&mut self) -> Result<()> {
        let cluster = &mut *self.cluster;
        let mut times = Vec::new();
        let mut peak = 0.0_f64;
        for _ in 0..ROUNDS {
            cluster.members[0].kill();
            let begun = Instant::now();
            cluster.start(0)?;
            cluster.members[0].wait_healthy(STEP_DEADLINE)?;
            times.push(begun.elapsed().as_secs_f64());
            peak = peak.max(peak_mb(&cluster.members)?);
        }
        let figures = vec![
            Cost.of(SECONDS, median(times)),
            memory_afterwards(cluster)?,
            Cost.of(PEAK, peak),
        ];
        self.rows.push(("restart after kill -9", figures));
        // The first call may still find the old connection.
        eventually(SETTLING, || block_on(self.client.revision()).map(drop))
    }
}

fn memory_afterwards(cluster: &Cluster) -> Result<Figure> {
    let mb = resident_bytes(&cluster.members[0])? / 1e6;
    Ok(NoisyCost.of("memory afterwards (MB)", mb))
}

/// The median time of some work.
fn timed(work: impl Fn() -> Result<()>) -> Result<Vec<Figure>> {
    let round = |_| {
        let begun = Instant::now();
        work().map(|()| begun.elapsed().as_secs_f64())
    };
    let times = (0..ROUNDS).map(round).collect::<Result<_>>()?;
    Ok(vec![Cost.of(SECONDS, median(times))])
}

/// The time of some work, and the puts beside it.
fn beside_puts(url: &str, work: impl FnOnce() -> Result<()>) -> Result<Vec<Figure>> {
    let beside = block_on(puts_beside(url, PUTTERS, async { block_in_place(work) }))?;
    Ok(vec![
        NoisyCost.of(SECONDS, beside.seconds),
        // Go's server answers almost none during a defragmentation.
        Plain.of("puts per second", beside.puts_per_second),
        NoisyCost.of("p99 put latency (ms)", beside.p99_us / 1e3),
    ])
}

/// Receives a snapshot.
fn snapshot(clients: &Clients, url: &str) -> Result<()> {
    let load = json!({ "load": "snapshot", "url": url });
    clients.start(&load)?.figures().map(drop)
}

fn read_keys(client: &Client) -> Result<()> {
    let everything = request::keys_only(request::all_keys());
    Ok(block_on(client.call_with(everything, bytes())).map(drop)?)
}

/// Waits until other clients have put [`ENTRIES_UNTIL_CUT`] entries into the log.
async fn log_is_cut(client: &Client) -> Result<()> {
    while client.call(StatusRequest {}).await?.raft_index < ENTRIES_UNTIL_CUT {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Adds a learner, waits until it has the keys, and removes it.
fn teach(cluster: &mut Cluster, learner: Member, client: &Client) -> Result<Vec<Figure>> {
    let add = request::add_learner(&learner.peer_url);
    let revision = block_on(client.revision())?;
    let pupil = Client::lazy(&learner.client_url)?;
    let id = block_on(client.call(add))?.member.unwrap_or_default().id;
    let mut figures = beside_puts(&client.endpoint, || {
        cluster.join(learner)?;
        eventually(STEP_DEADLINE, || match block_on(pupil.revision()) {
            Ok(own) if own >= revision => Ok(Ok(())),
            _ if !cluster.members[1].is_running() => Ok(Err(anyhow!("the learner has ended"))),
            Ok(other) => bail!("the learner is at {other}, not at {revision}"),
            Err(error) => bail!("the learner is not at {revision}: {error:#}"),
        })?
    })?;
    figures.push(Detail.of(
        "the learner's peak memory (MB)",
        peak_mb([&cluster.members[1]])?,
    ));
    let received = cluster.members[1].metric("etcd_network_snapshot_receive_success");
    figures.push(Detail.of(
        "snapshots that it has received",
        received.unwrap_or_default(),
    ));
    cluster.members[1].kill();
    cluster.wipe(1)?;
    cluster.members.truncate(1);
    block_on(client.call(MemberRemoveRequest { id }))?;
    Ok(figures)
}

/// Disk space of the data directory, in MB.
fn disk_mb(cluster: &Cluster) -> Result<f64> {
    let mut du = workspace::command("du -sk");
    let printed = workspace::output_of(du.arg(&cluster.members[0].data_dir))?;
    let kib = printed.split_whitespace().next();
    let kib: Option<f64> = kib.and_then(|kib| kib.parse().ok());
    Ok(kib.with_context(|| format!("du says {printed}"))? * 1024.0 / 1e6)
}
