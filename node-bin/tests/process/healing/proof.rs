//! Tests of the actions that a member with `--self-heal` must not take without proof.

use std::cell::Cell;

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::StatusRequest;
use node_config::Config;
use tokio::runtime::Runtime;

use super::*;
use crate::{
    corruption::corrupt, embedded::with_deadline, lifecycle::Systemd, lost_data::copy_dir,
};

fn cluster_id(member: &MemberProcess) -> u64 {
    let status = member.call(StatusRequest {}).unwrap();
    status.header.unwrap().cluster_id
}

/// Starts a member on the ports of the last one, with an `--initial-cluster` that lists only itself.
fn spawn_standalone(cluster: &Cluster, name: &str, flags: &[&str]) -> MemberProcess {
    let ports = cluster.ports[2];
    let mut command = with_self_heal(command(name, &cluster.default_data_dir(2), ports));
    let initial_cluster = format!("--initial-cluster={name}={}", url(ports.peer));
    command.arg(initial_cluster).args(FLAGS).args(flags);
    MemberProcess::spawn(command, ports)
}

#[test]
fn the_cluster_id_comes_from_the_flag_and_not_from_a_connecting_peer() {
    let (cluster, members) = cluster_with_last_stopped();
    let before = list_members(&members[0]);
    let old_id = fetch_last_member_id(&members[0]);
    let wipe = || fs::remove_dir_all(cluster.default_data_dir(2)).unwrap();
    let id = cluster_id(&members[0]);
    wipe();
    let mut unrelated_member =
        spawn_standalone(&cluster, "tests", &["--initial-cluster-token=tests"]);
    unrelated_member.wait_for_log(SERVING);
    assert_ne!(cluster_id(&unrelated_member), id);
    drop(unrelated_member);

    wipe();
    let waiting_member = spawn_standalone(&cluster, "n2", &[]);
    wait_for_readyz_failure(&waiting_member, &format!("--self-heal-cluster-id={id:x}"));
    drop(waiting_member);
    let cluster_id_flag = format!("--self-heal-cluster-id={id:x}");
    wait_for_readyz_failure(
        &spawn_standalone(&cluster, "other", &[&cluster_id_flag]),
        "name and peer URLs",
    );
    assert_eq!(list_members(&members[0]), before);
    assert_heals(
        &mut spawn_standalone(&cluster, "n2", &[&cluster_id_flag]),
        &members[0],
        old_id,
    );
}

#[test]
fn a_late_initial_member_gets_its_id_and_first_entries_from_the_others() {
    let cluster = Cluster::new(3, &FLAGS);
    let _first = cluster.spawn(0);
    let mut second = spawn(&cluster, 1);
    second.wait_for_log("healing: joining as a member that has never started");
    second.wait_for_log(SERVING);
    let id = fetch_last_member_id(&second);
    spawn(&cluster, 2).wait_for_log(SERVING);
    assert_eq!(fetch_last_member_id(&second), id);
}

#[test]
fn two_wiped_members_do_not_bootstrap_while_the_third_still_has_data() {
    let (cluster, mut members) = cluster_with_last_stopped();
    members.clear();
    let mut wiped_members = [0, 1].map(|index| {
        fs::rename(
            cluster.default_data_dir(index),
            cluster.default_data_dir(index + 5),
        )
        .unwrap();
        spawn(&cluster, index)
    });
    wait_for_readyz_failure(&wiped_members[0], "needs all initial members");
    let _last = spawn(&cluster, 2);
    wait_for_readyz_failure(&wiped_members[0], "Quorum loss");
    wait_for_readyz_failure(&wiped_members[1], "Quorum loss");
    assert_eq!(file_names(&cluster.default_data_dir(2)), ["member"]);

    // The original volumes turn out to have been mounted late.
    for (index, member) in wiped_members.iter_mut().enumerate() {
        fs::rename(
            cluster.default_data_dir(index + 5),
            cluster.default_data_dir(index),
        )
        .unwrap();
        member.wait_for_log(
            "healing: the files in the data directory are changing; waiting until they stop",
        );
        member.wait_for_log("healing: the files have changed; starting again");
        member.wait_for_log(SERVING);
        assert_eq!(file_names(&cluster.default_data_dir(index)), ["member"]);
    }
}

#[test]
fn an_intact_data_dir_is_kept_even_if_its_hash_differs() {
    let (cluster, members) = cluster_with_last_stopped();
    let before = list_members(&members[0]);
    corrupt(&cluster.default_data_dir(2).join(DB_PATH));
    let mut command = with_self_heal(cluster.command(2));
    command.arg("--feature-gates=InitialCorruptCheck=true");
    let reason = startup_error(command);
    assert!(reason.contains("inconsistency"), "{reason}");
    assert_eq!(file_names(&cluster.default_data_dir(2)), ["member"]);
    assert_eq!(list_members(&members[0]), before);
}

#[test]
fn a_healing_learner_is_not_ready_and_starting_on_the_old_volume_fails() {
    let (cluster, members) = cluster_with_last_stopped();
    let dir = cluster.default_data_dir(2);
    let old_volume = cluster.default_data_dir(9);
    fs::rename(&dir, &old_volume).unwrap();
    let systemd = Systemd::new(&cluster.default_data_dir(0));
    let mut command = with_self_heal(cluster.command(2));
    command.arg("--unsafe-upkeep-speed=1");
    command.env("NOTIFY_SOCKET", &systemd.path);
    let mut healing_member = MemberProcess::spawn(command, cluster.ports[2]);
    healing_member.wait_for_log("published local member to cluster through raft");
    let probe_passes = |path| get(cluster.ports[2].metrics, path).0 == 200;
    assert!(!probe_passes("/health") && !probe_passes("/readyz?exclude=non_learner"));
    assert!(probe_passes("/livez") && probe_passes("/health?serializable=true"));
    while !systemd.recv().starts_with("READY=1") {}
    assert!(
        list_members(&members[0])
            .iter()
            .all(|member| !member.is_learner)
    );
    healing_member.wait_for_log(HEALED_MESSAGE);
    eventually("healthy", || probe_passes("/health"));
    drop(healing_member);

    let record = fs::read(dir.join("member.healed")).unwrap();
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&old_volume, &dir);
    let reason = startup_error(with_self_heal(cluster.command(2)));
    assert!(reason.contains("this is an old volume"), "{reason}");
    fs::write(dir.join("member.healing"), record).unwrap();
    let reason = startup_error(with_self_heal(cluster.command(2)));
    assert!(reason.contains("member.healing is the plan"), "{reason}");
}

#[test]
fn a_member_removed_by_an_operator_exits_successfully() {
    let (cluster, members) = cluster_with_last_stopped();
    let mut last_member = spawn(&cluster, 2);
    last_member.wait_for_log(SERVING);
    let id = fetch_last_member_id(&members[0]);
    eventually("removed", || {
        // Ignore the response; the member list shows whether the removal succeeded.
        let _ = members[0].call(MemberRemoveRequest { id });
        list_members(&members[0]).len() == 2
    });
    assert_eq!(last_member.wait_for_exit().1, Some(0));
}

/// Runs the last member until it has started. `restore_files` is called between its first start, which fails, and the
/// healer's first check.
fn start_with_late_files(cluster: &Cluster, restore_files: impl Fn()) {
    let command = with_self_heal(cluster.command(2));
    let flags = Vec::from_iter(command.get_args().map(|flag| flag.to_str().unwrap()));
    let config = Config::from_flags(&flags).unwrap();
    let calls = Cell::new(0);
    // The third call opens the healer's port.
    let network = || {
        (calls.replace(calls.get() + 1) == 2).then(&restore_files);
        Default::default()
    };
    let started = tokio::sync::Notify::new();
    let signal = with_deadline(started.notified()).map(|()| "");
    let run = node_bin::process::run(config, network, signal, |_| {
        started.notify_one();
        Box::pin(async {})
    });
    Runtime::new().unwrap().block_on(run).unwrap();
    assert_eq!(file_names(&cluster.default_data_dir(2)), ["member"]);
}

#[test]
fn files_that_appear_just_after_a_failed_start_are_not_moved_aside() {
    let (cluster, _others) = cluster_with_last_stopped();
    let dir = cluster.default_data_dir(2);
    let moved_dir = cluster.default_data_dir(3);
    fs::rename(&dir, &moved_dir).unwrap();
    start_with_late_files(&cluster, || fs::rename(&moved_dir, &dir).unwrap());
    let intact_db = fs::read(dir.join(DB_PATH)).unwrap();
    fs::write(dir.join(DB_PATH), [0; 8192]).unwrap();
    start_with_late_files(&cluster, || {
        fs::write(dir.join(DB_PATH), &intact_db).unwrap()
    });
}
