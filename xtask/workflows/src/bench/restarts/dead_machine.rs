//! How long a watcher behind `grpc-proxy` waits when the member that serves its watch goes silent.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use testkit::request;

use crate::{
    bench::{
        measurement::{Kind::NoisyCost, Measurement},
        proxy::Proxy,
        report::Report,
    },
    client::{Client, block_on},
    cluster::Cluster,
    process::eventually,
    watch_stream::WatchStream,
};

pub const CASE: &str = "watch through the proxy while its member is frozen";
const ROUNDS: usize = 3;
/// etcd's proxy sends no keepalive pings by default, so its watcher may wait for much longer.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Measures both servers alternately, each with its own proxy.
pub fn bench(server: &Path, baseline: &Path, report: &mut Report) -> Result<()> {
    let mut node_bin_samples = Vec::new();
    let mut baseline_samples = Vec::new();
    for _ in 0..ROUNDS {
        node_bin_samples.push(round(server)?);
        baseline_samples.push(round(baseline)?);
    }
    report.add(CASE, &node_bin_samples, &baseline_samples);
    Ok(())
}

fn round(server: &Path) -> Result<Vec<Measurement>> {
    eprintln!("freezing a member of {}", server.display());
    Cluster::new(&[server; 3], &[])?.run(|cluster| {
        let proxy = Proxy::start(server, &cluster.endpoints().join(","))?;
        let watchers = || {
            let members = cluster.members.iter();
            Vec::from_iter(members.map(|member| member.metric("etcd_debugging_mvcc_watcher_total")))
        };
        let before = watchers();
        let client = Client::lazy(&proxy.url)?;
        let mut watch = block_on(async {
            let mut watch = WatchStream::open(&client);
            watch.create(request::watch("probe", "", 0)).await?;
            watch.next().await.map(|_| watch)
        })?;
        let frozen = eventually(MAX_WAIT, || {
            let grown = watchers()
                .iter()
                .zip(&before)
                .position(|(now, before)| now > before);
            grown.context("no member has the proxy's watch")
        })?;
        let writer = Client::with_timeout(
            &cluster.members[(frozen + 1) % 3].client_url,
            Duration::from_millis(250),
        )?;
        cluster.members[frozen].process()?.signal("STOP")?;
        let started = Instant::now();
        eventually(MAX_WAIT, || block_on(writer.put("probe", "")))?;
        block_on(watch.next_within(MAX_WAIT.saturating_sub(started.elapsed())))?;
        let millis = started.elapsed().as_secs_f64() * 1e3;
        cluster.members[frozen].process()?.signal("CONT")?;
        Ok(vec![
            NoisyCost.measurement(super::recovery::RECOVERY_TIME, millis),
        ])
    })
}
