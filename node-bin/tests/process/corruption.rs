//! Tests of the corruption checks.

use std::{ops::ControlFlow, path::Path};

use kvstore::{
    backend::WHOLE,
    bolt::{Change, Database, Edit},
    pb::etcdserverpb::{AlarmRequest, AlarmType},
};
use testkit::request;
use tonic::Code;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, eventually, refusal},
};

pub(crate) const VALUE: &[u8] = b"as it was written";
const OTHER: &[u8] = b"as the disk has it";

/// Changes a value in the database of a stopped member.
pub(crate) fn corrupt(database: &Path) {
    let database = Database::open(database, 1 << 20).unwrap();
    let mut changed = None;
    let look = &mut |key: &[u8], row: &[u8]| {
        let at = row.windows(VALUE.len()).position(|part| part == VALUE);
        let Some(at) = at else {
            return ControlFlow::Continue(());
        };
        let mut row = row.to_vec();
        row[at..at + VALUE.len()].copy_from_slice(&OTHER[..VALUE.len()]);
        changed = Some((key.to_vec(), row));
        ControlFlow::Break(())
    };
    database.view().scan(b"key", WHOLE, look).unwrap();
    let (key, row) = changed.expect("the value is in the database");
    let change = Change {
        key: &key,
        edit: Edit::Put(&row),
    };
    database.commit(&[(b"key", vec![change])]).unwrap();
}

/// A running cluster whose last member was restarted with a changed value in its database.
fn with_a_corrupt_follower(cluster: &Cluster) -> Vec<MemberProcess> {
    let mut members = cluster.start();
    for _ in 0..3 {
        let value = std::str::from_utf8(VALUE).unwrap();
        members[0].put("key", value).unwrap();
    }
    // Only the leader compares, so the corrupt member must be a follower.
    let follower = members.iter().position(|member| !member.leads()).unwrap();
    // Once it answers a read, it has applied the values.
    members[follower].revision();
    assert_eq!(members[follower].terminate().code(), Some(0));
    corrupt(&cluster.path(follower).join("member/snap/db"));
    members.remove(follower);
    members.push(cluster.restart(follower));
    members
}

/// Waits for the corruption alarm and returns the id of its member.
fn corrupt_member(member: &MemberProcess) -> u64 {
    let list = || member.call(AlarmRequest::default()).ok();
    let alarm = eventually("alarmed", || list()?.alarms.into_iter().next());
    assert_eq!(alarm.alarm, AlarmType::Corrupt as i32);
    alarm.member_id
}

fn id(member: &MemberProcess) -> u64 {
    let put = member.put("id", "").unwrap();
    put.header.unwrap().member_id
}

#[test]
fn different_data_raises_an_alarm_and_prevents_a_start() {
    let cluster = Cluster::new(3, &["--corrupt-check-time=1s"]);
    let mut members = with_a_corrupt_follower(&cluster);
    let corrupt = corrupt_member(&members[0]);
    let refused = members[0].put("key", "value").unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::DataLoss, "etcdserver: corrupt cluster")
    );

    let follower = members.pop().unwrap();
    let at = cluster.position(follower.ports);
    drop(follower);
    let mut command = cluster.command(at);
    command.arg("--feature-gates=InitialCorruptCheck=true");
    let reason = refusal(command);
    assert!(
        reason.contains(&format!("{corrupt:x} found data inconsistency with peers")),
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
    let members = with_a_corrupt_follower(&cluster);
    let expected = id(&members[2]);
    members[0].call(request::compaction(4)).unwrap();
    assert_eq!(corrupt_member(&members[0]), expected);
}
