//! A member with different data is detected: ours by Go's, and Go's by ours.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use kvstore::{
    bolt::{Change, Database, Edit},
    pb::{
        etcdserverpb::{AlarmRequest, AlarmType, StatusRequest},
        mvccpb::KeyValue,
    },
};
use prost::Message;
use testkit::request;

use super::{GO, mixed_cluster};
use crate::{
    client::{Client, block_on, clients},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{move_leader, settled},
    workspace,
};

/// Flags for the two kinds of comparison: periodic, or at each compaction.
const CHECKS: [&[&str]; 2] = [
    &["--corrupt-check-time=1s"],
    &[
        "--feature-gates=CompactHashCheck=true",
        "--compact-hash-check-time=1s",
    ],
];
/// Flag for a comparison before a member serves clients.
const CHECK_AT_START: &str = "--feature-gates=InitialCorruptCheck=true";
/// Largest number of cached pages while a database is changed.
const CACHE_BYTES: usize = 1 << 20;
/// Longest time until a difference is detected.
const FOUND_DEADLINE: Duration = Duration::from_secs(30);

/// Runs each kind of comparison with each kind of leader.
pub(super) fn corruption(server: &Path, go: &GoEtcd) -> Result<()> {
    for flags in CHECKS {
        for (leader, corrupt) in [(0, GO), (GO, 1)] {
            println!("{}: n{leader} compares, n{corrupt} differs", flags[0]);
            mixed_cluster(server, go, flags)?.run(|cluster| is_found(cluster, leader, corrupt))?;
        }
    }
    Ok(())
}

fn is_found(cluster: &mut Cluster, leader: usize, corrupt: usize) -> Result<()> {
    move_leader(cluster, leader)?;
    let clients = clients(&cluster.endpoints())?;
    let revision = block_on(clients[leader].put("key", "as it was written"))?;
    settled(&clients)?;
    let status = block_on(clients[corrupt].call(StatusRequest {}))?;
    let id = status.header.unwrap_or_default().member_id;
    cluster.members[corrupt].terminate()?;
    let database = cluster.members[corrupt].data_dir.join("member/snap/db");
    write_another_value(&database, revision)
        .with_context(|| format!("cannot change {}", database.display()))?;
    cluster.start(corrupt)?;
    let alarmed = alarmed(&clients[leader], revision)?;
    if alarmed != id {
        bail!("{id:x} differs, and {alarmed:x} has the alarm");
    }
    let member = &mut cluster.members[corrupt];
    member.terminate()?;
    member
        .extra
        .retain(|flag| !flag.starts_with("--feature-gates"));
    member.extra.push(CHECK_AT_START.into());
    cluster.start(corrupt)?;
    refuses_to_start(cluster, corrupt)
}

/// Changes the value of the key that was created at `revision`, in the database of a stopped member.
pub fn write_another_value(database: &Path, revision: i64) -> Result<(), kvstore::bolt::BoltError> {
    let row = KeyValue {
        key: "key".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: "as the disk has it".into(),
        ..Default::default()
    };
    // The key is a revision and the number of the change in it: 8 bytes each, with an underscore between.
    let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let change = Change {
        key: &key,
        edit: Edit::Put(&row.encode_to_vec()),
    };
    Database::open(database, CACHE_BYTES)?.commit(&[(b"key", vec![change])])
}

/// Waits for an alarm and returns its member. Compacts first, because one kind of comparison runs at compactions. The
/// other kind cannot compare a revision for which Go's server has the hash of a compaction, so a put follows.
fn alarmed(client: &Client, revision: i64) -> Result<u64> {
    // The periodic comparison may have raised the alarm already. The cluster then refuses both.
    let _ = block_on(client.call(request::compaction(revision)));
    let _ = block_on(client.put("other", ""));
    eventually(FOUND_DEADLINE, || {
        let alarms = block_on(client.call(AlarmRequest::default()))?.alarms;
        let mut corrupt = alarms
            .iter()
            .filter(|alarm| alarm.alarm == AlarmType::Corrupt as i32);
        corrupt
            .next()
            .map(|alarm| alarm.member_id)
            .context("there is no alarm")
    })
}

/// Waits until a member exits by itself, and checks the reason in its log.
fn refuses_to_start(cluster: &mut Cluster, at: usize) -> Result<()> {
    const REASON: &str = "found data inconsistency with peers";
    let member = &mut cluster.members[at];
    eventually(FOUND_DEADLINE, || match member.is_running() {
        true => bail!("n{at} runs although its data differs from its peers"),
        false => Ok(()),
    })?;
    ensure!(
        workspace::read(&member.log)?.contains(REASON),
        "n{at} ended for another reason\n{}",
        member.log_tail()
    );
    Ok(())
}
