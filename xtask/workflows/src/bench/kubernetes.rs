//! `cargo xtask bench kubernetes`: what three members cost under a real `kube-apiserver`, with kubeadm's mTLS.
//!
//! The load has fixed rates, so both servers do the same work. Real clusters have few requests in flight, which makes each
//! one dearer than in the other benchmarks.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use testkit::scrape;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    figure::{Figure, Kind::Cost, PEAK},
    report::Report,
    rounds::Programs,
    usage::{cpu_seconds, peak_mb},
};
use crate::{
    certificates::Certificates,
    client::block_on,
    cluster::{Cluster, free_ports},
    kubernetes::{self, ApiServer, Connection},
    workspace,
};

const ROUNDS: usize = 5;
/// Length of a round. It is the interval at which a kubelet renews its lease.
const ROUND: Duration = Duration::from_secs(10);
const NODES: u32 = 1000;
/// Objects that are created in a round. Each is also updated twice.
const OBJECTS: u32 = 200;
const OBJECT_BYTES: usize = 2000;
/// Watches of the objects, beside one of the leases.
const WATCHES: usize = 10;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A cluster with its API server.
struct Stage {
    watches: JoinSet<Result<()>>,
    connection: Connection,
    _api: ApiServer,
    cluster: Cluster,
    /// The lease of each node, as last answered.
    leases: Vec<Value>,
}

pub fn bench(programs: &Programs, report: &mut Report) -> Result<()> {
    let server = programs.server()?;
    let baseline = programs.baseline()?;
    let mut stages = [
        Stage::start(&server, "ours")?,
        Stage::start(&baseline.program, "other")?,
    ];
    let mut figures = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        println!("round {} of {ROUNDS}", round + 1);
        for (stage, figures) in stages.iter_mut().zip(&mut figures) {
            figures.push(stage.round(round)?);
        }
    }
    report.add("Kubernetes", &figures[0], &figures[1]);
    Ok(())
}

/// Runs the load for `pgo`, and stops the members so that they can write their records.
pub fn train(program: &Path) -> Result<()> {
    let mut stage = Stage::start(program, "ours")?;
    (0..ROUNDS).try_for_each(|round| stage.round(round).map(drop))?;
    let Stage {
        mut cluster,
        _api: api,
        ..
    } = stage;
    drop(api);
    let mut members = cluster.members.iter_mut();
    members.try_for_each(|member| member.terminate().map(drop))
}

impl Stage {
    fn start(program: &Path, name: &str) -> Result<Stage> {
        println!("starting three members and kube-apiserver ({name})");
        let dir = workspace::folder(&format!("kubernetes/{name}"))?;
        let files = Certificates::new(&dir)?;
        let mut cluster = Cluster::new(
            &[program; 3],
            &["--client-cert-auth", "--snapshot-count=10000"],
        )?;
        let mut urls = Vec::new();
        for (member, port) in cluster.members.iter_mut().zip(free_ports(3)?) {
            let url = format!("https://127.0.0.1:{port}");
            files.give_to(member);
            member
                .extra
                .extend(files.as_flags(["cert-file", "key-file", "trusted-ca-file"]));
            member.extra.extend([
                format!("--listen-metrics-urls={}", member.client_url),
                format!("--listen-client-urls={url}"),
                format!("--advertise-client-urls={url}"),
            ]);
            urls.push(url);
        }
        cluster.start_all()?;
        let mut flags = vec![format!("--etcd-servers={}", urls.join(","))];
        flags.extend(files.as_flags(["etcd-certfile", "etcd-keyfile", "etcd-cafile"]));
        let api = ApiServer::start(&kubernetes::obtain()?, &dir, &flags)?;
        let connection = block_on(api.connect())?;
        let mut leases = Vec::new();
        for node in 0..NODES {
            let spec =
                json!({ "holderIdentity": format!("node-{node}"), "leaseDurationSeconds": 40 });
            let lease = json!({ "metadata": { "name": format!("node-{node}") }, "spec": spec });
            leases.push(block_on(connection.send(Method::POST, LEASES, &lease))?);
        }
        let mut watches = JoinSet::new();
        for path in [MAPS; WATCHES].into_iter().chain([LEASES]) {
            let connection = connection.clone();
            watches.spawn(async move { connection.watch(path).await });
        }
        Ok(Stage {
            watches,
            connection,
            _api: api,
            cluster,
            leases,
        })
    }

    fn round(&mut self, round: usize) -> Result<Vec<Figure>> {
        let cpu = |cluster: &Cluster| cluster.members.iter().map(cpu_seconds).sum::<Result<f64>>();
        let before = block_on(self.connection.text("/metrics"))?;
        let used = cpu(&self.cluster)?;
        let begun = Instant::now();
        let connection = &self.connection;
        let renewals = (0..).zip(&mut self.leases).map(|(node, lease)| async move {
            sleep_until(begun + ROUND * node / NODES).await;
            lease["spec"]["renewTime"] = format!("2030-01-01T00:{round:02}:00.000000Z").into();
            *lease = connection
                .send(Method::PUT, &format!("{LEASES}/node-{node}"), lease)
                .await?;
            anyhow::Ok(())
        });
        let changes = (0..OBJECTS).map(|number| async move {
            let name = format!("object-{round}-{number}");
            // An object is updated while others are created.
            for step in 0..3 {
                sleep_until(begun + ROUND * (3 * number + step) / (3 * OBJECTS)).await;
                let data = json!({ "value": step.to_string().repeat(OBJECT_BYTES) });
                let object = json!({ "metadata": { "name": name }, "data": data });
                match step {
                    0 => connection.send(Method::POST, MAPS, &object).await?,
                    _ => {
                        connection
                            .send(Method::PUT, &format!("{MAPS}/{name}"), &object)
                            .await?
                    }
                };
            }
            anyhow::Ok(())
        });
        block_on(async { tokio::try_join!(try_join_all(renewals), try_join_all(changes)) })?;
        let cores = (cpu(&self.cluster)? - used) / begun.elapsed().as_secs_f64();
        if let Some(ended) = self.watches.try_join_next() {
            ended?.context("a watch has failed")?;
            bail!("a watch has ended");
        }
        let after = block_on(self.connection.text("/metrics"))?;
        let mean_us = |name: &str, label: &str| {
            let growth = |part: &str| {
                let selector = format!("{name}_{part}{{{label}}}");
                let sum = |text| scrape::sum(text, &selector).unwrap_or_default();
                sum(&after) - sum(&before)
            };
            growth("sum") / growth("count") * 1e6
        };
        Ok(vec![
            Cost.of("CPU usage (millicores)", cores * 1e3),
            Cost.of(
                "mean storage update latency (µs)",
                mean_us("etcd_request_duration_seconds", "operation=\"update\""),
            ),
            Cost.of(
                "mean API server PUT latency (µs)",
                mean_us("apiserver_request_duration_seconds", "verb=\"PUT\""),
            ),
            Cost.of(PEAK, peak_mb(&self.cluster.members)?),
        ])
    }
}
