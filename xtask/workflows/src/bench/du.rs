//! The `du` case of `cargo xtask bench usage`: how long `du` takes, and whether it delays puts.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    measurement::Kind::Plain,
    median,
    puts::{load, measure_puts_during},
    report::Report,
    rounds::Binaries,
};
use crate::{client::block_on, cluster::Cluster, workspace};

/// Without fsync, the latency of a put shows any wait for the key index.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1", "--unsafe-no-fsync"];
const VALUE_BYTES: usize = 32;
/// A command is repeated for at least this long.
const MIN_DURATION: Duration = Duration::from_secs(4);
/// Time for the member to commit the loaded keys.
const SETTLE_DELAY: Duration = Duration::from_secs(5);
/// The allowed increase in the p99 latency of puts. A scan that shares two cores with them costs a scheduler time slice.
const MAX_PUT_DELAY_US: f64 = 5000.0;

/// Runs one of the server's tools with `-w json`.
pub fn run_tool_json(server: &Path, args: &[&str]) -> Result<Value> {
    let mut tool = workspace::new_command(server);
    workspace::parse_json(&workspace::output_of(tool.args(args).args(["-w", "json"]))?)
}

pub fn bench(keys: u64, case_filter: &str, binaries: &Binaries, report: &mut Report) -> Result<()> {
    if !"du".contains(case_filter) {
        return Ok(());
    }
    let server = binaries.server()?;
    Cluster::new(&[&server], FLAGS)?.run(|cluster| {
        let member = &cluster.members[0];
        let url = &member.client_url;
        let file = member.data_dir.with_extension("db");
        let file = &*file.to_string_lossy();
        for new_keys in [0..keys / 10, keys / 10..keys] {
            let keys = new_keys.end;
            block_on(load(url, new_keys, VALUE_BYTES))?;
            std::thread::sleep(SETTLE_DELAY);
            let du_output = run_tool_json(&server, &["etcdctl", "du", "--endpoints", url])?;
            ensure!(
                du_output["prefixes"][0]["keys"] == keys,
                "du reports {du_output}"
            );
            let idle_puts = block_on(measure_puts_during(url, 1, async {
                sleep(MIN_DURATION).await;
                Ok(())
            }))?;
            let mut online_seconds = 0.0;
            let busy_puts = block_on(measure_puts_during(url, 1, async {
                let server = server.clone();
                let url = url.clone();
                online_seconds = spawn_blocking(move || {
                    median_seconds(&server, &["etcdctl", "du", "--endpoints", &url])
                })
                .await??;
                Ok(())
            }))?;
            workspace::output_of(workspace::new_command(&server).args([
                "snapshot",
                "save",
                file,
                "--endpoints",
                url,
            ]))?;
            let offline_seconds = median_seconds(&server, &["etcdutl", "du", file])?;
            let status_seconds = median_seconds(&server, &["etcdutl", "snapshot", "status", file])?;
            let measurements = vec![
                Plain.measurement("etcdctl du (s)", online_seconds),
                Plain.measurement("p99 put latency without du (ms)", idle_puts.p99_us / 1e3),
                Plain.measurement("p99 put latency during du (ms)", busy_puts.p99_us / 1e3),
                Plain.measurement("etcdutl du (s)", offline_seconds),
                Plain.measurement("etcdutl snapshot status (s)", status_seconds),
            ];
            report.add(&format!("du, {keys} keys"), &[measurements], &[]);
            report.require(
                online_seconds <= (keys as f64 / 1e6).max(1.0),
                "du takes at most 1 s per million keys",
            );
            report.require(
                busy_puts.p99_us <= idle_puts.p99_us + MAX_PUT_DELAY_US,
                "du adds at most 5 ms to the p99 of puts",
            );
            report.require(
                offline_seconds <= status_seconds,
                "etcdutl du is no slower than snapshot status",
            );
        }
        Ok(())
    })
}

/// Returns the median duration of a command.
fn median_seconds(server: &Path, args: &[&str]) -> Result<f64> {
    let loop_started = Instant::now();
    let mut times = Vec::new();
    while loop_started.elapsed() < MIN_DURATION {
        let started = Instant::now();
        run_tool_json(server, args)?;
        times.push(started.elapsed().as_secs_f64());
    }
    Ok(median(times))
}
