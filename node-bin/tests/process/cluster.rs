//! Tests with clusters of several members.

use std::{collections::BTreeSet, fs, ops::Deref, path::Path, process::Command, time::Duration};

use kvstore::pb::etcdserverpb::MemberPromoteRequest;
use rustix::process::Signal;
use serde_json::Value;
use testkit::{
    cluster, request,
    scrape::{Family, Scrape, parse_families},
};

use crate::member::{
    MemberProcess, Ports, SERVING, command, eventually, get, send, startup_error, try_get, url,
};

/// A cluster whose processes belong to the test, so that it can read their logs and drop them individually.
pub(crate) struct Cluster {
    launcher: cluster::Cluster,
    pub ports: Vec<Ports>,
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &cluster::Cluster {
        &self.launcher
    }
}

impl Cluster {
    pub(crate) fn new(members: usize, flags: &[&str]) -> Cluster {
        let mut launcher = cluster::Cluster::empty(tempfile::tempdir().unwrap().keep());
        let ports: Vec<_> = (0..members).map(|_| Ports::free()).collect();
        let binary = Path::new(env!("CARGO_BIN_EXE_node-bin"));
        for ports in &ports {
            let flags = [&["--listen-metrics-urls", &url(ports.metrics)], flags];
            launcher.add(binary, ports.client, ports.peer, &flags.concat());
        }
        Cluster { launcher, ports }
    }

    /// Replaces the scheme and host in all peer URLs.
    pub(crate) fn with_peer_origin(mut self, origin: &str) -> Cluster {
        for member in &mut self.launcher.members {
            member.peer_url = member.peer_url.replace("http://127.0.0.1", origin);
        }
        self
    }

    /// The index of the member with these ports.
    pub(crate) fn position(&self, ports: Ports) -> usize {
        let is_match = |candidate: &Ports| candidate.client == ports.client;
        self.ports.iter().position(is_match).unwrap()
    }

    /// Starts a member without waiting for it.
    pub(crate) fn spawn(&self, index: usize) -> MemberProcess {
        MemberProcess::spawn(self.command(index), self.ports[index])
    }

    /// Restarts a member and waits until it serves clients. With a corruption alarm, it is never healthy.
    pub(crate) fn restart(&self, index: usize) -> MemberProcess {
        MemberProcess::start(self.command(index), self.ports[index])
    }

    pub(crate) fn start(&self) -> Vec<MemberProcess> {
        let mut members: Vec<_> = (0..self.ports.len())
            .map(|index| self.spawn(index))
            .collect();
        for member in &mut members {
            // A healthy member may not be serving clients yet. If a test stopped the others now, it never would.
            member.wait_for_log(SERVING);
            member.wait_healthy();
        }
        members
    }

    pub(crate) fn start_leader_first(&self) -> Vec<MemberProcess> {
        let mut members = self.start();
        move_leader_to_front(&mut members);
        members
    }
}

/// Moves the leader to the front. A leader exists, because the members are healthy.
pub(crate) fn move_leader_to_front(members: &mut [MemberProcess]) {
    let index = eventually("led", || members.iter().position(MemberProcess::is_leader));
    members.swap(0, index);
}

/// Prefixes of the etcd metrics that node-bin does not export, each with the reason.
const ETCD_ONLY_METRICS: [(&str, &str); 2] = [
    ("etcd_debugging_store_", "of the v2 store, which is gone"),
    (
        "etcd_grpc_proxy_",
        "of etcd's proxy, which is another program",
    ),
];

/// The fixtures list the metrics of an etcd cluster. The leader and the followers export the same metrics.
#[test]
fn members_export_the_same_metrics_as_etcd() {
    let cluster = Cluster::new(3, &["--metrics=extensive"]);
    let members = cluster.start_leader_first();
    for member in &members {
        member.put("key", "value").unwrap();
        let response = member.call(request::get("key")).unwrap();
        assert_eq!(response.count, 1);
    }
    members[0].call(request::physical_compaction(3)).unwrap();

    let mut used_exceptions: BTreeSet<&(&str, &str)> = BTreeSet::new();
    for fixture in [
        include_str!("../fixtures/metrics-3.6.16.txt"),
        include_str!("../fixtures/metrics-3.7.3.txt"),
    ] {
        let mut expected = parse_families(fixture).unwrap();
        expected.retain(|Family { name, .. }| {
            let exception = ETCD_ONLY_METRICS
                .iter()
                .find(|(prefix, _)| name.starts_with(prefix));
            used_exceptions.extend(exception);
            exception.is_none()
        });
        for member in &members {
            // Some metrics appear only once all connections exist.
            let mut differences = Vec::new();
            eventually("without differences", || {
                let text = get(member.ports.metrics, "/metrics").1;
                let current = Scrape::parse(&text).unwrap().differences(&expected);
                if current != differences {
                    // Print the differences, because any that remain will fail the test.
                    eprintln!("{current:#?}");
                }
                differences = current;
                differences.is_empty()
            });
        }
    }
    assert_eq!(
        used_exceptions.len(),
        ETCD_ONLY_METRICS.len(),
        "an exception is not needed"
    );

    // Only the leader promotes learners. The other members return an error that makes the client retry.
    let promote = |index: usize| {
        send(
            members[index].ports.peer,
            "POST",
            "/members/promote/7",
            &[],
            "",
        )
    };
    assert_eq!([promote(0).status, promote(1).status], [404, 500]);
}

#[test]
fn a_stopping_leader_transfers_leadership() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start_leader_first();
    members[0].send_sigterm();
    let (log, code) = members[0].wait_for_exit();
    assert_eq!(code, Some(0));
    let is_transfer_line = |line: &&Value| line["msg"] == "leadership transfer finished";
    let transferee_id = log.iter().find(is_transfer_line).unwrap()["new-leader-member-id"].clone();
    let id = format!("server_id=\"{}\"", transferee_id.as_str().unwrap());
    let is_transferee =
        |member: &&MemberProcess| get(member.ports.metrics, "/metrics").1.contains(&id);
    let leader = members[1..].iter().find(is_transferee).unwrap();
    eventually("led by the one it went to", || leader.is_leader());
    leader.put("key", "value").unwrap();
}

#[test]
fn a_stopping_member_finishes_writes() {
    let cluster = Cluster::new(2, &["--election-timeout=10000"]);
    let mut members = cluster.start_leader_first();
    let [leader, follower] = &mut members[..] else {
        unreachable!()
    };
    let ports = follower.ports;
    leader.pause();
    let write = std::thread::spawn(move || ports.put("key", "value"));
    eventually("waiting for the leader", || {
        follower.metric("etcd_server_proposals_pending") == Some(1.0)
    });
    follower.send_sigterm();
    follower.wait_for_log("received signal; shutting down");
    // Long enough for the member to exit if it did not wait for the write.
    std::thread::sleep(Duration::from_millis(300));
    leader.signal(Signal::CONT);
    write.join().unwrap().unwrap();
    assert_eq!(follower.wait_for_exit().1, Some(0));
}

#[test]
fn a_member_without_a_quorum_counts_failed_writes_and_logs_why_it_is_not_ready() {
    let cluster = Cluster::new(3, &["--heartbeat-interval=10", "--election-timeout=100"]);
    let mut members = cluster.start();
    let mut survivor = members.pop().unwrap();
    drop(members);
    let failed_proposals =
        |member: &MemberProcess| member.metric("etcd_server_proposals_failed_total").unwrap();
    let before = failed_proposals(&survivor);
    let put_error = survivor.put("key", "value").unwrap_err();
    assert!(
        put_error
            .message()
            .starts_with("etcdserver: request timed out"),
        "{put_error}"
    );
    assert_eq!(failed_proposals(&survivor), before + 1.0);

    drop(survivor);
    survivor = cluster.spawn(2);
    let lines = survivor.wait_for_log("failed to publish local member to cluster through raft");
    let error = &lines.last().unwrap()["error"];
    assert_eq!(error, "etcdserver: request timed out");
}

/// After a restart, the data directory takes precedence over `--initial-cluster`.
#[test]
fn a_member_may_restart_with_other_urls_and_another_name() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::start_single(temp_dir.path(), &[]);
    member.put("key", "value").unwrap();
    assert_eq!(member.terminate().code(), Some(0));
    let ports = Ports::free();
    let renamed_member = MemberProcess::start(command("renamed", temp_dir.path(), ports), ports);
    assert_eq!(
        renamed_member
            .put("key", "value")
            .unwrap()
            .header
            .unwrap()
            .revision,
        3
    );
}

#[test]
fn members_of_different_clusters_reject_each_other_and_keep_running() {
    let mut cluster = Cluster::new(2, &[]);
    drop(cluster.start());
    let [dir, kept] = [0, 9].map(|index| cluster.default_data_dir(index));
    fs::rename(&dir, &kept).unwrap();
    fs::remove_dir_all(cluster.default_data_dir(1)).unwrap();
    cluster.launcher.token = "other".into();
    drop(cluster.start());
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(kept, dir).unwrap();
    let [mut first, mut second] = [0, 1].map(|index| cluster.spawn(index));
    let headers = [
        ("x-etcd-cluster-id", "7"),
        ("x-raft-to", "1"),
        ("x-server-version", "3.6.0"),
        ("x-min-cluster-version", "3.0.0"),
    ];
    for ports in &cluster.ports {
        eventually("answering", || try_get(ports.peer, "/version"));
        let response = send(ports.peer, "GET", "/raft/stream/message/1", &headers, "");
        assert_eq!(response.status, 412);
    }
    for member in [&mut first, &mut second] {
        let mut lines = member.wait_for_log("request cluster ID mismatch");
        assert!(lines.last().unwrap()["remote-peer-cluster-id"].is_string());
        let is_rejection = |line: &Value| line["msg"] == "request sent was refused by remote peer";
        if !lines.iter().any(is_rejection) {
            lines = member.wait_for_log("request sent was refused by remote peer");
        }
        let rejection = lines.into_iter().find(is_rejection).unwrap();
        assert_eq!(rejection["error"], "cluster ID mismatch");
        assert!(member.is_running());
    }
    // Stop the members only now, because a stopped member could not reject the other one.
    for mut member in [first, second] {
        assert_eq!(member.terminate().code(), Some(0));
    }
}

#[test]
fn a_member_that_lost_its_directory_does_not_bootstrap_again() {
    let cluster = Cluster::new(2, &[]);
    let mut members = cluster.start();
    // Members become healthy before they publish themselves; client URLs show that a member has run before.
    eventually("published", || {
        let (_, members) = get(cluster.ports[0].peer, "/members");
        let members: Vec<Value> = serde_json::from_str(&members).unwrap();
        let has_clients = |member: &Value| {
            let urls = member["clientURLs"].as_array();
            urls.is_some_and(|urls| !urls.is_empty())
        };
        members.len() == 2 && members.iter().all(has_clients)
    });
    assert_eq!(members[1].terminate().code(), Some(0));
    std::fs::remove_dir_all(cluster.default_data_dir(1)).unwrap();
    let error = startup_error(cluster.command(1));
    assert!(
        error.starts_with("member ") && error.ends_with(" has already been bootstrapped"),
        "{error}"
    );
}

#[test]
fn swapped_data_directories_are_rejected() {
    let cluster = Cluster::new(2, &[]);
    for mut member in cluster.start() {
        assert_eq!(member.terminate().code(), Some(0));
    }
    let swap_dir = cluster.default_data_dir(0).with_file_name("swapped");
    std::fs::rename(cluster.default_data_dir(0), &swap_dir).unwrap();
    std::fs::rename(cluster.default_data_dir(1), cluster.default_data_dir(0)).unwrap();
    let error = startup_error(cluster.command(0));
    assert!(
        error.contains("belongs to member ") && error.contains("named \"n1\""),
        "{error}"
    );
}

/// Waits until this member knows the cluster version. No other member can join before that.
pub(crate) fn wait_for_cluster_version(ports: Ports) {
    eventually("with a cluster version", || {
        let (_, versions) = get(ports.peer, "/version");
        !versions.contains("\"etcdcluster\":\"not_decided")
    });
}

/// Builds the command for a member `name` that was added to the cluster of the member at `existing`.
pub(crate) fn join_command(name: &str, data_dir: &Path, ports: Ports, existing: Ports) -> Command {
    wait_for_cluster_version(existing);
    let initial_cluster = format!("m={},{name}={}", url(existing.peer), url(ports.peer));
    let mut command = command(name, data_dir, ports);
    command.args([
        "--initial-cluster-state=existing",
        "--initial-cluster",
        &initial_cluster,
    ]);
    command
}

#[test]
fn promotions_are_counted_and_an_added_members_data_dir_cannot_be_reused() {
    let temp_dir = tempfile::tempdir().unwrap();
    let leader = MemberProcess::start_single(&temp_dir.path().join("m"), &[]);
    for _ in 0..20 {
        leader.put("key", "value").unwrap();
    }
    let ports = Ports::free();
    let add_response = leader.call(request::add_learner(url(ports.peer))).unwrap();
    let id = add_response.member.unwrap().id;
    let promote = || leader.call(MemberPromoteRequest { id });
    let not_in_sync_error =
        "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(promote().unwrap_err().message(), not_in_sync_error);
    let has_metric_line = |line: &str| get(leader.ports.metrics, "/metrics").1.contains(line);
    let failure =
        format!("etcd_server_learner_promote_failures{{Reason=\"{not_in_sync_error}\"}} 1");
    assert!(
        has_metric_line(&failure) && has_metric_line("etcd_server_learner_promote_successes 0")
    );

    let path = temp_dir.path().join("added");
    let learner = MemberProcess::start(join_command("added", &path, ports, leader.ports), ports);
    eventually("promoted", || promote().is_ok());
    assert!(has_metric_line("etcd_server_learner_promote_successes 1"));

    // The killed learner's store may lack the last log entries, such as the one with its name.
    drop(learner);
    let mut wrong_member = command("m", &path, ports);
    wrong_member.args(["--initial-cluster", &format!("m={}", url(ports.peer))]);
    let error = startup_error(wrong_member);
    assert!(
        error.contains(&format!("belongs to member {id:x}")),
        "{error}"
    );
}
