//! Tests of `etcdutl recover`. The simulator's `--recovery` mode adds crashes, full disks and mistakes in any order.

mod repeated;

use std::{fs, os::unix::fs::MetadataExt, path::Path, process::Command};

use kvstore::pb::etcdserverpb::StatusRequest;
use testkit::request;
use tonic::Code;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, command, eventually, node_bin_command, startup_error, url},
    tool::{output, try_output},
};

const RUNBOOK: &str = include_str!("../../docs/runbooks/quorum-loss.md");

fn recover(data_dir: &Path, copies: &[&Path]) -> Result<String, String> {
    let mut tool = node_bin_command("etcdutl recover --data-dir");
    try_output(tool.arg(data_dir).args(copies))
}

/// Restores a sole member, with the IDs that a bootstrap at these ports gives it.
fn restore(snapshot: &Path, data_dir: &Path, ports: Ports) {
    let peer = url(ports.peer);
    let mut restore = node_bin_command(&format!(
        "etcdutl snapshot restore --name=m --initial-cluster=m={peer} --initial-advertise-peer-urls={peer}"
    ));
    output(restore.arg(snapshot).arg("--data-dir").arg(data_dir));
}

fn copy_dir(from: &Path, to: &Path) {
    output(Command::new("cp").arg("-r").args([from, to]));
}

pub(crate) fn keys(member: &MemberProcess) -> Vec<String> {
    let response = eventually("read", || member.call(request::all_keys()).ok());
    let key = |kv: &kvstore::pb::mvccpb::KeyValue| kv.key.escape_ascii().to_string();
    response.kvs.iter().map(key).collect()
}

/// Returns a stopped cluster in which only `n1` and `n2` have the key `late`.
fn cluster_with_lagging_member() -> Cluster {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    members[0].put("early", "").unwrap();
    members.remove(0).terminate();
    eventually("put", || members[0].put("late", "").is_ok());
    cluster
}

#[test]
fn the_runbook_works_as_printed() {
    let cluster = cluster_with_lagging_member();
    let [own, other, lost] = [0, 1, 2].map(|index| cluster.default_data_dir(index));
    let fetched = own.with_file_name("fetched");
    let mut survivor = Some(cluster.spawn(0));
    eventually("open", || cluster.ports[0].call(StatusRequest {}).is_ok());
    let mut report = String::new();
    let commands = RUNBOOK.lines().filter(|line| line.starts_with("   "));
    let commands = commands.filter_map(|line| line.trim().strip_prefix(['#', '$']));
    let commands = Vec::from_iter(commands.map(|line| {
        line.replace("root@10.0.0.2:/var/lib/etcd", other.to_str().unwrap())
            .replace("/var/lib/etcd", own.to_str().unwrap())
            .replace("$copies", fetched.to_str().unwrap())
    }));
    assert!(commands.len() <= 8);
    for line in commands {
        let mut tool = node_bin_command(&line);
        tool.env("ETCDCTL_ENDPOINTS", url(cluster.ports[0].client));
        match Vec::from_iter(line.split_whitespace())[..] {
            ["systemctl", "stop", "etcd"] => drop(survivor.take().unwrap().terminate()),
            ["systemctl", "start", "etcd"] => survivor = Some(cluster.restart(0)),
            ["copies=$(mktemp", "-d", ..] => fs::create_dir(&fetched).unwrap(),
            ["scp", "-r", from, to] => copy_dir(from.as_ref(), to.as_ref()),
            ["etcdctl", "doctor"] => {
                let advice = String::from_utf8(tool.output().unwrap().stdout).unwrap();
                let advice = Vec::from_iter(advice.split_whitespace()).join(" ");
                assert!(advice.contains("recover --data-dir DIR` on n0"), "{advice}");
            }
            _ => report += &output(&mut tool),
        }
    }
    let survivor = survivor.unwrap();
    assert_eq!(keys(&survivor), ["early", "late"]);
    let old_read = survivor.call(request::get_at("late", 3));
    assert_eq!(old_read.unwrap_err().code(), Code::OutOfRange);
    assert!(survivor.revision() > 1_000_000_000);

    assert_eq!(cluster.spawn(2).wait_for_exit().1, Some(1));
    let lines = report.lines().filter(|line| line.contains("member add"));
    let mut lines = lines.map(str::trim);
    let mut members = Vec::new();
    for (index, dir) in [(1, other), (2, lost)] {
        fs::rename(&dir, dir.with_extension("old")).unwrap();
        let add = lines.next().unwrap();
        let added = eventually("added", || try_output(&mut node_bin_command(add)).ok());
        let variables = added
            .lines()
            .filter_map(|line| line.strip_prefix("ETCD_")?.split_once('='));
        let mut member = cluster.command(index);
        // The command already has flags for these settings, so only later flags can override them.
        for (name, value) in variables {
            let flag = name.to_lowercase().replace('_', "-");
            member.arg(format!("--{flag}={}", value.trim_matches('"')));
        }
        members.push(MemberProcess::start(member, cluster.ports[index]));
    }
    assert_eq!(keys(&members[1]), ["early", "late"]);
}

#[test]
fn a_recovery_changes_nothing_until_the_next_start_and_keeps_the_old_files() {
    let cluster = cluster_with_lagging_member();
    let own = cluster.default_data_dir(0);
    let database = fs::read(own.join("member/snap/db")).unwrap();
    let staged = own.join("member/snap/recovered");
    output(node_bin_command("etcdutl recover --dry-run --data-dir").arg(&own));
    assert!(!staged.exists());
    let report = recover(&own, &[]).unwrap();
    assert!(report.contains("Only 1 of 3 voters"), "{report}");
    assert_eq!(fs::read(own.join("member/snap/db")).unwrap(), database);

    let mut member = cluster.restart(0);
    assert_eq!(keys(&member), ["early"]);
    let first_revision = member.revision();
    assert!(recover(&own, &[]).unwrap_err().contains("in use"));
    member.terminate();
    let mut entries = fs::read_dir(&own).unwrap().flatten();
    let kept = entries
        .find(|entry| entry.file_name() != "member")
        .unwrap()
        .path();
    assert_eq!(fs::read(kept.join("member/snap/db")).unwrap(), database);

    // This copy has more keys, but the cluster has continued without them.
    let report = recover(&own, &[&cluster.default_data_dir(1)]).unwrap();
    assert!(
        report.contains("left out: before the last recovery") && report.contains("repair --output"),
        "{report}"
    );
    let member = cluster.restart(0);
    assert_eq!(keys(&member), ["early"]);
    assert!(member.revision() >= first_revision + 1_000_000_000);
}

#[test]
fn copies_of_another_cluster_are_left_out_and_contradicting_ones_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [own, fork, stranger, snapshot] =
        ["own", "fork", "stranger", "snapshot"].map(|name| dir.path().join(name));
    MemberProcess::start_single(&own, &[]).terminate();
    copy_dir(&own, &fork);
    for (dir, key) in [(&own, "own"), (&fork, "fork"), (&stranger, "stranger")] {
        let member = MemberProcess::start_single(dir, &[]);
        member.put(key, "").unwrap();
        member.etcdctl(&format!("snapshot save {}", snapshot.display()));
    }
    let error = recover(&own, &[&fork]).unwrap_err();
    assert!(error.contains("may not share one history"), "{error}");
    assert!(!own.join("member/snap/recovered").exists());
    let report = recover(&own, &[&stranger, &snapshot]).unwrap();
    assert_eq!(report.matches("left out: another cluster").count(), 2);
    assert_eq!(keys(&MemberProcess::start_single(&own, &[])), ["own"]);
}

#[test]
fn a_damaged_member_with_a_separate_wal_is_recovered_from_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let [data, wal, snapshot] = ["data", "wal", "snapshot"].map(|name| dir.path().join(name));
    let ports = Ports::free();
    let wal_flag = format!("--wal-dir={}", wal.display());
    let member_command = || {
        let mut member = command("m", &data, ports);
        member.args([&*wal_flag, "--snapshot-count=5", "--max-wals=1"]);
        member.arg("--unsafe-wal-segment-bytes=65536");
        member
    };
    let mut member = MemberProcess::start(member_command(), ports);
    let old_id = member.call(StatusRequest {}).unwrap().leader;
    for _ in 0..30 {
        member.put("key", &"x".repeat(20_000)).unwrap();
    }
    member.etcdctl(&format!("snapshot save {}", snapshot.display()));
    member.terminate();
    fs::write(data.join("member/snap/db"), [7; 20_000]).unwrap();
    fs::remove_file(wal.join("0000000000000000-0000000000000000.wal")).ok();
    assert!(startup_error(member_command()).contains("damaged"));

    assert!(recover(&data, &[]).unwrap_err().contains("--wal-dir"));
    let error = recover(&data, &[wal_flag.as_ref()]).unwrap_err();
    assert!(error.contains("--salvage"), "{error}");
    recover(&data, &[wal_flag.as_ref(), &snapshot]).unwrap();
    let member = MemberProcess::start(member_command(), ports);
    assert_eq!(keys(&member), ["key"]);
    assert_eq!(member.call(StatusRequest {}).unwrap().leader, old_id);
}

#[test]
fn the_staged_files_belong_to_the_owner_of_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    MemberProcess::start_single(&data, &[]).terminate();
    // This fails unless the test runs as root.
    let _ = std::os::unix::fs::chown(data.join("member"), Some(1234), Some(1234));
    recover(&data, &[]).unwrap();
    let owner = |path| fs::metadata(data.join("member").join(path)).unwrap().uid();
    for path in [
        "snap/recovered",
        "snap/recovered/db",
        "snap/recovered/plan.json",
    ] {
        assert_eq!(owner(path), owner("."));
    }
}

#[test]
fn a_copy_that_was_restored_after_a_recovery_is_not_taken_for_an_older_one() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new, snapshot] = ["old", "new", "snapshot"].map(|name| dir.path().join(name));
    let ports = Ports::free();
    MemberProcess::start(command("m", &old, ports), ports).terminate();
    recover(&old, &[]).unwrap();
    let member = MemberProcess::start(command("m", &old, ports), ports);
    member.etcdctl(&format!("snapshot save {}", snapshot.display()));
    drop(member);
    restore(&snapshot, &new, ports);
    let error = recover(&old, &[&new]).unwrap_err();
    assert!(error.contains("may have been restored since"), "{error}");
}

#[test]
fn the_printed_bump_keeps_an_older_snapshot_from_lowering_the_revision() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new, snapshot] = ["old", "new", "snapshot"].map(|name| dir.path().join(name));
    let ports = Ports::free();
    let mut member = MemberProcess::start(command("m", &old, ports), ports);
    member.etcdctl(&format!("snapshot save {}", snapshot.display()));
    member.terminate();
    let report = recover(&old, &[]).unwrap();
    let member = MemberProcess::start(command("m", &old, ports), ports);
    member.put("key", "").unwrap();
    let recovered = member.revision();
    let mut doctor = node_bin_command("etcdctl doctor --backup");
    doctor
        .arg(&snapshot)
        .env("ETCDCTL_ENDPOINTS", url(ports.client));
    let diagnosis = String::from_utf8(doctor.output().unwrap().stdout).unwrap();
    drop(member);

    for text in [report, diagnosis] {
        let (_, advice) = text.split_once("--bump-revision").expect(&text);
        let (bump, _) = advice.split_once('.').unwrap();
        let peer = url(ports.peer);
        let mut restore = node_bin_command(&format!(
            "etcdutl snapshot restore --name=m --initial-cluster=m={peer} --initial-advertise-peer-urls={peer} --bump-revision{bump}"
        ));
        output(restore.arg(&snapshot).arg("--data-dir").arg(&new));
        assert!(MemberProcess::start(command("m", &new, ports), ports).revision() > recovered);
        fs::remove_dir_all(&new).unwrap();
    }
}

#[test]
fn a_directory_that_was_copied_into_an_earlier_copy_is_not_overlooked() {
    let cluster = cluster_with_lagging_member();
    let [lagging, other] = [0, 1].map(|index| cluster.default_data_dir(index));
    let fetched = lagging.with_file_name("fetched");
    copy_dir(&lagging, &fetched);
    copy_dir(&other, &fetched);
    let error = recover(&lagging, &[&fetched]).unwrap_err();
    assert!(error.contains("contains another data directory"), "{error}");

    // A member sets its own files aside under these names.
    let mut nested = fetched.join(other.file_name().unwrap());
    for name in ["damaged-19700101T000000", "before-recovery-1"] {
        fs::rename(&nested, fetched.join(name)).unwrap();
        nested = fetched.join(name);
        recover(&lagging, &[&fetched]).unwrap();
    }
}

#[test]
fn a_truncated_wal_needs_salvage_unless_a_majority_is_intact() {
    let cluster = cluster_with_lagging_member();
    let [lagging, cut, intact] = [0, 1, 2].map(|index| cluster.default_data_dir(index));
    let segment = cut.join("member/wal/0000000000000000-0000000000000000.wal");
    let bytes = fs::read(&segment).unwrap();
    let end = bytes.windows(4).position(|bytes| bytes == b"late").unwrap();
    fs::write(segment, &bytes[..end]).unwrap();
    assert!(startup_error(cluster.command(1)).contains("truncated"));
    assert!(
        recover(&cut, &[&lagging])
            .unwrap_err()
            .contains("--salvage")
    );
    recover(&cut, &[&lagging, &intact]).unwrap();
    assert_eq!(keys(&cluster.restart(1)), ["early", "late"]);
}

#[test]
fn a_snapshot_from_before_a_restore_does_not_replace_a_majority_of_directories() {
    let dir = tempfile::tempdir().unwrap();
    let [data, early, late] = ["data", "early", "late"].map(|name| dir.path().join(name));
    let ports = Ports::free();
    let member = MemberProcess::start(command("m", &data, ports), ports);
    member.etcdctl(&format!("snapshot save {}", early.display()));
    (0..20).for_each(|_| drop(member.put("abandoned", "").unwrap()));
    member.call(request::physical_compaction(20)).unwrap();
    member.etcdctl(&format!("snapshot save {}", late.display()));
    drop(member);
    fs::remove_dir_all(&data).unwrap();
    restore(&early, &data, ports);
    MemberProcess::start(command("m", &data, ports), ports)
        .put("new", "")
        .unwrap();
    let error = recover(&data, &[&late]).unwrap_err();
    assert!(
        error.contains("a restore or a forced start may lie between"),
        "{error}"
    );
}

#[test]
fn a_snapshot_from_before_a_restore_does_not_replace_the_only_survivor() {
    let cluster = Cluster::new(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    let [early, uncompacted, late] =
        ["early", "uncompacted", "late"].map(|name| dir.path().join(name));
    let members = cluster.start();
    members[0].put("common", "").unwrap();
    members[0].etcdctl(&format!("snapshot save {}", early.display()));
    (0..20).for_each(|_| drop(members[0].put("abandoned", "").unwrap()));
    members[0].etcdctl(&format!("snapshot save {}", uncompacted.display()));
    members[0].call(request::physical_compaction(20)).unwrap();
    members[0].etcdctl(&format!("snapshot save {}", late.display()));
    drop(members);
    for index in 0..3 {
        crate::peer_check::restore(&cluster, index, &early);
    }
    // These writes leave the revision where both histories agree.
    let mut members = cluster.start();
    members[0].etcdctl("role add new");
    let mut untaken = request::txn([request::put("common", "")]);
    untaken.failure = std::mem::take(&mut untaken.success);
    members[0].call(untaken).unwrap();
    members.remove(0).terminate();
    drop(members);
    let survivor = cluster.default_data_dir(0);
    for abandoned in [&uncompacted, &late] {
        let error = recover(&survivor, &[abandoned]).unwrap_err();
        assert!(error.contains("may lie between"), "{error}");
    }
    let damaged = dir.path().join("damaged");
    copy_dir(&survivor, &damaged);
    fs::write(damaged.join("member/snap/db.started"), [0xff]).unwrap();
    let error = recover(&damaged, &[&late]).unwrap_err();
    assert!(error.contains("may lie between"), "{error}");
    fs::remove_file(damaged.join("member/snap/db")).unwrap();
    let error = recover(&damaged, &[&late]).unwrap_err();
    assert!(error.contains("--salvage"), "{error}");

    let mut members = cluster.start();
    members[0].put("new", "").unwrap();
    // The snapshot below replaces this last write, so the one before it is the proof.
    members[0].put("newer", "").unwrap();
    members.remove(0).terminate();
    let error = recover(&survivor, &[&late]).unwrap_err();
    assert!(error.contains("may lie between"), "{error}");

    // A compacted snapshot from after the restore is accepted.
    (0..20).for_each(|_| eventually("put", || members[0].put("newer", "").is_ok()));
    members[0].call(request::physical_compaction(20)).unwrap();
    members[0].etcdctl(&format!("snapshot save {}", late.display()));
    drop(members);
    recover(&survivor, &[&late]).unwrap();
    assert_eq!(keys(&cluster.restart(0)), ["common", "new", "newer"]);
}

#[test]
fn an_interrupted_installation_is_resumed_only_while_no_peer_runs() {
    let cluster = cluster_with_lagging_member();
    let snap_dir = cluster.default_data_dir(0).join("member/snap");
    recover(&cluster.default_data_dir(0), &[]).unwrap();
    fs::rename(snap_dir.join("recovered"), snap_dir.join("recovering")).unwrap();
    let peers = [1, 2].map(|index| cluster.spawn(index));
    eventually("put", || peers[0].put("later", "").is_ok());
    let error = startup_error(cluster.command(0));
    assert!(error.contains("cannot resume"), "{error}");
    assert_eq!(keys(&peers[1]), ["early", "late", "later"]);
    drop(peers);
    assert_eq!(keys(&cluster.restart(0)), ["early"]);
}

#[test]
fn an_old_majority_does_not_excuse_a_damaged_copy_that_got_further() {
    let dir = tempfile::tempdir().unwrap();
    let [old, current] = ["old", "current"].map(|name| dir.path().join(name));
    MemberProcess::start_single(&old, &[]).terminate();
    copy_dir(&old, &current);
    let mut member = MemberProcess::start_single(&current, &[]);
    member.put("key", "").unwrap();
    member.terminate();
    fs::remove_dir_all(current.join("member/wal")).unwrap();
    assert!(
        recover(&old, &[&current])
            .unwrap_err()
            .contains("--salvage")
    );
}
