//! `cargo xtask compare frames`: sends the same requests to etcd and node-bin, and compares how the responses are framed.
//!
//! Each [`scenario`] in the [`catalog`] runs on a connection of its own. [`http2`] and [`http1`] record a transcript of
//! what a simple client could depend on, but not the contents of the messages, which `compare` checks.
//!
//! node-bin's transcript must equal etcd's, apart from the [`known`] differences. gRPC is also compared through
//! `grpc-proxy`. etcd uses another HTTP/2 server with TLS, so with TLS either of etcd's transcripts is accepted.

mod catalog;
mod http1;
mod http2;
mod known;
mod request;
mod scenario;
mod server;

use std::{collections::BTreeSet, path::Path, thread};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::runtime::Handle;

use self::{
    scenario::{Protocol, Scenario, Transcript},
    server::{Route, Server},
};
use crate::{
    go_etcd::{BENCHMARK_RELEASE, GoEtcd},
    workspace,
};

pub fn compare(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let mut verdict = Verdict::default();
    for protocol in [Protocol::Grpc, Protocol::Http1] {
        verdict.compare(server, etcd, protocol, &catalog::scenarios(protocol))?;
    }
    if let Some(newer_etcd) = workspace::or_skip(GoEtcd::obtain(BENCHMARK_RELEASE))? {
        verdict.compare(
            server,
            &newer_etcd,
            Protocol::Grpc,
            &catalog::added_in_3_7(),
        )?;
    }
    for (index, difference) in known::ALL.iter().enumerate() {
        if verdict.observed_differences.contains(&index) {
            println!("known: {}", difference.reason);
        } else {
            println!("no longer differs: {}", difference.reason);
            verdict.failures += 1;
        }
    }
    ensure!(
        verdict.failures == 0,
        "{} check(s) failed",
        verdict.failures
    );
    Ok(())
}

#[derive(Default)]
struct Verdict {
    failures: usize,
    /// Indexes of the known differences that have been observed.
    observed_differences: BTreeSet<usize>,
}

impl Verdict {
    fn compare(
        &mut self,
        server: &Path,
        etcd: &GoEtcd,
        protocol: Protocol,
        scenarios: &[Scenario],
    ) -> Result<()> {
        let count = scenarios.len();
        println!(
            "== {count} {protocol} scenarios against etcd {}",
            etcd.version
        );
        let mut runs = vec![
            (&*etcd.etcd, Route::Plain),
            (&*etcd.etcd, Route::Tls),
            (server, Route::Plain),
            (server, Route::Tls),
        ];
        if protocol == Protocol::Grpc {
            runs.push((server, Route::Proxy));
        }
        let transcripts = record_transcripts(&runs, protocol, scenarios)?;
        for (index, scenario) in scenarios.iter().enumerate() {
            let plain = transcripts[0][index].as_ref().context("etcd skipped it")?;
            let tls = transcripts[1][index].as_ref().context("etcd skipped it")?;
            if scenario.expects_success && !plain.is_success() {
                println!(
                    "{protocol}: {}: etcd does not succeed\n{plain}",
                    scenario.name
                );
                self.failures += 1;
            }
            for ((_, route), actual) in runs.iter().zip(&transcripts).skip(2) {
                let Some(actual) = &actual[index] else {
                    continue;
                };
                let label = format!("{protocol} {route}: {}", scenario.name);
                let is_accepted = self.accepts(&label, plain, actual)
                    || *route == Route::Tls && self.accepts(&label, tls, actual);
                if !is_accepted {
                    println!("{label}\n  etcd:\n{plain}  node-bin:\n{actual}");
                    self.failures += 1;
                }
            }
        }
        Ok(())
    }

    fn accepts(&mut self, label: &str, expected: &Transcript, actual: &Transcript) -> bool {
        let explanation = known::explain(label, expected, actual);
        self.observed_differences
            .extend(explanation.iter().flatten());
        explanation.is_some()
    }
}

/// Runs the scenarios against a new server for each run. The runs are concurrent, because they mostly wait.
fn record_transcripts(
    runs: &[(&Path, Route)],
    protocol: Protocol,
    scenarios: &[Scenario],
) -> Result<Vec<Vec<Option<Transcript>>>> {
    let runtime = Handle::current();
    thread::scope(|scope| {
        let threads = runs.iter().map(|&(binary, route)| {
            let runtime = &runtime;
            scope.spawn(move || {
                let _entered = runtime.enter();
                let result = Server::run(binary, route, |server| {
                    let run_scenario = |scenario| server.run_scenario(protocol, scenario);
                    scenarios.iter().map(run_scenario).collect()
                });
                result.with_context(|| format!("{} {route}", binary.display()))
            })
        });
        let threads: Vec<_> = threads.collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.map_err(|_| anyhow!("a run panicked"))?)
            .collect()
    })
}
