//! Tests of the corruption checks.

use std::{ops::ControlFlow, path::Path};

use kvstore::{
    backend::ALL_ROWS,
    bolt::{Change, Database, Edit},
    pb::etcdserverpb::{AlarmRequest, AlarmType},
};
use testkit::request;
use tonic::Code;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, eventually, startup_error},
};

pub(crate) const VALUE: &[u8] = b"as it was written";
const CORRUPT_VALUE: &[u8] = b"as the disk has it";

/// Changes a value in the database of a stopped member.
pub(crate) fn corrupt(database: &Path) {
    let database = Database::open(database, 1 << 20).unwrap();
    let mut corrupt_row = None;
    let visit = &mut |key: &[u8], row: &[u8]| {
        let offset = row.windows(VALUE.len()).position(|part| part == VALUE);
        let Some(offset) = offset else {
            return ControlFlow::Continue(());
        };
        let mut row = row.to_vec();
        row[offset..offset + VALUE.len()].copy_from_slice(&CORRUPT_VALUE[..VALUE.len()]);
        corrupt_row = Some((key.to_vec(), row));
        ControlFlow::Break(())
    };
    database.view().scan(b"key", ALL_ROWS, visit).unwrap();
    let (key, row) = corrupt_row.expect("the value is in the database");
    let change = Change {
        key: &key,
        edit: Edit::Put(&row),
    };
    database.commit(&[(b"key", vec![change])]).unwrap();
}

/// Starts a cluster, and restarts one follower with a corrupt value in its database. That member is returned last.
fn start_with_corrupt_follower(cluster: &Cluster) -> Vec<MemberProcess> {
    let mut members = cluster.start();
    for _ in 0..3 {
        let value = std::str::from_utf8(VALUE).unwrap();
        members[0].put("key", value).unwrap();
    }
    // Only the leader compares hashes, so the corrupt member must be a follower.
    let follower = members
        .iter()
        .position(|member| !member.is_leader())
        .unwrap();
    // Once it responds to a read, it has applied the values.
    members[follower].revision();
    assert_eq!(members[follower].terminate().code(), Some(0));
    corrupt(&cluster.default_data_dir(follower).join("member/snap/db"));
    members.remove(follower);
    members.push(cluster.restart(follower));
    members
}

/// Waits for the corruption alarm and returns the id of its member.
fn wait_for_corrupt_alarm(member: &MemberProcess) -> u64 {
    let list = || member.call(AlarmRequest::default()).ok();
    let alarm = eventually("alarmed", || list()?.alarms.into_iter().next());
    assert_eq!(alarm.alarm, AlarmType::Corrupt as i32);
    alarm.member_id
}

fn member_id(member: &MemberProcess) -> u64 {
    let put = member.put("id", "").unwrap();
    put.header.unwrap().member_id
}

#[test]
fn diverged_data_raises_an_alarm_and_prevents_startup() {
    let cluster = Cluster::new(3, &["--corrupt-check-time=1s"]);
    let mut members = start_with_corrupt_follower(&cluster);
    let corrupt_id = wait_for_corrupt_alarm(&members[0]);
    let error = members[0].put("key", "value").unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::DataLoss, "etcdserver: corrupt cluster")
    );

    let follower = members.pop().unwrap();
    let index = cluster.position(follower.ports);
    drop(follower);
    let mut command = cluster.command(index);
    command.arg("--feature-gates=InitialCorruptCheck=true");
    let reason = startup_error(command);
    assert!(
        reason.contains(&format!(
            "{corrupt_id:x} found data inconsistency with peers"
        )),
        "{reason}"
    );
}

#[test]
fn compaction_hashes_identify_the_corrupt_member() {
    let flags = [
        "--feature-gates=CompactHashCheck=true",
        "--compact-hash-check-time=1s",
    ];
    let cluster = Cluster::new(3, &flags);
    let members = start_with_corrupt_follower(&cluster);
    let expected = member_id(&members[2]);
    members[0].call(request::compaction(4)).unwrap();
    assert_eq!(wait_for_corrupt_alarm(&members[0]), expected);
}
