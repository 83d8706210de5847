//! `cargo xtask bench kubernetes`: measures the resource usage of three members under a real `kube-apiserver`, with
//! kubeadm's mTLS.
//!
//! The load has fixed rates, so both servers do the same work. Real clusters have few requests in flight, which makes
//! each request more expensive than in the other benchmarks.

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
    measurement::{Kind::Cost, Measurement, PEAK_MEMORY},
    report::Report,
    rounds::Binaries,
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
const ROUND_DURATION: Duration = Duration::from_secs(10);
const NODES: u32 = 1000;
/// Objects that are created in a round. Each is also updated twice.
const OBJECTS: u32 = 200;
const OBJECT_BYTES: usize = 2000;
/// The number of watches on the objects. There is also one watch on the leases.
const WATCHES: usize = 10;
const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

/// A cluster with its API server.
struct ControlPlane {
    watches: JoinSet<Result<()>>,
    connection: Connection,
    _api: ApiServer,
    cluster: Cluster,
    /// The lease of each node, as last returned by the API server.
    leases: Vec<Value>,
}

pub fn bench(binaries: &Binaries, report: &mut Report) -> Result<()> {
    let server = binaries.server()?;
    let baseline = binaries.baseline()?;
    let mut control_planes = [
        ControlPlane::start(&server, "ours")?,
        ControlPlane::start(&baseline.binary, "other")?,
    ];
    let mut measurements = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        println!("round {} of {ROUNDS}", round + 1);
        for (control_plane, measurements) in control_planes.iter_mut().zip(&mut measurements) {
            measurements.push(control_plane.round(round)?);
        }
    }
    report.add("Kubernetes", &measurements[0], &measurements[1]);
    Ok(())
}

/// Runs the training load for `pgo`, then stops the members so that they write their profiles.
pub fn train(binary: &Path) -> Result<()> {
    let mut control_plane = ControlPlane::start(binary, "ours")?;
    (0..ROUNDS).try_for_each(|round| control_plane.round(round).map(drop))?;
    let ControlPlane {
        mut cluster,
        _api: api,
        ..
    } = control_plane;
    drop(api);
    let mut members = cluster.members.iter_mut();
    members.try_for_each(|member| member.terminate().map(drop))
}

impl ControlPlane {
    fn start(binary: &Path, name: &str) -> Result<ControlPlane> {
        println!("starting three members and kube-apiserver ({name})");
        let dir = workspace::target_subdir(&format!("kubernetes/{name}"))?;
        let certificates = Certificates::new(&dir)?;
        let mut cluster = Cluster::new(
            &[binary; 3],
            &["--client-cert-auth", "--snapshot-count=10000"],
        )?;
        let mut urls = Vec::new();
        for (member, port) in cluster.members.iter_mut().zip(free_ports(3)?) {
            let url = format!("https://127.0.0.1:{port}");
            certificates.enable_peer_tls(member);
            member.extra_flags.extend(certificates.as_flags([
                "cert-file",
                "key-file",
                "trusted-ca-file",
            ]));
            member.extra_flags.extend([
                format!("--listen-metrics-urls={}", member.client_url),
                format!("--listen-client-urls={url}"),
                format!("--advertise-client-urls={url}"),
            ]);
            urls.push(url);
        }
        cluster.start_all()?;
        let mut flags = vec![format!("--etcd-servers={}", urls.join(","))];
        flags.extend(certificates.as_flags(["etcd-certfile", "etcd-keyfile", "etcd-cafile"]));
        let api = ApiServer::start(&kubernetes::obtain()?, &dir, &flags)?;
        let connection = block_on(api.connect())?;
        let mut leases = Vec::new();
        for node in 0..NODES {
            let spec =
                json!({ "holderIdentity": format!("node-{node}"), "leaseDurationSeconds": 40 });
            let lease = json!({ "metadata": { "name": format!("node-{node}") }, "spec": spec });
            leases.push(block_on(connection.send(
                Method::POST,
                LEASES_PATH,
                &lease,
            ))?);
        }
        let mut watches = JoinSet::new();
        for path in [CONFIG_MAPS_PATH; WATCHES].into_iter().chain([LEASES_PATH]) {
            let connection = connection.clone();
            watches.spawn(async move { connection.watch(path).await });
        }
        Ok(ControlPlane {
            watches,
            connection,
            _api: api,
            cluster,
            leases,
        })
    }

    fn round(&mut self, round: usize) -> Result<Vec<Measurement>> {
        let cpu = |cluster: &Cluster| cluster.members.iter().map(cpu_seconds).sum::<Result<f64>>();
        let metrics_before = block_on(self.connection.get("/metrics"))?;
        let cpu_before = cpu(&self.cluster)?;
        let started = Instant::now();
        let connection = &self.connection;
        let renewals = (0..).zip(&mut self.leases).map(|(node, lease)| async move {
            sleep_until(started + ROUND_DURATION * node / NODES).await;
            lease["spec"]["renewTime"] = format!("2030-01-01T00:{round:02}:00.000000Z").into();
            *lease = connection
                .send(Method::PUT, &format!("{LEASES_PATH}/node-{node}"), lease)
                .await?;
            anyhow::Ok(())
        });
        let changes = (0..OBJECTS).map(|index| async move {
            let name = format!("object-{round}-{index}");
            // An object is updated while others are created.
            for step in 0..3 {
                sleep_until(started + ROUND_DURATION * (3 * index + step) / (3 * OBJECTS)).await;
                let data = json!({ "value": step.to_string().repeat(OBJECT_BYTES) });
                let object = json!({ "metadata": { "name": name }, "data": data });
                match step {
                    0 => {
                        connection
                            .send(Method::POST, CONFIG_MAPS_PATH, &object)
                            .await?
                    }
                    _ => {
                        connection
                            .send(Method::PUT, &format!("{CONFIG_MAPS_PATH}/{name}"), &object)
                            .await?
                    }
                };
            }
            anyhow::Ok(())
        });
        block_on(async { tokio::try_join!(try_join_all(renewals), try_join_all(changes)) })?;
        let cores = (cpu(&self.cluster)? - cpu_before) / started.elapsed().as_secs_f64();
        if let Some(result) = self.watches.try_join_next() {
            result?.context("a watch has failed")?;
            bail!("a watch has ended");
        }
        let metrics_after = block_on(self.connection.get("/metrics"))?;
        let mean_us = |name: &str, label: &str| {
            let delta = |suffix: &str| {
                let selector = format!("{name}_{suffix}{{{label}}}");
                let sum = |text| scrape::sum(text, &selector).unwrap_or_default();
                sum(&metrics_after) - sum(&metrics_before)
            };
            delta("sum") / delta("count") * 1e6
        };
        Ok(vec![
            Cost.measurement("CPU usage (millicores)", cores * 1e3),
            Cost.measurement(
                "mean storage update latency (µs)",
                mean_us("etcd_request_duration_seconds", "operation=\"update\""),
            ),
            Cost.measurement(
                "mean API server PUT latency (µs)",
                mean_us("apiserver_request_duration_seconds", "verb=\"PUT\""),
            ),
            Cost.measurement(PEAK_MEMORY, peak_mb(&self.cluster.members)?),
        ])
    }
}
