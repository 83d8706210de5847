//! Tests that the metrics of a cluster change under load and faults, and match their declarations.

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
    cluster::{Cluster, move_leader_to_front},
    member::{
        MemberProcess, Ports, SERVING, WAIT_TIMEOUT, eventually_slow, get, send, try_get, url,
    },
    tool::{etcdctl, try_output},
};

/// Name prefixes of the metrics that this test cannot exercise, each with what it would take.
const UNEXERCISED: [(&str, &str); 29] = [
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

/// No further round of load and faults starts after this time.
const TIMEOUT: Duration = Duration::from_secs(240);

/// The declared metrics that have not shown a useful value yet, each with the reason.
struct PendingMetrics(BTreeMap<&'static str, &'static str>);

impl PendingMetrics {
    fn scrape_and_update(&mut self, member: &MemberProcess) {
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
            match pending_reason(metric, &scrape, &family.bounds) {
                Some(reason) => drop(
                    self.0
                        .entry(metric.name)
                        .and_modify(|stored| *stored = reason),
                ),
                None => drop(self.0.remove(metric.name)),
            }
        }
    }
}

fn pending_reason(metric: &Metric, scrape: &Scrape, bounds: &[f64]) -> Option<&'static str> {
    let (Some(first), Some(last)) = (bounds.first(), bounds.last()) else {
        let is_zero = scrape.values(metric.name).all(|sample| sample.value == 0.0);
        return is_zero.then_some("is always 0");
    };
    let name = format!("{}_bucket", metric.name);
    let count_up_to = |bound: f64| -> f64 {
        let buckets = scrape.values(&name);
        let bucket = buckets.filter(|sample| sample.label("le").unwrap().parse() == Ok(bound));
        bucket.map(|sample| sample.value).sum()
    };
    let total = count_up_to(f64::INFINITY);
    let is_etcd_metric = name.starts_with("etcd_") || name.starts_with("grpc_");
    match () {
        () if total == 0.0 => Some("has no sample"),
        () if count_up_to(*last) == 0.0 => Some("has all samples in its last bucket"),
        // etcd's buckets are fixed, and node-bin may be faster than the first of them.
        () if count_up_to(*first) == total && !is_etcd_metric => {
            Some("has all samples in its first bucket")
        }
        () => None,
    }
}

/// Uses every part of the API once. A request may fail because of an election; then the next round repeats it.
fn generate_load(cluster: &Cluster, leader: &MemberProcess, pending: &mut PendingMetrics) {
    let ports = leader.ports;
    let run =
        |line: &str| String::from_utf8(etcdctl(ports, line).output().unwrap().stdout).unwrap();
    let post = |path, body| send(ports.client, "POST", path, &[], body);
    let mut watch = post(
        "/v3/watch",
        r#"{"create_request":{"key":"aw=="}}{"progress_request":{}}"#,
    );
    if watch.status == 200 {
        watch.line();
    }
    for size in [1, 100, 10_000, 100_000] {
        let _ = leader.put("k", &"v".repeat(size));
    }
    let two_puts = r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}}]}"#;
    post("/v3/kv/txn", two_puts);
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
    run(&format!(
        "snapshot save {}",
        cluster.default_data_dir(9).display()
    ));
    run("defrag");
    run("endpoint hashkv");
    let hash = tonic::Request::new(HashRequest {});
    let _ = ports.send::<_, HashResponse>("/etcdserverpb.Maintenance/Hash", hash);

    let alarm = request::alarm(AlarmAction::Activate, 1, AlarmType::Nospace);
    let _ = leader.call(alarm);
    get(ports.metrics, "/health");
    get(ports.metrics, "/livez");
    pending.scrape_and_update(leader);
    let mut disarm = etcdctl(ports, "alarm disarm");
    eventually_slow("without an alarm", || try_output(&mut disarm).is_ok());

    let learner = request::add_learner(url(Ports::free().peer));
    if let Ok(MemberAddResponse {
        member: Some(added_member),
        ..
    }) = leader.call(learner)
    {
        run(&format!("member promote {:x}", added_member.id));
        run(&format!("member remove {:x}", added_member.id));
    }
}

/// Sends requests that no correct client or member would send.
fn send_malformed_requests(member: &MemberProcess) {
    let ports = member.ports;
    // Its first field has a different type than that of a keep-alive request.
    let wrong_request = request::put("k", "");
    let result = ports.stream::<_, LeaseKeepAliveResponse>(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        vec![wrong_request],
    );
    assert!(result.is_err());
    let mut plaintext_stream = TcpStream::connect(("127.0.0.1", ports.client)).unwrap();
    plaintext_stream
        .write_all(b"\x16\x03\x01 begins a handshake of TLS, at a plain port")
        .unwrap();
    try_get(ports.peer, "/raft/stream/message/1");
    let members_response = send(ports.peer, "GET", "/members", &[], "");
    let cluster_headers = [
        (
            "x-etcd-cluster-id",
            &*members_response.headers["x-etcd-cluster-id"],
        ),
        ("x-server-version", "3.6.0"),
        ("x-min-cluster-version", "3.0.0"),
    ];
    send(ports.peer, "POST", "/raft", &cluster_headers, "\x0f");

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
    http_client::open("POST", &pipeline, &cluster_headers, body, WAIT_TIMEOUT).unwrap();
}

/// Makes a follower fall behind the retained log, then causes a quorum loss that lasts longer than the request timeout.
fn inject_faults(
    cluster: &Cluster,
    members: &mut Vec<MemberProcess>,
    pending: &mut PendingMetrics,
) {
    let follower_ports = members.pop().unwrap().ports;
    for _ in 0..30 {
        let _ = members[0].put("k", "v");
    }
    members.push(MemberProcess::spawn(
        cluster.command(cluster.position(follower_ports)),
        follower_ports,
    ));
    members[2].wait_for_log(SERVING);
    move_leader_to_front(members);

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
            pending.scrape_and_update(&members[0]);
            thread::sleep(Duration::from_millis(100));
        }
    });
    members[1..]
        .iter()
        .for_each(|member| member.signal(Signal::CONT));
}

#[test]
fn every_metric_changes_and_fits_its_buckets_under_load_and_faults() {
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
    let exercised_names = names.filter(|name| {
        !UNEXERCISED
            .iter()
            .any(|(prefix, _)| name.starts_with(prefix))
    });
    let mut pending = PendingMetrics(exercised_names.map(|name| (name, "is missing")).collect());
    let started = Instant::now();
    while !pending.0.is_empty() {
        assert!(started.elapsed() < TIMEOUT, "{:#?}", pending.0);
        move_leader_to_front(&mut members);
        generate_load(&cluster, &members[0], &mut pending);
        send_malformed_requests(&members[0]);
        eventually_slow("without the lease", || {
            let leases = etcdctl(members[0].ports, "lease list").output().unwrap();
            leases.stdout.starts_with(b"found 0")
        });
        members
            .iter()
            .for_each(|member| pending.scrape_and_update(member));
        inject_faults(&cluster, &mut members, &mut pending);
        members.iter().for_each(MemberProcess::wait_healthy);
        members
            .iter()
            .for_each(|member| pending.scrape_and_update(member));
        eprintln!("after a round: {:#?}", pending.0);
    }
}

#[test]
fn client_supplied_label_values_never_duplicate_a_series() {
    let member = MemberProcess::start_in_temp_dir(&[]);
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
    let mut values_by_series = BTreeMap::new();
    for sample in &scrape.samples {
        let duplicate = values_by_series.insert((&sample.name, &sample.labels), sample.value);
        assert_eq!(duplicate, None, "{sample:?}");
    }
    for text in texts {
        let mut samples = scrape.values("etcd_server_client_requests_total");
        assert!(
            samples.any(|sample| sample.label("client_api_version") == Some(text)),
            "{text}"
        );
    }
}

#[test]
fn the_backlog_bytes_metric_returns_to_zero_after_a_write_is_committed() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let port = member.ports.client;
    assert_eq!(
        send(port, "POST", "/v3/kv/put", &[], r#"{"key":"YQ=="}"#).status,
        200
    );
    eventually_slow("without a backlog", || {
        get(port, "/metrics")
            .1
            .contains("\nkvstore_backlog_bytes 0\n")
    });
}

#[test]
fn metrics_that_exist_only_for_etcd_dashboards_are_constant() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    member.put("key", "value").unwrap();
    for phase in ["rebalance", "spill"] {
        let name = format!("etcd_debugging_disk_backend_commit_{phase}_duration_seconds");
        eventually_slow("a commit", || {
            member.metric(&format!("{name}_count")) > Some(0.0)
        });
        assert_eq!(member.metric(&format!("{name}_sum")), Some(0.0));
    }
    let text = get(member.ports.client, "/metrics").1;
    let mut lines = text.lines();
    let version = lines
        .find(|line| line.starts_with("etcd_server_go_version{"))
        .unwrap();
    assert!(
        version.contains("=\"rust1.") && version.ends_with(" 1"),
        "{version}"
    );
}
