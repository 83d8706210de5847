//! What a member with `--self-heal` does not do without proof.

use std::cell::Cell;

use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::StatusRequest;
use node_bin::config::Config;
use tokio::runtime::Runtime;

use super::*;
use crate::{corruption::corrupt, embedded::soon, life::Systemd, lost_data::copy};

fn cluster_id(member: &MemberProcess) -> u64 {
    let status = member.call(StatusRequest {}).unwrap();
    status.header.unwrap().cluster_id
}

/// A member on the ports of the last one, whose flags name only itself.
fn alone(cluster: &Cluster, name: &str, flags: &[&str]) -> MemberProcess {
    let ports = cluster.ports[2];
    let mut command = healing(command(name, &cluster.path(2), ports));
    let list = format!("--initial-cluster={name}={}", url(ports.peer));
    command.arg(list).args(FLAGS).args(flags);
    MemberProcess::spawn(command, ports)
}

#[test]
fn a_caller_does_not_name_the_cluster_but_the_flag_does() {
    let (cluster, members) = with_one_stopped();
    let before = listed(&members[0]);
    let old = id_of_last(&members[0]);
    let wipe = || fs::remove_dir_all(cluster.path(2)).unwrap();
    let id = cluster_id(&members[0]);
    wipe();
    let mut stranger = alone(&cluster, "tests", &["--initial-cluster-token=tests"]);
    stranger.until(SERVING);
    assert_ne!(cluster_id(&stranger), id);
    drop(stranger);

    wipe();
    let unsure = alone(&cluster, "n2", &[]);
    waits_for(&unsure, &format!("--self-heal-cluster-id={id:x}"));
    drop(unsure);
    let named = format!("--self-heal-cluster-id={id:x}");
    waits_for(&alone(&cluster, "other", &[&named]), "name and peer URLs");
    assert_eq!(listed(&members[0]), before);
    assert_heals(&mut alone(&cluster, "n2", &[&named]), &members[0], old);
}

#[test]
fn a_founder_that_comes_late_takes_its_id_and_its_first_entries_from_the_others() {
    let cluster = Cluster::new(3, &FLAGS);
    let _first = cluster.spawn(0);
    let mut second = spawn(&cluster, 1);
    second.until("healing: joining as a member that has never started");
    second.until(SERVING);
    let id = id_of_last(&second);
    spawn(&cluster, 2).until(SERVING);
    assert_eq!(id_of_last(&second), id);
}

#[test]
fn two_empty_members_do_not_outvote_the_last_copy() {
    let (cluster, mut members) = with_one_stopped();
    members.clear();
    let mut wiped = [0, 1].map(|at| {
        fs::rename(cluster.path(at), cluster.path(at + 5)).unwrap();
        spawn(&cluster, at)
    });
    waits_for(&wiped[0], "needs all initial members");
    let _last = spawn(&cluster, 2);
    waits_for(&wiped[0], "Quorum loss");
    waits_for(&wiped[1], "Quorum loss");
    assert_eq!(names(&cluster.path(2)), ["member"]);

    // The volumes were only late.
    for (at, member) in wiped.iter_mut().enumerate() {
        fs::rename(cluster.path(at + 5), cluster.path(at)).unwrap();
        member.until(
            "healing: the files in the data directory are changing; waiting until they stop",
        );
        member.until("healing: the files have changed; starting again");
        member.until(SERVING);
        assert_eq!(names(&cluster.path(at)), ["member"]);
    }
}

#[test]
fn a_whole_directory_stays_although_its_hash_differs() {
    let (cluster, members) = with_one_stopped();
    let before = listed(&members[0]);
    corrupt(&cluster.path(2).join(DB));
    let mut command = healing(cluster.command(2));
    command.arg("--feature-gates=InitialCorruptCheck=true");
    let reason = refusal(command);
    assert!(reason.contains("inconsistency"), "{reason}");
    assert_eq!(names(&cluster.path(2)), ["member"]);
    assert_eq!(listed(&members[0]), before);
}

#[test]
fn a_learner_is_not_ready_and_the_old_volume_does_not_end_with_success() {
    let (cluster, members) = with_one_stopped();
    let dir = cluster.path(2);
    let volume = cluster.path(9);
    fs::rename(&dir, &volume).unwrap();
    let systemd = Systemd::new(&cluster.path(0));
    let mut command = healing(cluster.command(2));
    command.arg("--unsafe-upkeep-speed=1");
    command.env("NOTIFY_SOCKET", &systemd.path);
    let mut healed = MemberProcess::spawn(command, cluster.ports[2]);
    healed.until("published local member to cluster through raft");
    let passes = |path| get(cluster.ports[2].metrics, path).0 == 200;
    assert!(!passes("/health") && !passes("/readyz?exclude=non_learner"));
    assert!(passes("/livez") && passes("/health?serializable=true"));
    while !systemd.next().starts_with("READY=1") {}
    assert!(listed(&members[0]).iter().all(|member| !member.is_learner));
    healed.until(HEALED);
    eventually("healthy", || passes("/health"));
    drop(healed);

    let record = fs::read(dir.join("member.healed")).unwrap();
    fs::remove_dir_all(&dir).unwrap();
    copy(&volume, &dir);
    let reason = refusal(healing(cluster.command(2)));
    assert!(reason.contains("this is an old volume"), "{reason}");
    fs::write(dir.join("member.healing"), record).unwrap();
    let reason = refusal(healing(cluster.command(2)));
    assert!(reason.contains("member.healing is the plan"), "{reason}");
}

#[test]
fn a_member_that_a_person_removes_ends_with_success() {
    let (cluster, members) = with_one_stopped();
    let mut last = spawn(&cluster, 2);
    last.until(SERVING);
    let id = id_of_last(&members[0]);
    eventually("removed", || {
        // The list shows the result.
        let _ = members[0].call(MemberRemoveRequest { id });
        listed(&members[0]).len() == 2
    });
    assert_eq!(last.end().1, Some(0));
}

/// Runs the last member until it has started. Files `arrive` between its first start, which fails, and the healer's first look.
fn start_with_late_files(cluster: &Cluster, arrive: impl Fn()) {
    let command = healing(cluster.command(2));
    let flags = Vec::from_iter(command.get_args().map(|flag| flag.to_str().unwrap()));
    let config = Config::from_flags(&flags).unwrap();
    let calls = Cell::new(0);
    // The third call opens the healer's port.
    let network = || {
        (calls.replace(calls.get() + 1) == 2).then(&arrive);
        Default::default()
    };
    let started = tokio::sync::Notify::new();
    let signal = soon(started.notified()).map(|()| "");
    let life = node_bin::life::live(config, network, signal, |_| {
        started.notify_one();
        Box::pin(async {})
    });
    Runtime::new().unwrap().block_on(life).unwrap();
    assert_eq!(names(&cluster.path(2)), ["member"]);
}

#[test]
fn files_that_arrive_just_after_a_failed_start_are_not_put_aside() {
    let (cluster, _others) = with_one_stopped();
    let dir = cluster.path(2);
    let away = cluster.path(3);
    fs::rename(&dir, &away).unwrap();
    start_with_late_files(&cluster, || fs::rename(&away, &dir).unwrap());
    let whole = fs::read(dir.join(DB)).unwrap();
    fs::write(dir.join(DB), [0; 8192]).unwrap();
    start_with_late_files(&cluster, || fs::write(dir.join(DB), &whole).unwrap());
}
