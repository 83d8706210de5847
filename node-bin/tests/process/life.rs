//! Tests of one member from start to stop.

use std::{
    net::TcpListener,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
};

use node_config::version::ANNOUNCED;
use serde_json::Value;
use testkit::{
    request,
    scrape::{Family, Scrape, parse_families},
};
use transport_core::MemberId;

use crate::{
    cluster::Cluster,
    member::{DEADLINE, MemberProcess, Ports, SERVING, command, eventually, get, refusal, url},
};

/// Excludes metrics that a single member lacks: those of other members, the v2 store and the gRPC proxy.
fn is_expected(family: &Family) -> bool {
    const OF_PEERS: [&str; 3] = [
        "etcd_network_active_peers",
        "etcd_network_peer_round_trip_time_seconds",
        "etcd_network_peer_sent_bytes_total",
    ];
    let elsewhere = ["etcd_debugging_store_", "etcd_grpc_proxy_"];
    !OF_PEERS.contains(&&*family.name)
        && !elsewhere
            .iter()
            .any(|prefix| family.name.starts_with(prefix))
}

#[test]
fn a_member_serves_health_and_metrics_and_stops_cleanly() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut extensive = command("m", &data.path().join("m"), ports);
    extensive.arg("--metrics=extensive");
    let mut member = MemberProcess::spawn(extensive, ports);
    let lines = member.until("ready to serve client requests");
    for line in &lines {
        for key in ["level", "ts", "caller", "msg"] {
            assert!(line[key].is_string(), "{key} is missing in {line}");
        }
        let kebab = line
            .as_object()
            .unwrap()
            .keys()
            .all(|key| !key.contains('_'));
        assert!(kebab, "{line}");
    }
    member.until(SERVING);

    let healthy = (200, "{\"health\":\"true\",\"reason\":\"\"}".to_string());
    for port in [ports.client, ports.metrics] {
        assert_eq!(get(port, "/health"), healthy);
        assert_eq!(get(port, "/livez"), (200, "ok\n".into()));
        assert_eq!(get(port, "/readyz"), (200, "ok\n".into()));
    }
    let (status, versions) = get(ports.client, "/version");
    let versions: Value = serde_json::from_str(&versions).unwrap();
    assert_eq!(
        (status, &versions["etcdserver"]),
        (200, &ANNOUNCED.to_string().into())
    );
    assert_eq!(get(ports.metrics, "/version").0, 404);

    let response = member.put("key", "value").unwrap();
    assert_eq!(response.header.unwrap().revision, 2);
    let expected = parse_families(include_str!("../fixtures/metrics-3.6.16.txt")).unwrap();
    let expected: Vec<Family> = expected.into_iter().filter(is_expected).collect();
    // A member can serve requests before it reports the cluster version.
    let scrape = eventually("with a cluster version", || {
        let scrape = Scrape::parse(&get(ports.metrics, "/metrics").1).unwrap();
        let has_version = scrape.families.contains_key("etcd_cluster_version");
        has_version.then_some(scrape)
    });
    assert_eq!(scrape.differences(&expected), [""; 0]);
    let value = |name: &str| scrape.values(name).next().unwrap().value;
    assert_eq!(
        (
            value("etcd_server_has_leader"),
            value("etcd_server_is_leader")
        ),
        (1.0, 1.0)
    );
    assert!(value("etcd_disk_wal_fsync_duration_seconds_count") > 0.0);
    assert_eq!(value("etcd_network_client_grpc_received_bytes_total"), 12.0);
    assert_eq!(value("etcd_server_client_requests_total"), 1.0);
    let handled: Vec<_> = scrape
        .values("grpc_server_handled_total")
        .filter(|sample| sample.value > 0.0)
        .collect();
    assert_eq!(handled.len(), 1);
    assert_eq!(
        (
            handled[0].label("grpc_method"),
            handled[0].label("grpc_code")
        ),
        (Some("Put"), Some("OK"))
    );

    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn a_port_in_use_is_reported_before_the_disk_is_changed() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = taken.local_addr().unwrap().port();
    let data = tempfile::tempdir().unwrap();
    let path = data.path().join("m");
    let ports = Ports {
        client,
        ..Ports::free()
    };
    let error = refusal(command("m", &path, ports));
    assert!(error.contains(&format!("127.0.0.1:{client}")), "{error}");
    assert!(!path.exists());
}

#[test]
fn a_member_without_its_log_is_told_of_the_flag_for_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("m");
    let wal = dir.path().join("wal");
    let wal_flag = format!("--wal-dir={}", wal.display());
    let mut member = MemberProcess::alone(&data, &[&wal_flag]);
    member.put("key", "value").unwrap();
    assert!(member.terminate().success());
    let error = refusal(command("m", &data, member.ports));
    assert!(error.contains("--wal-dir"), "{error}");
    assert!(!data.join("member/wal").exists());
    MemberProcess::alone(&data, &[&wal_flag]);
}

/// Name resolution is retried for 30 s, and then the member would exit with 1.
#[test]
fn a_signal_ends_a_member_that_waits_for_dns() {
    let data = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::spawn_alone(
        &data.path().join("m"),
        &["--initial-cluster", "m=http://a.name.invalid:2380"],
    );
    member.until("failed to resolve URL host");
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn history_is_compacted_as_the_flags_say() {
    let flags = [
        "--auto-compaction-mode=periodic",
        "--auto-compaction-retention=200ms",
    ];
    let member = MemberProcess::fresh(&flags);
    let revision = (0..5)
        .map(|_| member.put("key", "value").unwrap().header.unwrap().revision)
        .max()
        .unwrap();
    eventually("compacted", || {
        member.metric("etcd_debugging_mvcc_compact_revision") == Some(revision as f64)
    });
    let old = request::get_at("key", revision - 1);
    let refused = member.call(old).unwrap_err();
    assert_eq!(
        refused.message(),
        "etcdserver: mvcc: required revision has been compacted"
    );
}

#[test]
fn flags_without_effect_are_logged_at_start() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut command_line = command("m", &data.path().join("m"), ports);
    command_line.args([
        "--memory-mlock",
        "--experimental-stop-grpc-service-on-defrag",
    ]);
    let mut member = MemberProcess::spawn(command_line, ports);
    let lines = member.until(SERVING);
    let warned = |key: &str, name: &str| {
        lines
            .iter()
            .any(|line| line["level"] == "warn" && line[key] == name)
    };
    assert!(warned("flag", "memory-mlock") && warned("feature-gate", "StopGRPCServiceOnDefrag"));
    let metrics = get(ports.metrics, "/metrics").1;
    let gate = "etcd_server_feature_enabled{name=\"StopGRPCServiceOnDefrag\",stage=\"ALPHA\"} 0";
    assert!(metrics.contains(gate), "{metrics}");
}

/// What systemd would receive from a member.
pub(crate) struct Systemd {
    socket: UnixDatagram,
    pub path: PathBuf,
}

impl Systemd {
    pub(crate) fn new(dir: &Path) -> Systemd {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        Systemd { socket, path }
    }

    pub(crate) fn next(&self) -> String {
        let mut message = [0; 512];
        let length = self.socket.recv(&mut message).unwrap();
        String::from_utf8(message[..length].to_vec()).unwrap()
    }
}

#[test]
fn systemd_is_notified_once_the_member_serves() {
    let data = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(data.path());
    let ports = Ports::free();
    let mut server = command("m", &data.path().join("m"), ports);
    server.env("NOTIFY_SOCKET", &systemd.path);
    let _member = MemberProcess::spawn(server, ports);
    while !systemd.next().starts_with("READY=1\n") {}
    assert_eq!(get(ports.client, "/livez").0, 200);
}

#[test]
fn systemd_learns_what_the_first_member_waits_for() {
    let cluster = Cluster::new(2, &[]);
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    let mut first = cluster.command(0);
    first.env("NOTIFY_SOCKET", &systemd.path);
    let _first = MemberProcess::spawn(first, cluster.ports[0]);
    let missing = url(cluster.ports[1].peer);
    let status = format!("STATUS=Waiting for other members: {missing}");
    assert_eq!(systemd.next(), status);
    let _second = cluster.restart(1);
    while !systemd.next().starts_with("READY=1\n") {}
}

/// The lines with this message.
fn with_message<'a>(lines: &'a [Value], message: &str) -> Vec<&'a Value> {
    let lines = lines.iter().filter(|line| line["msg"] == message);
    lines.collect()
}

#[test]
fn slow_requests_are_named_without_their_values() {
    let flags = [
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
    ];
    let mut member = MemberProcess::fresh(&flags);
    member.put("/pods/a", "confidential").unwrap();
    let range = request::range("/pods/", "/pods0");
    let read = member.call(range);
    assert_eq!(read.unwrap().count, 1);
    let refused = request::leased_put("/pods/b", "", 7);
    member.call(refused).unwrap_err();
    let counted = member.metric("etcd_server_slow_apply_total").unwrap();
    member.signal_to_end();
    let (lines, _) = member.end();

    let slow = with_message(&lines, "apply request took too long");
    let named = |request: &str| {
        let line = slow.iter().find(|line| {
            let text = line["request"].as_str().unwrap();
            text.contains(request)
        });
        *line.unwrap_or_else(|| panic!("no {request} in {slow:#?}"))
    };
    let put = named(r#"put:<key:"/pods/a" value_size:12 >"#);
    assert_eq!(put["prefix"], "");
    let read = named(r#"key:"/pods/" range_end:"/pods0""#);
    assert_eq!(read["prefix"], "read-only range ");
    let response = read["response"].as_str().unwrap();
    assert!(response.starts_with("range_response_count:1 size:"));
    assert!(counted >= 3.0, "{counted}");

    let stats = with_message(&lines, "request stats");
    let of = |method: &str| stats.iter().find(|line| line["response type"] == method);
    let put = of("/etcdserverpb.KV/Put").unwrap();
    assert_eq!(
        (&put["request count"], &put["request content"]),
        (&1.into(), &r#"key:"/pods/a" value_size:12"#.into())
    );
    let read = of("/etcdserverpb.KV/Range").unwrap();
    assert_eq!(read["response count"], 1);

    let refused = with_message(&lines, "failed to apply request");
    assert_eq!(refused.len(), 1);
    assert_eq!(refused[0]["error"], "etcdserver: requested lease not found");
    let lines: Vec<String> = lines.iter().map(ToString::to_string).collect();
    assert!(!lines.concat().contains("confidential"));
}

#[test]
fn a_password_in_the_name_of_a_user_is_not_logged() {
    let data = tempfile::tempdir().unwrap();
    let lines =
        MemberProcess::spawn_alone(&data.path().join("m"), &["--discovery-user=root:sesame"])
            .until(SERVING);
    let text = String::from_iter(lines.iter().map(ToString::to_string));
    assert!(
        text.contains("discovery-user") && !text.contains("sesame"),
        "{text}"
    );
}

#[test]
fn start_and_end_have_the_lines_that_harnesses_wait_for() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let server = command("m", &data.path().join("m"), ports);
    let mut member = MemberProcess::spawn(server, ports);
    let lines = member.until(SERVING);
    let expected = [
        "Initialize and start etcd server",
        "starting an etcd server",
        "opened backend db",
        "kvstore restored",
        "starting etcd server",
        "now serving peer/client/metrics",
        "ready to serve client requests",
        "grpc service status changed",
        SERVING,
    ];
    let messages = lines.iter().map(|line| line["msg"].as_str().unwrap());
    let found: Vec<&str> = messages.filter(|text| expected.contains(text)).collect();
    assert_eq!(found, expected);
    let leader = lines.iter().find_map(|line| {
        let message = line["msg"].as_str()?;
        message.strip_suffix(" became leader at term 2")
    });
    let id = leader.unwrap_or_else(|| panic!("no leader in {lines:#?}"));
    let elected = format!("raft.node: {id} elected leader {id} at term 2");
    assert_eq!(with_message(&lines, &elected)[0]["logger"], "raft");

    member.signal_to_end();
    let (lines, code) = member.end();
    assert_eq!(code, Some(0));
    let expected = [
        "received signal; shutting down",
        "closing etcd server",
        "skipped leadership transfer for single voting member cluster",
        "stopped serving peer traffic",
        "closed etcd server",
    ];
    let messages = lines.iter().map(|line| line["msg"].as_str().unwrap());
    let found: Vec<&str> = messages.filter(|text| expected.contains(text)).collect();
    assert_eq!(found, expected);
    let closed = with_message(&lines, "closed etcd server")[0];
    assert_eq!(
        (&closed["name"], &closed["advertise-client-urls"][0]),
        (&"m".into(), &url(ports.client).into())
    );
}

#[test]
fn a_leader_that_loses_its_majority_says_so() {
    let cluster = Cluster::new(2, &[]);
    let mut members = cluster.start_leader_first();
    let header = members[0].put("key", "value").unwrap().header.unwrap();
    let id = MemberId(header.member_id);
    let term = header.raft_term;
    drop(members.pop());
    let stepped = format!("{id} stepped down to follower since quorum is not active");
    members[0].until(&stepped);
    members[0].until(&format!("raft.node: {id} lost leader {id} at term {term}"));
}
