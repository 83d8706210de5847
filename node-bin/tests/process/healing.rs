//! Members that replace themselves with `--self-heal`.

mod proof;

use std::{fs, path::Path, process::Command};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, HashKvRequest, Member, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
    SnapshotRequest, StatusRequest,
};

use crate::{
    cluster::Cluster,
    corruption::VALUE,
    lost_data::{grow, grown},
    member::{MemberProcess, Ports, SERVING, command, eventually, get, refusal, try_get, url},
};

const FLAGS: [&str; 4] = [
    "--unsafe-upkeep-speed=20",
    "--unsafe-wal-segment-bytes=1000000",
    "--snapshot-count=5",
    "--bcrypt-cost=4",
];
const MOVED: &str = "healing: moved the old files aside";
const JOINING: &str = "healing: joining as a learner";
const LEARNING: &str = "healing: catching up as a learner";
const HEALED: &str = "healing: the data equals that of the other members; self-healing is complete";
const DB: &str = "member/snap/db";

fn healing(mut command: Command) -> Command {
    command.arg("--self-heal");
    command
}

fn spawn(cluster: &Cluster, at: usize) -> MemberProcess {
    let mut command = healing(cluster.command(at));
    command.arg("--unsafe-self-heal-interval=0");
    MemberProcess::spawn(command, cluster.ports[at])
}

/// Three members with some keys, of which the last one is stopped.
fn with_one_stopped() -> (Cluster, Vec<MemberProcess>) {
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

fn listed(member: &MemberProcess) -> Vec<Member> {
    let list = || member.call(MemberListRequest { linearizable: true }).ok();
    eventually("listed", list).members
}

fn id_of_last(member: &MemberProcess) -> u64 {
    last_id(&listed(member))
}

fn last_id(members: &[Member]) -> u64 {
    members.iter().find(|one| one.name == "n2").unwrap().id
}

/// Waits until the member has healed, and checks that it is one of three voters with equal data and no alarm.
fn assert_heals(healed: &mut MemberProcess, other: &MemberProcess, old: u64) {
    healed.until(HEALED);
    let members = listed(other);
    assert!(
        members
            .iter()
            .all(|member| !member.is_learner && member.id != old)
    );
    assert_eq!(members.len(), 3);
    eventually("put", || healed.put("after", "healing").is_ok());
    let hash = |member: &MemberProcess| {
        member
            .call(HashKvRequest { revision: 0 })
            .map(|hash| hash.hash)
            .ok()
    };
    eventually("equal", || {
        hash(healed).is_some_and(|own| hash(other) == Some(own))
    });
    eventually("without alarms", || {
        other
            .call(AlarmRequest::default())
            .is_ok_and(|listed| listed.alarms.is_empty())
    });
}

/// Waits until `/readyz` fails with this text.
pub(crate) fn waits_for(member: &MemberProcess, text: &str) {
    eventually(text, || {
        let answer = try_get(member.ports.metrics, "/readyz");
        answer.is_some_and(|(status, body)| status == 503 && body.contains(text))
    });
}

fn names(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_wiped_or_damaged_member_comes_back_as_a_voter_and_keeps_its_old_files() {
    let (cluster, members) = with_one_stopped();
    let dir = cluster.path(2);
    let damages: [(&str, &dyn Fn()); 3] = [
        ("empty", &|| fs::remove_dir_all(&dir).unwrap()),
        ("damaged", &|| fs::write(dir.join(DB), [0; 8192]).unwrap()),
        ("damaged", &|| {
            let first = dir
                .join("member/wal")
                .join(&names(&dir.join("member/wal"))[0]);
            fs::write(&first, &fs::read(&first).unwrap()[..30]).unwrap();
        }),
    ];
    for (cause, damage) in damages {
        let old = id_of_last(&members[0]);
        damage();
        let mut healed = spawn(&cluster, 2);
        assert_heals(&mut healed, &members[0], old);
        let metric = format!("node_bin_heals_total{{reason=\"{cause}\"}}");
        assert_eq!(healed.metric(&metric), Some(1.0));
        healed.terminate();
    }
    let [first, second, member, record] = &names(&dir)[..] else {
        panic!("{:?}", names(&dir));
    };
    assert_eq!(fs::read(dir.join(first).join(DB)).unwrap(), [0; 8192]);
    assert!(dir.join(second).join(DB).exists() && member == "member" && record == "member.healed");
    // The flags still describe the first id.
    cluster.restart(2).terminate();

    fs::write(dir.join(DB), [0; 8192]).unwrap();
    let reason = refusal(healing(cluster.command(2)));
    assert!(reason.contains("is damaged again"), "{reason}");
}

#[test]
fn a_founding_takes_all_founders_and_a_wiped_member_waits_for_its_cluster() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = Vec::from([0, 1].map(|at| spawn(&cluster, at)));
    let last = format!("waiting for {}: bootstrapping", url(cluster.ports[2].peer));
    members.iter().for_each(|member| waits_for(member, &last));
    members.push(spawn(&cluster, 2));
    for member in &mut members {
        member.until(SERVING);
    }
    // Each member knows then that the last one has started.
    let old = members.iter().map(id_of_last).max().unwrap();
    members.clear();
    fs::remove_dir_all(cluster.path(2)).unwrap();
    let mut wiped = spawn(&cluster, 2);
    waits_for(&wiped, "needs all initial members");
    let others = [0, 1].map(|at| spawn(&cluster, at));
    assert_heals(&mut wiped, &others[0], old);

    // A voter with an unfinished plan must not withhold the majority.
    let [first, second] = others;
    drop((second, wiped));
    let dir = cluster.path(2);
    let plan = fs::read_to_string(dir.join("member.healed")).unwrap();
    let mut plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    let listed = first.call(MemberListRequest::default()).unwrap().members;
    plan["new_id"] = last_id(&listed).into();
    fs::write(dir.join("member.healing"), plan.to_string()).unwrap();
    spawn(&cluster, 2).until("healing: this member is already a voter; self-healing is complete");
}

#[test]
fn reinstalled_members_bootstrap_once_the_last_old_one_is_empty_too() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = cluster.start();
    eventually("put", || members[2].put("key", "old").is_ok());
    let last = members.pop();
    members.clear();
    let reinstall = |at| {
        fs::remove_dir_all(cluster.path(at)).unwrap();
        spawn(&cluster, at)
    };
    members.extend([0, 1].map(reinstall));
    for member in &members {
        waits_for(member, "waiting for a quorum");
    }
    drop(last);
    members.push(reinstall(2));
    for member in &mut members {
        member.until(SERVING);
    }
}

#[test]
fn a_reinstalled_first_member_bootstraps_once_the_later_ones_are_empty_too() {
    let cluster = Cluster::new(2, &FLAGS);
    let later = grow(&cluster).pop();
    let reinstall = |at| {
        fs::remove_dir_all(cluster.path(at)).unwrap();
        MemberProcess::spawn(healing(grown(&cluster, at)), cluster.ports[at])
    };
    let mut first = reinstall(0);
    waits_for(&first, "waiting for a quorum");
    drop(later);
    waits_for(&first, "waiting for the cluster that this member has seen");
    let _later = reinstall(1);
    first.until(SERVING);
}

#[test]
fn two_of_five_take_turns() {
    let cluster = Cluster::new(5, &FLAGS);
    let mut members = cluster.start();
    let old: Vec<u64> = listed(&members[0]).iter().map(|member| member.id).collect();
    eventually("put", || members[0].put("key", "value").is_ok());
    members.truncate(3);
    let mut healed = [3, 4].map(|at| {
        fs::write(cluster.path(at).join(DB), [1; 8192]).unwrap();
        spawn(&cluster, at)
    });
    for member in &mut healed {
        member.until(HEALED);
    }
    let now = listed(&members[0]);
    let voters = now.iter().filter(|member| !member.is_learner);
    let new = voters.map(|voter| !old.contains(&voter.id));
    assert_eq!((new.filter(|is_new| *is_new).count(), now.len()), (2, 5));
}

#[test]
fn what_is_no_damage_ends_a_member_as_without_the_flag() {
    let (cluster, members) = with_one_stopped();
    let before = listed(&members[0]);
    let dir = cluster.path(2);
    let refused = |at, flag: String, text| {
        let mut command = healing(command(&format!("n{at}"), &dir, Ports::free()));
        command.args([format!("--initial-cluster={}", cluster.list()), flag]);
        let reason = refusal(command);
        assert!(reason.contains(text), "{reason}");
    };
    let data_dir = |dir: &Path| format!("--data-dir={}", dir.display());
    refused(1, data_dir(&dir), "belongs to member");
    refused(1, data_dir(&cluster.path(1)), "lock");
    fs::write(dir.join(DB), [1; 8192]).unwrap();
    refused(2, "--force-new-cluster".into(), "is damaged");
    fs::remove_file(dir.join(DB)).unwrap();
    fs::create_dir(dir.join(DB)).unwrap();
    refused(2, data_dir(&dir), "Is a directory");
    assert_eq!(
        (listed(&members[0]), names(&dir)),
        (before, vec!["member".into()])
    );
}

#[test]
fn a_healing_goes_on_after_each_kill() {
    let (cluster, members) = with_one_stopped();
    let old = id_of_last(&members[0]);
    let dir = cluster.path(2);
    fs::write(dir.join(DB), [0; 8192]).unwrap();
    // At the usual speed a learner waits for 10 s, so none of these starts gets to the end.
    let slow = |line| {
        let mut command = healing(cluster.command(2));
        command.arg("--unsafe-upkeep-speed=1");
        MemberProcess::spawn(command, cluster.ports[2]).until(line);
    };
    [MOVED, JOINING, LEARNING].into_iter().for_each(slow);
    assert_heals(&mut spawn(&cluster, 2), &members[0], old);
    let kept = dir.join(&names(&dir)[0]).join(DB);
    assert_eq!(fs::read(kept).unwrap(), [0; 8192]);

    // Without the flag, the old id would start with an empty log.
    fs::rename(dir.join("member.healed"), dir.join("member.healing")).unwrap();
    fs::remove_dir_all(dir.join("member")).unwrap();
    assert!(refusal(cluster.command(2)).contains("self-healing of this member is not finished"));
}

#[test]
#[ignore = "needs strace"]
fn the_liveness_probe_keeps_passing_while_the_new_database_is_opened() {
    let (cluster, members) = with_one_stopped();
    let old = id_of_last(&members[0]);
    let dir = cluster.path(2);
    fs::remove_dir_all(&dir).unwrap();
    let server = healing(cluster.command(2));
    let mut traced = Command::new("strace");
    traced
        .args(["-D", "-f", "-o/dev/null", "--trace=openat"])
        .args(["--inject=openat:delay_enter=1s", "-P"])
        .arg(dir.join(DB))
        .arg(server.get_program())
        .args(server.get_args());
    let mut healed = MemberProcess::spawn(traced, cluster.ports[2]);
    let port = healed.ports.metrics;
    eventually("opening", || {
        try_get(port, "/readyz").is_some_and(|(_, body)| body.contains("opening the WAL"))
    });
    assert_eq!(get(port, "/livez").0, 200);
    healed.until(HEALED);
    eventually("ready", || get(port, "/readyz").0 == 200);
    assert_ne!(id_of_last(&members[0]), old);
}

#[test]
fn without_a_majority_or_after_its_removal_a_member_changes_nothing() {
    let (cluster, mut members) = with_one_stopped();
    let old = id_of_last(&members[0]);
    let dir = cluster.path(2);
    members.pop().unwrap().terminate();
    fs::write(dir.join(DB), [0; 8192]).unwrap();
    let waits_for = |text: &str| {
        let member = spawn(&cluster, 2);
        waits_for(&member, text);
        assert_eq!(get(member.ports.metrics, "/livez").0, 200);
        assert_eq!(
            member.metric("node_bin_heal_step{step=\"waiting\"}"),
            Some(1.0)
        );
        assert_eq!(names(&dir), ["member"]);
    };
    waits_for("healthy, 2 needed");
    members.push(cluster.restart(1));
    assert_eq!(id_of_last(&members[0]), old);
    eventually("removed", || {
        // The list shows the result.
        let _ = members[0].call(MemberRemoveRequest { id: old });
        members.iter().all(|member| listed(member).len() == 2)
    });
    waits_for("never healed");
    assert_eq!(listed(&members[0]).len(), 2);
}

#[test]
fn a_wiped_member_whose_flags_name_only_itself_heals_with_the_password_of_root() {
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = grow(&cluster);

    for line in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        members[1].etcdctl(&format!("--command-timeout=60s {line}"));
    }
    members[0].terminate();
    fs::remove_dir_all(cluster.path(0)).unwrap();
    let start = |flags: &[String]| {
        let mut command = healing(grown(&cluster, 0));
        command.args(FLAGS).args(flags);
        MemberProcess::spawn(command, cluster.ports[0])
    };
    let member = start(&[]);
    waits_for(&member, "user name is empty");
    drop(member);
    let file = cluster.path(9);
    fs::write(&file, "root:secret\n").unwrap();
    let mut member = start(&[format!("--self-heal-user-file={}", file.display())]);
    member.until(JOINING);
    member.until(HEALED);
}

#[test]
fn a_leader_whose_read_meets_damage_votes_until_the_others_are_a_majority() {
    use std::os::unix::fs::FileExt;
    let cluster = Cluster::new(3, &FLAGS);
    let mut members = cluster.start();
    members.pop().unwrap().terminate();
    members.push(spawn(&cluster, 2));
    members[2].until(SERVING);
    let old = id_of_last(&members[0]);
    let mark = "MARK".repeat(5000);
    eventually("put", || members[2].put("old", &mark).is_ok());
    // Later rows keep commits away from its leaf.
    for key in 0..20 {
        eventually("put", || {
            members[2]
                .put(&format!("key{key}"), &"v".repeat(9000))
                .is_ok()
        });
    }
    members[2].stream(vec![SnapshotRequest {}]).unwrap();
    eventually("leading", || {
        let moved = |member: &MemberProcess| member.call(MoveLeaderRequest { target_id: old });
        members[2].leads() || members.iter().any(|member| moved(member).is_ok())
    });
    members.remove(0).terminate();
    let path = cluster.path(2).join(DB);
    let content = fs::read(&path).unwrap();
    let file = fs::File::options().write(true).open(&path).unwrap();
    for at in (0..content.len()).filter(|at| content[*at..].starts_with(b"MARKMARK")) {
        file.write_all_at(b"x", at as u64).unwrap();
    }

    let [sound, damaged] = &mut members[..] else {
        panic!("two members run");
    };
    assert!(damaged.stream(vec![SnapshotRequest {}]).is_err());
    eventually("unwell", || damaged.probes() == [false; 3]);
    let errors = damaged.call(StatusRequest {}).unwrap().errors;
    assert!(errors.contains(&"etcdserver: the database of this member is damaged".into()));
    eventually("handed over", || sound.leads());
    eventually("put with its vote", || sound.put("after", "damage").is_ok());
    let _third = cluster.restart(0);
    assert_heals(damaged, sound, old);
}
