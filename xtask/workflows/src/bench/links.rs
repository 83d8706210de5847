//! `cargo xtask bench links`: three members whose peer ports are behind slow links.
//!
//! A follower catches up from the log, and then from a snapshot. Then clients put to the leader. Some cases also
//! run in mixed clusters, with each server as leader and as follower. The data is written before the links are throttled.
//!
//! A relay that limits bandwidth and adds latency sits in front of each peer port. The benchmark fails if a follower
//! does not catch up within two minutes, or if its data differs. With `--against`, it mixes node-bin members with those
//! of an earlier release. In one case, clients write at a fifth of the link's bandwidth during the catch-up. Only the
//! case with Kubernetes objects runs an API server.

pub mod throttle;

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kvstore::pb::etcdserverpb::{RangeRequest, TxnRequest};
use rand::RngExt;
use testkit::request::{self, put};
use tokio::{
    io::{self, AsyncReadExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use self::throttle::{LinkShape, ThrottledRelays};
use super::{
    measurement::{
        Kind::{Cost, Detail, NoisyCost, Plain, Rate},
        Measurement,
    },
    puts::measure_puts_during,
    report::Report,
    rounds::Binaries,
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    kubernetes,
    steps::move_leader,
    workspace,
};

/// The bandwidth in MB/s and the round-trip time in milliseconds.
const LINKS: [(u64, u64); 4] = [(1, 30), (10, 30), (100, 30), (100, 150)];
/// The follower falls behind by as much data as its link carries in this many seconds, up to `MAX_BACKLOG_MB`.
const BACKLOG_SECONDS: u64 = 10;
/// A larger backlog would trigger a snapshot.
const MAX_BACKLOG_MB: u64 = 120;
/// The maximum number of bytes and of keys in one entry.
const ENTRY_LIMITS: (usize, usize) = (250_000, 100);
/// The backlog fits within these entry counts, but `SMALL_PUTS` entries do not.
const FLAGS: &[&str] = &["--snapshot-count=2000", "--snapshot-catchup-entries=1500"];
const SMALL_PUTS: usize = 3600;
/// A node-bin leader compacts its log once the database has committed the entries, which can take a second.
const COMPACTION_WAIT: Duration = Duration::from_secs(3);
/// A leader retains entries for a follower until it has noticed that the follower has caught up.
const CAUGHT_UP_WAIT: Duration = Duration::from_secs(3);
const PUT_CLIENTS: usize = 64;
const PUT_DURATION: Duration = Duration::from_secs(3);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The index of the member that falls behind. Member 0 is the leader.
const FOLLOWER: usize = 2;

/// A benchmark case: a link, and the data that crosses it.
struct LinkCase {
    name: String,
    shape: LinkShape,
    bytes: usize,
    has_real_objects: bool,
    /// Whether clients write at a fifth of the link's rate while the follower catches up. Both followers share the leader's link.
    has_writes: bool,
    /// Whether the case also runs in mixed clusters. The others differ only in the speed of the link.
    has_mixed_runs: bool,
}

/// Runs the cases whose names contain `case_filter`.
pub fn bench(case_filter: &str, binaries: &Binaries, report: &mut Report) -> Result<()> {
    let cases = Vec::from_iter(cases().filter(|case| case.name.contains(case_filter)));
    if cases.is_empty() {
        bail!("no case contains `{case_filter}`");
    }
    let server = binaries.server()?;
    let baseline = binaries.baseline()?;
    let node_bin = ("ours", &*server);
    let baseline_server = (baseline.name, &*baseline.binary);
    for case in cases {
        let values = if case.has_real_objects {
            workspace::or_skip(kubernetes::objects(&server))?
        } else {
            Some(Vec::from_iter((0..8).map(|_| random_value())))
        };
        let Some(values) = values else { continue };
        let tcp_seconds = block_on(plain_tcp_seconds(&case)).context("plain TCP")?;
        let measure_pair = |leader: (&str, &Path), follower: (&str, &Path)| {
            let name = format!("{}, {} leads, {} follows", case.name, leader.0, follower.0);
            match measure(&case, &values, [leader.1, leader.1, follower.1]) {
                Ok(measurements) => Ok((name, measurements)),
                Err(error) => bail!("{name}: {error:#}"),
            }
        };
        let mut measurements = vec![
            Plain.measurement("data (MB)", case.bytes as f64 / 1e6),
            Plain.measurement("plain TCP (s)", tcp_seconds),
        ];
        measurements.extend(measure_pair(node_bin, node_bin)?.1);
        report.add(
            &case.name,
            &[measurements],
            &[measure_pair(baseline_server, baseline_server)?.1],
        );
        if !case.has_mixed_runs {
            continue;
        }
        for (leader, follower) in [(node_bin, baseline_server), (baseline_server, node_bin)] {
            let (name, measurements) = measure_pair(leader, follower)?;
            let details = measurements
                .iter()
                .map(|measurement| Detail.measurement(measurement.name, measurement.value));
            report.add(&name, &[details.collect()], &[]);
        }
    }
    Ok(())
}

fn cases() -> impl Iterator<Item = LinkCase> {
    LINKS
        .into_iter()
        .map(|(mb, ms)| (mb, ms, false, false))
        .chain([(10, 30, false, true), (10, 30, true, false)])
        .map(|(mb, ms, has_real_objects, has_writes)| LinkCase {
            name: if has_real_objects {
                format!("Kubernetes objects, at {mb} MB/s and {ms} ms")
            } else if has_writes {
                format!("during writes of {} MB/s, at {mb} MB/s and {ms} ms", mb / 5)
            } else {
                format!("{mb} MB/s, {ms} ms")
            },
            shape: LinkShape {
                bytes_per_second: mb as f64 * 1e6,
                round_trip: Duration::from_millis(ms),
            },
            bytes: (mb * BACKLOG_SECONDS).min(MAX_BACKLOG_MB) as usize * 1_000_000,
            has_real_objects,
            has_writes,
            has_mixed_runs: mb == 1 || ms == 150 || has_real_objects || has_writes,
        })
}

/// Returns an incompressible value.
fn random_value() -> Bytes {
    let mut bytes = vec![0; ENTRY_LIMITS.0];
    rand::rng().fill(&mut bytes[..]);
    bytes.into()
}

/// Returns how many seconds the case's data takes to cross the link on one plain TCP connection.
async fn plain_tcp_seconds(case: &LinkCase) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut relays = ThrottledRelays::default();
    let address = relays.add(listener.local_addr()?)?;
    relays.set_shape(Some(case.shape));
    let started = Instant::now();
    let send = async {
        let zeros = vec![0; case.bytes];
        io::copy_buf(&mut &zeros[..], &mut TcpStream::connect(address).await?).await
    };
    let receive = async {
        let bytes = listener.accept().await?.0.take(case.bytes as u64);
        io::copy_buf(
            &mut io::BufReader::with_capacity(ENTRY_LIMITS.0, bytes),
            &mut io::sink(),
        )
        .await
    };
    tokio::try_join!(send, receive)?;
    Ok(started.elapsed().as_secs_f64())
}

/// Measures puts and both ways of catching up. For each catch-up, it reports the time from starting the follower until
/// it is healthy, and the bytes sent on all links during that time.
fn measure(case: &LinkCase, values: &[Bytes], binaries: [&Path; 3]) -> Result<Vec<Measurement>> {
    let mut cluster = Cluster::new(&binaries, FLAGS)?;
    let mut relays = ThrottledRelays::default();
    for member in &mut cluster.members {
        let listen_addr = member.peer_url.trim_start_matches("http://").parse();
        let listen_addr = listen_addr.with_context(|| member.peer_url.to_owned())?;
        let relay = block_on(async { relays.add(listen_addr) })?;
        member
            .extra_flags
            .push(format!("--listen-peer-urls=http://{listen_addr}"));
        member.peer_url = format!("http://{relay}");
    }
    cluster.run(|cluster| {
        move_leader(cluster, 0)?;
        let url = cluster.members[0].client_url.clone();
        let leader = Client::lazy(&url)?;
        let mut catch_up = |entries: Vec<TxnRequest>, concurrency, needs_snapshot| {
            relays.set_shape(None);
            cluster.members[FOLLOWER].terminate()?;
            let requests = stream::iter(entries).map(|entry| leader.call(entry));
            block_on(
                requests
                    .buffer_unordered(concurrency)
                    .try_for_each(async |_| Ok(())),
            )?;
            if needs_snapshot {
                thread::sleep(COMPACTION_WAIT);
            }
            relays.set_shape(Some(case.shape));
            let started = Instant::now();
            let before = relays.bytes_transferred();
            cluster.start(FOLLOWER)?;
            let follower = &mut cluster.members[FOLLOWER];
            let rate = case.shape.bytes_per_second / 5.0;
            let writes =
                (case.has_writes).then(|| tokio::spawn(write_steadily(leader.clone(), rate)));
            let health_result = follower.wait_healthy(CATCH_UP_TIMEOUT);
            if let Some(writes) = writes {
                writes.abort();
                block_on(writes).unwrap_or(Ok(()))?;
            }
            health_result?;
            let transferred_mb = (relays.bytes_transferred() - before) as f64 / 1e6;
            let measurement = (started.elapsed().as_secs_f64(), transferred_mb);
            let snapshots = follower.metric("etcd_network_snapshot_receive_success");
            if needs_snapshot && snapshots < Some(1.0) {
                bail!("the follower has caught up without a snapshot");
            }
            let follower = Client::lazy(&follower.client_url)?;
            let revision = block_on(leader.revision())?;
            // A linearizable read waits for the last writes.
            block_on(follower.call(RangeRequest {
                key: "steady".into(),
                ..RangeRequest::default()
            }))?;
            if block_on(follower.hash_kv(revision))? == block_on(leader.hash_kv(revision))? {
                Ok(measurement)
            } else {
                bail!("the follower has other data than the leader")
            }
        };
        let log_catch_up = catch_up(backlog_txns(values, case.bytes), 4, false)?;
        thread::sleep(CAUGHT_UP_WAIT);
        let small_txn = txn(vec![(0, Bytes::new())]);
        let snapshot_catch_up = catch_up(vec![small_txn; SMALL_PUTS], PUT_CLIENTS, true)?;
        let puts = block_on(measure_puts_during(&url, PUT_CLIENTS, async {
            sleep(PUT_DURATION).await;
            Ok(())
        }))?;
        Ok(vec![
            Cost.measurement("log catch-up time (s)", log_catch_up.0),
            Cost.measurement("log catch-up traffic (MB)", log_catch_up.1),
            Cost.measurement("snapshot catch-up time (s)", snapshot_catch_up.0),
            Cost.measurement("snapshot catch-up traffic (MB)", snapshot_catch_up.1),
            Rate.measurement("puts per second", puts.puts_per_second),
            NoisyCost.measurement("p99 put latency (ms)", puts.p99_us / 1e3),
        ])
    })
}

/// Puts at the given byte rate until a put fails.
async fn write_steadily(leader: Client, bytes_per_second: f64) -> Result<()> {
    let ticks = tokio::time::interval(Duration::from_secs_f64(
        ENTRY_LIMITS.0 as f64 / bytes_per_second,
    ));
    let ticks = stream::unfold(ticks, |mut ticks| async {
        Some((Ok(ticks.tick().await), ticks))
    });
    let leader = &leader;
    let value = &random_value();
    let write = |_| async move {
        leader.call(put("steady", value.clone())).await?;
        Ok(())
    };
    ticks.try_for_each_concurrent(PUT_CLIENTS, write).await
}

/// Builds transactions that put these values in rotation, under new keys, until they total `bytes` bytes.
fn backlog_txns(values: &[Bytes], bytes: usize) -> Vec<TxnRequest> {
    let mut values = (1..).zip(values.iter().cloned().cycle());
    let mut total = 0;
    let next = || {
        let before = total;
        let mut puts = Vec::new();
        while total < bytes.min(before + ENTRY_LIMITS.0) && puts.len() < ENTRY_LIMITS.1 {
            let (key, value) = values.next()?;
            total += value.len();
            puts.push((key, value));
        }
        (!puts.is_empty()).then(|| txn(puts))
    };
    std::iter::from_fn(next).collect()
}

fn txn(puts: Vec<(usize, Bytes)>) -> TxnRequest {
    let operation = |(key, value)| put(format!("/registry/{key:08}"), value);

    request::txn(puts.into_iter().map(operation))
}
