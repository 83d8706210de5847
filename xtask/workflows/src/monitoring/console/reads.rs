//! Checks that under a read load, each dashboard panel and each console plot shows what its description says.

use std::{
    ops::RangeInclusive,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::{task::JoinSet, time::interval};

use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    http_client,
    monitoring::{
        prometheus::{Installation, MONITORING_DIR, Prometheus},
        puts,
    },
    process::eventually,
    steps::move_leader,
    workspace::{self, parse_json},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reads on each member.
const READ_INTERVAL: Duration = Duration::from_millis(10);

/// There must be at least one value, and all values must be in this range. `None` if there must be no value.
type Expected = Option<RangeInclusive<f64>>;
const ZERO: Expected = Some(0.0..=0.0);
const SUBSECOND: Expected = Some(1e-9..=1.0);
const POSITIVE: Expected = Some(1e-9..=f64::MAX);

/// Expected values, by title prefix. All other panels count faults or writes, so they show nothing or 0.
const PANELS: [(&str, Expected); 16] = [
    ("WAL fsync latency", None),
    ("Round-trip time relative", POSITIVE),
    ("Round-trip time by sender", SUBSECOND),
    ("Bytes sent", POSITIVE),
    ("Connected streams", Some(2.0..=2.0)),
    ("Queue wait time", SUBSECOND),
    ("Raft tick delay", SUBSECOND),
    ("Mean stream write size", Some(1.0..=1000.0)),
    ("Stream writes", Some(0.0..=f64::MAX)),
    (ENCODED_PANEL_TITLE, None),
    ("Encode time", SUBSECOND),
    ("Decode time", SUBSECOND),
    ("Live data by prefix", POSITIVE),
    ("Keys by prefix", Some(1.0..=1.0)),
    ("Requests by prefix", POSITIVE),
    ("Database fragmentation", Some(0.0..=1.0)),
];
const ENCODED_PANEL_TITLE: &str = "Entries encoded";

/// All plots except the request plot, whose expected rate is measured.
const PLOTS: [(&str, Expected); 14] = [
    ("request_time", SUBSECOND),
    ("request_time_p99", SUBSECOND),
    ("entries", ZERO),
    ("fsync", None),
    ("fsync_p99", None),
    ("commit", None),
    ("commit_p99", None),
    ("round_trip", SUBSECOND),
    ("sent", POSITIVE),
    ("watch_events", ZERO),
    ("size", POSITIVE),
    ("keys", Some(1.0..=1.0)),
    ("cpu", POSITIVE),
    ("memory", POSITIVE),
];

pub fn run(server: &Path) -> Result<()> {
    let Some(installation) = workspace::or_skip(Installation::obtain())? else {
        return Ok(());
    };
    let dashboard = workspace::root()
        .join(MONITORING_DIR)
        .join("dashboard.json");
    let dashboard = parse_json(&workspace::read(&dashboard)?)?;
    let panels = dashboard["panels"].as_array().into_iter().flatten();
    let panels = panels.filter_map(|panel| {
        panel["title"]
            .as_str()
            .zip(panel["targets"][0]["expr"].as_str())
    });
    Cluster::new(&[server; 3], &["--metrics-prefix=key"])?.run(|cluster| {
        move_leader(cluster, 0)?;
        let prometheus = installation.start(cluster)?;
        let urls = cluster.endpoints();
        block_on(Client::lazy(&urls[0])?.put("key", "value"))?;
        let mut readers = JoinSet::new();
        let reads = Arc::<AtomicU32>::default();
        let started = Instant::now();
        for url in &urls {
            let client = Client::lazy(url)?;
            let reads = reads.clone();
            readers.spawn(async move {
                let mut timer = interval(READ_INTERVAL);
                loop {
                    timer.tick().await;
                    reads.fetch_add(client.get("key").await.is_ok().into(), Relaxed);
                }
            });
        }
        eventually(WAIT_TIMEOUT, || {
            sleep(POLL_INTERVAL);
            let data = parse_json(&http_client::get(&format!("{}/console/data", urls[0]))?)?;
            let rate = f64::from(reads.load(Relaxed))
                / started.elapsed().as_secs_f64()
                / urls.len() as f64;
            for (name, expected) in PLOTS
                .into_iter()
                .chain([("requests", Some(0.8 * rate..=1.2 * rate))])
            {
                let members = data["members"].as_array().into_iter().flatten();
                let latest_values = members.filter_map(|member| {
                    member["numbers"]["plots"][name]
                        .as_array()?
                        .last()?
                        .as_f64()
                });
                check_values(name, &latest_values.collect::<Vec<_>>(), &expected)?;
            }
            Ok(())
        })?;
        let check = |(title, query): (&str, &str)| {
            let entry = PANELS.iter().find(|(prefix, _)| title.starts_with(prefix));
            match (values(&prometheus, query)?, entry) {
                (values, Some((_, expected))) => check_values(title, &values, expected),
                (values, None) if values.is_empty() => Ok(()),
                (values, None) => check_values(title, &values, &ZERO),
            }
        };
        eventually(WAIT_TIMEOUT, || {
            sleep(POLL_INTERVAL);
            let errors: Vec<_> = panels
                .clone()
                .filter_map(|panel| check(panel).err())
                .map(|error| format!("{error:#}"))
                .collect();
            ensure!(errors.is_empty(), errors.join("\n"));
            Ok(())
        })?;
        // Reads, and the proposals that a follower forwards, travel as entries too.
        let _puts = puts::start_light(&urls[1])?;
        let mut encoded_panels = panels.filter(|(title, _)| title.starts_with(ENCODED_PANEL_TITLE));
        let (title, query) = encoded_panels.next().context("a panel is missing")?;
        eventually(WAIT_TIMEOUT, || {
            check_values(title, &values(&prometheus, query)?, &Some(0.8..=1.2))
        })?;
        println!("reads: each panel and each plot shows what its text says");
        Ok(())
    })
}

/// The values that a panel currently shows. Grafana leaves a gap for NaN.
fn values(prometheus: &Prometheus, query: &str) -> Result<Vec<f64>> {
    let query = query
        .replace("$job", "etcd")
        .replace("$__rate_interval", "10s");
    let series = prometheus.query(&query)?;
    let values = series
        .iter()
        .filter_map(|sample| sample["value"][1].as_str()?.parse().ok());
    Ok(values.filter(|value: &f64| !value.is_nan()).collect())
}

fn check_values(name: &str, values: &[f64], expected: &Expected) -> Result<()> {
    let is_expected = match expected {
        Some(range) => !values.is_empty() && values.iter().all(|value| range.contains(value)),
        None => values.is_empty(),
    };
    ensure!(
        is_expected,
        "{name} shows {values:?} instead of {expected:?}"
    );
    Ok(())
}
