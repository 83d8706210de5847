//! Tests that the metrics of a cluster with load and faults move, and are as they are declared.

use std::{
    collections::BTreeMap,
    io::Write,
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::{
    AlarmType, HashRequest, HashResponse, LeaseKeepAliveResponse, MemberAddResponse, StatusRequest,
    alarm_request::AlarmAction,
};
use node_telemetry::metrics::{Metric, declared_metrics};
use rustix::process::Signal;
use testkit::{http_client, request, scrape::Scrape};

use crate::{
    cluster::{Cluster, leader_first},
    member::{DEADLINE, MemberProcess, Ports, SERVING, get, patiently, send, try_get, url},
    tool::{etcdctl, try_output},
};

/// Metrics that this test cannot move, by the begin of their names, with what would.
const UNMOVED: [(&str, &str); 29] = [
    ("node_bin_backup_", "--backup-url"),
    ("node_bin_certificate_", "TLS"),
    ("node_bin_members_file_", "--members-file"),
    ("node_bin_heal", "--self-heal"),
    ("node_bin_space_", "a database near its quota"),
    ("node_bin_prefix_", "--quota-prefix or --metrics-prefix"),
    ("raft_node_trouble", "a full or hanging disk"),
    ("raft_node_behind", "a full or hanging disk"),
    ("raft_node_held_", "an etcd member during a transfer"),
    ("raft_node_wal_entries_", "a follower that lags far behind"),
    ("kvstore_backlog_", "a slow disk"),
    ("etcd_network_snapshot_send_failures", "a full disk"),
    ("etcd_network_snapshot_receive_failures", "a full disk"),
    ("node_bin_in_flight_wait", "more load than the budget takes"),
    (
        "node_bin_in_flight_refused",
        "more load than the budget takes",
    ),
    (
        "node_bin_in_flight_stalls",
        "more load than the budget takes",
    ),
    ("node_bin_dropped_", "an output or a collector that hangs"),
    ("etcd_server_is_learner", "a fourth member"),
    ("etcd_server_learner_promote_successes", "a fourth member"),
    (
        "etcd_network_snapshot_send_inflights",
        "a scrape at the right moment",
    ),
    (
        "etcd_network_snapshot_receive_inflights",
        "a scrape at the right moment",
    ),
    (
        "etcd_server_snapshot_apply_in_progress",
        "a scrape at the right moment",
    ),
    ("etcd_disk_defrag_inflight", "a scrape at the right moment"),
    (
        "etcd_mvcc_db_open_read_transactions",
        "a scrape at the right moment",
    ),
    ("rafthttp_queue_bytes", "a scrape at the right moment"),
    ("rafthttp_snapshot_", "a slow link that breaks"),
    ("node_bin_log_backlog_bytes", "an output that hangs"),
    ("etcd_debugging_mvcc_pending_events", "a client that hangs"),
    ("etcd_debugging_mvcc_slow_watcher", "a client that hangs"),
];

/// Time after which no further round of load and faults begins.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The declared metrics that have not shown a useful value yet, with what they lack.
struct Waiting(BTreeMap<&'static str, &'static str>);

impl Waiting {
    fn look_at(&mut self, member: &MemberProcess) {
        let scrape = Scrape::parse(&get(member.ports.metrics, "/metrics").1).unwrap();
        let declared = declared_metrics();
        for (name, family) in &scrape.families {
            let metric = declared.iter().find(|metric| metric.name == name);
            let metric = metric.unwrap_or_else(|| panic!("{name} is not declared"));
            assert_eq!(
                format!("{:?}", metric.kind).to_lowercase(),
                family.kind,
                "{name}"
            );
            assert_eq!(
                metric
                    .buckets
                    .map(|buckets| buckets.bounds())
                    .unwrap_or_default(),
                family.bounds
            );
            match lack(metric, &scrape, &family.bounds) {
                Some(lack) => drop(self.0.entry(metric.name).and_modify(|known| *known = lack)),
                None => drop(self.0.remove(metric.name)),
            }
        }
    }
}

fn lack(metric: &Metric, scrape: &Scrape, bounds: &[f64]) -> Option<&'static str> {
    let (Some(first), Some(last)) = (bounds.first(), bounds.last()) else {
        let is_zero = scrape.values(metric.name).all(|sample| sample.value == 0.0);
        return is_zero.then_some("is always 0");
    };
    let name = format!("{}_bucket", metric.name);
    let up_to = |bound: f64| -> f64 {
        let buckets = scrape.values(&name);
        let bucket = buckets.filter(|sample| sample.label("le").unwrap().parse() == Ok(bound));
        bucket.map(|sample| sample.value).sum()
    };
    let all = up_to(f64::INFINITY);
    let is_etcds = name.starts_with("etcd_") || name.starts_with("grpc_");
    match () {
        () if all == 0.0 => Some("has no sample"),
        () if up_to(*last) == 0.0 => Some("has all samples in its last bucket"),
        // etcd's buckets are given, and we may be faster than the first of them.
        () if up_to(*first) == all && !is_etcds => Some("has all samples in its first bucket"),
        () => None,
    }
}

/// Uses every part of the API once. A call may fail because of an election; then the next round repeats it.
fn load(cluster: &Cluster, leader: &MemberProcess, waiting: &mut Waiting) {
    let ports = leader.ports;
    let run =
        |line: &str| String::from_utf8(etcdctl(ports, line).output().unwrap().stdout).unwrap();
    let post = |path, body| send(ports.client, "POST", path, &[], body);
    let mut watch = post(
        "/v3/watch",
        r#"{"create_request":{"key":"aw=="}}{"progress_request":{}}"#,
    );
    if watch.status == 200 {
        watch.chunk();
    }
    for size in [1, 100, 10_000, 100_000] {
        let _ = leader.put("k", &"v".repeat(size));
    }
    let twice = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}}]}"#;
    post("/v3/kv/txn", twice);
    post("/v3/kv/deleterange", r#"{"key":"YQ=="}"#);
    post("/v3/lease/grant", r#"{"ID":7,"TTL":1}"#);
    run("lease keep-alive --once 7");
    run(&format!(
        "compact --physical {}",
        run("get k -w fields")
            .lines()
            .find_map(|line| line.strip_prefix("\"Revision\" : "))
            .unwrap_or("1")
    ));
    run(&format!("snapshot save {}", cluster.path(9).display()));
    run("defrag");
    run("endpoint hashkv");
    let hash = tonic::Request::new(HashRequest {});
    let _ = ports.send::<_, HashResponse>("/etcdserverpb.Maintenance/Hash", hash);

    let alarm = request::alarm(AlarmAction::Activate, 1, AlarmType::Nospace);
    let _ = leader.call(alarm);
    get(ports.metrics, "/health");
    get(ports.metrics, "/livez");
    waiting.look_at(leader);
    let mut disarm = etcdctl(ports, "alarm disarm");
    patiently("without an alarm", || try_output(&mut disarm).is_ok());

    let learner = request::add_learner(url(Ports::free().peer));
    if let Ok(MemberAddResponse {
        member: Some(added),
        ..
    }) = leader.call(learner)
    {
        run(&format!("member promote {:x}", added.id));
        run(&format!("member remove {:x}", added.id));
    }
}

/// Sends what no client and no member should.
fn mistakes(member: &MemberProcess) {
    let ports = member.ports;
    // Its first field has another type than that of a renewal.
    let other = request::put("k", "");
    let renewed = ports
        .stream::<_, LeaseKeepAliveResponse>("/etcdserverpb.Lease/LeaseKeepAlive", vec![other]);
    assert!(renewed.is_err());
    let mut plain = TcpStream::connect(("127.0.0.1", ports.client)).unwrap();
    plain
        .write_all(b"\x16\x03\x01 begins a handshake of TLS, at a plain port")
        .unwrap();
    try_get(ports.peer, "/raft/stream/message/1");
    let listed = send(ports.peer, "GET", "/members", &[], "");
    let cluster = [
        ("x-etcd-cluster-id", &*listed.headers["x-etcd-cluster-id"]),
        ("x-server-version", "3.6.0"),
        ("x-min-cluster-version", "3.0.0"),
    ];
    send(ports.peer, "POST", "/raft", &cluster, "\x0f");

    // An append without a term, from member 1.
    let status = member.call(StatusRequest {});
    let to = status
        .ok()
        .and_then(|status| status.header)
        .unwrap_or_default()
        .member_id;
    let mut body = vec![0x08, 3, 0x18, 1, 0x10];
    prost::encoding::encode_varint(to, &mut body);
    let pipeline = url(ports.peer) + "/raft";
    http_client::open("POST", &pipeline, &cluster, body, DEADLINE).unwrap();
}

/// Lets a follower miss more than the log keeps, and takes the majority away for longer than a request waits.
fn faults(cluster: &Cluster, members: &mut Vec<MemberProcess>, waiting: &mut Waiting) {
    let gone = members.pop().unwrap().ports;
    for _ in 0..30 {
        let _ = members[0].put("k", "v");
    }
    members.push(MemberProcess::spawn(
        cluster.command(cluster.position(gone)),
        gone,
    ));
    members[2].until(SERVING);
    leader_first(members);

    members[0].signal(Signal::STOP);
    thread::sleep(Duration::from_millis(400));
    members[0].signal(Signal::CONT);

    let ports = members[0].ports;
    members[1..]
        .iter()
        .for_each(|member| member.signal(Signal::STOP));
    thread::scope(|threads| {
        let write = threads.spawn(move || ports.put("k", &"v".repeat(1_000_000)));
        threads.spawn(move || try_get(ports.metrics, "/readyz"));
        threads.spawn(move || etcdctl(ports, "get k --command-timeout=10s").output());
        // Several gauges are above 0 only while the put waits.
        while !write.is_finished() {
            waiting.look_at(&members[0]);
            thread::sleep(Duration::from_millis(100));
        }
    });
    members[1..]
        .iter()
        .for_each(|member| member.signal(Signal::CONT));
}

#[test]
fn with_load_and_faults_every_metric_moves_and_fits_its_buckets() {
    let flags = [
        "--metrics=extensive",
        "--snapshot-count=10",
        "--snapshot-catchup-entries=2",
        "--warning-apply-duration=1ns",
        "--strict-reconfig-check=false",
    ];
    let cluster = Cluster::new(3, &flags);
    let mut members = cluster.start();
    let names = declared_metrics().into_iter().map(|metric| metric.name);
    let moving = names.filter(|name| !UNMOVED.iter().any(|(begin, _)| name.starts_with(begin)));
    let mut waiting = Waiting(moving.map(|name| (name, "is missing")).collect());
    let begun = Instant::now();
    while !waiting.0.is_empty() {
        assert!(begun.elapsed() < TIMEOUT, "{:#?}", waiting.0);
        leader_first(&mut members);
        load(&cluster, &members[0], &mut waiting);
        mistakes(&members[0]);
        patiently("without the lease", || {
            let leases = etcdctl(members[0].ports, "lease list").output().unwrap();
            leases.stdout.starts_with(b"found 0")
        });
        members.iter().for_each(|member| waiting.look_at(member));
        faults(&cluster, &mut members, &mut waiting);
        members.iter().for_each(MemberProcess::wait_healthy);
        members.iter().for_each(|member| waiting.look_at(member));
        eprintln!("after a round: {:#?}", waiting.0);
    }
}

#[test]
fn no_text_of_a_client_makes_a_series_appear_twice() {
    let member = MemberProcess::fresh(&[]);
    let port = member.ports.client;
    let texts = [
        "", "a", r"a\", r"a\\", "a\"", r#"a\""#, r"a\n", "\"} 1", "é\t#",
    ];
    for text in texts {
        let version = [("grpc-metadata-client-api-version", text)];
        let status = send(port, "POST", "/v3/maintenance/status", &version, "{}").status;
        assert_eq!(status, 200, "{text}");
    }
    let scrape = Scrape::parse(&get(port, "/metrics").1).unwrap();
    let mut seen = BTreeMap::new();
    for sample in &scrape.samples {
        let earlier = seen.insert((&sample.name, &sample.labels), sample.value);
        assert_eq!(earlier, None, "{sample:?}");
    }
    for text in texts {
        let mut counted = scrape.values("etcd_server_client_requests_total");
        assert!(
            counted.any(|sample| sample.label("client_api_version") == Some(text)),
            "{text}"
        );
    }
}

#[test]
fn the_backlog_is_empty_after_the_last_commit() {
    let member = MemberProcess::fresh(&[]);
    let port = member.ports.client;
    assert_eq!(
        send(port, "POST", "/v3/kv/put", &[], r#"{"key":"YQ=="}"#).status,
        200
    );
    patiently("without a backlog", || {
        get(port, "/metrics")
            .1
            .contains("\nkvstore_backlog_bytes 0\n")
    });
}
