//! Corruption detection: an etcd leader detects a node-bin member with diverged data, and vice versa.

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

use super::{ETCD_INDEX, mixed_cluster};
use crate::{
    client::{Client, block_on, clients},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{move_leader, wait_for_same_revision},
    workspace,
};

/// Flags for the two corruption checks: periodic, and at each compaction.
const CORRUPTION_CHECK_FLAGS: [&[&str]; 2] = [
    &["--corrupt-check-time=1s"],
    &[
        "--feature-gates=CompactHashCheck=true",
        "--compact-hash-check-time=1s",
    ],
];
/// Flag for the corruption check that runs before a member serves clients.
const INITIAL_CHECK_FLAG: &str = "--feature-gates=InitialCorruptCheck=true";
/// Size of the page cache, in bytes, while a database is modified.
const CACHE_BYTES: usize = 1 << 20;
/// Timeout for detecting the corruption.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs each corruption check with a node-bin leader and with an etcd leader.
pub(super) fn corruption(server: &Path, etcd: &GoEtcd) -> Result<()> {
    for flags in CORRUPTION_CHECK_FLAGS {
        for (leader, corrupt_member) in [(0, ETCD_INDEX), (ETCD_INDEX, 1)] {
            println!(
                "{}: n{leader} compares, n{corrupt_member} differs",
                flags[0]
            );
            mixed_cluster(server, etcd, flags)?
                .run(|cluster| check_corruption_is_detected(cluster, leader, corrupt_member))?;
        }
    }
    Ok(())
}

fn check_corruption_is_detected(
    cluster: &mut Cluster,
    leader: usize,
    corrupt_member: usize,
) -> Result<()> {
    move_leader(cluster, leader)?;
    let clients = clients(&cluster.endpoints())?;
    let revision = block_on(clients[leader].put("key", "as it was written"))?;
    wait_for_same_revision(&clients)?;
    let status = block_on(clients[corrupt_member].call(StatusRequest {}))?;
    let id = status.header.unwrap_or_default().member_id;
    cluster.members[corrupt_member].terminate()?;
    let database = cluster.members[corrupt_member]
        .data_dir
        .join("member/snap/db");
    corrupt_value(&database, revision)
        .with_context(|| format!("cannot change {}", database.display()))?;
    cluster.start(corrupt_member)?;
    let alarmed_id = wait_for_corrupt_alarm(&clients[leader], revision)?;
    if alarmed_id != id {
        bail!("{id:x} differs, and {alarmed_id:x} has the alarm");
    }
    let member = &mut cluster.members[corrupt_member];
    member.terminate()?;
    member
        .extra_flags
        .retain(|flag| !flag.starts_with("--feature-gates"));
    member.extra_flags.push(INITIAL_CHECK_FLAG.into());
    cluster.start(corrupt_member)?;
    expect_startup_failure(cluster, corrupt_member)
}

/// Changes the value of the key that was created at `revision`, in the database of a stopped member.
pub fn corrupt_value(database: &Path, revision: i64) -> Result<(), kvstore::bolt::BoltError> {
    let row = KeyValue {
        key: "key".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: "as the disk has it".into(),
        ..Default::default()
    };
    // The key is the main revision and the sub-revision, 8 bytes each, separated by an underscore.
    let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let change = Change {
        key: &key,
        edit: Edit::Put(&row.encode_to_vec()),
    };
    Database::open(database, CACHE_BYTES)?.commit(&[(b"key", vec![change])])
}

/// Waits for a corruption alarm and returns the ID of its member. Compacts first, to trigger the compact hash check.
/// The periodic check cannot compare a revision for which etcd has a compaction hash, so a put follows.
fn wait_for_corrupt_alarm(client: &Client, revision: i64) -> Result<u64> {
    // The periodic check may have raised the alarm already, in which case both requests are rejected.
    let _ = block_on(client.call(request::compaction(revision)));
    let _ = block_on(client.put("other", ""));
    eventually(DETECTION_TIMEOUT, || {
        let alarms = block_on(client.call(AlarmRequest::default()))?.alarms;
        let mut corrupt_alarms = alarms
            .iter()
            .filter(|alarm| alarm.alarm == AlarmType::Corrupt as i32);
        corrupt_alarms
            .next()
            .map(|alarm| alarm.member_id)
            .context("there is no alarm")
    })
}

/// Waits until a member exits by itself, and checks the reason in its log.
fn expect_startup_failure(cluster: &mut Cluster, index: usize) -> Result<()> {
    const REASON: &str = "found data inconsistency with peers";
    let member = &mut cluster.members[index];
    eventually(DETECTION_TIMEOUT, || {
        if member.is_running() {
            bail!("n{index} runs although its data differs from its peers")
        } else {
            Ok(())
        }
    })?;
    ensure!(
        workspace::read(&member.log_path)?.contains(REASON),
        "n{index} ended for another reason\n{}",
        member.log_tail()
    );
    Ok(())
}
