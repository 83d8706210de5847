//! Tests of `--members-file` with volumes that are left over, cloned, rolled back or restored.

use std::net::TcpListener;

use kvstore::pb::etcdserverpb::MemberUpdateRequest;

use super::*;
use crate::lost_data::copy_dir;

impl Machines {
    fn replace_volume(&self, name: &str, source: &str) {
        fs::remove_dir_all(self.path(name)).unwrap();
        fs::rename(self.path(source), self.path(name)).unwrap();
    }

    fn assert_exits_with(&self, index: usize, text: &str) {
        let (log, code) = self.spawn(index).wait_for_exit();
        assert!(
            code == Some(1) && format!("{log:?}").contains(text),
            "{log:?}"
        );
    }
}

#[test]
fn members_on_leftover_volumes_stay_unready_and_do_not_block_the_cluster() {
    let machines = Machines::with_members(&[1, 2]);
    drop(machines.start([1, 2]));
    machines.write_members_file(&[0]);
    let [mut n0] = machines.start([0]);
    machines.write_members_file(&[0, 1, 2, 3]);
    wait_for_readyz_failure(&machines.spawn(1), "was serving first");

    // n1 has recorded the conflict on disk, and n2 learns about it from n1.
    n0.terminate();
    let n1 = machines.spawn(1);
    wait_for_readyz_failure(&n1, "was serving first");
    let n2 = machines.spawn(2);
    wait_for_readyz_failure(&n2, "was serving first");
    let [n0, _n3] = machines.start([0, 3]);
    wait_for_members(&n0, "n0 n3");
}

#[test]
fn a_cluster_id_conflict_clears_by_pinning_the_id_or_wiping_the_foreign_member() {
    let mut machines = Machines::with_members(&[0]);
    let cluster_id = ids(&machines.start([0])[0]).0;
    machines.write_members_file(&[0, 1]);
    let cause_conflict = |machines: &Machines| {
        let foreign_member =
            MemberProcess::start(machines.command_without_file(1), machines.ports[1]);
        wait_for_readyz_failure(
            &machines.spawn(0),
            &format!("{cluster_id:x} and {:x}", ids(&foreign_member).0),
        );
    };
    cause_conflict(&machines);
    machines
        .flags
        .push(format!("--self-heal-cluster-id={cluster_id:x}"));
    drop(machines.start([0]));
    machines.flags.pop();
    drop(machines.start([0]));

    cause_conflict(&machines);
    fs::remove_dir_all(machines.path("n1")).unwrap();
    assert_eq!(ids(&machines.start([0, 1])[1]).0, cluster_id);
}

#[test]
fn removing_a_foreign_member_from_the_members_file_clears_the_cluster_id_conflict() {
    let machines = Machines::with_members(&[0, 1]);
    drop(machines.start([0, 1]));
    let stray_member = MemberProcess::start(machines.command_without_file(2), machines.ports[2]);
    machines.write_members_file(&[0, 1, 2]);
    for index in [0, 1] {
        wait_for_readyz_failure(&machines.spawn(index), "was serving first");
    }
    drop(stray_member);
    fs::remove_file(machines.path("members")).unwrap();
    let mut members = [0, 1].map(|index| machines.spawn(index));
    for member in &members {
        wait_for_readyz_failure(member, "was serving first");
    }
    machines.write_members_file(&[0, 1]);
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
}

#[test]
fn a_reinstalled_cluster_forms_after_its_members_have_seen_the_old_one() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let [_, _, last_member] = machines.start([0, 1, 2]);
    let reinstall = |index| {
        fs::remove_dir_all(machines.path(&format!("n{index}"))).unwrap();
        machines.spawn(index)
    };
    let mut members = Vec::from([0, 1].map(reinstall));
    for member in &members {
        wait_for_readyz_failure(member, "waiting for a leader");
    }
    drop(last_member);
    wait_for_readyz_failure(&members[0], "and no empty member there since");
    members.push(reinstall(2));
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
}

#[test]
fn a_former_leader_that_restarts_last_is_not_ahead_of_its_cluster() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let members = machines.start([0, 1, 2]);
    let leader = eventually("led", || members.iter().position(MemberProcess::is_leader));
    put_key(&members[leader], "last");
    drop(members);
    let _others = machines.start([1, 2].map(|offset| (leader + offset) % 3));
    let [former_leader] = machines.start([leader]);
    wait_for_key(&former_leader, "last");
}

#[test]
fn a_stray_member_without_a_quorum_stops_serving_even_if_it_starts_first() {
    let machines = Machines::with_members(&[2, 3]);
    // A member serves without a quorum only if its data shows that it has served before. If it were killed this soon
    // after its first start, that might not be on disk yet.
    for mut member in machines.start([2, 3]) {
        member.terminate();
    }
    machines.write_members_file(&[0, 1]);
    for mut member in machines.start([0, 1]) {
        member.terminate();
    }
    machines.write_members_file(&[0, 1, 2]);
    let mut stray_member = machines.spawn(2);
    eventually_slow("serves local reads", || {
        stray_member.call(StatusRequest {}).is_ok()
    });
    assert_eq!(
        stray_member.put("key", "value").unwrap_err().message(),
        "etcdserver: no leader"
    );
    let _live_members = machines.start([0, 1]);
    wait_for_readyz_failure(&stray_member, "was serving first");
    stray_member.wait_for_log("members file: restarting the member to disconnect its clients");
}

#[test]
fn a_conflicting_cluster_is_detected_even_without_the_members_file() {
    let machines = Machines::with_members(&[0, 1]);
    for mut member in machines.start([0, 1]) {
        member.terminate();
    }
    fs::remove_dir_all(machines.path("n0")).unwrap();
    machines.write_members_file(&[0]);
    let _live_members = machines.start([0]);
    fs::remove_file(machines.path("members")).unwrap();
    wait_for_readyz_failure(&machines.spawn(1), "was serving first");
}

#[test]
fn a_member_on_a_copied_data_dir_never_connects_to_the_original_cluster() {
    let mut machines = Machines::with_members(&[0, 1]);
    drop(machines.start([0, 1]));
    copy_dir(&machines.path("n0"), &machines.path("n2"));
    let original_peer_listener =
        TcpListener::bind(url(machines.ports[1].peer).trim_start_matches("http://")).unwrap();
    machines.write_members_file(&[2, 3]);
    wait_for_readyz_failure(&machines.spawn(2), "belongs to member");
    machines.write_members_file(&[2]);
    machines.assert_exits_with(2, "etcdutl repair");
    machines.flags.push("--force-new-cluster".into());
    machines.assert_exits_with(2, "etcdutl repair");
    original_peer_listener.set_nonblocking(true).unwrap();
    assert!(original_peer_listener.accept().is_err());
}

#[test]
fn a_member_starts_at_a_new_url_once_a_peer_confirms_the_update() {
    let mut machines = Machines::with_members(&[0, 1, 2]);
    let [n0, _n1, mut n2] = machines.start([0, 1, 2]);
    let id = ids(&n2).1;
    n2.terminate();
    machines.ports.swap(2, 3);
    n2 = machines.spawn(2);
    wait_for_readyz_failure(&n2, "etcdctl member update");
    let update = MemberUpdateRequest {
        id,
        peer_urls: vec![url(machines.ports[2].peer)],
    };
    eventually("updated", || n0.call(update.clone()).is_ok());
    n2.wait_for_log(SERVING);
    assert_eq!(ids(&n2).1, id);
}

#[test]
fn a_volume_from_before_a_scale_up_does_not_serve_alone() {
    let mut machines = Machines::with_members(&[0]);
    machines.start([0])[0].terminate();
    copy_dir(&machines.path("n0"), &machines.path("old"));
    machines.write_members_file(&[0, 1]);
    drop(machines.start([0, 1]));
    machines.replace_volume("n0", "old");
    machines.flags[0] = "--unsafe-upkeep-speed=1".into();
    // An empty member cannot tell whether n0 is outdated.
    machines.write_members_file(&[0, 1, 2]);
    let empty_member = machines.spawn(2);
    wait_for_readyz_failure(&empty_member, "no cluster was found");
    let mut n0 = machines.spawn(0);
    wait_for_readyz_failure(&n0, "in case this member's data is outdated");
    drop(empty_member);
    // n1 needs the vote of n0, which must not elect itself.
    let [n1] = machines.start([1]);
    n0.wait_for_log(SERVING);
    wait_for_members(&n0, "n0 n1");
    put_key(&n0, "key");
    wait_for_key(&n1, "key");
}

#[test]
fn a_member_that_is_ahead_of_a_restored_cluster_exits() {
    let machines = Machines::with_members(&[0, 1, 2]);
    drop(machines.start([0, 1, 2]));
    for name in ["n0", "n1"] {
        copy_dir(&machines.path(name), &machines.path(&format!("{name}.old")));
    }
    let mut members = machines.start([0, 1, 2]);
    (0..50).for_each(|_| put_key(&members[2], "newer"));
    let term = |member: &MemberProcess| member.call(StatusRequest {}).unwrap().raft_term;
    let newer_term = term(&members[2]) + 2;
    members[2].terminate();
    drop(members);
    machines.replace_volume("n0", "n0.old");
    machines.replace_volume("n1", "n1.old");
    // With a higher term, n2 could win an election instead.
    let _restored = std::iter::repeat_with(|| machines.start([0, 1]))
        .find(|started_members| term(&started_members[0]) >= newer_term);
    machines.assert_exits_with(2, "has lost data");
}

#[test]
fn a_corrupt_sole_member_exits_and_keeps_its_files() {
    let machines = Machines::with_members(&[0]);
    machines.start([0])[0].terminate();
    fs::write(machines.path("n0/member/snap/db"), [0; 8192]).unwrap();
    machines.assert_exits_with(0, "etcdutl repair");
    assert!(machines.path("n0/member/wal").exists());
}

#[test]
fn the_initial_root_password_is_applied_to_a_restored_snapshot_that_has_users() {
    let machines = Machines::with_members(&[0])
        .with_file("--initial-snapshot-file", "snapshot")
        .with_file("--initial-root-password-file", "password");
    fs::write(machines.path("password"), "secret").unwrap();
    let source = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    source.etcdctl("user add app:app");
    source.etcdctl("user add root --no-password");
    source.etcdctl(&format!(
        "snapshot save {}",
        machines.path("snapshot").display()
    ));
    let [n0] = machines.start([0]);
    assert!(
        n0.put("key", "value")
            .unwrap_err()
            .message()
            .contains("user name is empty")
    );
    n0.etcdctl("--user root:secret user get app");
}

#[test]
fn a_learner_is_promoted_in_an_idle_cluster_that_is_fully_compacted() {
    let machines = Machines::with_members(&[0]);
    let [n0] = machines.start([0]);
    put_key(&n0, "key");
    let revision = n0.call(StatusRequest {}).unwrap().header.unwrap().revision;
    n0.etcdctl(&format!("compaction --physical {revision}"));
    machines.write_members_file(&[0, 1]);
    wait_for_key(&machines.start([1])[0], "key");
}
