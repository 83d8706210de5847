//! `cargo xtask bench restarts`: what planned restarts cost the users of etcd's Go client.
//!
//! The 16 clients in `peers/restarts` put, watch, read, renew leases, take a lock and log in. Meanwhile, one member at a
//! time gets SIGTERM and is started again, and the history is compacted between restarts. The run fails if `node-bin`
//! fails a request or applies a put twice.
//!
//! With a baseline, [`recovery`] also measures failover and catch-up times.

mod recovery;

use std::{path::Path, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::conclusion::Conclusion;

use super::{
    figure::{Figure, Kind::Plain},
    report::Report,
    rounds::Programs,
};
use crate::{
    background::Background, certificates::Certificates, cluster::Cluster, go_etcd, workspace,
};

const RESTARTS: usize = 30;
/// Time between a member becoming healthy and the next restart. gRPC waits up to 1.2 s before it reconnects, so with a
/// much shorter pause, clients would run out of connected members.
const PAUSE: Duration = Duration::from_secs(1);
/// Timeout for the clients to start and to finish.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the cases whose names contain `part`.
pub fn bench(part: &str, only_ours: bool, programs: &Programs, report: &mut Report) -> Result<()> {
    let mut cases = vec![("plain", false), ("TLS and authentication", true)];
    cases.retain(|(name, _)| name.contains(part));
    // Recovery times are judged only by their ratio to the baseline.
    let has_recovery = !only_ours && recovery::CASES.iter().any(|name| name.contains(part));
    ensure!(
        has_recovery || !cases.is_empty(),
        "no case contains `{part}`"
    );
    let server = programs.server()?;
    let clients = go_etcd::build_peer("restarts")?;
    for (name, is_secure) in cases {
        let ours = run(&server, &clients, is_secure)?;
        let mut theirs = Vec::new();
        if !only_ours {
            theirs.push(figures(&run(
                &programs.baseline()?.program,
                &clients,
                is_secure,
            )?)?);
        }
        report.add(name, &[figures(&ours)?], &theirs);
        let conclusion = if ours["failed"] == 0 && ours["duplicates"] == 0 {
            Conclusion::Passed
        } else {
            Conclusion::Failed
        };
        report.count(conclusion, format!("{name}: {ours}"));
    }
    if has_recovery {
        recovery::bench(&server, &programs.baseline()?.program, report)?;
    }
    Ok(())
}

fn run(server: &Path, clients: &Path, is_secure: bool) -> Result<Value> {
    // The client logs in for every stream that it opens. At the default cost, this would only measure bcrypt.
    let mut cluster = Cluster::new(&[server; 3], &["--bcrypt-cost=4"])?;
    let mut command = workspace::program(clients);
    let files = crate::tempdir()?;
    if is_secure {
        let certificates = Certificates::new(files.path())?;
        cluster.secure_clients(&certificates.certificate, &certificates.key)?;
        let mut urls = Vec::new();
        for member in &mut cluster.members {
            certificates.give_to(member);
            urls.extend(member.secure_url.clone());
        }
        command.arg(urls.join(",")).arg(certificates.authority);
    } else {
        command.arg(cluster.endpoints().join(","));
    }
    cluster.run(|cluster| {
        let mut load = Background::start(&mut command)?;
        load.line_within(CLIENTS_TIMEOUT)?;
        eprint!("restarting {} ", server.display());
        for restart in 0..RESTARTS {
            // A compaction can cancel a watch that is reconnecting, so keep it apart from the restarts.
            thread::sleep(PAUSE / 2);
            load.say("compact")?;
            load.line_within(CLIENTS_TIMEOUT)?;
            thread::sleep(PAUSE / 2);
            // Two of three restarts hit the leader.
            let member = (cluster.leader()? + usize::from(restart % 3 == 2)) % 3;
            cluster.members[member].terminate()?;
            cluster.start_all()?;
            eprint!(".");
        }
        load.say("stop")?;
        let results = workspace::parsed(&load.line_within(CLIENTS_TIMEOUT)?)?;
        eprintln!(
            "\n  slowest request: {}, errors: {}",
            results["longest"], results["errors"]
        );
        Ok(results)
    })
}

fn figures(results: &Value) -> Result<Vec<Figure>> {
    let figure = |name, key: &str| {
        let value = results[key]
            .as_f64()
            .with_context(|| format!("no {key} in {results}"))?;
        anyhow::Ok(Plain.of(name, value))
    };
    Ok(vec![
        figure("requests", "requests")?,
        figure("failed requests", "failed")?,
        figure("longest wait (ms)", "longest_ms")?,
        figure("duplicates", "duplicates")?,
    ])
}
