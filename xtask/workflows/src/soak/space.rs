//! `soak space`: clusters with a quota of 256 MiB fill up, and free their space by themselves.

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
    go_etcd::{COMPARED, GoEtcd},
    process::eventually,
    steps::{equal_hashes, member_id, move_leader, settled},
    workspace,
};

const QUOTA_BYTES: usize = 256 << 20;
const FLAGS: &[&str] = &[
    "--quota-backend-bytes=268435456",
    "--snapshot-count=500",
    "--snapshot-catchup-entries=500",
];
const VALUE_BYTES: usize = 100_000;
/// Time between two puts that overwrite. They fill a third of the quota in the kept time.
const PACE: Duration = Duration::from_millis(5);
const KEPT: &str = "--auto-compaction-at-quota=4.5s";
const FREED_DEADLINE: Duration = Duration::from_secs(30);
/// A member gives the others a minute to end their alarms, before its log names them.
const NAMED_DEADLINE: Duration = Duration::from_secs(60 + 30);
pub(super) const COMPACTING: &str = "compacting to stay below the quota";
const NO_SPACE: &str = "database space exceeded";

/// `quotas` is the size of the written history, as a multiple of the quota.
pub(super) fn space(server: &Path, quotas: usize) -> Result<()> {
    let go = workspace::or_skip(GoEtcd::obtain(COMPARED))?;
    let run = |name: &str,
               other: &Path,
               flags: &[&str],
               scenario: &dyn Fn(&mut Cluster) -> Result<()>| {
        println!("== {name}, beside two of {}", other.display());
        let mut cluster = Cluster::new(&[server, other, other], FLAGS)?;
        let members = cluster.members.iter_mut();
        for member in members.filter(|member| member.program == server) {
            add_flags(member, flags);
        }
        cluster.run(|cluster| {
            move_leader(cluster, 1)?;
            scenario(cluster)?;
            hand_over(cluster, go.as_ref())
        })
    };
    run("a deletion", server, &[], &shrinks_beside_puts)?;
    for other in [Some(server), go.as_ref().map(|go| &*go.etcd)]
        .into_iter()
        .flatten()
    {
        run("live data", other, &[], &live_data)?;
        run("history", other, &[KEPT], &|cluster| {
            history(cluster, quotas)
        })?;
    }
    Ok(())
}

/// Checks that all have equal data, also when Go's server runs on the directory of the first member.
fn hand_over(cluster: &mut Cluster, go: Option<&GoEtcd>) -> Result<()> {
    if let Some(go) = go {
        let first = &mut cluster.members[0];
        first.terminate()?;
        first.program = go.etcd.clone();
        first.extra.truncate(FLAGS.len());
        cluster.start_all()?;
    }
    let clients = clients(&cluster.endpoints())?;
    eventually(FREED_DEADLINE, || {
        equal_hashes(&clients, block_on(clients[0].put("last", ""))?)
    })
}

fn has_etcd_members(cluster: &Cluster) -> bool {
    cluster.members[0].program != cluster.members[1].program
}

pub(super) fn has_logged(member: &Member, text: &str) -> Result<()> {
    ensure!(
        workspace::read(&member.log)?.contains(text),
        "{} has not logged {text:?}",
        member.name
    );
    Ok(())
}

/// Beside Go, kills our member as soon as it has logged this step, and starts it again.
fn kill_at(cluster: &mut Cluster, step: &str) -> Result<()> {
    if !has_etcd_members(cluster) {
        return Ok(());
    }
    eventually(FREED_DEADLINE, || has_logged(&cluster.members[0], step))?;
    cluster.members[0].kill();
    cluster.start(0)
}

/// Overwrites 10 MB until this many times the quota is written. No put may be refused.
fn history(cluster: &mut Cluster, quotas: usize) -> Result<()> {
    let client = Client::lazy(&cluster.members[1].client_url)?;
    let value = vec![b'v'; VALUE_BYTES];
    let per_quota = QUOTA_BYTES / VALUE_BYTES;
    let mut was_killed = false;
    for count in 1..=quotas * per_quota {
        let begun = Instant::now();
        block_on(client.put(format!("key{}", count % 100), &value))?;
        sleep(PACE.saturating_sub(begun.elapsed()));
        if !was_killed && count % 10 == 0 && has_logged(&cluster.members[0], COMPACTING).is_ok() {
            kill_at(cluster, COMPACTING)?;
            cluster.wait_healthy()?;
            was_killed = true;
        }
        if count % per_quota == 0 {
            println!("{} times the quota is written", count / per_quota);
        }
    }
    Ok(())
}

/// Deletes the keys from this one to the end of its folder, and compacts.
fn free(client: &Client, key: &'static str) -> Result<()> {
    let deletion = request::delete(key, "/reports0");
    block_on(client.call(deletion))?;
    let revision = block_on(client.revision())?;
    let physical = false;
    Ok(block_on(client.call(CompactionRequest { revision, physical })).map(drop)?)
}

/// Live data fills the quota. After its deletion, our alarms end. Those of Go's members need a person.
fn live_data(cluster: &mut Cluster) -> Result<()> {
    let clients = clients(&cluster.endpoints())?;
    let value = vec![b'v'; VALUE_BYTES];
    let refused =
        (0..).find_map(|key| block_on(clients[0].put(format!("/reports/{key}"), &value)).err());
    let refused = refused.map(|error| format!("{error:#}"));
    if !refused
        .as_ref()
        .is_some_and(|error| error.contains(NO_SPACE))
    {
        bail!("the quota was not filled: {refused:?}");
    }
    eventually(FREED_DEADLINE, || {
        has_logged(&cluster.members[0], r#""largest":"/reports/ "#)
    })?;
    if block_on(clients[0].put("key", "")).is_ok() {
        bail!("the alarm has ended although the quota is full");
    }
    let begun = Instant::now();
    free(&clients[0], "/reports/")?;
    kill_at(cluster, "shrinking the database")?;
    if has_etcd_members(cluster) {
        let own = member_id(&clients[1], &cluster.members[0].peer_url)?;
        let alarmed = eventually(FREED_DEADLINE, || {
            let alarms = block_on(clients[0].call(AlarmRequest::default()))?.alarms;
            match alarms.iter().any(|alarm| Some(alarm.member_id) == own) {
                true => bail!("our alarm stays"),
                false => Ok(alarms.len()),
            }
        })?;
        cluster.members[0].kill();
        cluster.start(0)?;
        if alarmed > 0 {
            eventually(NAMED_DEADLINE, || {
                has_logged(
                    &cluster.members[0],
                    "another member's NOSPACE alarm is still active",
                )
            })?;
            println!("{alarmed} alarms of Go's members stay, and our log says so");
        }
        for words in ["defrag", "alarm disarm"] {
            let mut etcdctl = workspace::program(&cluster.members[0].program);
            etcdctl.args(["etcdctl", "--command-timeout=60s", "--endpoints"]);
            workspace::output_of(
                etcdctl
                    .arg(cluster.endpoints()[1..].join(","))
                    .args(words.split(' ')),
            )?;
        }
    }
    eventually(FREED_DEADLINE, || block_on(clients[0].put("key", "")))?;
    println!("puts work {:.0?} after the deletion", begun.elapsed());
    Ok(())
}

/// Nine tenths of a file near the quota are deleted. All members shrink at once, beside steady puts.
fn shrinks_beside_puts(cluster: &mut Cluster) -> Result<()> {
    let clients = clients(&cluster.endpoints())?;
    let value = vec![b'v'; VALUE_BYTES];
    // The keys that stay are spread over the file.
    for key in 0..2200 {
        block_on(clients[1].put(format!("/reports/{}/{key}", key % 10), &value))?;
    }
    settled(&clients)?;
    let terms = || -> Result<u64> { Ok(block_on(clients[1].call(StatusRequest {}))?.raft_term) };
    let term = terms()?;
    let begun = Instant::now();
    let before = slow_put(&clients[1], || Ok(begun.elapsed() > Duration::from_secs(5)))?;
    free(&clients[1], "/reports/1")?;
    let begun = Instant::now();
    let during = slow_put(&clients[1], || {
        if begun.elapsed() > FREED_DEADLINE {
            bail!("the files do not shrink to 1.3 times their use");
        }
        clients.iter().try_fold(true, |are_small, client| {
            let status = block_on(client.call(StatusRequest {}))?;
            let size = status.db_size as usize;
            let used = status.db_size_in_use as usize;
            Ok(are_small && used < QUOTA_BYTES / 4 && size * 10 < used * 13)
        })
    })?;
    println!(
        "all files are small after {:.1?}; 99 % of the puts took {during:.1?} meanwhile, and {before:.1?} before",
        begun.elapsed()
    );
    ensure!(terms()? == term, "there was an election");
    Ok(())
}

/// Puts until `is_done` says so. Returns the time that 99 % of the puts have needed at most.
fn slow_put(client: &Client, mut is_done: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let mut times = Vec::new();
    while times.is_empty() || !is_done()? {
        for _ in 0..20 {
            let begun = Instant::now();
            block_on(client.put("steady", "value"))?;
            times.push(begun.elapsed());
            sleep(Duration::from_millis(1));
        }
    }
    times.sort();
    Ok(times[times.len() * 99 / 100])
}
