//! Tests with clusters that go back one minor version. To do so, members announce the older version.

use kvstore::pb::etcdserverpb::{
    DowngradeRequest, StatusRequest, downgrade_request::DowngradeAction,
};
use node_config::version::ANNOUNCED;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, leader_first},
    member::{MemberProcess, Ports, eventually, get, refusal, send, try_get},
};

/// Makes a member one of the older version.
const OLDER: &str = "--announced-server-version=3.5.35";
/// How often the leader checks whether a downgrade is complete.
const CHECKS: &str = "--downgrade-check-time=1s";

fn downgrade(member: &MemberProcess, action: DowngradeAction) -> Result<String, tonic::Status> {
    let request = DowngradeRequest {
        action: action as i32,
        version: "3.5".into(),
    };
    let response = member.call(request);
    response.map(|response| response.version)
}

/// The target of the downgrade in progress; empty if there is none.
fn target(member: &MemberProcess) -> String {
    let status = member.call(StatusRequest {}).unwrap();
    status.downgrade_info.unwrap().target_version
}

fn versions(ports: Ports) -> Option<Value> {
    let (_, versions) = try_get(ports.client, "/version")?;
    serde_json::from_str(&versions).ok()
}

/// Waits until all members report these versions of themselves, the cluster and their storage.
fn wait_for_versions(cluster: &Cluster, [server, cluster_version, storage]: [&str; 3]) {
    let expected = json!({
        "etcdserver": server, "etcdcluster": cluster_version, "storage": storage,
    });
    eventually(&format!("at {expected}"), || {
        let mut found = cluster.ports.iter().map(|ports| versions(*ports));
        found.all(|found| found.as_ref() == Some(&expected))
    });
}

fn start_older(cluster: &Cluster, at: usize) -> MemberProcess {
    let mut command = cluster.command(at);
    command.arg(OLDER);
    let member = MemberProcess::serving(command, cluster.ports[at]);
    member.wait_healthy();
    member
}

#[test]
fn a_cluster_goes_back_one_version_and_forward_again() {
    use DowngradeAction::{Cancel, Enable, Validate};
    let cluster = Cluster::new(3, &[CHECKS, "--backend-batch-interval=1h"]);
    let mut members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    leader_first(&mut members);

    // The cluster version stays while a member does not respond.
    members[2].signal(Signal::STOP);
    for (begins, cancels) in [(0, 1), (1, 0)] {
        assert_eq!(downgrade(&members[begins], Validate).unwrap(), "3.6");
        assert_eq!(downgrade(&members[begins], Enable).unwrap(), "3.6");
        eventually("the same at both", || target(&members[cancels]) == "3.5.0");
        let refused = downgrade(&members[cancels], Validate).unwrap_err();
        let active = "etcdserver: cluster has a downgrade job in progress";
        assert_eq!(refused.message(), active);
        assert_eq!(downgrade(&members[cancels], Cancel).unwrap(), "3.6");
        eventually("cancelled", || target(&members[begins]).is_empty());
    }
    members[2].signal(Signal::CONT);
    let enable = "{\"action\":\"ENABLE\",\"version\":\"3.5.35\"}";
    let path = "/v3/maintenance/downgrade";
    let mut response = send(members[2].ports.client, "POST", path, &[], enable);
    let text = response.text();
    assert!(text.ends_with("\"version\":\"3.6\"}"), "{text}");

    for member in &mut members {
        let lines = member.until("The server is ready to downgrade");
        let last = lines.last().unwrap();
        assert_eq!(last["target-version"], "3.5.0");
        assert_eq!(last["server-version"], ANNOUNCED.to_string());
    }
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.5.0", "3.5.0"]);
    for member in &mut members {
        assert_eq!(member.terminate().code(), Some(0));
        *member = start_older(&cluster, cluster.position(member.ports));
    }
    let is_over = |ports: &Ports| get(ports.peer, "/downgrade/enabled").1 == "false";
    eventually("over", || cluster.ports.iter().all(is_over));
    leader_first(&mut members);
    members[0].until("the cluster has been downgraded");
    wait_for_versions(&cluster, ["3.5.35", "3.5.0", "3.5.0"]);

    for member in &mut members {
        member.signal_to_end();
    }
    for member in &mut members {
        member.end();
    }
    let members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    members[0].put("key", "value").unwrap();
}

#[test]
fn a_member_cannot_go_back_before_its_cluster() {
    let cluster = Cluster::new(3, &[CHECKS]);
    let mut members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    let mut early = members.pop().unwrap();
    let at = cluster.position(early.ports);
    assert_eq!(early.terminate().code(), Some(0));
    downgrade(&members[0], DowngradeAction::Enable).unwrap();
    let mut older = cluster.command(at);
    older.arg(OLDER);
    let reason = refusal(older);
    let advice = "wait until `etcdctl downgrade enable` has lowered the cluster version";
    assert!(reason.contains(advice), "{reason}");

    assert_eq!(
        downgrade(&members[1], DowngradeAction::Cancel).unwrap(),
        "3.6"
    );
    members.push(cluster.restart(at));
    members.iter().for_each(MemberProcess::wait_healthy);
    assert!(members.iter().all(|member| target(member).is_empty()));
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
}
