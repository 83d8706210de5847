//! Tests of an operator who runs `recover` more than once, with other copies or on another member.

use std::{fs, path::Path, sync::Arc};

use kvstore::pb::etcdserverpb::{MemberRemoveRequest, StatusRequest};
use raft_node::{
    disk::RealDisk,
    wal::{Replay, Wal, WalOptions},
};
use testkit::{raftpb, request};

use super::{cluster_with_lagging_member, copy_dir, keys, recover};
use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, SERVING, command, eventually, url},
};

fn open_wal(data_dir: &Path) -> (Wal, Replay) {
    let dir = data_dir.join("member/wal");
    Wal::open(Arc::new(RealDisk), &dir, None, WalOptions::default()).unwrap()
}

#[test]
fn a_second_run_with_fewer_copies_does_not_replace_a_better_result() {
    let cluster = cluster_with_lagging_member();
    let [lagging, other] = [0, 1].map(|index| cluster.default_data_dir(index));
    let twin = lagging.with_file_name("twin");
    copy_dir(&lagging, &twin);
    recover(&lagging, &[]).unwrap();
    recover(&lagging, &[&other]).unwrap();
    recover(&lagging, &[&other]).unwrap();
    for flags in [&[][..], &["--dry-run".as_ref()]] {
        let error = recover(&lagging, flags).unwrap_err();
        assert!(error.contains("an earlier run used"), "{error}");
    }
    // The result counts when it is in a copy, and when the server has set it aside or accepted it.
    let [staged, unused, accepted] = ["recovered", "unused-recovery-1", "recovering"]
        .map(|name| lagging.join("member/snap").join(name));
    fs::rename(&staged, &unused).unwrap();
    for (own, copies) in [(&lagging, &[][..]), (&twin, &[&*lagging])] {
        let error = recover(own, copies).unwrap_err();
        assert!(error.contains("an earlier run used"), "{error}");
    }
    fs::rename(&unused, &accepted).unwrap();
    for (own, copy) in [(&lagging, &twin), (&twin, &lagging)] {
        let error = recover(own, &[copy]).unwrap_err();
        assert!(error.contains("already started to install"), "{error}");
    }
    assert_eq!(keys(&cluster.restart(0)), ["early", "late"]);
}

#[test]
fn a_result_stays_valid_when_the_member_learns_that_its_entries_are_committed() {
    let cluster = cluster_with_lagging_member();
    let members = [1, 2].map(|index| cluster.spawn(index));
    eventually("put", || members[0].put("later", "").is_ok());
    drop(members);
    let [lagging, other] = [0, 1].map(|index| cluster.default_data_dir(index));
    let (mut wal, mut replay) = open_wal(&lagging);
    let next = wal.last_index() + 1;
    let mut entries = open_wal(&other).1.entries;
    entries.retain(|entry| entry.index == next);
    replay.hard_state.term = replay.hard_state.term.max(entries[0].term);
    wal.append(Some(&replay.hard_state), &entries).unwrap();
    wal.close().unwrap();
    recover(&lagging, &[&other]).unwrap();

    // A restart next to one surviving peer has this effect, because a rejected vote carries the peer's commit index.
    let (mut wal, mut replay) = open_wal(&lagging);
    replay.hard_state.commit = next;
    wal.append(Some(&replay.hard_state), &[]).unwrap();
    wal.close().unwrap();
    let error = recover(&lagging, &[]).unwrap_err();
    assert!(error.contains("an earlier run used"), "{error}");
    assert_eq!(keys(&cluster.restart(0)), ["early", "late", "later"]);
}

#[test]
fn a_second_run_prefers_a_later_term_to_a_longer_log() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start_leader_first();
    let [leader, follower] = [0, 1].map(|place| cluster.position(members[place].ports));
    members[0].put("early", "").unwrap();
    drop(members.remove(0));
    eventually("put", || members[0].put("late", "").is_ok());
    drop(members);
    let [deposed, other] = [leader, follower].map(|index| cluster.default_data_dir(index));
    let lagging = deposed.with_file_name("lagging");
    copy_dir(&deposed, &lagging);
    // The old leader has logged entries that it could not replicate.
    let (mut wal, replay) = open_wal(&deposed);
    let term = replay.hard_state.term;
    let tail = (1..=100).map(|offset| raftpb::entry(wal.last_index() + offset, term, ""));
    let tail = Vec::from_iter(tail);
    wal.append(None, &tail).unwrap();
    wal.close().unwrap();

    recover(&lagging, &[&deposed]).unwrap();
    recover(&lagging, &[&other]).unwrap();
    recover(&deposed, &[&other]).unwrap();
    let error = recover(&deposed, &[]).unwrap_err();
    assert!(error.contains("an earlier run used"), "{error}");
    assert_eq!(keys(&cluster.restart(leader)), ["early", "late"]);
}

#[test]
fn the_refusal_names_the_most_recent_of_several_results() {
    let cluster = cluster_with_lagging_member();
    let [lagging, other] = [0, 1].map(|index| cluster.default_data_dir(index));
    let twin = lagging.with_file_name("twin");
    copy_dir(&lagging, &twin);
    recover(&lagging, &[&other]).unwrap();
    let members = [1, 2].map(|index| cluster.spawn(index));
    eventually("put", || members[0].put("later", "").is_ok());
    drop(members);
    recover(&twin, &[&other]).unwrap();
    for (own, copy) in [(&lagging, &twin), (&twin, &lagging)] {
        let error = recover(own, &[copy]).unwrap_err();
        assert!(error.contains("twin/member/snap/recovered"), "{error}");
    }
}

/// Returns a stopped cluster in which `n0` and `n1` have each been recovered, and then got a key with their name.
fn cluster_recovered_twice() -> Cluster {
    let cluster = Cluster::new(3, &[]);
    drop(cluster.start());
    for index in [0, 1] {
        recover(&cluster.default_data_dir(index), &[]).unwrap();
        cluster
            .restart(index)
            .put(&format!("n{index}"), "")
            .unwrap();
    }
    cluster
}

fn expect_fenced(mut member: MemberProcess) -> String {
    let log = format!("{:?}", member.wait_for_exit().0);
    assert!(log.contains("has removed this member with"), "{log}");
    log
}

#[test]
fn the_later_of_two_recoveries_continues() {
    let cluster = cluster_recovered_twice();
    let earlier = cluster.default_data_dir(0);
    let saved = earlier.with_file_name("saved");
    copy_dir(&earlier, &saved);
    let reset = || {
        fs::remove_dir_all(&earlier).unwrap();
        copy_dir(&saved, &earlier);
    };
    for order in [[0, 1], [1, 0]] {
        for is_simultaneous in [false, true] {
            reset();
            let first = if is_simultaneous {
                cluster.spawn(order[0])
            } else {
                cluster.restart(order[0])
            };
            let mut members = [first, cluster.spawn(order[1])];
            members.swap(0, order[0]);
            let [abandoned, later] = members;
            let log = expect_fenced(abandoned);
            assert!(
                is_simultaneous || order[0] == 0 || !log.contains(SERVING),
                "{log}"
            );
            assert_eq!(keys(&later), ["n1"]);
        }
    }
    expect_fenced(cluster.spawn(0));

    // The operator can still decide for the other one.
    recover(&earlier, &[]).unwrap();
    let chosen = cluster.restart(0);
    expect_fenced(cluster.spawn(1));
    assert_eq!(keys(&chosen), ["n0"]);
}

#[test]
fn a_later_forced_start_outranks_a_recovery_and_a_member_that_restarts_often() {
    let cluster = Cluster::new(3, &[]);
    drop(cluster.start());
    recover(&cluster.default_data_dir(0), &[]).unwrap();
    drop(cluster.restart(0));
    for index in [1, 2] {
        let mut forced = cluster.command(index);
        forced.arg("--force-new-cluster");
        let member = MemberProcess::start(forced, cluster.ports[index]);
        member.put(&format!("n{index}"), "").unwrap();
    }
    for _ in 0..3 {
        drop(cluster.restart(1));
    }
    let latest = cluster.restart(2);
    for index in [0, 1] {
        assert!(!expect_fenced(cluster.spawn(index)).contains(SERVING));
    }
    assert_eq!(keys(&latest), ["n2"]);
}

#[test]
fn a_rebuilt_cluster_outranks_a_later_recovery_once_it_has_a_leader() {
    let cluster = cluster_recovered_twice();
    let mut rebuilt = cluster.restart(0);
    let dir = cluster.default_data_dir(0).with_file_name("added");
    let ports = Ports::free();
    rebuilt.etcdctl(&format!("member add added --peer-urls={}", url(ports.peer)));
    let peers = format!(
        "n0={},added={}",
        url(cluster.ports[0].peer),
        url(ports.peer)
    );
    let start_added = || {
        let mut command = command("added", &dir, ports);
        command.args([
            "--initial-cluster-state=existing",
            "--initial-cluster",
            &peers,
        ]);
        MemberProcess::start(command, ports)
    };
    drop(start_added());
    // Unlike a crash, this stores that the other member has started.
    rebuilt.terminate();
    let _rebuilt = cluster.spawn(0);
    eventually("open", || cluster.ports[0].call(StatusRequest {}).is_ok());
    let later = cluster.restart(1);
    assert_eq!(keys(&later), ["n1"]);
    let added = start_added();
    expect_fenced(later);
    assert_eq!(keys(&added), ["n0"]);
}

#[test]
fn a_member_that_has_joined_after_the_recovery_fences_only_the_dropped_ones() {
    let cluster = Cluster::new(3, &[]);
    drop(cluster.start());
    recover(&cluster.default_data_dir(0), &[]).unwrap();
    let recovered = cluster.restart(0);
    let id = recovered
        .call(StatusRequest {})
        .unwrap()
        .header
        .unwrap()
        .member_id;
    let [recovered_url, added_url] = [0, 1].map(|index| url(cluster.ports[index].peer));
    recovered.etcdctl(&format!("member add added --peer-urls={added_url}"));
    let dir = cluster.default_data_dir(0).with_file_name("added");
    let mut command = command("added", &dir, cluster.ports[1]);
    command.arg("--initial-cluster-state=existing");
    command.arg(format!(
        "--initial-cluster=n0={recovered_url},added={added_url}"
    ));
    let added = MemberProcess::start(command, cluster.ports[1]);
    eventually("removed", || {
        let error = added.call(MemberRemoveRequest { id }).err();
        error.is_none_or(|error| error.message().contains("not found"))
    });
    drop(recovered);

    expect_fenced(cluster.spawn(2));
    let log = format!("{:?}", cluster.spawn(0).wait_for_exit().0);
    assert!(!log.contains("has removed this member with"), "{log}");
}

#[test]
fn an_abandoned_member_at_the_url_of_an_added_one_does_not_fence_its_cluster() {
    let cluster = cluster_recovered_twice();
    for [index, other] in [[0, 2], [1, 0]] {
        let peer = url(cluster.ports[other].peer);
        cluster
            .restart(index)
            .etcdctl(&format!("member add new --learner --peer-urls={peer}"));
    }
    // With these flags, the abandoned member does not look for rivals, so it is sure to answer.
    let mut command = cluster.command(0);
    command.arg(format!(
        "--initial-cluster=n0={}",
        url(cluster.ports[0].peer)
    ));
    let abandoned = MemberProcess::start(command, cluster.ports[0]);
    let log = format!("{:?}", cluster.spawn(1).wait_for_exit().0);
    assert!(log.contains("abandoned recovery"), "{log}");
    drop(abandoned);

    let abandoned = cluster.restart(0);
    let kept = cluster.spawn(1);
    expect_fenced(abandoned);
    drop(kept);
    assert_eq!(keys(&cluster.restart(1)), ["n1"]);
}

#[test]
fn a_serving_member_is_not_disturbed_by_an_abandoned_one_at_the_url_of_an_added_one() {
    let cluster = cluster_recovered_twice();
    let kept = cluster.restart(1);
    let peer = url(cluster.ports[0].peer);
    kept.etcdctl(&format!("member add new --learner --peer-urls={peer}"));
    assert!(!expect_fenced(cluster.spawn(0)).contains("serving peer traffic"));
    assert_eq!(keys(&kept), ["n1"]);
}

#[test]
fn members_that_have_removed_the_recovered_one_in_the_ordinary_way_are_fenced() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let status = members[0].call(StatusRequest {}).unwrap();
    let id = status.header.unwrap().member_id;
    members.remove(0).terminate();
    eventually("removed", || {
        let error = members[0].call(MemberRemoveRequest { id }).err();
        error.is_none_or(|error| error.message().contains("not found"))
    });
    let add = request::add_learner(url(cluster.ports[0].peer));
    eventually("added", || {
        let error = members[0].call(add.clone()).err();
        error.is_none_or(|error| error.message().contains("already exists"))
    });
    drop(members);
    recover(&cluster.default_data_dir(0), &[]).unwrap();
    let recovered = cluster.restart(0);
    expect_fenced(cluster.spawn(1));
    recovered.put("key", "").unwrap();
}
