//! Tests with clusters of several members.

use std::{collections::BTreeSet, ops::Deref, path::Path, process::Command, time::Duration};

use kvstore::pb::etcdserverpb::MemberPromoteRequest;
use rustix::process::Signal;
use serde_json::Value;
use testkit::{
    cluster, request,
    scrape::{Family, Scrape, parse_families},
};

use crate::member::{
    MemberProcess, Ports, SERVING, command, eventually, get, refusal, send, try_get, url,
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
        let program = Path::new(env!("CARGO_BIN_EXE_node-bin"));
        for ports in &ports {
            let flags = [&["--listen-metrics-urls", &url(ports.metrics)], flags];
            launcher.add(program, ports.client, ports.peer, &flags.concat());
        }
        Cluster { launcher, ports }
    }

    /// Replaces the scheme and host in all peer URLs.
    pub(crate) fn with_peers_at(mut self, origin: &str) -> Cluster {
        for member in &mut self.launcher.members {
            member.peer_url = member.peer_url.replace("http://127.0.0.1", origin);
        }
        self
    }

    /// The index of the member with these ports.
    pub(crate) fn position(&self, ports: Ports) -> usize {
        let has = |own: &Ports| own.client == ports.client;
        self.ports.iter().position(has).unwrap()
    }

    /// Starts a member, and does not wait for it.
    pub(crate) fn spawn(&self, at: usize) -> MemberProcess {
        MemberProcess::spawn(self.command(at), self.ports[at])
    }

    /// Restarts a member and waits until it serves clients. With a corruption alarm, it is never healthy.
    pub(crate) fn restart(&self, at: usize) -> MemberProcess {
        MemberProcess::serving(self.command(at), self.ports[at])
    }

    pub(crate) fn start(&self) -> Vec<MemberProcess> {
        let mut members: Vec<_> = (0..self.ports.len()).map(|at| self.spawn(at)).collect();
        for member in &mut members {
            // A healthy member may not serve yet. If a test stopped the others now, it never would.
            member.until(SERVING);
            member.wait_healthy();
        }
        members
    }

    pub(crate) fn start_leader_first(&self) -> Vec<MemberProcess> {
        let mut members = self.start();
        leader_first(&mut members);
        members
    }
}

/// Moves the leader to the front. There is one, because the members are healthy.
pub(crate) fn leader_first(members: &mut [MemberProcess]) {
    let at = eventually("led", || members.iter().position(MemberProcess::leads));
    members.swap(0, at);
}

/// Metrics of Go members that this server lacks, with the reason.
const NOT_OURS: [(&str, &str); 2] = [
    ("etcd_debugging_store_", "of the v2 store, which is gone"),
    (
        "etcd_grpc_proxy_",
        "of etcd's proxy, which is another program",
    ),
];

/// The fixtures list the metrics of a cluster of Go members. Leader and followers export the same ones.
#[test]
fn members_export_the_metrics_of_go_members() {
    let cluster = Cluster::new(3, &["--metrics=extensive"]);
    let members = cluster.start_leader_first();
    for member in &members {
        member.put("key", "value").unwrap();
        let found = member.call(request::get("key")).unwrap();
        assert_eq!(found.count, 1);
    }
    members[0].call(request::physical_compaction(3)).unwrap();

    let mut left_out: BTreeSet<&(&str, &str)> = BTreeSet::new();
    for list in [
        include_str!("../fixtures/metrics-3.6.16.txt"),
        include_str!("../fixtures/metrics-3.7.3.txt"),
    ] {
        let mut expected = parse_families(list).unwrap();
        expected.retain(|Family { name, .. }| {
            let exception = NOT_OURS.iter().find(|(prefix, _)| name.starts_with(prefix));
            left_out.extend(exception);
            exception.is_none()
        });
        for member in &members {
            // Some metrics appear only once all connections exist.
            let mut differences = Vec::new();
            eventually("without differences", || {
                let text = get(member.ports.metrics, "/metrics").1;
                let now = Scrape::parse(&text).unwrap().differences(&expected);
                if now != differences {
                    // The differences that remain fail the test.
                    eprintln!("{now:#?}");
                }
                differences = now;
                differences.is_empty()
            });
        }
    }
    assert_eq!(left_out.len(), NOT_OURS.len(), "an exception is not needed");

    // Only the leader promotes. The other members return an error that makes the caller retry.
    let promote = |at: usize| {
        send(
            members[at].ports.peer,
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
    members[0].signal_to_end();
    let (log, code) = members[0].end();
    assert_eq!(code, Some(0));
    let transferred = |line: &&Value| line["msg"] == "leadership transfer finished";
    let to = log.iter().find(transferred).unwrap()["new-leader-member-id"].clone();
    let id = format!("server_id=\"{}\"", to.as_str().unwrap());
    let is_next = |member: &&MemberProcess| get(member.ports.metrics, "/metrics").1.contains(&id);
    let leader = members[1..].iter().find(is_next).unwrap();
    eventually("led by the one it went to", || leader.leads());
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
    follower.signal_to_end();
    follower.until("received signal; shutting down");
    // Long enough for a member that does not wait for the write.
    std::thread::sleep(Duration::from_millis(300));
    leader.signal(Signal::CONT);
    write.join().unwrap().unwrap();
    assert_eq!(follower.end().1, Some(0));
}

#[test]
fn a_member_without_a_quorum_counts_failed_writes_and_logs_why_it_is_not_ready() {
    let cluster = Cluster::new(3, &["--heartbeat-interval=10", "--election-timeout=100"]);
    let mut members = cluster.start();
    let mut last = members.pop().unwrap();
    drop(members);
    let failed =
        |member: &MemberProcess| member.metric("etcd_server_proposals_failed_total").unwrap();
    let before = failed(&last);
    let refused = last.put("key", "value").unwrap_err();
    assert!(
        refused
            .message()
            .starts_with("etcdserver: request timed out"),
        "{refused}"
    );
    assert_eq!(failed(&last), before + 1.0);

    drop(last);
    last = cluster.spawn(2);
    let lines = last.until("failed to publish local member to cluster through raft");
    let error = &lines.last().unwrap()["error"];
    assert_eq!(error, "etcdserver: request timed out");
}

/// After a restart the data directory counts, not `--initial-cluster`.
#[test]
fn a_member_may_restart_with_other_urls_and_another_name() {
    let data = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::alone(data.path(), &[]);
    member.put("key", "value").unwrap();
    assert_eq!(member.terminate().code(), Some(0));
    let ports = Ports::free();
    let renamed = MemberProcess::serving(command("renamed", data.path(), ports), ports);
    assert_eq!(
        renamed
            .put("key", "value")
            .unwrap()
            .header
            .unwrap()
            .revision,
        3
    );
}

#[test]
fn members_of_different_clusters_refuse_each_other_and_run_on() {
    let mut cluster = Cluster::new(2, &[]);
    let mut first = cluster.spawn(0);
    cluster.launcher.token = "other".into();
    let mut second = cluster.spawn(1);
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
        let mut lines = member.until("request cluster ID mismatch");
        assert!(lines.last().unwrap()["remote-peer-cluster-id"].is_string());
        let sent = |line: &Value| line["msg"] == "request sent was refused by remote peer";
        if !lines.iter().any(sent) {
            lines = member.until("request sent was refused by remote peer");
        }
        let sent = lines.into_iter().find(sent).unwrap();
        assert_eq!(sent["error"], "cluster ID mismatch");
        assert!(member.is_running());
    }
    // The members are stopped only now, because a stopped one could not refuse the other.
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
    std::fs::remove_dir_all(cluster.path(1)).unwrap();
    let error = refusal(cluster.command(1));
    assert!(
        error.starts_with("member ") && error.ends_with(" has already been bootstrapped"),
        "{error}"
    );
}

#[test]
fn swapped_data_directories_are_refused() {
    let cluster = Cluster::new(2, &[]);
    for mut member in cluster.start() {
        assert_eq!(member.terminate().code(), Some(0));
    }
    let swapped = cluster.path(0).with_file_name("swapped");
    std::fs::rename(cluster.path(0), &swapped).unwrap();
    std::fs::rename(cluster.path(1), cluster.path(0)).unwrap();
    let error = refusal(cluster.command(0));
    assert!(
        error.contains("belongs to member ") && error.contains("named \"n1\""),
        "{error}"
    );
}

/// Waits until this member knows the cluster version. No other one can join before that.
pub(crate) fn wait_for_cluster_version(ports: Ports) {
    eventually("with a cluster version", || {
        let (_, versions) = get(ports.peer, "/version");
        !versions.contains("\"etcdcluster\":\"not_decided")
    });
}

/// Starts a member that was added to the cluster of the first one.
pub(crate) fn join(name: &str, data: &Path, ports: Ports, first: Ports) -> Command {
    wait_for_cluster_version(first);
    let list = format!("m={},{name}={}", url(first.peer), url(ports.peer));
    let mut command = command(name, data, ports);
    command.args([
        "--initial-cluster-state=existing",
        "--initial-cluster",
        &list,
    ]);
    command
}

#[test]
fn promotions_are_counted_and_an_added_member_s_directory_is_its_own() {
    let data = tempfile::tempdir().unwrap();
    let leader = MemberProcess::alone(&data.path().join("m"), &[]);
    for _ in 0..20 {
        leader.put("key", "value").unwrap();
    }
    let ports = Ports::free();
    let added = leader.call(request::add_learner(url(ports.peer))).unwrap();
    let id = added.member.unwrap().id;
    let promote = || leader.call(MemberPromoteRequest { id });
    let lags = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(promote().unwrap_err().message(), lags);
    let counted = |line: &str| get(leader.ports.metrics, "/metrics").1.contains(line);
    let failure = format!("etcd_server_learner_promote_failures{{Reason=\"{lags}\"}} 1");
    assert!(counted(&failure) && counted("etcd_server_learner_promote_successes 0"));

    let path = data.path().join("added");
    let learner = MemberProcess::serving(join("added", &path, ports, leader.ports), ports);
    eventually("promoted", || promote().is_ok());
    assert!(counted("etcd_server_learner_promote_successes 1"));

    // The killed learner's store may lack the last log entries, such as the one with its name.
    drop(learner);
    let mut mixed_up = command("m", &path, ports);
    mixed_up.args(["--initial-cluster", &format!("m={}", url(ports.peer))]);
    let error = refusal(mixed_up);
    assert!(
        error.contains(&format!("belongs to member {id:x}")),
        "{error}"
    );
}
