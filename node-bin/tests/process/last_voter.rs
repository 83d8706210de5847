//! Tests that the only voter of a cluster cannot be removed.

use std::{path::Path, sync::Arc};

use kvstore::pb::etcdserverpb::{MemberListRequest, MemberRemoveRequest};
use raft_node::{
    disk::RealDisk,
    wal::{Wal, WalOptions},
};
use testkit::raftpb;
use transport_core::raftpb::{ConfChangeType, Entry, EntryType, HardState};

use crate::member::MemberProcess;

fn only_member_id(member: &MemberProcess) -> u64 {
    let list = member.call(MemberListRequest::default()).unwrap();
    assert_eq!(list.members.len(), 1);
    list.members[0].id
}

#[test]
fn the_last_voter_is_not_removed_even_without_the_strict_check() {
    let mut member = MemberProcess::start_in_temp_dir(&["--strict-reconfig-check=false"]);
    let remove = MemberRemoveRequest {
        id: only_member_id(&member),
    };
    let result = member.call(remove);
    assert_eq!(
        result.unwrap_err().message(),
        "etcdserver: re-configuration failed due to not enough started members"
    );
    member.put("key", "value").unwrap();
    assert_eq!(member.terminate().code(), Some(0));
}

/// Appends the committed removal of the only member to its log, as earlier releases allowed.
fn append_removal_to_wal(data_dir: &Path, id: u64) {
    let (mut wal, replay) = Wal::open(
        Arc::new(RealDisk),
        &data_dir.join("member/wal"),
        None,
        WalOptions::default(),
    )
    .unwrap();
    let state = HardState {
        commit: wal.last_index() + 1,
        ..replay.hard_state
    };
    let change = raftpb::conf_change(1, ConfChangeType::RemoveNode, id, "");
    let entry = Entry {
        entry_type: EntryType::ConfChange as i32,
        term: state.term,
        index: state.commit,
        data: change.encode_gogo(),
    };
    wal.append(Some(&state), &[entry]).unwrap();
    wal.close().unwrap();
}

#[test]
fn a_member_starts_on_a_log_that_removes_its_last_voter() {
    for flags in [&[][..], &["--force-new-cluster"]] {
        let data_dir = tempfile::tempdir().unwrap();
        let mut member = MemberProcess::start_single(data_dir.path(), &[]);
        let id = only_member_id(&member);
        assert_eq!(member.terminate().code(), Some(0));
        append_removal_to_wal(data_dir.path(), id);
        for _ in 0..2 {
            let mut member = MemberProcess::start_single(data_dir.path(), flags);
            assert_eq!(only_member_id(&member), id);
            member.put("key", "value").unwrap();
            assert_eq!(member.terminate().code(), Some(0));
        }
    }
}
