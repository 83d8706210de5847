//! Tests of `doctor` with real members. They select checks that do not depend on the speed of this machine.

use std::fs;

use kvstore::pb::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use serde_json::{Value, json};
use testkit::request;

use crate::{
    cluster::{Cluster, join_command},
    member::{MemberProcess, Ports, command, eventually_slow, node_bin_command, url},
    tool::{etcdctl, tool_output},
};

/// Runs the binary with a member's endpoint, and returns the exit status and all output.
fn run(ports: Ports, args: &str) -> (i32, String) {
    let mut command = node_bin_command(args);
    command.args(["--sample=1s", "--endpoints", &url(ports.client)]);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code().unwrap(),
        String::from_utf8(text).unwrap(),
    )
}

/// Reruns `doctor` until its exit status and JSON output are as expected, because members on a busy machine can miss
/// the deadline.
fn wait_for_report(ports: Ports, options: &str, status: i32, is_expected: impl Fn(&Value) -> bool) {
    eventually_slow(options, || {
        let (actual_status, text) = run(ports, &format!("doctor -w json {options}"));
        eprintln!("{actual_status}: {text}");
        actual_status == status
            && serde_json::from_str(&text)
                .is_ok_and(|json: Value| json["format"] == 1 && is_expected(&json))
    });
}

fn findings(json: &Value) -> Value {
    let findings = json["findings"].as_array().unwrap().iter();
    findings
        .map(|finding| json!([finding["id"], finding["member"]]))
        .collect()
}

#[test]
fn doctor_discovers_the_other_members_and_reports_the_one_that_is_down() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    let stable_checks = "--only=reach,split,unwell,cut-off,quorum,leader,corrupt,quota,clock,certificate,open,files,versions";
    wait_for_report(
        ports,
        &format!("{stable_checks} --hash --fail-on=warning"),
        0,
        |json| {
            let is_node_bin = |index| json["members"][index]["kind"] == "ours";
            json["verdict"] == "fine"
                && json["not_possible"] == json!([])
                && (0..3).all(is_node_bin)
        },
    );

    drop(members.pop());
    wait_for_report(ports, stable_checks, 4, |json| {
        findings(json) == json!([["reach", "n2"], ["quorum", null]])
    });
    wait_for_report(ports, "--only=quorum --fail-on=warning", 3, |json| {
        json["verdict"] == "warning"
    });
    wait_for_report(ports, "--restart=n1", 4, |json| {
        json["why"]
            .as_str()
            .unwrap()
            .contains("n2 does not respond")
    });
    eventually_slow("told in sentences", || {
        let (status, text) = run(ports, "etcdctl doctor --only=reach --fail-on=never");
        status == 0
            && text.starts_with("3 members, 2 reachable")
            && text.contains("PROBLEM  n2 does not respond")
    });
    eventually_slow("refused", || run(ports, "doctor --restart=n9").0 == 2);
    let (status, text) = run(cluster.ports[2], "doctor");
    assert!(
        status == 1 && text.contains("cannot query any member"),
        "{text}"
    );
    for tool in ["doctor", "etcdctl doctor"] {
        for invalid_option in [
            "--only=nothing",
            "--nothing",
            "-w table",
            "--cacert=/missing",
            "--metrics-urls=ftp://x",
        ] {
            assert_eq!(
                run(ports, &format!("{tool} {invalid_option}")).0,
                2,
                "{tool} {invalid_option}"
            );
        }
        for (option, field) in [("--hash", "verdict"), ("--restart=n0", "answer")] {
            let (status, text) = run(cluster.ports[2], &format!("{tool} -w json {option}"));
            let json: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
            assert!(status == 1 && json[field] == "unknown", "{text}");
        }
    }
}

#[test]
fn doctor_reads_alarms_and_history_without_writing() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let ports = member.ports;
    wait_for_report(ports, "--writers", 0, |json| json["changes"] == 0);
    wait_for_report(ports, "--only=backup", 1, |json| {
        json["verdict"] == "unknown"
    });
    for key in ["gone", "/a/1", "/a/1", "/a/2", "/b/\u{1b}"] {
        member.put(key, "value").unwrap();
    }
    member.etcdctl("compact 3");
    let alarm = request::alarm(AlarmAction::Activate, 0xabc, AlarmType::Nospace);
    member.call(alarm).unwrap();

    wait_for_report(ports, "--writers", 0, |json| {
        let prefixes = json!([{"prefix": "/a/", "changes": 3, "bytes": 27}, {"prefix": "/b/", "changes": 1, "bytes": 9}]);
        json["first_revision"] == 3
            && json["prefixes"] == prefixes
            && json["keys"][2]["key"] == r"/b/\x1b"
    });
    wait_for_report(ports, "--hash", 4, |json| {
        json["findings"][0]["says"] == "the member with ID abc has reached its quota"
    });
    // The member commits some entries of its own after it starts.
    let committed_proposals = || member.metric("etcd_server_proposals_committed_total");
    eventually_slow("without a write", || {
        let before = committed_proposals();
        run(ports, "doctor --hash").0 == 4 && committed_proposals() == before
    });
}

#[test]
fn doctor_distinguishes_a_good_backup_from_a_corrupt_or_foreign_one() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [source, unrelated] = ["own", "other"].map(|name| {
        let member = MemberProcess::start_single(&temp_dir.path().join(name), &[]);
        member.put("key", name).unwrap();
        member
    });
    let file = temp_dir.path().join("backup.db");
    let path = file.to_str().unwrap();
    let option = format!("--backup={}", file.display());
    let endpoint = url(source.ports.client);
    tool_output(&["snapshot", "save", path, "--endpoints", &endpoint]);
    source.put("key", "later").unwrap();
    wait_for_report(source.ports, &option, 0, |json| {
        json["equals_cluster"] == true && json["keys"] == 1 && json["revisions_since"] == 1
    });
    wait_for_report(unrelated.ports, &option, 4, |json| {
        json["restores"] == true && json["equals_cluster"] == false
    });
    unrelated.put("key", "later").unwrap();
    unrelated.etcdctl("compact 3");
    wait_for_report(unrelated.ports, &option, 1, |json| {
        json["restores"] == true && json["verdict"] == "unknown"
    });

    let mut bytes = fs::read(&file).unwrap();
    bytes[5000] ^= 1;
    fs::write(&file, bytes).unwrap();
    wait_for_report(source.ports, &option, 4, |json| {
        json["why"].as_str().unwrap().contains("sha256")
    });
}

#[test]
fn doctor_reads_the_metrics_when_auth_is_enabled_and_quorum_is_lost() {
    let cluster = Cluster::new(2, &["--bcrypt-cost=4"]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    for (args, retry_message) in [
        ("user add root:secret", "already exists"),
        ("user grant-role root root", "granted"),
        ("auth enable", "user name is empty"),
    ] {
        // The response can be lost during an election.
        eventually_slow(args, || {
            let output = etcdctl(ports, args).output().unwrap();
            output.status.success()
                || String::from_utf8_lossy(&output.stderr).contains(retry_message)
        });
    }
    drop(members.pop());
    for user in ["", " --user=root:secret"] {
        wait_for_report(ports, &format!("--only=leader,quorum{user}"), 4, |json| {
            let reason = json["unlisted"].as_str().unwrap_or_default();
            findings(json) == json!([["leader", null]])
                && reason.contains("authentication needs a leader")
        });
    }
    wait_for_report(ports, "--restart=n0", 1, |json| json["answer"] == "unknown");
}

#[test]
fn doctor_on_a_learner_checks_only_that_member_and_asks_for_a_voter() {
    let temp_dir = tempfile::tempdir().unwrap();
    let leader = MemberProcess::start_single(&temp_dir.path().join("m"), &[]);
    let ports = Ports::free();
    leader.call(request::add_learner(url(ports.peer))).unwrap();
    let path = temp_dir.path().join("added");
    let _learner = MemberProcess::start(join_command("added", &path, ports, leader.ports), ports);
    wait_for_report(ports, "--only=reach,quorum", 1, |json| {
        let reason = json["unlisted"].as_str().unwrap_or_default();
        json["members"][0]["kind"] == "ours" && reason.contains("add a voter")
    });
}

#[test]
fn doctor_reads_metrics_from_another_url_and_reports_a_full_prefix() {
    let temp_dir = tempfile::tempdir().unwrap();
    let extra_ports = Ports::free();
    let http_url = url(extra_ports.client);
    let ports = Ports::free();
    let mut member = command("m", temp_dir.path(), ports);
    member.args([
        &format!("--listen-client-http-urls={http_url}"),
        "--quota-prefix=/full/=1",
    ]);
    let member = MemberProcess::start(member, ports);
    let only_flag = "--only=cut-off,prefix,reach";
    let metrics_flag = format!("--metrics-urls={http_url}/metrics");
    wait_for_report(ports, only_flag, 1, |json| json["verdict"] == "unknown");
    wait_for_report(ports, &format!("{only_flag} {metrics_flag}"), 0, |json| {
        json["verdict"] == "fine"
    });
    member.put("/full/key", "value").unwrap();
    wait_for_report(ports, &format!("{only_flag} {metrics_flag}"), 4, |json| {
        json["findings"][0]["says"] == "the prefix /full/ is full"
    });
}

#[test]
fn doctor_confirms_matching_hashes_and_prints_identical_advice_only_once() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    eventually_slow("hashes confirmed", || {
        run(ports, "doctor --hash")
            .1
            .contains("The hashes match: all 3 members")
    });
    members.truncate(1);
    eventually_slow("advice grouped", || {
        let (_, text) = run(ports, "doctor --only=reach,leader");
        eprintln!("{text}");
        text.matches("[reach]").count() == 2
            && text.matches("Do: Check that its process").count() == 1
            && text.contains("no leader can be reached from here")
            && text.contains("Runbook: node-bin/docs/runbooks/quorum-loss.md")
    });
}

#[test]
fn du_accepts_a_prefix_as_doctor_prints_it() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let key = format!("/jobs\x1b\n \\/{}/1", "q".repeat(110));
    member.put(&key, "value").unwrap();
    let json = |line: &str| serde_json::from_str::<Value>(&member.etcdctl(line)).unwrap();
    let writers = json("doctor --writers -w json");
    let prefix = writers["prefixes"][0]["prefix"].as_str().unwrap();
    assert!(prefix.starts_with(r"/jobs\x1b\x0a\x20\x5c/"), "{prefix}");
    assert_eq!(json(&format!("du -w json {prefix}"))["total"]["keys"], 1);
}
