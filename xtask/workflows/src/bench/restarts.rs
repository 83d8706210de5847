//! `cargo xtask bench restarts`: measures how planned restarts affect users of etcd's Go client.
//!
//! The 16 clients in `peers/restarts` put, watch, read, renew leases, take a lock and log in. Meanwhile, one member at a
//! time gets SIGTERM and is started again, and the history is compacted between restarts. The run fails if `node-bin`
//! fails a request or applies a put twice.
//!
//! With a baseline, [`recovery`] also measures failover and catch-up times, and [`dead_machine`] the wait behind a proxy.

mod dead_machine;
mod recovery;

use std::{path::Path, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::outcome::Outcome;

use super::{
    measurement::{Kind::Plain, Measurement},
    report::Report,
    rounds::Binaries,
};
use crate::{
    background::BackgroundProcess, certificates::Certificates, cluster::Cluster, go_etcd, workspace,
};

const RESTARTS: usize = 30;
/// Time between a member becoming healthy and the next restart. gRPC waits up to 1.2 s before it reconnects, so with a
/// much shorter pause, clients would run out of connected members.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the clients to start and to finish.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the cases whose names contain `case_filter`.
pub fn bench(
    case_filter: &str,
    skip_baseline: bool,
    binaries: &Binaries,
    report: &mut Report,
) -> Result<()> {
    let mut cases = vec![("plain", false), ("TLS and authentication", true)];
    cases.retain(|(name, _)| name.contains(case_filter));
    // Recovery times are checked only by their ratio to the baseline.
    let has_recovery = !skip_baseline
        && recovery::CASES
            .iter()
            .any(|name| name.contains(case_filter));
    let has_dead_machine = !skip_baseline && dead_machine::CASE.contains(case_filter);
    ensure!(
        has_recovery || has_dead_machine || !cases.is_empty(),
        "no case contains `{case_filter}`"
    );
    let server = binaries.server()?;
    let clients = go_etcd::build_peer("restarts")?;
    for (name, is_secure) in cases {
        let results = run(&server, &clients, is_secure)?;
        let mut baseline_rounds = Vec::new();
        if !skip_baseline {
            baseline_rounds.push(measurements(&run(
                &binaries.baseline()?.binary,
                &clients,
                is_secure,
            )?)?);
        }
        report.add(name, &[measurements(&results)?], &baseline_rounds);
        let outcome = if results["failed"] == 0 && results["duplicates"] == 0 {
            Outcome::Passed
        } else {
            Outcome::Failed
        };
        report.record_check(outcome, format!("{name}: {results}"));
    }
    if has_recovery {
        recovery::bench(&server, &binaries.baseline()?.binary, report)?;
    }
    if has_dead_machine {
        dead_machine::bench(&server, &binaries.baseline()?.binary, report)?;
    }
    Ok(())
}

fn run(server: &Path, clients: &Path, is_secure: bool) -> Result<Value> {
    // The client logs in for every stream that it opens. At the default cost, this would only measure bcrypt.
    let mut cluster = Cluster::new(&[server; 3], &["--bcrypt-cost=4"])?;
    let mut command = workspace::new_command(clients);
    let cert_dir = crate::tempdir()?;
    if is_secure {
        let certificates = Certificates::new(cert_dir.path())?;
        cluster.enable_client_tls(&certificates.certificate, &certificates.key)?;
        let mut urls = Vec::new();
        for member in &mut cluster.members {
            certificates.enable_peer_tls(member);
            urls.extend(member.secure_url.clone());
        }
        command.arg(urls.join(",")).arg(certificates.ca_cert);
    } else {
        command.arg(cluster.endpoints().join(","));
    }
    cluster.run(|cluster| {
        let mut load = BackgroundProcess::start(&mut command)?;
        load.read_line_within(CLIENTS_TIMEOUT)?;
        eprint!("restarting {} ", server.display());
        for restart in 0..RESTARTS {
            // A compaction can cancel a watch that is reconnecting, so keep it apart from the restarts.
            thread::sleep(RESTART_INTERVAL / 2);
            load.write_line("compact")?;
            load.read_line_within(CLIENTS_TIMEOUT)?;
            thread::sleep(RESTART_INTERVAL / 2);
            // Two of three restarts hit the leader.
            let member = (cluster.leader()? + usize::from(restart % 3 == 2)) % 3;
            cluster.members[member].terminate()?;
            cluster.start_all()?;
            eprint!(".");
        }
        load.write_line("stop")?;
        let results = workspace::parse_json(&load.read_line_within(CLIENTS_TIMEOUT)?)?;
        eprintln!(
            "\n  slowest request: {}, errors: {}",
            results["longest"], results["errors"]
        );
        Ok(results)
    })
}

fn measurements(results: &Value) -> Result<Vec<Measurement>> {
    let read_measurement = |name, key: &str| {
        let value = results[key]
            .as_f64()
            .with_context(|| format!("no {key} in {results}"))?;
        anyhow::Ok(Plain.measurement(name, value))
    };
    Ok(vec![
        read_measurement("requests", "requests")?,
        read_measurement("failed requests", "failed")?,
        read_measurement("longest wait (ms)", "longest_ms")?,
        read_measurement("duplicates", "duplicates")?,
    ])
}
