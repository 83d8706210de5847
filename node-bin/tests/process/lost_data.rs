//! Tests of members that restart with an empty data directory, or with an old copy of it.

use std::{fs, path::Path, process::Command};

use serde_json::Value;
use testkit::request;

use crate::{
    cluster::{Cluster, wait_for_cluster_version},
    member::{
        MemberProcess, Ports, SERVING, command, eventually, node_bin_command, startup_error, url,
    },
    tool::{output, tool_output},
};

const REJECTED_STALE_MEMBER: &str =
    "rejected a member of an earlier cluster with the same cluster ID";

/// Returns the command for a member whose `--initial-cluster` lists only itself and the earlier members, as kubeadm
/// configures it.
pub(crate) fn kubeadm_command(cluster: &Cluster, index: usize) -> Command {
    let list = cluster.initial_cluster();
    let list: Vec<&str> = list.split(',').take(index + 1).collect();
    let state = if index == 0 { "new" } else { "existing" };
    let mut command = command(
        &format!("n{index}"),
        &cluster.default_data_dir(index),
        cluster.ports[index],
    );
    command.args(["--initial-cluster", &list.join(",")]);
    command.args(["--initial-cluster-state", state]);
    command
}

/// Starts the first member, and adds the others one by one.
pub(crate) fn grow_cluster(cluster: &Cluster) -> Vec<MemberProcess> {
    let mut members: Vec<MemberProcess> = Vec::new();
    for (index, ports) in cluster.ports.iter().enumerate() {
        if let Some(first) = members.first() {
            wait_for_cluster_version(first.ports);
            eventually("added", || {
                first.call(request::add_voter(url(ports.peer))).is_ok()
            });
        }
        let member = MemberProcess::start(kubeadm_command(cluster, index), *ports);
        members.push(member);
    }
    members
}

fn assert_has_recovery_hint(reason: &str) {
    assert!(reason.contains("this member has lost data"), "{reason}");
    assert!(
        reason.contains("Next step: check that the correct volume is mounted"),
        "{reason}"
    );
    assert!(
        reason.ends_with("runbooks/lost-data.md#empty-or-outdated-data-directory"),
        "{reason}"
    );
}

fn assert_wiped_first_member_stays_down(size: usize) {
    let cluster = Cluster::new(size, &[]);
    let mut members = grow_cluster(&cluster);
    assert_eq!(members[0].terminate().code(), Some(0));
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    assert_has_recovery_hint(&startup_error(kubeadm_command(&cluster, 0)));

    // This time no other member is running to report the data loss.
    drop(members);
    let (log, code) =
        MemberProcess::spawn(kubeadm_command(&cluster, 0), cluster.ports[0]).wait_for_exit();
    let is_serving_line = |line: &Value| line["msg"] == SERVING;
    assert!(
        code == Some(1) && !log.iter().any(is_serving_line),
        "{log:#?}"
    );
    assert_eq!(log.last().unwrap().get("help"), None);
    assert_has_recovery_hint(log.last().unwrap()["error"].as_str().unwrap());
}

#[test]
fn a_wiped_first_member_does_not_bootstrap_a_second_cluster() {
    assert_wiped_first_member_stays_down(3);
}

#[test]
fn a_wiped_first_member_notices_a_cluster_without_a_leader() {
    assert_wiped_first_member_stays_down(2);
}

#[test]
fn a_wiped_first_member_fails_to_start_even_after_a_leader_change() {
    let cluster = Cluster::new(3, &[]);
    let mut members = grow_cluster(&cluster);
    // An incorrect implementation would fail only with certain timing, so try several times.
    for _ in 0..3 {
        members.clear();
        fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
        // A new leader does not know what the member had acknowledged, and sends it the whole log.
        members.extend([1, 2].map(|index| {
            MemberProcess::spawn(kubeadm_command(&cluster, index), cluster.ports[index])
        }));
        members[0].wait_for_log(SERVING);
        assert_has_recovery_hint(&startup_error(kubeadm_command(&cluster, 0)));
    }
}

#[test]
fn a_wiped_first_member_notices_its_cluster_after_a_restart_too() {
    let cluster = Cluster::new(2, &[]);
    drop(grow_cluster(&cluster));
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let start =
        |index| MemberProcess::spawn(kubeadm_command(&cluster, index), cluster.ports[index]);
    start(0).wait_for_log(SERVING);
    let _other = start(1);
    assert_has_recovery_hint(&startup_error(kubeadm_command(&cluster, 0)));
}

#[test]
fn a_wiped_first_member_does_not_fail_the_initial_corrupt_check_of_its_peers() {
    let cluster = Cluster::new(2, &[]);
    let mut members = grow_cluster(&cluster);
    members[1].put("key", "real").unwrap();
    // A graceful shutdown commits the database.
    members[1].terminate();
    drop(members);
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let wiped_member = MemberProcess::start(kubeadm_command(&cluster, 0), cluster.ports[0]);
    wiped_member.put("key", "stray").unwrap();
    let mut corrupt_check_command = kubeadm_command(&cluster, 1);
    corrupt_check_command.arg("--feature-gates=InitialCorruptCheck=true");
    let mut other_member = MemberProcess::spawn(corrupt_check_command, cluster.ports[1]);
    other_member.wait_for_log("initial corruption checking passed; no corruption");
}

#[test]
fn a_stale_peer_does_not_stop_a_member_that_has_data() {
    let cluster = Cluster::new(2, &[]);
    drop(grow_cluster(&cluster));
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let start =
        |index| MemberProcess::spawn(kubeadm_command(&cluster, index), cluster.ports[index]);
    let mut rebuilt_member = start(0);
    rebuilt_member.wait_for_log(SERVING);
    rebuilt_member.put("key", "only copy").unwrap();
    drop(rebuilt_member);
    let _stale_peer = start(1);
    // After the kill, the write is only in the WAL. The graceful stop then commits it to the database.
    for _ in 0..2 {
        let mut rebuilt_member = start(0);
        rebuilt_member.wait_for_log(REJECTED_STALE_MEMBER);
        let response = eventually("read", || rebuilt_member.call(request::get("key")).ok());
        assert_eq!(response.count, 1);
        assert_eq!(rebuilt_member.terminate().code(), Some(0));
    }
}

#[test]
fn a_restored_member_contacted_by_its_old_cluster_is_blocked_by_a_lost_data_marker() {
    let cluster = Cluster::new(3, &[]);
    let mut members = grow_cluster(&cluster);
    let backup = cluster.default_data_dir(9);
    let data_dir = cluster.default_data_dir(0);
    let [backup, data_dir] = [&backup, &data_dir].map(|path| path.to_str().unwrap());
    let Ports { client, peer, .. } = cluster.ports[0];
    tool_output(&["snapshot", "save", "--endpoints", &url(client), backup]);
    assert_eq!(members[0].terminate().code(), Some(0));
    fs::remove_dir_all(data_dir).unwrap();
    let initial_cluster_flag = format!("--initial-cluster=n0={}", url(peer));
    let peer = url(peer);
    let peer_urls_flag = format!("--initial-advertise-peer-urls={peer}");
    tool_output(&[
        "snapshot",
        "restore",
        backup,
        "--data-dir",
        data_dir,
        "--name=n0",
        &initial_cluster_flag,
        &peer_urls_flag,
    ]);
    let reason = startup_error(kubeadm_command(&cluster, 0));
    assert!(reason.contains("has lost data"), "{reason}");
    assert!(reason.contains("restore this member again"), "{reason}");
    // The member must not start even while the old cluster is down, because a new leader of that cluster would apply
    // its log on top of the restored backup.
    drop(members);
    let reason = startup_error(kubeadm_command(&cluster, 0));
    assert!(reason.contains("will not start while"), "{reason}");
    assert!(
        reason.ends_with("runbooks/lost-data.md#restored-member-conflicts-with-old-data"),
        "{reason}"
    );
    assert!(!reason.contains("volume"), "{reason}");
    let marker_file = reason.split(' ').find(|word| word.ends_with(".lost"));
    fs::remove_file(marker_file.expect("the file")).unwrap();
    MemberProcess::spawn(kubeadm_command(&cluster, 0), cluster.ports[0]).wait_for_log(SERVING);
}

/// Restores a snapshot on all but the last member of a cluster.
fn assert_unrestored_member_stays_down(restore_flags: &[&str]) {
    let cluster = Cluster::new(3, &[]);
    let backup = cluster.default_data_dir(9).display().to_string();
    let source = MemberProcess::start_in_temp_dir(&[]);
    source.put("key", "restored").unwrap();
    let endpoint = url(source.ports.client);
    tool_output(&["snapshot", "save", "--endpoints", &endpoint, &backup]);
    for (index, ports) in cluster.ports[..2].iter().enumerate() {
        let mut restore = node_bin_command("snapshot restore");
        restore.arg(&backup).args(restore_flags);
        restore
            .arg("--data-dir")
            .arg(cluster.default_data_dir(index));
        restore.args(["--name", &format!("n{index}")]);
        restore.args(["--initial-cluster", &cluster.initial_cluster()]);
        output(restore.args(["--initial-advertise-peer-urls", &url(ports.peer)]));
    }
    // The empty member starts first, so no peer lists it as started.
    let mut empty_member = cluster.spawn(2);
    let mut restored_members = [0, 1].map(|index| cluster.spawn(index));
    let (log, code) = empty_member.wait_for_exit();
    let is_serving_line = |line: &Value| line["msg"] == SERVING;
    assert!(
        code == Some(1) && !log.iter().any(is_serving_line),
        "{log:#?}"
    );
    let reason = startup_error(cluster.command(2));
    assert!(reason.contains("restored on every member"), "{reason}");
    restored_members[0].wait_for_log(SERVING);
    let response = eventually("read", || {
        restored_members[0].call(request::get("key")).ok()
    });
    assert_eq!(response.count, 1);
}

#[test]
fn a_member_that_was_left_out_of_a_restore_exits() {
    assert_unrestored_member_stays_down(&[]);
}

#[test]
fn a_member_that_was_left_out_of_a_compacted_restore_exits() {
    assert_unrestored_member_stays_down(&["--bump-revision=1000", "--mark-compacted"]);
}

#[test]
fn a_wiped_member_known_to_its_peers_is_rejected_with_any_initial_cluster_state() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    for member in &members {
        eventually("put", || member.put("key", "value").is_ok());
    }
    members.pop();
    fs::remove_dir_all(cluster.default_data_dir(2)).unwrap();
    for state in ["new", "existing"] {
        let mut command = cluster.command(2);
        command.args(["--initial-cluster-state", state]);
        let reason = startup_error(command);
        assert!(reason.contains("has already been bootstrapped"), "{reason}");
        assert!(!cluster.default_data_dir(2).exists(), "{state}");
    }
}

#[test]
fn a_late_initial_member_is_not_mistaken_for_a_partial_restore() {
    for is_compacted in [false, true] {
        let cluster = Cluster::new(3, &[]);
        let mut early_members = [0, 1].map(|index| cluster.spawn(index));
        early_members[0].wait_for_log(SERVING);
        for key in ["a", "b", "c"] {
            eventually("put", || early_members[0].put(key, "value").is_ok());
        }
        if is_compacted {
            early_members[0]
                .call(request::physical_compaction(3))
                .unwrap();
        }
        let late_member = cluster.restart(2);
        let response = eventually("read", || late_member.call(request::get("c")).ok());
        assert_eq!(response.count, 1);
    }
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.unwrap().success());
}

#[test]
fn a_member_on_an_old_copy_of_its_data_dir_exits() {
    let cluster = Cluster::new(3, &["--unsafe-wal-segment-bytes=65536"]);
    let mut members = cluster.start_leader_first();
    let mut follower = members.pop().unwrap();
    let index = cluster.position(follower.ports);
    let path = cluster.default_data_dir(index);
    let old_copy = cluster.default_data_dir(9);
    assert_eq!(follower.terminate().code(), Some(0));
    copy_dir(&path, &old_copy);
    follower = cluster.restart(index);
    // The response proves that the follower has the entry.
    follower.put("key", "value").unwrap();
    assert_eq!(follower.terminate().code(), Some(0));
    fs::remove_dir_all(&path).unwrap();
    fs::rename(&old_copy, &path).unwrap();
    assert_has_recovery_hint(&startup_error(cluster.command(index)));
    let report = tool_output(&["etcdutl", "repair", "--data-dir", path.to_str().unwrap()]);
    assert!(
        report.contains("runbooks/lost-data.md#empty-or-outdated-data-directory"),
        "{report}"
    );
}
