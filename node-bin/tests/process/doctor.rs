//! Tests of `doctor` with real members. They select checks that do not depend on the speed of this machine.

use std::fs;

use kvstore::pb::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use serde_json::{Value, json};
use testkit::request;

use crate::{
    cluster::{Cluster, join},
    member::{MemberProcess, Ports, command, patiently, program, url},
    tool::{etcdctl, output_of},
};

/// Runs the program with a member's endpoint, and returns the exit status and all output.
fn run(ports: Ports, words: &str) -> (i32, String) {
    let mut command = program(words);
    command.args(["--sample=1s", "--endpoints", &url(ports.client)]);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code().unwrap(),
        String::from_utf8(text).unwrap(),
    )
}

/// Repeats `doctor` until its status and its JSON are as expected: a busy machine makes members miss the deadline.
fn expect(ports: Ports, options: &str, status: i32, is_right: impl Fn(&Value) -> bool) {
    patiently(options, || {
        let (found, text) = run(ports, &format!("doctor -w json {options}"));
        eprintln!("{found}: {text}");
        found == status
            && serde_json::from_str(&text)
                .is_ok_and(|json: Value| json["format"] == 1 && is_right(&json))
    });
}

fn findings(json: &Value) -> Value {
    let findings = json["findings"].as_array().unwrap().iter();
    findings
        .map(|finding| json!([finding["id"], finding["member"]]))
        .collect()
}

#[test]
fn it_finds_the_other_members_and_names_the_one_that_is_down() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    let steady = "--only=reach,split,unwell,cut-off,quorum,leader,corrupt,quota,clock,certificate,open,files,versions";
    expect(
        ports,
        &format!("{steady} --hash --fail-on=warning"),
        0,
        |json| {
            let is_ours = |at| json["members"][at]["kind"] == "ours";
            json["verdict"] == "fine" && json["not_possible"] == json!([]) && (0..3).all(is_ours)
        },
    );

    drop(members.pop());
    expect(ports, steady, 4, |json| {
        findings(json) == json!([["reach", "n2"], ["quorum", null]])
    });
    expect(ports, "--only=quorum --fail-on=warning", 3, |json| {
        json["verdict"] == "warning"
    });
    expect(ports, "--restart=n1", 4, |json| {
        json["why"]
            .as_str()
            .unwrap()
            .contains("n2 does not respond")
    });
    patiently("told in sentences", || {
        let (status, text) = run(ports, "etcdctl doctor --only=reach --fail-on=never");
        status == 0
            && text.starts_with("3 members, 2 reachable")
            && text.contains("PROBLEM  n2 does not respond")
    });
    patiently("refused", || run(ports, "doctor --restart=n9").0 == 2);
    let (status, text) = run(cluster.ports[2], "doctor");
    assert!(
        status == 1 && text.contains("cannot query any member"),
        "{text}"
    );
    for tool in ["doctor", "etcdctl doctor"] {
        for wrong in [
            "--only=nothing",
            "--nothing",
            "-w table",
            "--cacert=/missing",
            "--metrics-urls=ftp://x",
        ] {
            assert_eq!(
                run(ports, &format!("{tool} {wrong}")).0,
                2,
                "{tool} {wrong}"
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
fn it_reads_alarms_and_history_without_a_write() {
    let member = MemberProcess::fresh(&[]);
    let ports = member.ports;
    expect(ports, "--writers", 0, |json| json["changes"] == 0);
    expect(ports, "--only=backup", 1, |json| {
        json["verdict"] == "unknown"
    });
    for key in ["gone", "/a/1", "/a/1", "/a/2", "/b/\u{1b}"] {
        member.put(key, "value").unwrap();
    }
    member.etcdctl("compact 3");
    let alarm = request::alarm(AlarmAction::Activate, 0xabc, AlarmType::Nospace);
    member.call(alarm).unwrap();

    expect(ports, "--writers", 0, |json| {
        let prefixes = json!([{"prefix": "/a/", "changes": 3, "bytes": 27}, {"prefix": "/b/", "changes": 1, "bytes": 9}]);
        json["first_revision"] == 3
            && json["prefixes"] == prefixes
            && json["keys"][2]["key"] == r"/b/\x1b"
    });
    expect(ports, "--hash", 4, |json| {
        json["findings"][0]["says"] == "the member with ID abc has reached its quota"
    });
    // The member writes some entries of its own after its start.
    let written = || member.metric("etcd_server_proposals_committed_total");
    patiently("without a write", || {
        let before = written();
        run(ports, "doctor --hash").0 == 4 && written() == before
    });
}

#[test]
fn it_tells_a_good_backup_from_a_damaged_and_a_foreign_one() {
    let data = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| {
        let member = MemberProcess::alone(&data.path().join(name), &[]);
        member.put("key", name).unwrap();
        member
    });
    let file = data.path().join("backup.db");
    let path = file.to_str().unwrap();
    let option = format!("--backup={}", file.display());
    let endpoint = url(own.ports.client);
    output_of(&["snapshot", "save", path, "--endpoints", &endpoint]);
    own.put("key", "later").unwrap();
    expect(own.ports, &option, 0, |json| {
        json["equals_cluster"] == true && json["keys"] == 1 && json["revisions_since"] == 1
    });
    expect(other.ports, &option, 4, |json| {
        json["restores"] == true && json["equals_cluster"] == false
    });
    other.put("key", "later").unwrap();
    other.etcdctl("compact 3");
    expect(other.ports, &option, 1, |json| {
        json["restores"] == true && json["verdict"] == "unknown"
    });

    let mut bytes = fs::read(&file).unwrap();
    bytes[5000] ^= 1;
    fs::write(&file, bytes).unwrap();
    expect(own.ports, &option, 4, |json| {
        json["why"].as_str().unwrap().contains("sha256")
    });
}

#[test]
fn with_auth_and_without_a_majority_it_reads_the_metrics() {
    let cluster = Cluster::new(2, &["--bcrypt-cost=4"]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    for (words, if_repeated) in [
        ("user add root:secret", "already exists"),
        ("user grant-role root root", "granted"),
        ("auth enable", "user name is empty"),
    ] {
        // An election can cost the answer.
        patiently(words, || {
            let output = etcdctl(ports, words).output().unwrap();
            output.status.success() || String::from_utf8_lossy(&output.stderr).contains(if_repeated)
        });
    }
    drop(members.pop());
    for user in ["", " --user=root:secret"] {
        expect(ports, &format!("--only=leader,quorum{user}"), 4, |json| {
            let why = json["unlisted"].as_str().unwrap_or_default();
            findings(json) == json!([["leader", null]])
                && why.contains("authentication needs a leader")
        });
    }
    expect(ports, "--restart=n0", 1, |json| json["answer"] == "unknown");
}

#[test]
fn at_a_learner_it_judges_that_one_and_asks_for_a_voter() {
    let data = tempfile::tempdir().unwrap();
    let leader = MemberProcess::alone(&data.path().join("m"), &[]);
    let ports = Ports::free();
    leader.call(request::add_learner(url(ports.peer))).unwrap();
    let path = data.path().join("added");
    let _learner = MemberProcess::serving(join("added", &path, ports, leader.ports), ports);
    expect(ports, "--only=reach,quorum", 1, |json| {
        let why = json["unlisted"].as_str().unwrap_or_default();
        json["members"][0]["kind"] == "ours" && why.contains("add a voter")
    });
}

#[test]
fn it_reads_the_metrics_elsewhere_and_names_a_full_prefix() {
    let data = tempfile::tempdir().unwrap();
    let more = Ports::free();
    let http = url(more.client);
    let ports = Ports::free();
    let mut member = command("m", data.path(), ports);
    member.args([
        &format!("--listen-client-http-urls={http}"),
        "--quota-prefix=/full/=1",
    ]);
    let member = MemberProcess::serving(member, ports);
    let only = "--only=cut-off,prefix,reach";
    let named = format!("--metrics-urls={http}/metrics");
    expect(ports, only, 1, |json| json["verdict"] == "unknown");
    expect(ports, &format!("{only} {named}"), 0, |json| {
        json["verdict"] == "fine"
    });
    member.put("/full/key", "value").unwrap();
    expect(ports, &format!("{only} {named}"), 4, |json| {
        json["findings"][0]["says"] == "the prefix /full/ is full"
    });
}

#[test]
fn it_confirms_matching_hashes_and_gives_shared_advice_once() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports[0];
    patiently("hashes confirmed", || {
        run(ports, "doctor --hash")
            .1
            .contains("The hashes match: all 3 members")
    });
    members.truncate(1);
    patiently("advice grouped", || {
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
    let member = MemberProcess::fresh(&[]);
    let key = format!("/jobs\x1b\n \\/{}/1", "q".repeat(110));
    member.put(&key, "value").unwrap();
    let json = |line: &str| serde_json::from_str::<Value>(&member.etcdctl(line)).unwrap();
    let writers = json("doctor --writers -w json");
    let prefix = writers["prefixes"][0]["prefix"].as_str().unwrap();
    assert!(prefix.starts_with(r"/jobs\x1b\x0a\x20\x5c/"), "{prefix}");
    assert_eq!(json(&format!("du -w json {prefix}"))["total"]["keys"], 1);
}
