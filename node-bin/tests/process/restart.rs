//! Tests of restarts on an existing data directory: with `--force-new-cluster`, and with a cluster version that is too
//! high.

use std::process::Command;

use kvstore::{methods::Method, pb::etcdserverpb::RangeResponse};
use serde_json::Value;
use testkit::request;
use tonic::{Code, Status};

use crate::{
    cluster::Cluster,
    lost_data::kubeadm_command,
    member::{MemberProcess, Ports, SERVING, eventually_slow, get, try_get, url},
};

const VERSION_SET: &str = "set initial cluster version";

/// Starts a member, and waits until it has logged this message and serves clients, in either order.
fn start(mut command: Command, ports: Ports, flags: &[&str], message: &str) -> MemberProcess {
    command.args(flags);
    let mut member = MemberProcess::spawn(command, ports);
    let lines = member.wait_for_log(message);
    if lines.iter().all(|line| line["msg"] != SERVING) {
        member.wait_for_log(SERVING);
    }
    member
}

fn stop(mut member: MemberProcess) {
    assert!(member.terminate().success());
}

/// Retries a request until it succeeds, because the leader may change at any time.
fn call_with_retry<Q: Method>(member: &MemberProcess, request: Q) -> Q::Response {
    let mut result = Err(Status::unavailable("not sent"));
    eventually_slow("available", || {
        result = member.call(request.clone());
        result.as_ref().err().map(Status::code) != Some(Code::Unavailable)
    });
    result.unwrap()
}

/// All keys and values.
fn range_all(member: &MemberProcess) -> RangeResponse {
    RangeResponse {
        header: None,
        ..call_with_retry(member, request::all_keys())
    }
}

/// The name of each member, and whether it is a learner.
fn members(member: &MemberProcess) -> Vec<(String, bool)> {
    let list: Vec<Value> = serde_json::from_str(&get(member.ports.peer, "/members").1).unwrap();
    let name = |entry: &Value| entry["name"].as_str().unwrap().to_owned();
    Vec::from_iter(
        list.iter()
            .map(|entry| (name(entry), entry["isLearner"] == true)),
    )
}

#[test]
fn force_new_cluster_retains_every_key() {
    let cluster = Cluster::new(3, &[]);
    let mut processes = cluster.start();
    for n in 0..20 {
        call_with_retry(&processes[n % 3], request::put(format!("k{n}"), "v"));
    }
    // A linearizable read, so the remaining member has applied everything.
    let before = range_all(&processes[0]);
    assert_eq!((before.count, members(&processes[0]).len()), (20, 3));
    // This member stops gracefully, so its WAL has the commit index; the others are killed.
    stop(processes.remove(0));
    drop(processes);

    let start = |flags, message| start(cluster.command(0), cluster.ports[0], flags, message);
    let survivor = start(&["--force-new-cluster"], "forcing restart member");
    assert_eq!(range_all(&survivor), before);
    assert_eq!(members(&survivor), [("n0".to_owned(), false)]);
    call_with_retry(&survivor, request::put("alone", "v"));
    stop(survivor);

    // Later starts do not need the flag, and the flag does no harm.
    for flags in [&[][..], &["--force-new-cluster"]] {
        let restarted = start(flags, SERVING);
        assert_eq!(range_all(&restarted).count, 21);
        assert_eq!(members(&restarted).len(), 1);
        stop(restarted);
    }
}

#[test]
fn a_member_older_than_its_cluster_does_not_start() {
    let cluster = Cluster::new(1, &[]);
    stop(start(
        cluster.command(0),
        cluster.ports[0],
        &[],
        VERSION_SET,
    ));

    let mut older = cluster.command(0);
    older.args(["--announced-server-version", "3.5.30"]);
    let (log, code) = MemberProcess::spawn(older, cluster.ports[0]).wait_for_exit();
    let last = log.last().unwrap();
    assert!(code != Some(0) && last["level"] == "fatal", "{last}");
    // The error occurs immediately if the store has the cluster version, or else when the WAL is replayed.
    let reason = last["error"].as_str().or(last["reason"].as_str()).unwrap();
    let text = "invalid downgrade; server version is lower than determined cluster version";
    assert!(reason.contains(text), "{last}");

    stop(cluster.restart(0));
}

#[test]
fn a_member_announces_3_7_if_it_restarts_in_or_joins_a_cluster_of_that_version() {
    let cluster = Cluster::new(2, &[]);
    let start_and_check_version = |index: usize| {
        let member = MemberProcess::start(kubeadm_command(&cluster, index), cluster.ports[index]);
        let (_, versions) = get(member.ports.client, "/version");
        assert!(versions.contains(r#""etcdserver":"3.7."#), "{versions}");
        member
    };
    let flag = ["--announced-server-version=3.7.5"];
    let ports = &cluster.ports;
    stop(start(
        kubeadm_command(&cluster, 0),
        ports[0],
        &flag,
        VERSION_SET,
    ));
    let first = start_and_check_version(0);

    let peer = url(ports[1].peer);
    first.etcdctl(&format!("member add n1 --learner --peer-urls={peer}"));
    start_and_check_version(1);
}

#[test]
fn a_member_rejected_by_a_3_8_cluster_names_the_flag_that_it_needs() {
    const FLAG: &str = "--announced-server-version=3.8.0";
    let cluster = Cluster::new(2, &[]);
    let ports = &cluster.ports;
    let assert_names_flag = |index: usize| {
        let reason = crate::member::startup_error(kubeadm_command(&cluster, index));
        assert!(reason.contains(FLAG), "{reason}");
    };
    stop(start(
        kubeadm_command(&cluster, 0),
        ports[0],
        &[FLAG],
        VERSION_SET,
    ));
    assert_names_flag(0);
    let first = start(kubeadm_command(&cluster, 0), ports[0], &[FLAG], SERVING);

    let peer = url(ports[1].peer);
    first.etcdctl(&format!("member add n1 --learner --peer-urls={peer}"));
    assert_names_flag(1);
    start(kubeadm_command(&cluster, 1), ports[1], &[FLAG], SERVING);
}

#[test]
fn the_applied_index_gauge_is_set_after_a_restart_without_a_quorum() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    call_with_retry(&members[0], request::put("k", "v"));
    let applied = |member: &MemberProcess| member.metric("etcd_server_proposals_applied_total");
    let before = applied(&members[0]).unwrap();
    stop(members.remove(0));
    drop(members);
    let survivor = cluster.spawn(0);
    eventually_slow("the gauge", || {
        try_get(survivor.ports.client, "/metrics").is_some() && applied(&survivor) >= Some(before)
    });
}
