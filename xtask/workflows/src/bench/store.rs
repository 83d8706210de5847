//! `cargo xtask bench store`: one member with many keys, ours and Go's in turn.
//!
//! Both run the same steps: put the keys, read them, send a snapshot, put the keys again, compact and defragment; then
//! kill and restart the member. Puts during a step are compared with the same puts alone.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::{CompactionRequest, DefragmentRequest, RangeRequest};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{
    clients::Clients,
    median,
    reading::{READ_DEADLINE, bytes},
    rounds::{Figure, Programs, report, resident_bytes},
    writing::{load, puts_beside},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    workspace::{self, Outcome},
};

/// Default number of keys.
const KEYS: u64 = 1_000_000;
const VALUE_BYTES: usize = 256;
/// Flags for a database that is large enough.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// Number of measured reads and starts.
const ROUNDS: usize = 3;
/// Number of clients that put during a step.
const PUTTERS: usize = 4;
/// Time for which puts are measured alone.
const ALONE: Duration = Duration::from_secs(5);
/// Pause after a step, for the work that it leaves behind.
const SETTLING: Duration = Duration::from_secs(5);
/// Number of puts to a nearly idle member.
const IDLE_PAUSE: Duration = Duration::from_millis(100);
const IDLE_PUTS: u32 = 100;
/// Longest time for a member to start.
const START_DEADLINE: Duration = Duration::from_secs(300);

/// Runs the workflow with this number of keys. With more than the default, it measures our server only, because Go's
/// would take hours.
pub fn bench(keys: Option<u64>, programs: &Programs) -> Outcome<Vec<Value>> {
    let keys = keys.unwrap_or(KEYS);
    let (server, clients) = (programs.server()?, Clients::build()?);
    let ours = measure(&server, keys, &clients)?;
    let (name, theirs) = if keys > KEYS {
        ("", Vec::new())
    } else {
        let baseline = programs.baseline()?;
        let theirs = measure(&baseline.program, keys, &clients)?;
        (baseline.name, vec![theirs])
    };
    let title = format!("{keys} keys with {VALUE_BYTES} bytes each");
    Ok(vec![report(&title, &[ours], name, &theirs)])
}

fn measure(program: &Path, keys: u64, clients: &Clients) -> Outcome<Vec<Figure>> {
    let mut cluster = Cluster::new(&[program], FLAGS)?;
    cluster.start_all()?;
    let url = cluster.members[0].client_url.clone();
    let resident_mb =
        |cluster: &Cluster| Ok::<_, String>(resident_bytes(&cluster.members[0])? / 1e6);
    let mut figures = Vec::new();
    let begun = Instant::now();
    block_on(load(&url, 0..keys, VALUE_BYTES))?;
    figures.push(("loading, s", begun.elapsed().as_secs_f64()));
    sleep(SETTLING);
    figures.push(("resident memory, MB", resident_mb(&cluster)?));
    figures.push(("data directory, MB", disk_mb(&cluster)?));
    block_on(reads(&url, &mut figures))?;
    let snapshots = (0..ROUNDS).map(|_| snapshot(clients, &url));
    let snapshots = snapshots.collect::<Outcome<_>>()?;
    figures.push(("snapshot, s", median(snapshots)));
    let mut starts = Vec::new();
    for _ in 0..ROUNDS {
        cluster.members[0].kill();
        let begun = Instant::now();
        cluster.start(0)?;
        cluster.members[0].wait_healthy(START_DEADLINE)?;
        starts.push(begun.elapsed().as_secs_f64());
    }
    figures.push(("start after kill -9, s", median(starts)));
    figures.push(("resident memory after it, MB", resident_mb(&cluster)?));
    block_on(beside_puts(&url, keys, clients, &mut figures))?;
    sleep(SETTLING);
    // What the steps before have left in the cache would count, too.
    rustix::fs::sync();
    let before = written_bytes(&cluster)?;
    let begun = Instant::now();
    block_on(nearly_idle(&url))?;
    let written = (written_bytes(&cluster)? - before) / begun.elapsed().as_secs_f64();
    figures.push(("written with 10 puts/s, KB/s", written / 1e3));
    Ok(figures)
}

/// Receives a snapshot and returns the seconds that it took.
fn snapshot(clients: &Clients, url: &str) -> Outcome<f64> {
    let load = json!({ "load": "snapshot", "url": url });
    clients.run(&load, || Ok(0.0))?.figure("/seconds")
}

/// Measures reads of all keys.
async fn reads(url: &str, figures: &mut Vec<Figure>) -> Outcome {
    let client = Client::patient(url, READ_DEADLINE)?;
    let everything = RangeRequest {
        key: b"\0".as_slice().into(),
        range_end: b"\0".as_slice().into(),
        keys_only: true,
        ..Default::default()
    };
    let mut reads = Vec::new();
    for _ in 0..ROUNDS {
        let begun = Instant::now();
        client.call_with(everything.clone(), bytes()).await?;
        reads.push(begun.elapsed().as_secs_f64());
    }
    figures.push(("all keys with --keys-only, s", median(reads)));
    Ok(())
}

/// Measures puts alone, and during a snapshot, a defragmentation, and a compaction that removes one revision of every
/// key.
async fn beside_puts(
    url: &str,
    keys: u64,
    clients: &Clients,
    figures: &mut Vec<Figure>,
) -> Outcome {
    let client = Client::patient(url, READ_DEADLINE)?;
    let pause = async {
        tokio::time::sleep(ALONE).await;
        Ok(())
    };
    let alone = puts_beside(url, PUTTERS, pause).await?;
    let receiving = async { block_in_place(|| snapshot(clients, url).map(drop)) };
    let beside = puts_beside(url, PUTTERS, receiving).await?;
    let rate = beside.puts_per_second / alone.puts_per_second;
    figures.push(("puts beside a snapshot, to alone", rate));

    load(url, 0..keys, VALUE_BYTES).await?;
    let revision = client.revision().await?;
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    let compacting = async { Ok(client.call(compaction).await.map(drop)?) };
    let beside = puts_beside(url, PUTTERS, compacting).await?;
    figures.push(("compaction, s", beside.seconds));
    figures.push(("put p99 beside it, to alone", beside.p99_us / alone.p99_us));
    let packing = async { Ok(client.call(DefragmentRequest {}).await.map(drop)?) };
    let beside = puts_beside(url, PUTTERS, packing).await?;
    figures.push(("defragmentation, s", beside.seconds));
    figures.push((
        "put p99 during that, relative to alone",
        beside.p99_us / alone.p99_us,
    ));
    Ok(())
}

async fn nearly_idle(url: &str) -> Outcome {
    let client = Client::lazy(url)?;
    for _ in 0..IDLE_PUTS {
        client.put("idle", "v").await?;
        tokio::time::sleep(IDLE_PAUSE).await;
    }
    Ok(())
}

/// Bytes written so far to the disk of the data directory, by all processes. The kernel's figure for one process counts
/// whole pieces of its cache, which are up to 2 MiB.
fn written_bytes(cluster: &Cluster) -> Outcome<f64> {
    const SECTOR_BYTES: f64 = 512.0;
    let told = |error| format!("cannot measure the disk: {error}");
    let device = fs::metadata(&cluster.members[0].data_dir)
        .map_err(told)?
        .dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).map_err(told)?;
    let sectors = stat.split_whitespace().nth(6);
    let sectors: Option<f64> = sectors.and_then(|sectors| sectors.parse().ok());
    Ok(sectors.ok_or("the disk has no statistics")? * SECTOR_BYTES)
}

/// Disk space of the data directory, in MB.
fn disk_mb(cluster: &Cluster) -> Outcome<f64> {
    let mut du = workspace::command("du -sk");
    let printed = workspace::output_of(du.arg(&cluster.members[0].data_dir))?;
    let kib = printed.split_whitespace().next();
    let kib: Option<f64> = kib.and_then(|kib| kib.parse().ok());
    Ok(kib.ok_or_else(|| format!("du says {printed}"))? * 1024.0 / 1e6)
}
