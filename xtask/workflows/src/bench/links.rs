//! `cargo xtask bench links`: three members whose peer ports are behind slow links.
//!
//! A follower catches up by entries, and then by a snapshot. Then clients put at the leader. Both servers take both roles.
//! The data is written while the links are fast.
//!
//! A relay with a rate and a delay is before each peer port. The workflow fails if a follower does not catch up in two
//! minutes, or has other data. With `--against`, it mixes our members with those of an earlier release. In one row,
//! clients write meanwhile at a fifth of the link's rate. Only the row with Kubernetes' objects runs an API server.

pub mod wire;

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kvstore::pb::etcdserverpb::{RangeRequest, TxnRequest};
use rand::Rng;
use testkit::request::{self, put};
use tokio::{
    io::{self, AsyncReadExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use self::wire::{Shape, Wires};
use super::{
    figure::{
        Figure,
        Kind::{Cost, Detail, NoisyCost, Plain, Rate},
    },
    report::Report,
    rounds::Programs,
    writing::puts_beside,
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    kubernetes,
    steps::move_leader,
    workspace,
};

const MB_PER_SECOND: [u64; 3] = [1, 10, 100];
const ROUND_TRIPS_MS: [u64; 3] = [0, 30, 150];
/// The follower lacks what its link carries in this many seconds, and at most `MB_MAX`.
const SECONDS: u64 = 10;
/// More would cause a snapshot.
const MB_MAX: u64 = 120;
/// Most bytes and keys of one entry.
const ENTRY: (usize, usize) = (250_000, 100);
/// The data fits these numbers of entries, and `SMALL_PUTS` do not.
const FLAGS: &[&str] = &["--snapshot-count=2000", "--snapshot-catchup-entries=1500"];
const SMALL_PUTS: usize = 3600;
/// Our leader compacts its log once the database has committed the entries, which can take a second.
const COMPACTION_WAIT: Duration = Duration::from_secs(3);
/// A leader retains entries for a follower until it has noticed that the follower has caught up.
const CAUGHT_UP_WAIT: Duration = Duration::from_secs(3);
const PUTTERS: usize = 64;
const PUT_TIME: Duration = Duration::from_secs(3);
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(120);
/// The member that falls behind. The first one leads.
const FOLLOWER: usize = 2;

/// A link, and the data that crosses it.
struct Row {
    name: String,
    shape: Shape,
    bytes: usize,
    has_real_objects: bool,
    /// Whether clients write at a fifth of the link's rate while the follower catches up. Both followers share the leader's link.
    has_writes: bool,
}

/// Runs the rows whose names contain `part`.
pub fn bench(part: &str, programs: &Programs, report: &mut Report) -> Result<()> {
    let rows = Vec::from_iter(rows().filter(|row| row.name.contains(part)));
    if rows.is_empty() {
        bail!("no case contains `{part}`");
    }
    let server = programs.server()?;
    let baseline = programs.baseline()?;
    let ours = ("ours", &*server);
    let other = (baseline.name, &*baseline.program);
    for row in rows {
        let values = match row.has_real_objects {
            true => workspace::or_skip(kubernetes::objects(&server))?,
            false => Some(Vec::from_iter((0..8).map(|_| noise()))),
        };
        let Some(values) = values else { continue };
        let tcp = block_on(plain_tcp(&row)).context("plain TCP")?;
        let pair = |leader: (&str, &Path), follower: (&str, &Path)| {
            let name = format!("{}, {} leads, {} follows", row.name, leader.0, follower.0);
            match measure(&row, &values, [leader.1, leader.1, follower.1]) {
                Ok(figures) => Ok((name, figures)),
                Err(error) => bail!("{name}: {error:#}"),
            }
        };
        let mut figures = vec![
            Plain.of("data (MB)", row.bytes as f64 / 1e6),
            Plain.of("plain TCP (s)", tcp),
        ];
        figures.extend(pair(ours, ours)?.1);
        report.add(&row.name, &[figures], &[pair(other, other)?.1]);
        for (leader, follower) in [(ours, other), (other, ours)] {
            let (name, figures) = pair(leader, follower)?;
            let details = figures.iter().map(|one| Detail.of(one.name, one.value));
            report.add(&name, &[details.collect()], &[]);
        }
    }
    Ok(())
}

fn rows() -> impl Iterator<Item = Row> {
    let all = MB_PER_SECOND.into_iter();
    let all = all.flat_map(|mb| ROUND_TRIPS_MS.map(|ms| (mb, ms, false, false)));
    all.chain([(10, 30, false, true), (10, 30, true, false)])
        .map(|(mb, ms, has_real_objects, has_writes)| Row {
            name: match has_real_objects {
                true => format!("Kubernetes objects, at {mb} MB/s and {ms} ms"),
                false if has_writes => {
                    format!("during writes of {} MB/s, at {mb} MB/s and {ms} ms", mb / 5)
                }
                false => format!("{mb} MB/s, {ms} ms"),
            },
            shape: Shape {
                bytes_per_second: mb as f64 * 1e6,
                round_trip: Duration::from_millis(ms),
            },
            bytes: (mb * SECONDS).min(MB_MAX) as usize * 1_000_000,
            has_real_objects,
            has_writes,
        })
}

/// A value that cannot be compressed.
fn noise() -> Bytes {
    let mut bytes = vec![0; ENTRY.0];
    rand::rng().fill(&mut bytes[..]);
    bytes.into()
}

/// The seconds that the bytes of a row take on one connection.
async fn plain_tcp(row: &Row) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut wires = Wires::default();
    let address = wires.add(listener.local_addr()?)?;
    wires.set(Some(row.shape));
    let begun = Instant::now();
    let sending = async {
        let zeros = vec![0; row.bytes];
        io::copy_buf(&mut &zeros[..], &mut TcpStream::connect(address).await?).await
    };
    let receiving = async {
        let bytes = listener.accept().await?.0.take(row.bytes as u64);
        io::copy_buf(
            &mut io::BufReader::with_capacity(ENTRY.0, bytes),
            &mut io::sink(),
        )
        .await
    };
    tokio::try_join!(sending, receiving)?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Measures the puts, and both ways to catch up: the time from the start of the follower until it is healthy, and the bytes on
/// all links meanwhile.
fn measure(row: &Row, values: &[Bytes], programs: [&Path; 3]) -> Result<Vec<Figure>> {
    let mut cluster = Cluster::new(&programs, FLAGS)?;
    let mut wires = Wires::default();
    for member in &mut cluster.members {
        let own = member.peer_url.trim_start_matches("http://").parse();
        let own = own.with_context(|| member.peer_url.to_owned())?;
        let relay = block_on(async { wires.add(own) })?;
        member
            .extra
            .push(format!("--listen-peer-urls=http://{own}"));
        member.peer_url = format!("http://{relay}");
    }
    cluster.run(|cluster| {
        move_leader(cluster, 0)?;
        let url = cluster.members[0].client_url.clone();
        let leader = Client::lazy(&url)?;
        let mut catch_up = |entries: Vec<TxnRequest>, at_once, needs_snapshot| {
            wires.set(None);
            cluster.members[FOLLOWER].terminate()?;
            let calls = stream::iter(entries).map(|entry| leader.call(entry));
            block_on(
                calls
                    .buffer_unordered(at_once)
                    .try_for_each(async |_| Ok(())),
            )?;
            if needs_snapshot {
                thread::sleep(COMPACTION_WAIT);
            }
            wires.set(Some(row.shape));
            let begun = Instant::now();
            let before = wires.carried();
            cluster.start(FOLLOWER)?;
            let follower = &mut cluster.members[FOLLOWER];
            let rate = row.shape.bytes_per_second / 5.0;
            let writes =
                (row.has_writes).then(|| tokio::spawn(write_steadily(leader.clone(), rate)));
            let healthy = follower.wait_healthy(CATCH_UP_DEADLINE);
            if let Some(writes) = writes {
                writes.abort();
                block_on(writes).unwrap_or(Ok(()))?;
            }
            healthy?;
            let carried = (wires.carried() - before) as f64 / 1e6;
            let measured = (begun.elapsed().as_secs_f64(), carried);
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
            match block_on(follower.hash_kv(revision))? == block_on(leader.hash_kv(revision))? {
                true => Ok(measured),
                false => bail!("the follower has other data than the leader"),
            }
        };
        let by_entries = catch_up(entries(values, row.bytes), 4, false)?;
        thread::sleep(CAUGHT_UP_WAIT);
        let small = txn(vec![(0, Bytes::new())]);
        let by_snapshot = catch_up(vec![small; SMALL_PUTS], PUTTERS, true)?;
        let puts = block_on(puts_beside(&url, PUTTERS, async {
            sleep(PUT_TIME).await;
            Ok(())
        }))?;
        Ok(vec![
            Cost.of("log catch-up time (s)", by_entries.0),
            Cost.of("log catch-up traffic (MB)", by_entries.1),
            Cost.of("snapshot catch-up time (s)", by_snapshot.0),
            Cost.of("snapshot catch-up traffic (MB)", by_snapshot.1),
            Rate.of("puts per second", puts.puts_per_second),
            NoisyCost.of("p99 put latency (ms)", puts.p99_us / 1e3),
        ])
    })
}

/// Puts so many bytes a second, until one put fails.
async fn write_steadily(leader: Client, bytes_per_second: f64) -> Result<()> {
    let ticks = tokio::time::interval(Duration::from_secs_f64(ENTRY.0 as f64 / bytes_per_second));
    let ticks = stream::unfold(ticks, |mut ticks| async {
        Some((Ok(ticks.tick().await), ticks))
    });
    let leader = &leader;
    let value = &noise();
    let write = |_| async move {
        leader.call(put("steady", value.clone())).await?;
        Ok(())
    };
    ticks.try_for_each_concurrent(PUTTERS, write).await
}

/// Transactions that put these values in turn, under new keys, until they have so many bytes.
fn entries(values: &[Bytes], bytes: usize) -> Vec<TxnRequest> {
    let mut values = (1..).zip(values.iter().cloned().cycle());
    let mut total = 0;
    let next = || {
        let before = total;
        let mut puts = Vec::new();
        while total < bytes.min(before + ENTRY.0) && puts.len() < ENTRY.1 {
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
