//! `soak space`: clusters with a quota of 256 MiB fill up, and reclaim their space automatically.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use kvstore::pb::etcdserverpb::{AlarmRequest, CompactionRequest, StatusRequest};
use testkit::request;

use super::add_flags;
use crate::{
    client::{Client, block_on, clients},
    cluster::{Cluster, Member},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    process::eventually,
    steps::{check_equal_hashes, member_id, move_leader, wait_for_same_revision},
    workspace,
};

const QUOTA_BYTES: usize = 256 << 20;
const FLAGS: &[&str] = &[
    "--quota-backend-bytes=268435456",
    "--snapshot-count=500",
    "--snapshot-catchup-entries=500",
];
const VALUE_BYTES: usize = 100_000;
/// Interval between overwriting puts. They fill a third of the quota within the retention period.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
const RETENTION_FLAG: &str = "--auto-compaction-at-quota=4.5s";
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// A member gives the others a minute to clear their alarms before it logs a message about them.
const ALARM_LOG_TIMEOUT: Duration = Duration::from_secs(60 + 30);
pub(super) const COMPACTING_MESSAGE: &str = "compacting to stay below the quota";
const NO_SPACE: &str = "database space exceeded";

/// `quota_multiple` is the size of the written history, as a multiple of the quota.
pub(super) fn space(server: &Path, quota_multiple: usize) -> Result<()> {
    let etcd = workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))?;
    let run = |name: &str,
               peer_binary: &Path,
               flags: &[&str],
               scenario: &dyn Fn(&mut Cluster) -> Result<()>| {
        println!("== {name}, beside two of {}", peer_binary.display());
        let mut cluster = Cluster::new(&[server, peer_binary, peer_binary], FLAGS)?;
        let members = cluster.members.iter_mut();
        for member in members.filter(|member| member.binary == server) {
            add_flags(member, flags);
        }
        cluster.run(|cluster| {
            move_leader(cluster, 1)?;
            scenario(cluster)?;
            swap_to_etcd_and_compare(cluster, etcd.as_ref())
        })
    };
    run("a deletion", server, &[], &check_shrinking_under_load)?;
    for peer_binary in [Some(server), etcd.as_ref().map(|etcd| &*etcd.etcd)]
        .into_iter()
        .flatten()
    {
        run("live data", peer_binary, &[], &fill_with_live_data)?;
        run("history", peer_binary, &[RETENTION_FLAG], &|cluster| {
            fill_with_history(cluster, quota_multiple)
        })?;
    }
    Ok(())
}

/// Checks that all members have equal data, after starting etcd (if available) on the first member's directory.
fn swap_to_etcd_and_compare(cluster: &mut Cluster, etcd: Option<&GoEtcd>) -> Result<()> {
    if let Some(etcd) = etcd {
        let first = &mut cluster.members[0];
        first.terminate()?;
        first.binary = etcd.etcd.clone();
        first.extra_flags.truncate(FLAGS.len());
        cluster.start_all()?;
    }
    let clients = clients(&cluster.endpoints())?;
    eventually(FREE_SPACE_TIMEOUT, || {
        check_equal_hashes(&clients, block_on(clients[0].put("last", ""))?)
    })
}

fn has_etcd_members(cluster: &Cluster) -> bool {
    cluster.members[0].binary != cluster.members[1].binary
}

pub(super) fn check_logged(member: &Member, text: &str) -> Result<()> {
    ensure!(
        workspace::read(&member.log_path)?.contains(text),
        "{} has not logged {text:?}",
        member.name
    );
    Ok(())
}

/// In a mixed cluster, kills the node-bin member as soon as it has logged this step, and restarts it.
fn kill_when_logged(cluster: &mut Cluster, step: &str) -> Result<()> {
    if !has_etcd_members(cluster) {
        return Ok(());
    }
    eventually(FREE_SPACE_TIMEOUT, || {
        check_logged(&cluster.members[0], step)
    })?;
    cluster.members[0].kill();
    cluster.start(0)
}

/// Overwrites 10 MB of keys until this multiple of the quota has been written. No put may be rejected.
fn fill_with_history(cluster: &mut Cluster, quota_multiple: usize) -> Result<()> {
    let client = Client::lazy(&cluster.members[1].client_url)?;
    let value = vec![b'v'; VALUE_BYTES];
    let puts_per_quota = QUOTA_BYTES / VALUE_BYTES;
    let mut was_killed = false;
    for count in 1..=quota_multiple * puts_per_quota {
        let started = Instant::now();
        block_on(client.put(format!("key{}", count % 100), &value))?;
        sleep(PUT_INTERVAL.saturating_sub(started.elapsed()));
        if !was_killed
            && count % 10 == 0
            && check_logged(&cluster.members[0], COMPACTING_MESSAGE).is_ok()
        {
            kill_when_logged(cluster, COMPACTING_MESSAGE)?;
            cluster.wait_healthy()?;
            was_killed = true;
        }
        if count % puts_per_quota == 0 {
            println!("{} times the quota is written", count / puts_per_quota);
        }
    }
    Ok(())
}

/// Deletes the keys from `key` to the end of the `/reports/` prefix, and compacts.
fn delete_and_compact(client: &Client, key: &'static str) -> Result<()> {
    let deletion = request::delete(key, "/reports0");
    block_on(client.call(deletion))?;
    let revision = block_on(client.revision())?;
    let physical = false;
    Ok(block_on(client.call(CompactionRequest { revision, physical })).map(drop)?)
}

/// Live data fills the quota. Once it is deleted, node-bin's alarms clear automatically, while etcd's need an operator.
fn fill_with_live_data(cluster: &mut Cluster) -> Result<()> {
    let clients = clients(&cluster.endpoints())?;
    let value = vec![b'v'; VALUE_BYTES];
    let rejection =
        (0..).find_map(|key| block_on(clients[0].put(format!("/reports/{key}"), &value)).err());
    let rejection = rejection.map(|error| format!("{error:#}"));
    if !rejection
        .as_ref()
        .is_some_and(|error| error.contains(NO_SPACE))
    {
        bail!("the quota was not filled: {rejection:?}");
    }
    eventually(FREE_SPACE_TIMEOUT, || {
        check_logged(&cluster.members[0], r#""largest":"/reports/ "#)
    })?;
    if block_on(clients[0].put("key", "")).is_ok() {
        bail!("the alarm has ended although the quota is full");
    }
    let started = Instant::now();
    delete_and_compact(&clients[0], "/reports/")?;
    kill_when_logged(cluster, "shrinking the database")?;
    if has_etcd_members(cluster) {
        let node_bin_id = member_id(&clients[1], &cluster.members[0].peer_url)?;
        let alarm_count = eventually(FREE_SPACE_TIMEOUT, || {
            let alarms = block_on(clients[0].call(AlarmRequest::default()))?.alarms;
            if alarms
                .iter()
                .any(|alarm| Some(alarm.member_id) == node_bin_id)
            {
                bail!("our alarm stays")
            } else {
                Ok(alarms.len())
            }
        })?;
        cluster.members[0].kill();
        cluster.start(0)?;
        if alarm_count > 0 {
            eventually(ALARM_LOG_TIMEOUT, || {
                check_logged(
                    &cluster.members[0],
                    "another member's NOSPACE alarm is still active",
                )
            })?;
            println!("{alarm_count} alarms of Go's members stay, and our log says so");
        }
        for args in ["defrag", "alarm disarm"] {
            let mut etcdctl = workspace::new_command(&cluster.members[0].binary);
            etcdctl.args(["etcdctl", "--command-timeout=60s", "--endpoints"]);
            workspace::output_of(
                etcdctl
                    .arg(cluster.endpoints()[1..].join(","))
                    .args(args.split(' ')),
            )?;
        }
    }
    eventually(FREE_SPACE_TIMEOUT, || block_on(clients[0].put("key", "")))?;
    println!("puts work {:.0?} after the deletion", started.elapsed());
    Ok(())
}

/// Deletes nine tenths of a file that is near the quota. All members shrink their files at the same time, under steady
/// puts.
fn check_shrinking_under_load(cluster: &mut Cluster) -> Result<()> {
    let clients = clients(&cluster.endpoints())?;
    let value = vec![b'v'; VALUE_BYTES];
    // The keys that survive the deletion are spread over the whole file.
    for key in 0..2200 {
        block_on(clients[1].put(format!("/reports/{}/{key}", key % 10), &value))?;
    }
    wait_for_same_revision(&clients)?;
    let current_term =
        || -> Result<u64> { Ok(block_on(clients[1].call(StatusRequest {}))?.raft_term) };
    let term = current_term()?;
    let started = Instant::now();
    let p99_before = put_latency_p99(&clients[1], || {
        Ok(started.elapsed() > Duration::from_secs(5))
    })?;
    delete_and_compact(&clients[1], "/reports/1")?;
    let started = Instant::now();
    let p99_during = put_latency_p99(&clients[1], || {
        if started.elapsed() > FREE_SPACE_TIMEOUT {
            bail!("the files do not shrink to 1.3 times their use");
        }
        clients.iter().try_fold(true, |all_shrunk, client| {
            let status = block_on(client.call(StatusRequest {}))?;
            let size = status.db_size as usize;
            let used = status.db_size_in_use as usize;
            Ok(all_shrunk && used < QUOTA_BYTES / 4 && size * 10 < used * 13)
        })
    })?;
    println!(
        "all files are small after {:.1?}; 99 % of the puts took {p99_during:.1?} meanwhile, and {p99_before:.1?} before",
        started.elapsed()
    );
    ensure!(current_term()? == term, "there was an election");
    Ok(())
}

/// Writes until `is_done` returns true. Returns the 99th percentile of the put latency.
fn put_latency_p99(client: &Client, mut is_done: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || !is_done()? {
        for _ in 0..20 {
            let started = Instant::now();
            block_on(client.put("steady", "value"))?;
            latencies.push(started.elapsed());
            sleep(Duration::from_millis(1));
        }
    }
    latencies.sort();
    Ok(latencies[latencies.len() * 99 / 100])
}
