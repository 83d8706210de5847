//! Tests of the starts before which a member asks its peers: empty, restored, forced and recovered ones.

use std::{fs, path::Path, process::Command};

use crate::{
    cluster::Cluster,
    lost_data::{grow_cluster, kubeadm_command},
    member::{
        MemberProcess, Ports, SERVING, command, eventually, node_bin_command, startup_error,
        try_get, url,
    },
    recover::keys,
    tool::output,
};

fn forced(mut command: Command) -> Command {
    command.arg("--force-new-cluster");
    command
}

pub(crate) fn restore(cluster: &Cluster, index: usize, snapshot: &Path) {
    let dir = cluster.default_data_dir(index);
    fs::remove_dir_all(&dir).unwrap();
    let mut restore = node_bin_command(&format!(
        "etcdutl snapshot restore --name=n{index} --initial-cluster={} --initial-advertise-peer-urls={}",
        cluster.initial_cluster(),
        url(cluster.ports[index].peer)
    ));
    output(restore.arg(snapshot).arg("--data-dir").arg(dir));
}

#[test]
fn an_empty_member_waits_for_a_majority_without_writing_a_wal() {
    let cluster = Cluster::new(3, &[]);
    let mut first = cluster.spawn(0);
    let status = |port, path| try_get(port, path).map(|(status, _)| status);
    eventually("live", || {
        status(first.ports.metrics, "/livez") == Some(200)
    });
    assert_eq!(status(first.ports.peer, "/members"), Some(503));
    assert!(!cluster.default_data_dir(0).join("member/wal").exists());
    let _second = cluster.spawn(1);
    first.wait_for_log(SERVING);
}

#[test]
fn a_wiped_member_that_starts_first_does_not_vote_for_a_lagging_one() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    assert!(keys(&members[2]).is_empty());
    members.pop().unwrap().terminate();
    eventually("put", || members[0].put("key", "").is_ok());
    drop(members);
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let mut wiped = cluster.spawn(0);
    eventually("asking", || try_get(wiped.ports.peer, "/members").is_some());
    let lagging = cluster.spawn(2);
    assert_eq!(wiped.wait_for_exit().1, Some(1));
    let _intact = cluster.spawn(1);
    assert_eq!(keys(&lagging), ["key"]);
}

#[test]
fn a_cluster_with_a_quorum_ignores_a_forced_or_recovered_start() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    members.pop();
    let mut member = MemberProcess::spawn(forced(cluster.command(2)), cluster.ports[2]);
    member.wait_for_log(
        "ignoring --force-new-cluster, because the cluster has a quorum; remove the setting",
    );
    member.wait_for_log(SERVING);
    member.terminate();

    output(node_bin_command("etcdutl recover --data-dir").arg(cluster.default_data_dir(2)));
    let mut member = cluster.spawn(2);
    member.wait_for_log("ignoring the staged recovery, because the cluster has a quorum");
    eventually("put", || members[0].put("key", "").is_ok());
    assert_eq!(keys(&member), ["key"]);
}

#[test]
fn a_forced_start_is_refused_next_to_a_member_without_a_quorum() {
    let cluster = Cluster::new(4, &[]);
    let mut members = cluster.start();
    members.truncate(1);
    let reason = startup_error(forced(cluster.command(1)));
    assert!(reason.contains(&url(cluster.ports[0].peer)), "{reason}");
}

#[test]
fn a_forced_copy_at_other_ports_leaves_the_cluster_alone() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    members[0].put("shared", "").unwrap();
    members[0].terminate();
    let copy = cluster.default_data_dir(9);
    output(
        Command::new("cp")
            .arg("-r")
            .args([&cluster.default_data_dir(0), &copy]),
    );
    members[0] = cluster.restart(0);
    let ports = Ports::free();
    let copy = MemberProcess::start(forced(command("n0", &copy, ports)), ports);
    copy.put("copy", "").unwrap();
    assert_eq!(keys(&copy), ["copy", "shared"]);
    for member in &members {
        assert_eq!(keys(member), ["shared"]);
    }
}

#[test]
fn a_member_that_is_restored_alone_or_from_another_file_never_serves() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let [older, newer] = ["older", "newer"].map(|name| {
        let file = cluster.default_data_dir(0).with_file_name(name);
        members[0].put(name, "").unwrap();
        members[0].etcdctl(&format!("snapshot save {}", file.display()));
        file
    });
    members.pop();
    restore(&cluster, 2, &older);
    let reason = startup_error(cluster.command(2));
    assert!(reason.contains("its cluster is still running"), "{reason}");

    drop(members);
    for index in [0, 1] {
        restore(&cluster, index, &newer);
    }
    let mut members = [0, 1, 2].map(|index| cluster.spawn(index));
    let (log, code) = members[2].wait_for_exit();
    assert!(code == Some(1) && log.iter().all(|line| line["msg"] != SERVING));
    assert_eq!(keys(&members[0]), ["newer", "older"]);
}

#[test]
fn a_copy_from_before_the_cluster_grew_is_not_recovered_next_to_it() {
    let cluster = Cluster::new(3, &[]);
    let dir = cluster.default_data_dir(0);
    let copy = cluster.default_data_dir(9);
    MemberProcess::start(kubeadm_command(&cluster, 0), cluster.ports[0]).terminate();
    output(Command::new("cp").arg("-r").args([&dir, &copy]));
    let mut members = grow_cluster(&cluster);
    members.remove(0).terminate();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(copy, &dir).unwrap();
    output(node_bin_command("etcdutl recover --data-dir").arg(&dir));
    let reason = startup_error(kubeadm_command(&cluster, 0));
    assert!(reason.contains("would split the cluster"), "{reason}");
    assert!(!dir.join("member/snap/recovered").exists());
    eventually("put", || members[0].put("key", "").is_ok());
}

#[test]
fn a_member_that_was_dropped_does_not_block_a_second_forced_start() {
    let cluster = Cluster::new(3, &[]);
    drop(cluster.start());
    let start_forced = || MemberProcess::start(forced(cluster.command(0)), cluster.ports[0]);
    start_forced().terminate();
    let mut dropped = cluster.spawn(1);
    eventually("running", || try_get(dropped.ports.peer, "/members"));
    let _survivor = start_forced();
    assert_eq!(dropped.wait_for_exit().1, Some(1));
}
