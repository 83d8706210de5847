//! The `du` case of `cargo xtask bench usage`: how long `du` takes, and whether it delays puts.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::{task::spawn_blocking, time::sleep};

use super::{
    figure::Kind::Plain,
    median,
    report::Report,
    rounds::Programs,
    writing::{load, puts_beside},
};
use crate::{client::block_on, cluster::Cluster, workspace};

/// Without fsync, the latency of a put shows any wait for the key index.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1", "--unsafe-no-fsync"];
const VALUE_BYTES: usize = 32;
/// A command is repeated for at least this long.
const SPAN: Duration = Duration::from_secs(4);
/// Time for the member to commit the loaded keys.
const SETTLING: Duration = Duration::from_secs(5);
/// The allowed increase in the p99 latency of puts. A scan that shares two cores with them costs a scheduler time slice.
const PUT_DELAY_US_MAX: f64 = 5000.0;

/// Runs one of the server's tools with `-w json`.
pub fn json_of(server: &Path, words: &[&str]) -> Result<Value> {
    let mut tool = workspace::program(server);
    workspace::parsed(&workspace::output_of(
        tool.args(words).args(["-w", "json"]),
    )?)
}

pub fn bench(keys: u64, part: &str, programs: &Programs, report: &mut Report) -> Result<()> {
    if !"du".contains(part) {
        return Ok(());
    }
    let server = programs.server()?;
    Cluster::new(&[&server], FLAGS)?.run(|cluster| {
        let member = &cluster.members[0];
        let url = &member.client_url;
        let file = member.data_dir.with_extension("db");
        let file = &*file.to_string_lossy();
        for added in [0..keys / 10, keys / 10..keys] {
            let keys = added.end;
            block_on(load(url, added, VALUE_BYTES))?;
            std::thread::sleep(SETTLING);
            let counted = json_of(&server, &["etcdctl", "du", "--endpoints", url])?;
            ensure!(
                counted["prefixes"][0]["keys"] == keys,
                "du reports {counted}"
            );
            let idle = block_on(puts_beside(url, 1, async {
                sleep(SPAN).await;
                Ok(())
            }))?;
            let mut online = 0.0;
            let busy = block_on(puts_beside(url, 1, async {
                let server = server.clone();
                let url = url.clone();
                online = spawn_blocking(move || {
                    seconds(&server, &["etcdctl", "du", "--endpoints", &url])
                })
                .await??;
                Ok(())
            }))?;
            workspace::output_of(workspace::program(&server).args([
                "snapshot",
                "save",
                file,
                "--endpoints",
                url,
            ]))?;
            let offline = seconds(&server, &["etcdutl", "du", file])?;
            let status = seconds(&server, &["etcdutl", "snapshot", "status", file])?;
            let figures = vec![
                Plain.of("etcdctl du (s)", online),
                Plain.of("p99 put latency without du (ms)", idle.p99_us / 1e3),
                Plain.of("p99 put latency during du (ms)", busy.p99_us / 1e3),
                Plain.of("etcdutl du (s)", offline),
                Plain.of("etcdutl snapshot status (s)", status),
            ];
            report.add(&format!("du, {keys} keys"), &[figures], &[]);
            report.require(
                online <= (keys as f64 / 1e6).max(1.0),
                "du takes at most 1 s per million keys",
            );
            report.require(
                busy.p99_us <= idle.p99_us + PUT_DELAY_US_MAX,
                "du adds at most 5 ms to the p99 of puts",
            );
            report.require(
                offline <= status,
                "etcdutl du is no slower than snapshot status",
            );
        }
        Ok(())
    })
}

/// Returns the median duration of a command.
fn seconds(server: &Path, words: &[&str]) -> Result<f64> {
    let first = Instant::now();
    let mut times = Vec::new();
    while first.elapsed() < SPAN {
        let begun = Instant::now();
        json_of(server, words)?;
        times.push(begun.elapsed().as_secs_f64());
    }
    Ok(median(times))
}
