//! Recovery times of a three-member cluster with default settings: leader failover and follower catch-up.
//!
//! Each round uses a new cluster, because etcd suspends log compaction for 30 s after it has sent a snapshot. In a
//! shared cluster, only some rounds would need one.

use std::{
    fs,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;

use crate::{
    bench::{
        measurement::{
            Kind::{NoisyCost, Plain},
            Measurement,
        },
        puts::{key_name, load},
        report::Report,
    },
    client::{Client, RPC_TIMEOUT, block_on},
    cluster::Cluster,
    workers::distribute,
};

/// The row names. All three cases share a cluster, so they always run together.
pub const CASES: [&str; 3] = [
    "failover after kill -9",
    "catch-up after 2000 missed puts, 200 MB of data",
    "catch-up after 20 000 missed puts, 200 MB of data",
];
/// etcd retains 5000 log entries, so it needs a snapshot only for the longer absence.
const MISSED_PUTS: [u64; 2] = [2000, 20_000];
/// The data is loaded in a few large transactions, but etcd saves a Raft snapshot only every 10 000 entries. Without one,
/// it would replay the whole load at every start, which is not typical of a production cluster.
const PUTS_UNTIL_SNAPSHOT: u64 = 10_000;
const KEYS: u64 = 200_000;
const VALUE_BYTES: usize = 1000;
const PUT_CLIENTS: usize = 64;
const ROUNDS: usize = 3;
const KILLS_PER_ROUND: usize = 3;
/// Time for the members to reconnect and finish background work before one of them is stopped.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// The resolution of the failover time.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The interval between background puts. A catch-up normally finishes before the first one, so they do not affect it.
const BACKGROUND_PUT_INTERVAL: Duration = Duration::from_secs(5);
pub const RECOVERY_TIME: &str = "recovery time (ms)";

/// The measurements of every sample, for each of [`CASES`].
type Samples = [Vec<Vec<Measurement>>; 3];

/// Measures both servers alternately.
pub fn bench(server: &Path, baseline: &Path, report: &mut Report) -> Result<()> {
    let mut node_bin_samples = Samples::default();
    let mut baseline_samples = Samples::default();
    for _ in 0..ROUNDS {
        round(server, &mut node_bin_samples)?;
        round(baseline, &mut baseline_samples)?;
    }
    for ((name, node_bin_samples), baseline_samples) in CASES
        .into_iter()
        .zip(node_bin_samples)
        .zip(baseline_samples)
    {
        report.add(name, &node_bin_samples, &baseline_samples);
    }
    Ok(())
}

fn round(server: &Path, samples: &mut Samples) -> Result<()> {
    eprintln!("measuring the recovery of {}", server.display());
    let [failovers, catch_ups @ ..] = samples;
    Cluster::new(&[server; 3], &[])?.run(|cluster| {
        for _ in 0..KILLS_PER_ROUND {
            failovers.push(fail_over(cluster)?);
        }
        let leader = cluster.leader()?;
        let url = &cluster.members[leader].client_url;
        block_on(load(url, 0..KEYS, VALUE_BYTES))?;
        overwrite(url, PUTS_UNTIL_SNAPSHOT)?;
        for (case, missed_puts) in catch_ups.iter_mut().zip(MISSED_PUTS) {
            case.push(catch_up(cluster, missed_puts)?);
        }
        Ok(())
    })
}

/// Measures the time from killing the leader until a surviving member acknowledges a new put.
fn fail_over(cluster: &mut Cluster) -> Result<Vec<Measurement>> {
    sleep(SETTLE_DELAY);
    let leader = cluster.leader()?;
    let survivor = Client::lazy(&cluster.members[(leader + 1) % 3].client_url)?;
    // Connect before the clock starts.
    block_on(survivor.put("probe", ""))?;
    let started = Instant::now();
    cluster.members[leader].kill();
    block_on(probe_until_writable(&survivor))?;
    let time = NoisyCost.measurement(RECOVERY_TIME, started.elapsed().as_secs_f64() * 1e3);
    cluster.start_all()?;
    Ok(vec![time])
}

/// Sends overlapping puts until one succeeds. etcd holds a put that it forwarded to the dead leader until the request
/// times out, so sequential puts would measure that timeout instead of the election.
async fn probe_until_writable(client: &Client) -> Result<()> {
    let started = Instant::now();
    let mut puts = JoinSet::new();
    while started.elapsed() < RPC_TIMEOUT {
        let client = client.clone();
        puts.spawn(async move { client.put("probe", "").await.is_ok() });
        tokio::time::sleep(PROBE_INTERVAL).await;
        while let Some(succeeded) = puts.try_join_next() {
            if succeeded? {
                return Ok(());
            }
        }
    }
    bail!("no put succeeded within {RPC_TIMEOUT:?} of killing the leader")
}

/// Measures the time from starting a follower that has missed some puts until it serves a linearizable read.
fn catch_up(cluster: &mut Cluster, missed_puts: u64) -> Result<Vec<Measurement>> {
    sleep(SETTLE_DELAY);
    let leader = cluster.leader()?;
    let follower = (leader + 1) % 3;
    wait_caught_up(cluster, follower)?;
    cluster.members[follower].terminate()?;
    ensure!(
        has_raft_snapshot(&cluster.members[follower].data_dir)?,
        "the follower has not saved a Raft snapshot, so its startup time would not be typical"
    );
    let leader_url = &cluster.members[leader].client_url;
    overwrite(leader_url, missed_puts)?;

    // Dropping the set stops the task.
    let mut background = JoinSet::new();
    background.spawn(put_occasionally(Client::lazy(leader_url)?));
    let started = Instant::now();
    cluster.start(follower)?;
    wait_caught_up(cluster, follower)?;
    let time = NoisyCost.measurement(RECOVERY_TIME, started.elapsed().as_secs_f64() * 1e3);
    let snapshots = cluster.members[follower].metric("etcd_network_snapshot_receive_success");
    let snapshots = Plain.measurement("snapshots received", snapshots.unwrap_or_default());
    Ok(vec![time, snapshots])
}

/// Keeps the cluster from being completely idle, because an etcd 3.7.5 follower might never become healthy otherwise.
///
/// etcd does not update its applied index when it installs a snapshot. If the snapshot skips more than 5000 entries, etcd
/// rejects proposals with "too many requests" until it applies another entry. That includes any retry of the proposal that
/// publishes its attributes at startup.
async fn put_occasionally(client: Client) {
    loop {
        tokio::time::sleep(BACKGROUND_PUT_INTERVAL).await;
        // If the leader is unavailable, waiting for the follower reports it.
        let _ = client.put("probe", "").await;
    }
}

/// Overwrites this many keys, with one put each.
fn overwrite(url: &str, keys: u64) -> Result<()> {
    let clients = vec![Client::lazy(url)?; PUT_CLIENTS];
    let put = |client: Client, key: u64| async move {
        let value = [b'w'; VALUE_BYTES];
        client.put(key_name(key), value).await.map(drop)
    };
    block_on(distribute(clients, 0..keys, put))?;
    Ok(())
}

fn has_raft_snapshot(data_dir: &Path) -> Result<bool> {
    let mut files = fs::read_dir(data_dir.join("member/snap"))?.flatten();
    Ok(files.any(|file| file.path().extension() == Some("snap".as_ref())))
}

fn wait_caught_up(cluster: &mut Cluster, member: usize) -> Result<()> {
    cluster.wait_healthy()?;
    let client = Client::lazy(&cluster.members[member].client_url)?;
    block_on(client.get("probe"))?;
    Ok(())
}
