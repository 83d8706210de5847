//! Tests of members that replace themselves with `--self-heal`.

mod proof;

use std::{fs, path::Path, process::Command};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, HashKvRequest, Member, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
    SnapshotRequest, StatusRequest,
};

use crate::{
    cluster::Cluster,
    corruption::VALUE,
    lost_data::{grow_cluster, kubeadm_command},
    member::{
        MemberProcess, Ports, SERVING, command, eventually, get, startup_error, try_get, url,
    },
};

const FLAGS: [&str; 4] = [
    "--unsafe-upkeep-speed=20",
    "--unsafe-wal-segment-bytes=1000000",
    "--snapshot-count=5",
    "--bcrypt-cost=4",
];
const MOVED_MESSAGE: &str = "healing: moved the old files aside";
const JOINING_MESSAGE: &str = "healing: joining as a learner";
const LEARNING_MESSAGE: &str = "healing: catching up as a learner";
const HEALED_MESSAGE: &str =
    "healing: the data equals that of the other members; self-healing is complete";
const DB_PATH: &str = "member/snap/db";

fn with_self_heal(mut command: Command) -> Command {
    command.arg("--self-heal");
    command
}

fn spawn(cluster: &Cluster, index: usize) -> MemberProcess {
    let mut command = with_self_heal(cluster.command(index));
    command.arg("--unsafe-self-heal-interval=0");
    MemberProcess::spawn(command, cluster.ports[index])
}

/// Starts three members, writes some keys, and stops the last member.
fn cluster_with_last_stopped() -> (Cluster, Vec<MemberProcess>) {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = cluster.start();
    for key in 0..10 {
        let value = std::str::from_utf8(VALUE).unwrap();
        eventually("put", || {
            members[2].put(&format!("key{key}"), value).is_ok()
        });
    }
    members.pop().unwrap().terminate();
    (cluster, members)
}

fn list_members(member: &MemberProcess) -> Vec<Member> {
    let list = || member.call(MemberListRequest { linearizable: true }).ok();
    eventually("listed", list).members
}

fn fetch_last_member_id(member: &MemberProcess) -> u64 {
    find_last_member_id(&list_members(member))
}

fn find_last_member_id(members: &[Member]) -> u64 {
    members
        .iter()
        .find(|member| member.name == "n2")
        .unwrap()
        .id
}

/// Waits until the member has healed, and checks that it is one of three voters with equal data and no alarm.
fn assert_heals(healing_member: &mut MemberProcess, peer: &MemberProcess, old_id: u64) {
    healing_member.wait_for_log(HEALED_MESSAGE);
    let members = list_members(peer);
    assert!(
        members
            .iter()
            .all(|member| !member.is_learner && member.id != old_id)
    );
    assert_eq!(members.len(), 3);
    eventually("put", || healing_member.put("after", "healing").is_ok());
    let hash = |member: &MemberProcess| {
        member
            .call(HashKvRequest { revision: 0 })
            .map(|hash| hash.hash)
            .ok()
    };
    eventually("equal", || {
        hash(healing_member).is_some_and(|healed_hash| hash(peer) == Some(healed_hash))
    });
    eventually("without alarms", || {
        peer.call(AlarmRequest::default())
            .is_ok_and(|response| response.alarms.is_empty())
    });
}

/// Waits until `/readyz` fails with this text.
pub(crate) fn wait_for_readyz_failure(member: &MemberProcess, text: &str) {
    eventually(text, || {
        let response = try_get(member.ports.metrics, "/readyz");
        response.is_some_and(|(status, body)| status == 503 && body.contains(text))
    });
}

fn file_names(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_wiped_or_corrupt_member_rejoins_as_a_voter_and_keeps_its_old_files() {
    let (cluster, members) = cluster_with_last_stopped();
    let dir = cluster.default_data_dir(2);
    let faults: [(&str, &dyn Fn()); 3] = [
        ("empty", &|| fs::remove_dir_all(&dir).unwrap()),
        ("damaged", &|| {
            fs::write(dir.join(DB_PATH), [0; 8192]).unwrap()
        }),
        ("damaged", &|| {
            let first_segment = dir
                .join("member/wal")
                .join(&file_names(&dir.join("member/wal"))[0]);
            fs::write(&first_segment, &fs::read(&first_segment).unwrap()[..30]).unwrap();
        }),
    ];
    for (cause, inject_fault) in faults {
        let old_id = fetch_last_member_id(&members[0]);
        inject_fault();
        let mut healing_member = spawn(&cluster, 2);
        assert_heals(&mut healing_member, &members[0], old_id);
        let metric = format!("node_bin_heals_total{{reason=\"{cause}\"}}");
        assert_eq!(healing_member.metric(&metric), Some(1.0));
        healing_member.terminate();
    }
    let [first, second, member, record] = &file_names(&dir)[..] else {
        panic!("{:?}", file_names(&dir));
    };
    assert_eq!(fs::read(dir.join(first).join(DB_PATH)).unwrap(), [0; 8192]);
    assert!(
        dir.join(second).join(DB_PATH).exists() && member == "member" && record == "member.healed"
    );
    // The flags still correspond to the member's original ID.
    cluster.restart(2).terminate();

    fs::write(dir.join(DB_PATH), [0; 8192]).unwrap();
    let reason = startup_error(with_self_heal(cluster.command(2)));
    assert!(reason.contains("is damaged again"), "{reason}");
}

#[test]
fn bootstrap_needs_all_initial_members_and_a_wiped_member_waits_for_its_cluster() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = Vec::from([0, 1].map(|index| spawn(&cluster, index)));
    let waiting_message = format!("waiting for {}: bootstrapping", url(cluster.ports[2].peer));
    members
        .iter()
        .for_each(|member| wait_for_readyz_failure(member, &waiting_message));
    members.push(spawn(&cluster, 2));
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
    // Querying every member ensures that each one knows that the last member has started.
    let old_id = members.iter().map(fetch_last_member_id).max().unwrap();
    members.clear();
    fs::remove_dir_all(cluster.default_data_dir(2)).unwrap();
    let mut wiped_member = spawn(&cluster, 2);
    wait_for_readyz_failure(&wiped_member, "needs all initial members");
    let others = [0, 1].map(|index| spawn(&cluster, index));
    assert_heals(&mut wiped_member, &others[0], old_id);

    // A voter with an unfinished plan must not withhold the majority.
    let [first, second] = others;
    drop((second, wiped_member));
    let dir = cluster.default_data_dir(2);
    let plan = fs::read_to_string(dir.join("member.healed")).unwrap();
    let mut plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    let member_list = first.call(MemberListRequest::default()).unwrap().members;
    plan["new_id"] = find_last_member_id(&member_list).into();
    fs::write(dir.join("member.healing"), plan.to_string()).unwrap();
    spawn(&cluster, 2)
        .wait_for_log("healing: this member is already a voter; self-healing is complete");
}

#[test]
fn wiped_members_bootstrap_a_new_cluster_only_once_all_members_are_wiped() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = cluster.start();
    eventually("put", || members[2].put("key", "old").is_ok());
    let last_member = members.pop();
    members.clear();
    let reinstall = |index| {
        fs::remove_dir_all(cluster.default_data_dir(index)).unwrap();
        spawn(&cluster, index)
    };
    members.extend([0, 1].map(reinstall));
    for member in &members {
        wait_for_readyz_failure(member, "waiting for a quorum");
    }
    drop(last_member);
    members.push(reinstall(2));
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
}

#[test]
fn a_wiped_first_member_bootstraps_only_once_the_members_added_later_are_wiped() {
    let cluster = Cluster::new(2, &FLAGS);
    let later_member = grow_cluster(&cluster).pop();
    let reinstall = |index| {
        fs::remove_dir_all(cluster.default_data_dir(index)).unwrap();
        MemberProcess::spawn(
            with_self_heal(kubeadm_command(&cluster, index)),
            cluster.ports[index],
        )
    };
    let mut first = reinstall(0);
    wait_for_readyz_failure(&first, "waiting for a quorum");
    drop(later_member);
    wait_for_readyz_failure(&first, "waiting for the cluster that this member has seen");
    let _later_member = reinstall(1);
    first.wait_for_log(SERVING);
}

#[test]
fn two_corrupt_members_of_five_heal_one_at_a_time() {
    let cluster = Cluster::new(5, &FLAGS);
    let mut members = cluster.start();
    let old_ids: Vec<u64> = list_members(&members[0])
        .iter()
        .map(|member| member.id)
        .collect();
    eventually("put", || members[0].put("key", "value").is_ok());
    members.truncate(3);
    let mut healing_members = [3, 4].map(|index| {
        fs::write(cluster.default_data_dir(index).join(DB_PATH), [1; 8192]).unwrap();
        spawn(&cluster, index)
    });
    for member in &mut healing_members {
        member.wait_for_log(HEALED_MESSAGE);
    }
    let current_members = list_members(&members[0]);
    let voters = current_members.iter().filter(|member| !member.is_learner);
    let is_new_id = voters.map(|voter| !old_ids.contains(&voter.id));
    assert_eq!(
        (
            is_new_id.filter(|is_new| *is_new).count(),
            current_members.len()
        ),
        (2, 5)
    );
}

#[test]
fn errors_other_than_corruption_fail_startup_as_without_self_heal() {
    let (cluster, members) = cluster_with_last_stopped();
    let before = list_members(&members[0]);
    let dir = cluster.default_data_dir(2);
    let assert_start_fails = |index, flag: String, text| {
        let mut command = with_self_heal(command(&format!("n{index}"), &dir, Ports::free()));
        command.args([
            format!("--initial-cluster={}", cluster.initial_cluster()),
            flag,
        ]);
        let reason = startup_error(command);
        assert!(reason.contains(text), "{reason}");
    };
    let data_dir = |dir: &Path| format!("--data-dir={}", dir.display());
    assert_start_fails(1, data_dir(&dir), "belongs to member");
    assert_start_fails(1, data_dir(&cluster.default_data_dir(1)), "lock");
    fs::write(dir.join(DB_PATH), [1; 8192]).unwrap();
    assert_start_fails(2, "--force-new-cluster".into(), "is damaged");
    fs::remove_file(dir.join(DB_PATH)).unwrap();
    fs::create_dir(dir.join(DB_PATH)).unwrap();
    assert_start_fails(2, data_dir(&dir), "Is a directory");
    assert_eq!(
        (list_members(&members[0]), file_names(&dir)),
        (before, vec!["member".into()])
    );
}

#[test]
fn healing_resumes_after_each_kill() {
    let (cluster, members) = cluster_with_last_stopped();
    let old_id = fetch_last_member_id(&members[0]);
    let dir = cluster.default_data_dir(2);
    fs::write(dir.join(DB_PATH), [0; 8192]).unwrap();
    // At normal speed a learner waits for 10 s, so none of these runs finishes healing.
    let run_slowly_until = |line| {
        let mut command = with_self_heal(cluster.command(2));
        command.arg("--unsafe-upkeep-speed=1");
        MemberProcess::spawn(command, cluster.ports[2]).wait_for_log(line);
    };
    [MOVED_MESSAGE, JOINING_MESSAGE, LEARNING_MESSAGE]
        .into_iter()
        .for_each(run_slowly_until);
    assert_heals(&mut spawn(&cluster, 2), &members[0], old_id);
    let old_db = dir.join(&file_names(&dir)[0]).join(DB_PATH);
    assert_eq!(fs::read(old_db).unwrap(), [0; 8192]);

    // Without the flag, the old id would start with an empty log.
    fs::rename(dir.join("member.healed"), dir.join("member.healing")).unwrap();
    fs::remove_dir_all(dir.join("member")).unwrap();
    assert!(
        startup_error(cluster.command(2)).contains("self-healing of this member is not finished")
    );
}

#[test]
#[ignore = "needs strace"]
fn the_liveness_probe_keeps_passing_while_the_new_database_is_opened() {
    let (cluster, members) = cluster_with_last_stopped();
    let old_id = fetch_last_member_id(&members[0]);
    let dir = cluster.default_data_dir(2);
    fs::remove_dir_all(&dir).unwrap();
    let server = with_self_heal(cluster.command(2));
    let mut strace = Command::new("strace");
    strace
        .args(["-D", "-f", "-o/dev/null", "--trace=openat"])
        .args(["--inject=openat:delay_enter=1s", "-P"])
        .arg(dir.join(DB_PATH))
        .arg(server.get_program())
        .args(server.get_args());
    let mut healing_member = MemberProcess::spawn(strace, cluster.ports[2]);
    let port = healing_member.ports.metrics;
    eventually("opening", || {
        try_get(port, "/readyz").is_some_and(|(_, body)| body.contains("opening the WAL"))
    });
    assert_eq!(get(port, "/livez").0, 200);
    healing_member.wait_for_log(HEALED_MESSAGE);
    eventually("ready", || get(port, "/readyz").0 == 200);
    assert_ne!(fetch_last_member_id(&members[0]), old_id);
}

#[test]
fn without_a_majority_or_after_its_removal_a_member_changes_nothing() {
    let (cluster, mut members) = cluster_with_last_stopped();
    let old_id = fetch_last_member_id(&members[0]);
    let dir = cluster.default_data_dir(2);
    members.pop().unwrap().terminate();
    fs::write(dir.join(DB_PATH), [0; 8192]).unwrap();
    let assert_blocked_by = |text: &str| {
        let member = spawn(&cluster, 2);
        wait_for_readyz_failure(&member, text);
        assert_eq!(get(member.ports.metrics, "/livez").0, 200);
        assert_eq!(
            member.metric("node_bin_heal_step{step=\"waiting\"}"),
            Some(1.0)
        );
        assert_eq!(file_names(&dir), ["member"]);
    };
    assert_blocked_by("healthy, 2 needed");
    members.push(cluster.restart(1));
    assert_eq!(fetch_last_member_id(&members[0]), old_id);
    eventually("removed", || {
        // Ignore the response; the member list shows whether the removal succeeded.
        let _ = members[0].call(MemberRemoveRequest { id: old_id });
        members.iter().all(|member| list_members(member).len() == 2)
    });
    assert_blocked_by("never healed");
    assert_eq!(list_members(&members[0]).len(), 2);
}

#[test]
fn a_wiped_member_whose_flags_list_only_itself_heals_with_the_root_password() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = grow_cluster(&cluster);

    for line in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        members[1].etcdctl(&format!("--command-timeout=60s {line}"));
    }
    members[0].terminate();
    let start = |flags: &[String]| {
        let mut command = with_self_heal(kubeadm_command(&cluster, 0));
        command.args(FLAGS).args(flags);
        MemberProcess::spawn(command, cluster.ports[0])
    };
    let mut member = start(&[]);
    member.wait_for_log(
        "self-healing cannot work with the current settings, so this member could not replace itself if it lost its data",
    );
    assert_eq!(member.metric("node_bin_heal_denied"), Some(1.0));
    member.terminate();
    fs::remove_dir_all(cluster.default_data_dir(0)).unwrap();
    let member = start(&[]);
    wait_for_readyz_failure(&member, "user name is empty");
    drop(member);
    let file = cluster.default_data_dir(9);
    fs::write(&file, "root:secret\n").unwrap();
    let mut member = start(&[format!("--self-heal-user-file={}", file.display())]);
    member.wait_for_log(JOINING_MESSAGE);
    member.wait_for_log(HEALED_MESSAGE);
    assert_eq!(member.metric("node_bin_heal_denied"), Some(0.0));
}

#[test]
fn a_leader_that_reads_corrupt_data_keeps_voting_until_the_others_have_a_quorum() {
    use std::os::unix::fs::FileExt;
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = cluster.start();
    members.pop().unwrap().terminate();
    members.push(spawn(&cluster, 2));
    members[2].wait_for_log(SERVING);
    let old_id = fetch_last_member_id(&members[0]);
    let marker = "MARK".repeat(5000);
    eventually("put", || members[2].put("old", &marker).is_ok());
    // Later rows keep subsequent commits from touching the marker's leaf page.
    for key in 0..20 {
        eventually("put", || {
            members[2]
                .put(&format!("key{key}"), &"v".repeat(9000))
                .is_ok()
        });
    }
    members[2].stream(vec![SnapshotRequest {}]).unwrap();
    eventually("leading", || {
        let move_leader =
            |member: &MemberProcess| member.call(MoveLeaderRequest { target_id: old_id });
        members[2].is_leader() || members.iter().any(|member| move_leader(member).is_ok())
    });
    members.remove(0).terminate();
    let path = cluster.default_data_dir(2).join(DB_PATH);
    let content = fs::read(&path).unwrap();
    let file = fs::File::options().write(true).open(&path).unwrap();
    for offset in (0..content.len()).filter(|offset| content[*offset..].starts_with(b"MARKMARK")) {
        file.write_all_at(b"x", offset as u64).unwrap();
    }

    let [healthy_member, corrupt_member] = &mut members[..] else {
        panic!("two members run");
    };
    assert!(corrupt_member.stream(vec![SnapshotRequest {}]).is_err());
    eventually("unwell", || corrupt_member.probes() == [false; 3]);
    let errors = corrupt_member.call(StatusRequest {}).unwrap().errors;
    assert!(errors.contains(&"etcdserver: the database of this member is damaged".into()));
    eventually("handed over", || healthy_member.is_leader());
    eventually("put with its vote", || {
        healthy_member.put("after", "damage").is_ok()
    });
    let _third = cluster.restart(0);
    assert_heals(corrupt_member, healthy_member, old_id);
}
