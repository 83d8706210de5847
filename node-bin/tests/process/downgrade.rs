//! Tests of clusters that downgrade by one minor version. The members simulate this by announcing the older version.

use kvstore::pb::etcdserverpb::{
    DowngradeRequest, StatusRequest, downgrade_request::DowngradeAction,
};
use node_config::version::ANNOUNCED;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, move_leader_to_front},
    member::{MemberProcess, Ports, eventually, get, send, startup_error, try_get},
};

/// Makes a member announce the older version.
const OLDER_VERSION_FLAG: &str = "--announced-server-version=3.5.35";
/// How often the leader checks whether a downgrade is complete.
const CHECK_INTERVAL_FLAG: &str = "--downgrade-check-time=1s";

fn downgrade(member: &MemberProcess, action: DowngradeAction) -> Result<String, tonic::Status> {
    let request = DowngradeRequest {
        action: action as i32,
        version: "3.5".into(),
    };
    let response = member.call(request);
    response.map(|response| response.version)
}

/// The target of the downgrade in progress; empty if there is none.
fn downgrade_target(member: &MemberProcess) -> String {
    let status = member.call(StatusRequest {}).unwrap();
    status.downgrade_info.unwrap().target_version
}

fn versions(ports: Ports) -> Option<Value> {
    let (_, versions) = try_get(ports.client, "/version")?;
    serde_json::from_str(&versions).ok()
}

/// Waits until all members report these server, cluster and storage versions.
fn wait_for_versions(cluster: &Cluster, [server, cluster_version, storage]: [&str; 3]) {
    let expected = json!({
        "etcdserver": server, "etcdcluster": cluster_version, "storage": storage,
    });
    eventually(&format!("at {expected}"), || {
        let mut member_versions = cluster.ports.iter().map(|ports| versions(*ports));
        member_versions.all(|actual| actual.as_ref() == Some(&expected))
    });
}

fn start_with_older_version(cluster: &Cluster, index: usize) -> MemberProcess {
    let mut command = cluster.command(index);
    command.arg(OLDER_VERSION_FLAG);
    let member = MemberProcess::start(command, cluster.ports[index]);
    member.wait_healthy();
    member
}

#[test]
fn a_cluster_downgrades_by_one_version_and_upgrades_again() {
    use DowngradeAction::{Cancel, Enable, Validate};
    let cluster = Cluster::new(3, &[CHECK_INTERVAL_FLAG, "--backend-batch-interval=1h"]);
    let mut members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    move_leader_to_front(&mut members);

    // The cluster version does not change while a member is unresponsive.
    members[2].signal(Signal::STOP);
    for (initiator, canceller) in [(0, 1), (1, 0)] {
        assert_eq!(downgrade(&members[initiator], Validate).unwrap(), "3.6");
        assert_eq!(downgrade(&members[initiator], Enable).unwrap(), "3.6");
        eventually("the same at both", || {
            downgrade_target(&members[canceller]) == "3.5.0"
        });
        let error = downgrade(&members[canceller], Validate).unwrap_err();
        let in_progress_error = "etcdserver: cluster has a downgrade job in progress";
        assert_eq!(error.message(), in_progress_error);
        assert_eq!(downgrade(&members[canceller], Cancel).unwrap(), "3.6");
        eventually("cancelled", || {
            downgrade_target(&members[initiator]).is_empty()
        });
    }
    members[2].signal(Signal::CONT);
    let enable = "{\"action\":\"ENABLE\",\"version\":\"3.5.35\"}";
    let path = "/v3/maintenance/downgrade";
    let mut response = send(members[2].ports.client, "POST", path, &[], enable);
    let text = response.text();
    assert!(text.ends_with("\"version\":\"3.6\"}"), "{text}");

    for member in &mut members {
        let lines = member.wait_for_log("The server is ready to downgrade");
        let last_line = lines.last().unwrap();
        assert_eq!(last_line["target-version"], "3.5.0");
        assert_eq!(last_line["server-version"], ANNOUNCED.to_string());
    }
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.5.0", "3.5.0"]);
    for member in &mut members {
        assert_eq!(member.terminate().code(), Some(0));
        *member = start_with_older_version(&cluster, cluster.position(member.ports));
    }
    let is_finished = |ports: &Ports| get(ports.peer, "/downgrade/enabled").1 == "false";
    eventually("over", || cluster.ports.iter().all(is_finished));
    move_leader_to_front(&mut members);
    members[0].wait_for_log("the cluster has been downgraded");
    wait_for_versions(&cluster, ["3.5.35", "3.5.0", "3.5.0"]);

    for member in &mut members {
        member.send_sigterm();
    }
    for member in &mut members {
        member.wait_for_exit();
    }
    let members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    members[0].put("key", "value").unwrap();
}

#[test]
fn a_member_cannot_downgrade_before_its_cluster() {
    let cluster = Cluster::new(3, &[CHECK_INTERVAL_FLAG]);
    let mut members = cluster.start();
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
    let mut early_member = members.pop().unwrap();
    let index = cluster.position(early_member.ports);
    assert_eq!(early_member.terminate().code(), Some(0));
    downgrade(&members[0], DowngradeAction::Enable).unwrap();
    let mut older_command = cluster.command(index);
    older_command.arg(OLDER_VERSION_FLAG);
    let reason = startup_error(older_command);
    let advice = "wait until `etcdctl downgrade enable` has lowered the cluster version";
    assert!(reason.contains(advice), "{reason}");

    assert_eq!(
        downgrade(&members[1], DowngradeAction::Cancel).unwrap(),
        "3.6"
    );
    members.push(cluster.restart(index));
    members.iter().for_each(MemberProcess::wait_healthy);
    assert!(
        members
            .iter()
            .all(|member| downgrade_target(member).is_empty())
    );
    wait_for_versions(&cluster, [&ANNOUNCED.to_string(), "3.6.0", "3.6.0"]);
}
