//! Under a load of reads, each panel of the dashboard and each plot of the console shows what its text says.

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
        prometheus::{FILES, Installation, Prometheus},
        puts,
    },
    process::eventually,
    steps::move_leader,
    workspace::{self, parsed},
};

const DEADLINE: Duration = Duration::from_secs(90);
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Time between two reads at one member.
const PAUSE: Duration = Duration::from_millis(10);

/// All values are in this range, and there is one. `None` if there must be no value.
type Expected = Option<RangeInclusive<f64>>;
const ZERO: Expected = Some(0.0..=0.0);
const SHORT: Expected = Some(1e-9..=1.0);
const SOME: Expected = Some(1e-9..=f64::MAX);

/// By the begin of the title. All other panels count faults or writes, so they show nothing or 0.
const PANELS: [(&str, Expected); 16] = [
    ("WAL fsync latency", None),
    ("Round-trip time relative", SOME),
    ("Round-trip time by sender", SHORT),
    ("Bytes sent", SOME),
    ("Connected streams", Some(2.0..=2.0)),
    ("Queue wait time", SHORT),
    ("Raft tick delay", SHORT),
    ("Mean stream write size", Some(1.0..=1000.0)),
    ("Stream writes", Some(0.0..=f64::MAX)),
    (ENCODED, None),
    ("Encode time", SHORT),
    ("Decode time", SHORT),
    ("Live data by prefix", SOME),
    ("Keys by prefix", Some(1.0..=1.0)),
    ("Requests by prefix", SOME),
    ("Database fragmentation", Some(0.0..=1.0)),
];
const ENCODED: &str = "Entries encoded";

/// All plots but that of the requests, whose rate is measured.
const PLOTS: [(&str, Expected); 14] = [
    ("request_time", SHORT),
    ("request_time_p99", SHORT),
    ("entries", ZERO),
    ("fsync", None),
    ("fsync_p99", None),
    ("commit", None),
    ("commit_p99", None),
    ("round_trip", SHORT),
    ("sent", SOME),
    ("watch_events", ZERO),
    ("size", SOME),
    ("keys", Some(1.0..=1.0)),
    ("cpu", SOME),
    ("memory", SOME),
];

pub fn prove(server: &Path) -> Result<()> {
    let Some(installation) = workspace::or_skip(Installation::obtain())? else {
        return Ok(());
    };
    let dashboard = workspace::root().join(FILES).join("dashboard.json");
    let dashboard = parsed(&workspace::read(&dashboard)?)?;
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
        let begun = Instant::now();
        for url in &urls {
            let client = Client::lazy(url)?;
            let reads = reads.clone();
            readers.spawn(async move {
                let mut timer = interval(PAUSE);
                loop {
                    timer.tick().await;
                    reads.fetch_add(client.get("key").await.is_ok().into(), Relaxed);
                }
            });
        }
        eventually(DEADLINE, || {
            sleep(LOOK_PAUSE);
            let data = parsed(&http_client::get(&format!("{}/console/data", urls[0]))?)?;
            let rate =
                f64::from(reads.load(Relaxed)) / begun.elapsed().as_secs_f64() / urls.len() as f64;
            for (name, expected) in PLOTS
                .into_iter()
                .chain([("requests", Some(0.8 * rate..=1.2 * rate))])
            {
                let members = data["members"].as_array().into_iter().flatten();
                let last = members.filter_map(|member| {
                    member["numbers"]["plots"][name]
                        .as_array()?
                        .last()?
                        .as_f64()
                });
                compare(name, &last.collect::<Vec<_>>(), &expected)?;
            }
            Ok(())
        })?;
        let check = |(title, query): (&str, &str)| {
            let listed = PANELS.iter().find(|(begin, _)| title.starts_with(begin));
            match (values(&prometheus, query)?, listed) {
                (values, Some((_, expected))) => compare(title, &values, expected),
                (values, None) if values.is_empty() => Ok(()),
                (values, None) => compare(title, &values, &ZERO),
            }
        };
        eventually(DEADLINE, || {
            sleep(LOOK_PAUSE);
            let wrong: Vec<_> = panels
                .clone()
                .filter_map(|panel| check(panel).err())
                .map(|error| format!("{error:#}"))
                .collect();
            ensure!(wrong.is_empty(), wrong.join("\n"));
            Ok(())
        })?;
        // Reads, and the proposals that a follower forwards, travel as entries too.
        let _puts = puts::light(&urls[1])?;
        let mut encoded = panels.filter(|(title, _)| title.starts_with(ENCODED));
        let (title, query) = encoded.next().context("a panel is missing")?;
        eventually(DEADLINE, || {
            compare(title, &values(&prometheus, query)?, &Some(0.8..=1.2))
        })?;
        println!("reads: each panel and each plot shows what its text says");
        Ok(())
    })
}

/// What a panel draws now. Grafana leaves a gap for NaN.
fn values(prometheus: &Prometheus, query: &str) -> Result<Vec<f64>> {
    let query = query
        .replace("$job", "etcd")
        .replace("$__rate_interval", "10s");
    let series = prometheus.query(&query)?;
    let values = series
        .iter()
        .filter_map(|one| one["value"][1].as_str()?.parse().ok());
    Ok(values.filter(|value: &f64| !value.is_nan()).collect())
}

fn compare(name: &str, values: &[f64], expected: &Expected) -> Result<()> {
    let fits = match expected {
        Some(range) => !values.is_empty() && values.iter().all(|value| range.contains(value)),
        None => values.is_empty(),
    };
    ensure!(fits, "{name} shows {values:?} instead of {expected:?}");
    Ok(())
}
