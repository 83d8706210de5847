//! Data directories that earlier releases wrote. Every later release must start on them, so never change a fixture.

use std::{path::Path, process::Command};

use serde_json::Value;

use crate::{
    member::{MemberProcess, Ports, SERVING, command, eventually},
    tool::{etcdctl, try_output},
};

/// Runs `etcdctl` as `root`, and retries until it succeeds, because the cluster may be electing a leader.
fn as_root(member: &MemberProcess, line: &str) -> String {
    let mut command = etcdctl(member.ports, &format!("--user=root:secret {line}"));
    eventually(line, || try_output(&mut command).ok())
}

#[test]
fn a_members_file_cluster_of_0_1_2_restarts_with_its_ids_and_data() {
    let ids = ["a9ff14a72715df1f", "f4b6bf51d20a57ea", "f1b42ff75dfdb4bc"];
    check_members_file_cluster("0.1.2", "20b9e8e564013a11", ids);
}

#[test]
fn a_members_file_cluster_of_0_1_4_restarts_with_its_ids_and_data() {
    let ids = ["5c0440936eb928d6", "461c5bc19c1ed19b", "a63dff3edd54ab7"];
    check_members_file_cluster("0.1.4", "d240172fa1e22a98", ids);
}

/// In each fixture, `n1` and `n2` bootstrapped a cluster with a root password, `n3` joined, and `n2` healed after losing
/// its data. A key was written after each step. Finally, `n3` was killed and the others were stopped.
///
/// The peer URLs name Unix sockets in the working directory, so the test can reuse them without binding a fixed port.
fn check_members_file_cluster(release: &str, cluster_id: &str, ids: [&str; 3]) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/fixtures/members-file-{release}/."));
    let copy_status = Command::new("cp")
        .arg("-R")
        .args([&*fixture, dir.path()])
        .status();
    assert!(copy_status.unwrap().success());

    let mut members = [1, 2, 3].map(|number| {
        let name = format!("n{number}");
        let ports = Ports::free();
        let mut command = command(&name, &dir.path().join(&name), ports);
        command.current_dir(&dir).args([
            "--members-file=members",
            "--initial-cluster-state=existing",
            "--unsafe-wal-segment-bytes=1000000",
            &format!("--listen-peer-urls=unix://localhost:{number}"),
            &format!("--initial-advertise-peer-urls=unix://localhost:{number}"),
        ]);
        MemberProcess::spawn(command, ports)
    });
    for member in &mut members {
        member.wait_for_log(SERVING);
    }

    as_root(&members[0], "put upgraded 4");
    for (member, id) in members.iter().zip(ids) {
        let list: Value =
            serde_json::from_str(&as_root(member, "member list -w json --hex")).unwrap();
        assert_eq!(list["header"]["cluster_id"], cluster_id);
        assert_eq!(
            list["header"]["member_id"], id,
            "a new ID means that the member discarded its data"
        );
        assert_eq!(
            as_root(member, "get a z"),
            "bootstrapped\n1\ngrown\n2\nhealed\n3\nupgraded\n4\n"
        );
        assert!(member.put("anonymous", "5").is_err());
    }
}
