//! Clusters that follow `--members-file`.

mod volumes;

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, AlarmType, MemberAddRequest, MemberListRequest, MemberRemoveRequest,
    StatusRequest, alarm_request::AlarmAction,
};
use testkit::request;

use crate::{
    healing::waits_for,
    member::{MemberProcess, Ports, SERVING, command, eventually, patiently, url},
    tool::etcdctl,
};

/// Five machines that share one members file.
struct Machines {
    dir: tempfile::TempDir,
    ports: [Ports; 5],
    flags: Vec<String>,
}

impl Machines {
    fn listing(numbers: &[usize]) -> Machines {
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
        machines.list(numbers);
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

    fn list(&self, numbers: &[usize]) {
        let entry = |at: &usize| format!("n{at}={}\n", url(self.ports[*at].peer));
        fs::write(
            self.path("members"),
            numbers.iter().map(entry).collect::<String>(),
        )
        .unwrap();
    }

    fn without_file(&self, at: usize) -> Command {
        let name = format!("n{at}");
        let mut command = command(&name, &self.path(&name), self.ports[at]);
        command.args(&self.flags);
        command
    }

    fn spawn(&self, at: usize) -> MemberProcess {
        let mut command = self.without_file(at);
        command.arg("--members-file").arg(self.path("members"));
        MemberProcess::spawn(command, self.ports[at])
    }

    fn start<const N: usize>(&self, numbers: [usize; N]) -> [MemberProcess; N] {
        numbers.map(|at| self.spawn(at)).map(|mut member| {
            member.until(SERVING);
            member
        })
    }

    fn kept_directories(&self, name: &str) -> usize {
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

/// Waits until exactly these members exist, and all of them vote.
fn converges(member: &MemberProcess, names: &str) {
    patiently(names, || {
        member
            .call(MemberListRequest { linearizable: true })
            .is_ok_and(|list| {
                let found: BTreeSet<_> = list.members.iter().map(|it| &*it.name).collect();
                found == names.split(' ').collect() && list.members.iter().all(|it| !it.is_learner)
            })
    });
}

/// Returns the cluster ID and the member ID.
fn ids(member: &MemberProcess) -> (u64, u64) {
    let header = member.call(StatusRequest {}).unwrap().header.unwrap();
    (header.cluster_id, header.member_id)
}

fn puts(member: &MemberProcess, key: &str) {
    eventually("put", || member.put(key, "value").is_ok());
}

fn has(member: &MemberProcess, key: &str) {
    eventually(key, || {
        member
            .call(request::get(key))
            .is_ok_and(|found| found.count == 1)
    });
}

fn doctor_says(member: &MemberProcess, text: &str) {
    patiently(text, || {
        let output = etcdctl(member.ports, "doctor -w json").output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains(text)
    });
}

#[test]
fn a_cluster_grows_shrinks_and_takes_back_a_removed_member() {
    let machines = Machines::listing(&[0]);
    let [mut n0] = machines.start([0]);
    puts(&n0, "first");
    let (cluster, old_id) = ids(&n0);
    let [n1, n2] = [1, 2].map(|at| machines.spawn(at));
    waits_for(&n1, "does not list this member");
    machines.list(&[0, 1, 2]);
    converges(&n0, "n0 n1 n2");

    // Twice, because rejoining does not count towards the limit of one healing a day.
    for round in 1..=2 {
        machines.list(&[1, 2]);
        converges(&n1, "n1 n2");
        waits_for(&n0, "does not list this member");
        n0.terminate();
        machines.list(&[0, 1, 2]);
        [n0] = machines.start([0]);
        assert_eq!(machines.kept_directories("n0"), round);
    }
    has(&n0, "first");
    assert!(ids(&n0).0 == cluster && ids(&n2).0 == cluster && ids(&n0).1 != old_id);
}

#[test]
fn a_corrupt_member_is_replaced_once_a_day_and_its_alarm_is_cleared() {
    let machines = Machines::listing(&[0, 1, 2]);
    let [n0, _n1, mut n2] = machines.start([0, 1, 2]);
    puts(&n2, "before");
    let old_id = ids(&n2).1;
    let corrupt = |member: &mut MemberProcess| {
        member.terminate();
        fs::write(machines.path("n2/member/snap/db"), [0; 8192]).unwrap();
    };
    corrupt(&mut n2);
    let alarm = request::alarm(AlarmAction::Activate, old_id, AlarmType::Corrupt);
    eventually("raised", || n0.call(alarm).is_ok());
    [n2] = machines.start([2]);
    has(&n2, "before");
    assert_ne!(ids(&n2).1, old_id);
    eventually("cleared", || {
        n0.call(AlarmRequest::default())
            .is_ok_and(|it| it.alarms.is_empty())
    });
    eventually("counted", || {
        n2.metric("node_bin_heals_total{reason=\"damaged\"}") == Some(1.0)
    });

    corrupt(&mut n2);
    let (log, code) = machines.spawn(2).end();
    assert!(code == Some(1) && format!("{log:?}").contains("is damaged again"));
    converges(&n0, "n0 n1 n2");
}

#[test]
fn the_list_wins_over_member_commands() {
    let machines = Machines::listing(&[0, 1, 2]);
    let [n0, _n1, mut n2] = machines.start([0, 1, 2]);
    let peer_urls = vec![url(machines.ports[3].peer)];
    let is_learner = true;
    let addition = MemberAddRequest {
        peer_urls,
        is_learner,
    };
    eventually("added", || n0.call(addition.clone()).is_ok());
    converges(&n0, "n0 n1 n2");
    let id = ids(&n2).1;
    eventually("removed", || {
        let error = n0.call(MemberRemoveRequest { id }).err();
        error.is_none_or(|error| error.message().contains("not found"))
    });
    n2.until(SERVING);
    converges(&n0, "n0 n1 n2");
    assert_ne!(ids(&n2).1, id);
}

#[test]
fn a_broken_file_or_a_member_without_the_flag_blocks_changes_but_not_clients() {
    let machines = Machines::listing(&[0, 1]);
    let [mut n0, mut n1] = machines.start([0, 1]);
    fs::write(machines.path("members"), "n0").unwrap();
    n0.terminate();
    [n0] = machines.start([0]);
    doctor_says(&n0, "missing, empty or malformed");
    assert_eq!(n0.metric("node_bin_members_file_differs"), Some(1.0));

    n1.terminate();
    let _n1 = MemberProcess::serving(machines.without_file(1), machines.ports[1]);
    machines.list(&[0]);
    doctor_says(&n0, "n1 runs upstream etcd or an older");
    converges(&n0, "n0 n1");
    machines.list(&[0, 1]);
    eventually("in sync", || {
        n0.metric("node_bin_members_file_differs") == Some(0.0)
    });
}

#[test]
fn a_member_that_was_dropped_by_force_keeps_its_data_until_an_operator_decides() {
    let mut machines = Machines::listing(&[0, 1]);
    let [n0, n1] = machines.start([0, 1]);
    drop(n0);
    machines.flags.push("--force-new-cluster".into());
    assert!(format!("{:?}", machines.spawn(0).end()).contains("would split the cluster"));
    drop(n1);
    machines.start([0])[0].terminate();
    machines.flags.pop();
    let [n0] = machines.start([0]);
    let (log, code) = machines.spawn(1).end();
    assert!(code == Some(1) && format!("{log:?}").contains("may be missing writes"));
    assert_eq!(machines.kept_directories("n1"), 0);
    drop(n0);
    assert_eq!(machines.spawn(1).end().1, Some(1), "it remembers that");
    let [n0] = machines.start([0]);
    fs::rename(machines.path("n1"), machines.path("aside")).unwrap();
    let _n1 = machines.spawn(1);
    converges(&n0, "n0 n1");
}

#[test]
fn members_that_are_forced_at_the_same_time_do_not_both_start() {
    let mut machines = Machines::listing(&[0, 1]);
    drop(machines.start([0, 1]));
    machines.flags.push("--force-new-cluster".into());
    let mut members = [0, 1].map(|at| machines.spawn(at));
    eventually("refused", || {
        !members.iter_mut().all(MemberProcess::is_running)
    });
}

#[test]
fn an_interrupted_restore_with_a_separate_wal_is_repeated() {
    let machines = Machines::listing(&[0])
        .with_file("--initial-snapshot-file", "snapshot")
        .with_file("--wal-dir", "wal");
    let source = MemberProcess::fresh(&[]);
    puts(&source, "restored");
    source.etcdctl(&format!(
        "snapshot save {}",
        machines.path("snapshot").display()
    ));
    machines.start([0])[0].terminate();
    fs::rename(machines.path("n0/member"), machines.path("n0/member.part")).unwrap();
    has(&machines.start([0])[0], "restored");
}

#[test]
fn bootstrapping_needs_every_listed_member_and_can_be_forbidden() {
    let mut machines = Machines::listing(&[0, 1, 2]);
    let [n0, _n1] = [0, 1].map(|at| machines.spawn(at));
    waits_for(&n0, "members: n2 does not respond");
    machines
        .flags
        .push("--initial-cluster-state=existing".into());
    let n2 = machines.spawn(2);
    waits_for(&n2, "does not bootstrap one");
    waits_for(&n0, "n2 has not agreed");
    assert!(!machines.path("n0/member").exists());
}

#[test]
fn a_snapshot_is_restored_once_and_a_lost_volume_then_heals() {
    let machines = Machines::listing(&[0, 1, 2]).with_file("--initial-snapshot-file", "snapshot");
    let [mut n0, n1, _n2] = [0, 1, 2].map(|at| machines.spawn(at));
    waits_for(&n0, "waiting for a complete snapshot");
    let source = MemberProcess::fresh(&[]);
    puts(&source, "restored");
    source.etcdctl(&format!(
        "snapshot save {}",
        machines.path("saved").display()
    ));
    let saved = fs::read(machines.path("saved")).unwrap();
    fs::write(machines.path("snapshot"), &saved[..8192]).unwrap();
    waits_for(&n0, "truncated");
    fs::write(machines.path("snapshot"), saved).unwrap();
    n0.until(SERVING);
    converges(&n0, "n0 n1 n2");
    puts(&n1, "later");

    n0.terminate();
    fs::remove_dir_all(machines.path("n0")).unwrap();
    [n0] = machines.start([0]);
    has(&n0, "restored");
    has(&n0, "later");
}

#[test]
fn authentication_is_enabled_before_the_first_request_and_only_once() {
    let machines = Machines::listing(&[0, 1]).with_file("--initial-root-password-file", "password");
    fs::write(machines.path("password"), "\n").unwrap();
    let mut members = [0, 1].map(|at| machines.spawn(at));
    waits_for(&members[0], "1 to 72 bytes");
    fs::write(machines.path("password"), "secret\r\n").unwrap();
    eventually("rejected", || {
        let mut errors = members.iter().map(|it| it.put("key", "value").unwrap_err());
        errors.all(|error| error.message().contains("user name is empty"))
    });
    members[0].etcdctl("--user root:secret --command-timeout 30s auth disable");
    members[0].etcdctl("--command-timeout 30s user delete root");
    for member in &mut members {
        member.terminate();
    }
    puts(&machines.start([0, 1])[0], "anonymous");
}
