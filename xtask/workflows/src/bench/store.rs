//! `cargo xtask bench store`: measures one member with many keys, first node-bin and then etcd.
//!
//! Both run the same steps, and each step is a row: put the keys, read them, send snapshots to a client, kill and
//! restart the member, add a learner, put the keys again, compact and defragment. Some steps run with concurrent puts;
//! one row measures those puts alone.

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
use xtask::{cluster::Member, outcome::Outcome};

use super::{
    clients::Clients,
    measurement::{
        Kind::{Cost, Detail, NoisyCost, Plain},
        Measurement, PEAK_MEMORY,
    },
    median,
    puts::{load, measure_puts_during},
    raw_codec::response_size,
    report::Report,
    rounds::Binaries,
    usage::{peak_mb, reset_peak_memory, resident_bytes},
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
const PUT_CLIENTS: usize = 4;
/// Duration of the step that measures puts with no other load.
const PUTS_ONLY_DURATION: Duration = Duration::from_secs(5);
/// The delay after a step, to let its background work finish.
const SETTLE_DELAY: Duration = Duration::from_secs(5);
/// The interval at which the log length is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);
/// After this many entries, both servers have compacted their Raft logs, so a new member needs a snapshot.
const ENTRIES_UNTIL_LOG_COMPACTION: u64 = 20_000;

/// The name of the measurement that most steps report.
const TIME_MEASUREMENT: &str = "time (s)";
/// The name of the measurement that must be zero for node-bin. It is the only check in a run without a baseline.
const ELECTIONS_MEASUREMENT: &str = "elections";

/// A row of the results table: the name of a step and its measurements.
type Row = (&'static str, Vec<Measurement>);

/// Runs the benchmark.
pub fn bench(options: &cli::Store, binaries: &Binaries, report: &mut Report) -> Result<()> {
    let server = binaries.server()?;
    let clients = Clients::build()?;
    let node_bin_rows = measure(&server, options, &clients)?;
    // With more keys, etcd would take hours.
    let baseline_rows = if options.only_ours || options.keys > cli::Store::DEFAULT_KEYS {
        Vec::new()
    } else {
        measure(&binaries.baseline()?.binary, options, &clients)?
    };
    println!(
        "{} keys with {} bytes each",
        options.keys, options.value_bytes
    );
    let mut baseline_measurements = baseline_rows
        .into_iter()
        .map(|(_, measurements)| measurements);
    for (step, node_bin_measurements) in node_bin_rows {
        if let Some(elections) = node_bin_measurements
            .iter()
            .find(|measurement| measurement.name == ELECTIONS_MEASUREMENT)
        {
            let outcome = if elections.value == 0.0 {
                Outcome::Passed
            } else {
                Outcome::Failed
            };
            report.record_check(outcome, format!("{step}: {} elections", elections.value));
        }
        report.add(
            step,
            &[node_bin_measurements],
            baseline_measurements.next().as_slice(),
        );
    }
    Ok(())
}

fn measure(binary: &Path, options: &cli::Store, clients: &Clients) -> Result<Vec<Row>> {
    let mut cluster = Cluster::new(&[binary; 2], FLAGS)?;
    let learner = cluster.members.remove(1);
    cluster.run(|cluster| {
        let url = &cluster.members[0].client_url.clone();
        let client = &Client::with_timeout(url, STEP_TIMEOUT)?;
        let mut steps = StepRunner {
            cluster,
            client,
            rows: Vec::new(),
        };
        let put_all = || block_on(load(url, 0..options.keys, options.value_bytes));
        steps.run("load", |cluster| {
            let started = Instant::now();
            put_all()?;
            let seconds = started.elapsed().as_secs_f64();
            sleep(SETTLE_DELAY);
            Ok(vec![
                NoisyCost.measurement(TIME_MEASUREMENT, seconds),
                memory_afterwards(cluster)?,
                Cost.measurement("data directory (MB)", disk_mb(cluster)?),
            ])
        })?;
        // The allocator frees the rest of the load's memory during later work. That peak must not be attributed to the
        // reads.
        read_keys(client)?;
        steps.run("list all keys with --keys-only", |_| {
            measure_median_time(|| read_keys(client))
        })?;
        steps.run("snapshot to a client", |_| {
            measure_median_time(|| receive_snapshot(clients, url))
        })?;
        steps.restart()?;

        steps.run("puts only", |_| {
            let mut measurements = measure_with_puts(url, || {
                sleep(PUTS_ONLY_DURATION);
                Ok(())
            })?;
            measurements.retain(|measurement| measurement.name != TIME_MEASUREMENT);
            Ok(measurements)
        })?;
        steps.run("snapshot to a client during puts", |_| {
            measure_with_puts(url, || receive_snapshot(clients, url))
        })?;
        block_on(measure_puts_during(
            url,
            PUT_CLIENTS,
            wait_for_log_compaction(client),
        ))?;
        steps.run("snapshot to a learner during puts", |cluster| {
            catch_up_learner(cluster, learner, client)
        })?;

        put_all()?;
        let compaction = request::physical_compaction(block_on(client.revision())?);
        steps.run("compaction of half the data during puts", |_| {
            measure_with_puts(url, || Ok(block_on(client.call(compaction)).map(drop)?))
        })?;
        steps.run("defragmentation during puts", |cluster| {
            let defragment = || Ok(block_on(client.call(DefragmentRequest {})).map(drop)?);
            let mut measurements = measure_with_puts(url, defragment)?;
            measurements.push(Cost.measurement("data directory (MB)", disk_mb(cluster)?));
            Ok(measurements)
        })?;
        Ok(steps.rows)
    })
}

/// Runs steps on the member and collects their rows.
struct StepRunner<'a> {
    cluster: &'a mut Cluster,
    client: &'a Client,
    rows: Vec<Row>,
}

impl StepRunner<'_> {
    /// Runs a step, and adds the member's peak memory and the number of elections to its measurements.
    fn run(
        &mut self,
        name: &'static str,
        step: impl FnOnce(&mut Cluster) -> Result<Vec<Measurement>>,
    ) -> Result<()> {
        eprintln!("{name} …");
        let term = || anyhow::Ok(block_on(self.client.call(StatusRequest {}))?.raft_term);
        reset_peak_memory(&self.cluster.members)?;
        let before = term()?;
        let mut measurements = step(self.cluster).with_context(|| name.to_owned())?;
        measurements.push(Cost.measurement(PEAK_MEMORY, peak_mb(&self.cluster.members)?));
        measurements.push(Detail.measurement(ELECTIONS_MEASUREMENT, (term()? - before) as f64));
        self.rows.push((name, measurements));
        Ok(())
    }

    /// Kills and restarts the member. Every start causes an election, so this row does not count elections.
    fn restart(&mut self) -> Result<()> {
        let cluster = &mut *self.cluster;
        let mut times = Vec::new();
        let mut peak = 0.0_f64;
        for _ in 0..ROUNDS {
            cluster.members[0].kill();
            let started = Instant::now();
            cluster.start(0)?;
            cluster.members[0].wait_healthy(STEP_TIMEOUT)?;
            times.push(started.elapsed().as_secs_f64());
            peak = peak.max(peak_mb(&cluster.members)?);
        }
        let measurements = vec![
            Cost.measurement(TIME_MEASUREMENT, median(times)),
            memory_afterwards(cluster)?,
            Cost.measurement(PEAK_MEMORY, peak),
        ];
        self.rows.push(("restart after kill -9", measurements));
        // The first request may still use the old connection.
        eventually(SETTLE_DELAY, || block_on(self.client.revision()).map(drop))
    }
}

fn memory_afterwards(cluster: &Cluster) -> Result<Measurement> {
    let mb = resident_bytes(&cluster.members[0])? / 1e6;
    Ok(NoisyCost.measurement("memory afterwards (MB)", mb))
}

/// Returns the median duration of `work`.
fn measure_median_time(work: impl Fn() -> Result<()>) -> Result<Vec<Measurement>> {
    let round = |_| {
        let started = Instant::now();
        work().map(|()| started.elapsed().as_secs_f64())
    };
    let times = (0..ROUNDS).map(round).collect::<Result<_>>()?;
    Ok(vec![Cost.measurement(TIME_MEASUREMENT, median(times))])
}

/// Measures the duration of `work`, and the puts that run concurrently with it.
fn measure_with_puts(url: &str, work: impl FnOnce() -> Result<()>) -> Result<Vec<Measurement>> {
    let stats = block_on(measure_puts_during(url, PUT_CLIENTS, async {
        block_in_place(work)
    }))?;
    Ok(vec![
        NoisyCost.measurement(TIME_MEASUREMENT, stats.seconds),
        // etcd responds to almost no puts during a defragmentation.
        Plain.measurement("puts per second", stats.puts_per_second),
        NoisyCost.measurement("p99 put latency (ms)", stats.p99_us / 1e3),
    ])
}

/// Receives a snapshot.
fn receive_snapshot(clients: &Clients, url: &str) -> Result<()> {
    let load = json!({ "load": "snapshot", "url": url });
    clients.start(&load)?.wait_for_measurements().map(drop)
}

fn read_keys(client: &Client) -> Result<()> {
    let full_range = request::keys_only(request::all_keys());
    Ok(block_on(client.call_with(full_range, response_size())).map(drop)?)
}

/// Waits until other clients have put [`ENTRIES_UNTIL_LOG_COMPACTION`] entries into the log.
async fn wait_for_log_compaction(client: &Client) -> Result<()> {
    while client.call(StatusRequest {}).await?.raft_index < ENTRIES_UNTIL_LOG_COMPACTION {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Adds a learner, waits until it has the keys, and removes it.
fn catch_up_learner(
    cluster: &mut Cluster,
    learner: Member,
    client: &Client,
) -> Result<Vec<Measurement>> {
    let add = request::add_learner(&learner.peer_url);
    let revision = block_on(client.revision())?;
    let learner_client = Client::lazy(&learner.client_url)?;
    let id = block_on(client.call(add))?.member.unwrap_or_default().id;
    let mut measurements = measure_with_puts(&client.endpoint, || {
        cluster.join(learner)?;
        eventually(STEP_TIMEOUT, || match block_on(learner_client.revision()) {
            Ok(learner_revision) if learner_revision >= revision => Ok(Ok(())),
            _ if !cluster.members[1].is_running() => Ok(Err(anyhow!("the learner has ended"))),
            Ok(learner_revision) => {
                bail!("the learner is at {learner_revision}, not at {revision}")
            }
            Err(error) => bail!("the learner is not at {revision}: {error:#}"),
        })?
    })?;
    measurements.push(Detail.measurement(
        "the learner's peak memory (MB)",
        peak_mb([&cluster.members[1]])?,
    ));
    let received = cluster.members[1].metric("etcd_network_snapshot_receive_success");
    measurements.push(Detail.measurement(
        "snapshots that it has received",
        received.unwrap_or_default(),
    ));
    cluster.members[1].kill();
    cluster.wipe(1)?;
    cluster.members.truncate(1);
    block_on(client.call(MemberRemoveRequest { id }))?;
    Ok(measurements)
}

/// Disk space of the data directory, in MB.
fn disk_mb(cluster: &Cluster) -> Result<f64> {
    let mut du = workspace::command("du -sk");
    let output = workspace::output_of(du.arg(&cluster.members[0].data_dir))?;
    let kib = output.split_whitespace().next();
    let kib: Option<f64> = kib.and_then(|kib| kib.parse().ok());
    Ok(kib.with_context(|| format!("du says {output}"))? * 1024.0 / 1e6)
}
