//! Tests of clusters whose membership is managed by `--members-file`.

mod volumes;

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, AlarmType, MemberAddRequest, MemberListRequest, MemberRemoveRequest,
    StatusRequest, alarm_request::AlarmAction,
};
use testkit::request;

use crate::{
    healing::wait_for_readyz_failure,
    member::{MemberProcess, Ports, SERVING, command, eventually, eventually_slow, url},
    tool::{etcdctl, tool_output},
};

/// Five machines that share one members file.
struct Machines {
    dir: tempfile::TempDir,
    ports: [Ports; 5],
    flags: Vec<String>,
}

impl Machines {
    fn with_members(indexes: &[usize]) -> Machines {
        let flags = [
            "--unsafe-upkeep-speed=10",
            "--unsafe-wal-segment-bytes=1000000",
            "--bcrypt-cost=4",
        ];
        let machines = Machines {
            dir: tempfile::tempdir().unwrap(),
            ports: [(); 5].map(|()| Ports::free()),
            flags: flags.map(Into::into).into(),
        };
        machines.write_members_file(indexes);
        machines
    }

    fn with_file(mut self, flag: &str, name: &str) -> Machines {
        self.flags
            .push(format!("{flag}={}", self.path(name).display()));
        self
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write_members_file(&self, indexes: &[usize]) {
        let entry = |index: &usize| format!("n{index}={}\n", url(self.ports[*index].peer));
        fs::write(
            self.path("members"),
            indexes.iter().map(entry).collect::<String>(),
        )
        .unwrap();
    }

    fn command_without_file(&self, index: usize) -> Command {
        let name = format!("n{index}");
        let mut command = command(&name, &self.path(&name), self.ports[index]);
        command.args(&self.flags);
        command
    }

    fn spawn(&self, index: usize) -> MemberProcess {
        let mut command = self.command_without_file(index);
        command.arg("--members-file").arg(self.path("members"));
        MemberProcess::spawn(command, self.ports[index])
    }

    fn start<const N: usize>(&self, indexes: [usize; N]) -> [MemberProcess; N] {
        indexes.map(|index| self.spawn(index)).map(|mut member| {
            member.wait_for_log(SERVING);
            member
        })
    }

    fn retained_dir_count(&self, name: &str) -> usize {
        let entries = fs::read_dir(self.path(name)).unwrap();
        entries
            .filter(|entry| {
                entry
                    .as_ref()
                    .unwrap()
                    .path()
                    .join("member/snap/db")
                    .exists()
            })
            .count()
    }
}

/// Waits until the cluster has exactly these members, and all of them are voters.
fn wait_for_members(member: &MemberProcess, names: &str) {
    eventually_slow(names, || {
        member
            .call(MemberListRequest { linearizable: true })
            .is_ok_and(|list| {
                let actual: BTreeSet<_> = list.members.iter().map(|member| &*member.name).collect();
                actual == names.split(' ').collect()
                    && list.members.iter().all(|member| !member.is_learner)
            })
    });
}

/// Returns the cluster ID and the member ID.
fn ids(member: &MemberProcess) -> (u64, u64) {
    let header = member.call(StatusRequest {}).unwrap().header.unwrap();
    (header.cluster_id, header.member_id)
}

fn put_key(member: &MemberProcess, key: &str) {
    eventually("put", || member.put(key, "value").is_ok());
}

fn wait_for_key(member: &MemberProcess, key: &str) {
    eventually(key, || {
        member
            .call(request::get(key))
            .is_ok_and(|response| response.count == 1)
    });
}

fn wait_for_doctor_output(member: &MemberProcess, text: &str) {
    eventually_slow(text, || {
        let output = etcdctl(member.ports, "doctor -w json").output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains(text)
    });
}

#[test]
fn a_cluster_grows_shrinks_and_readmits_a_removed_member() {
    let machines = Machines::with_members(&[0]);
    let [mut n0] = machines.start([0]);
    put_key(&n0, "first");
    let (cluster_id, old_id) = ids(&n0);
    let [n1, n2] = [1, 2].map(|index| machines.spawn(index));
    wait_for_readyz_failure(&n1, "does not list this member");
    machines.write_members_file(&[0, 1, 2]);
    wait_for_members(&n0, "n0 n1 n2");

    // Twice, because rejoining does not count towards the limit of one self-heal per day.
    for round in 1..=2 {
        machines.write_members_file(&[1, 2]);
        wait_for_members(&n1, "n1 n2");
        wait_for_readyz_failure(&n0, "does not list this member");
        n0.terminate();
        machines.write_members_file(&[0, 1, 2]);
        [n0] = machines.start([0]);
        assert_eq!(machines.retained_dir_count("n0"), round);
    }
    wait_for_key(&n0, "first");
    assert!(ids(&n0).0 == cluster_id && ids(&n2).0 == cluster_id && ids(&n0).1 != old_id);
}

#[test]
fn a_corrupt_member_is_replaced_once_a_day_and_its_alarm_is_cleared() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let [n0, _n1, mut n2] = machines.start([0, 1, 2]);
    put_key(&n2, "before");
    let old_id = ids(&n2).1;
    let corrupt = |member: &mut MemberProcess| {
        member.terminate();
        fs::write(machines.path("n2/member/snap/db"), [0; 8192]).unwrap();
    };
    corrupt(&mut n2);
    let alarm = request::alarm(AlarmAction::Activate, old_id, AlarmType::Corrupt);
    eventually("raised", || n0.call(alarm).is_ok());
    [n2] = machines.start([2]);
    wait_for_key(&n2, "before");
    assert_ne!(ids(&n2).1, old_id);
    eventually("cleared", || {
        n0.call(AlarmRequest::default())
            .is_ok_and(|response| response.alarms.is_empty())
    });
    eventually("counted", || {
        n2.metric("node_bin_heals_total{reason=\"damaged\"}") == Some(1.0)
    });

    corrupt(&mut n2);
    let (log, code) = machines.spawn(2).wait_for_exit();
    assert!(code == Some(1) && format!("{log:?}").contains("is damaged again"));
    wait_for_members(&n0, "n0 n1 n2");
}

#[test]
fn the_members_file_overrides_member_add_and_remove() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let [n0, _n1, mut n2] = machines.start([0, 1, 2]);
    let peer_urls = vec![url(machines.ports[3].peer)];
    let is_learner = true;
    let add_request = MemberAddRequest {
        peer_urls,
        is_learner,
    };
    eventually("added", || n0.call(add_request.clone()).is_ok());
    wait_for_members(&n0, "n0 n1 n2");
    let id = ids(&n2).1;
    eventually("removed", || {
        let error = n0.call(MemberRemoveRequest { id }).err();
        error.is_none_or(|error| error.message().contains("not found"))
    });
    n2.wait_for_log(SERVING);
    wait_for_members(&n0, "n0 n1 n2");
    assert_ne!(ids(&n2).1, id);
}

#[test]
fn a_broken_file_or_a_member_without_the_flag_blocks_changes_but_not_clients() {
    let machines = Machines::with_members(&[0, 1]);
    let [mut n0, mut n1] = machines.start([0, 1]);
    fs::write(machines.path("members"), "n0").unwrap();
    n0.terminate();
    [n0] = machines.start([0]);
    wait_for_doctor_output(&n0, "missing, empty or malformed");
    assert_eq!(n0.metric("node_bin_members_file_differs"), Some(1.0));

    n1.terminate();
    let _n1 = MemberProcess::start(machines.command_without_file(1), machines.ports[1]);
    machines.write_members_file(&[0]);
    wait_for_doctor_output(&n0, "n1 runs upstream etcd or an older");
    wait_for_members(&n0, "n0 n1");
    machines.write_members_file(&[0, 1]);
    eventually("in sync", || {
        n0.metric("node_bin_members_file_differs") == Some(0.0)
    });
}

#[test]
fn a_member_dropped_by_force_new_cluster_keeps_its_data_until_an_operator_decides() {
    let mut machines = Machines::with_members(&[0, 1]);
    let [n0, n1] = machines.start([0, 1]);
    drop(n0);
    machines.flags.push("--force-new-cluster".into());
    let [n0] = machines.start([0]);
    wait_for_members(&n0, "n0 n1");
    drop((n0, n1));
    machines.start([0])[0].terminate();
    machines.flags.pop();
    let [n0] = machines.start([0]);
    let (log, code) = machines.spawn(1).wait_for_exit();
    assert!(code == Some(1) && format!("{log:?}").contains("may be missing writes"));
    assert_eq!(machines.retained_dir_count("n1"), 0);
    drop(n0);
    assert_eq!(
        machines.spawn(1).wait_for_exit().1,
        Some(1),
        "it remembers that"
    );
    let [n0] = machines.start([0]);
    fs::rename(machines.path("n1"), machines.path("aside")).unwrap();
    let _n1 = machines.spawn(1);
    wait_for_members(&n0, "n0 n1");
}

#[test]
fn concurrent_force_new_cluster_does_not_start_both_members() {
    let mut machines = Machines::with_members(&[0, 1]);
    drop(machines.start([0, 1]));
    machines.flags.push("--force-new-cluster".into());
    let mut members = [0, 1].map(|index| machines.spawn(index));
    eventually("refused", || {
        !members.iter_mut().all(MemberProcess::is_running)
    });
}

#[test]
fn an_interrupted_restore_with_a_separate_wal_is_repeated() {
    let machines = Machines::with_members(&[0])
        .with_file("--initial-snapshot-file", "snapshot")
        .with_file("--wal-dir", "wal");
    let source = MemberProcess::start_in_temp_dir(&[]);
    put_key(&source, "restored");
    source.etcdctl(&format!(
        "snapshot save {}",
        machines.path("snapshot").display()
    ));
    machines.start([0])[0].terminate();
    fs::rename(machines.path("n0/member"), machines.path("n0/member.part")).unwrap();
    wait_for_key(&machines.start([0])[0], "restored");
}

#[test]
fn bootstrapping_needs_every_listed_member_and_can_be_forbidden() {
    let mut machines = Machines::with_members(&[0, 1, 2]);
    let [n0, _n1] = [0, 1].map(|index| machines.spawn(index));
    wait_for_readyz_failure(&n0, "members: n2 does not respond");
    machines
        .flags
        .push("--initial-cluster-state=existing".into());
    let n2 = machines.spawn(2);
    wait_for_readyz_failure(&n2, "does not bootstrap one");
    wait_for_readyz_failure(&n0, "n2 has not agreed");
    assert!(!machines.path("n0/member").exists());
}

#[test]
fn a_snapshot_is_restored_once_and_a_lost_volume_then_heals() {
    let machines =
        Machines::with_members(&[0, 1, 2]).with_file("--initial-snapshot-file", "snapshot");
    let [mut n0, n1, _n2] = [0, 1, 2].map(|index| machines.spawn(index));
    wait_for_readyz_failure(&n0, "waiting for a complete snapshot");
    let source = MemberProcess::start_in_temp_dir(&[]);
    put_key(&source, "restored");
    source.etcdctl(&format!(
        "snapshot save {}",
        machines.path("saved").display()
    ));
    let snapshot_bytes = fs::read(machines.path("saved")).unwrap();
    fs::write(machines.path("snapshot"), &snapshot_bytes[..8192]).unwrap();
    wait_for_readyz_failure(&n0, "truncated");
    fs::write(machines.path("snapshot"), snapshot_bytes).unwrap();
    n0.wait_for_log(SERVING);
    wait_for_members(&n0, "n0 n1 n2");
    put_key(&n1, "later");

    n0.terminate();
    fs::remove_dir_all(machines.path("n0")).unwrap();
    [n0] = machines.start([0]);
    wait_for_key(&n0, "restored");
    wait_for_key(&n0, "later");
}

#[test]
fn authentication_is_enabled_before_the_first_request_and_only_once() {
    let machines =
        Machines::with_members(&[0, 1]).with_file("--initial-root-password-file", "password");
    fs::write(machines.path("password"), "\n").unwrap();
    let mut members = [0, 1].map(|index| machines.spawn(index));
    wait_for_readyz_failure(&members[0], "1 to 72 bytes");
    fs::write(machines.path("password"), "secret\r\n").unwrap();
    eventually("rejected", || {
        let mut errors = members
            .iter()
            .map(|member| member.put("key", "value").unwrap_err());
        errors.all(|error| error.message().contains("user name is empty"))
    });
    members[0].etcdctl("--user root:secret --command-timeout 30s auth disable");
    members[0].etcdctl("--command-timeout 30s user delete root");
    for member in &mut members {
        member.terminate();
    }
    put_key(&machines.start([0, 1])[0], "anonymous");
}

#[test]
fn a_root_password_that_is_added_later_enables_authentication_from_a_follower() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let [mut n0, n1, _n2] = machines.start([0, 1, 2]);
    wait_for_members(&n0, "n0 n1 n2");
    put_key(&n0, "private");
    // Preparing users, or disabling what is not enabled, is no decision against authentication.
    n0.etcdctl("--command-timeout 30s user add root:earlier");
    n0.etcdctl("--command-timeout 30s user add app:app");
    n0.etcdctl("--command-timeout 30s auth disable");
    n0.terminate();
    put_key(&n1, "elected");

    let machines = machines.with_file("--initial-root-password-file", "password");
    let n0 = machines.spawn(0);
    wait_for_readyz_failure(&n0, "cannot use --initial-root-password-file");
    put_key(&n1, "still open");
    fs::write(machines.path("password"), "secret").unwrap();
    eventually_slow("rejected", || {
        n1.call(request::get("private"))
            .is_err_and(|error| error.message().contains("user name is empty"))
    });
    n1.etcdctl("--user root:secret --command-timeout 30s user get app");
}

#[test]
fn a_recovered_member_adds_the_others_once_their_directories_are_set_aside() {
    let machines = Machines::with_members(&[0, 1, 2]);
    let members = machines.start([0, 1, 2]);
    put_key(&members[2], "key");
    let old_ids = ids(&members[2]);
    drop(members);
    let survivor = machines.path("n2");
    tool_output(&[
        "etcdutl",
        "recover",
        "--data-dir",
        survivor.to_str().unwrap(),
    ]);
    for name in ["n0", "n1"] {
        fs::rename(machines.path(name), machines.path(&format!("{name}.old"))).unwrap();
    }
    let [n0, _n1, n2] = machines.start([0, 1, 2]);
    wait_for_members(&n2, "n0 n1 n2");
    wait_for_key(&n0, "key");
    assert_eq!(ids(&n2), old_ids);
}

#[test]
fn the_later_of_two_recoveries_continues_whichever_starts_first() {
    for [first, second] in [[0, 1], [1, 0]] {
        let machines = Machines::with_members(&[0, 1, 2]);
        drop(machines.start([0, 1, 2]));
        for (index, name) in ["n0", "n1"].into_iter().enumerate() {
            let dir = machines.path(name);
            tool_output(&["etcdutl", "recover", "--data-dir", dir.to_str().unwrap()]);
            put_key(&machines.start([index])[0], name);
        }
        let [serving] = machines.start([first]);
        let mut members = [serving, machines.spawn(second)];
        members.swap(0, first);
        let log = format!("{:?}", members[0].wait_for_exit().0);
        assert!(log.contains("has removed this member with"), "{log}");
        wait_for_key(&members[1], "n1");
    }
}
