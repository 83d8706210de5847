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
    member::{
        MemberProcess, Ports, SERVING, WAIT_TIMEOUT, command, eventually, get, startup_error, url,
    },
};

/// Excludes metrics that a single member lacks: those of other members, the v2 store and the gRPC proxy.
fn is_expected(family: &Family) -> bool {
    const PEER_METRICS: [&str; 3] = [
        "etcd_network_active_peers",
        "etcd_network_peer_round_trip_time_seconds",
        "etcd_network_peer_sent_bytes_total",
    ];
    let excluded_prefixes = ["etcd_debugging_store_", "etcd_grpc_proxy_"];
    !PEER_METRICS.contains(&&*family.name)
        && !excluded_prefixes
            .iter()
            .any(|prefix| family.name.starts_with(prefix))
}

#[test]
fn a_member_serves_health_and_metrics_and_stops_cleanly() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut member_command = command("m", &temp_dir.path().join("m"), ports);
    member_command.arg("--metrics=extensive");
    let mut member = MemberProcess::spawn(member_command, ports);
    let lines = member.wait_for_log("ready to serve client requests");
    for line in &lines {
        for key in ["level", "ts", "caller", "msg"] {
            assert!(line[key].is_string(), "{key} is missing in {line}");
        }
        let is_kebab_case = line
            .as_object()
            .unwrap()
            .keys()
            .all(|key| !key.contains('_'));
        assert!(is_kebab_case, "{line}");
    }
    member.wait_for_log(SERVING);

    let healthy_response = (200, "{\"health\":\"true\",\"reason\":\"\"}".to_string());
    for port in [ports.client, ports.metrics] {
        assert_eq!(get(port, "/health"), healthy_response);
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
    let handled_samples: Vec<_> = scrape
        .values("grpc_server_handled_total")
        .filter(|sample| sample.value > 0.0)
        .collect();
    assert_eq!(handled_samples.len(), 1);
    assert_eq!(
        (
            handled_samples[0].label("grpc_method"),
            handled_samples[0].label("grpc_code")
        ),
        (Some("Put"), Some("OK"))
    );

    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn a_port_in_use_is_reported_before_the_disk_is_changed() {
    let occupied_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client_port = occupied_listener.local_addr().unwrap().port();
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("m");
    let ports = Ports {
        client: client_port,
        ..Ports::free()
    };
    let error = startup_error(command("m", &path, ports));
    assert!(
        error.contains(&format!("127.0.0.1:{client_port}")),
        "{error}"
    );
    assert!(!path.exists());
}

#[test]
fn a_missing_wal_error_mentions_the_wal_dir_flag() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("m");
    let wal = dir.path().join("wal");
    let wal_flag = format!("--wal-dir={}", wal.display());
    let mut member = MemberProcess::start_single(&data_dir, &[&wal_flag]);
    member.put("key", "value").unwrap();
    assert!(member.terminate().success());
    let error = startup_error(command("m", &data_dir, member.ports));
    assert!(error.contains("--wal-dir"), "{error}");
    assert!(!data_dir.join("member/wal").exists());
    MemberProcess::start_single(&data_dir, &[&wal_flag]);
}

/// Name resolution is retried for 30 s, and then the member would exit with 1.
#[test]
fn a_signal_stops_a_member_that_waits_for_dns() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::spawn_single(
        &temp_dir.path().join("m"),
        &["--initial-cluster", "m=http://a.name.invalid:2380"],
    );
    member.wait_for_log("failed to resolve URL Host");
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn auto_compaction_follows_the_flags() {
    let flags = [
        "--auto-compaction-mode=periodic",
        "--auto-compaction-retention=200ms",
    ];
    let member = MemberProcess::start_in_temp_dir(&flags);
    let revision = (0..5)
        .map(|_| member.put("key", "value").unwrap().header.unwrap().revision)
        .max()
        .unwrap();
    eventually("compacted", || {
        member.metric("etcd_debugging_mvcc_compact_revision") == Some(revision as f64)
    });
    let stale_read = request::get_at("key", revision - 1);
    let error = member.call(stale_read).unwrap_err();
    assert_eq!(
        error.message(),
        "etcdserver: mvcc: required revision has been compacted"
    );
}

#[test]
fn flags_without_effect_are_logged_at_start() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut command_line = command("m", &temp_dir.path().join("m"), ports);
    command_line.args([
        "--memory-mlock",
        "--experimental-stop-grpc-service-on-defrag",
    ]);
    let mut member = MemberProcess::spawn(command_line, ports);
    let lines = member.wait_for_log(SERVING);
    let has_warning = |key: &str, name: &str| {
        lines
            .iter()
            .any(|line| line["level"] == "warn" && line[key] == name)
    };
    assert!(
        has_warning("flag", "memory-mlock")
            && has_warning("feature-gate", "StopGRPCServiceOnDefrag")
    );
    let metrics = get(ports.metrics, "/metrics").1;
    let gate = "etcd_server_feature_enabled{name=\"StopGRPCServiceOnDefrag\",stage=\"ALPHA\"} 0";
    assert!(metrics.contains(gate), "{metrics}");
}

/// A mock of systemd's notification socket.
pub(crate) struct Systemd {
    socket: UnixDatagram,
    pub path: PathBuf,
}

impl Systemd {
    pub(crate) fn new(dir: &Path) -> Systemd {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Systemd { socket, path }
    }

    pub(crate) fn recv(&self) -> String {
        let mut message = [0; 512];
        let length = self.socket.recv(&mut message).unwrap();
        String::from_utf8(message[..length].to_vec()).unwrap()
    }
}

#[test]
fn systemd_is_notified_once_the_member_serves() {
    let temp_dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(temp_dir.path());
    let ports = Ports::free();
    let mut server = command("m", &temp_dir.path().join("m"), ports);
    server.env("NOTIFY_SOCKET", &systemd.path);
    let _member = MemberProcess::spawn(server, ports);
    while !systemd.recv().starts_with("READY=1\n") {}
    assert_eq!(get(ports.client, "/livez").0, 200);
}

#[test]
fn systemd_status_lists_the_peers_that_the_first_member_waits_for() {
    let cluster = Cluster::new(2, &[]);
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    let spawn_first = || {
        let mut command = cluster.command(0);
        command.env("NOTIFY_SOCKET", &systemd.path);
        MemberProcess::spawn(command, cluster.ports[0])
    };
    let first = spawn_first();
    let missing_peer_url = url(cluster.ports[1].peer);
    let status = systemd.recv();
    assert!(status.starts_with("STATUS=Starting: waiting") && status.ends_with(&missing_peer_url));
    let second = cluster.restart(1);
    while !systemd.recv().starts_with("READY=1\n") {}

    drop((first, second));
    let _first = spawn_first();
    let status = format!("STATUS=Waiting for other members: {missing_peer_url}");
    while systemd.recv() != status {}
}

/// The lines with this message.
fn lines_with_message<'a>(lines: &'a [Value], message: &str) -> Vec<&'a Value> {
    let lines = lines.iter().filter(|line| line["msg"] == message);
    lines.collect()
}

#[test]
fn slow_requests_are_logged_without_their_values() {
    let flags = [
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
    ];
    let mut member = MemberProcess::start_in_temp_dir(&flags);
    member.put("/pods/a", "confidential").unwrap();
    let range = request::range("/pods/", "/pods0");
    let read = member.call(range);
    assert_eq!(read.unwrap().count, 1);
    let invalid_put = request::leased_put("/pods/b", "", 7);
    member.call(invalid_put).unwrap_err();
    let slow_applies = member.metric("etcd_server_slow_apply_total").unwrap();
    member.send_sigterm();
    let (lines, _) = member.wait_for_exit();

    let slow_lines = lines_with_message(&lines, "apply request took too long");
    let slow_line_for = |request: &str| {
        let line = slow_lines.iter().find(|line| {
            let text = line["request"].as_str().unwrap();
            text.contains(request)
        });
        *line.unwrap_or_else(|| panic!("no {request} in {slow_lines:#?}"))
    };
    let put = slow_line_for(r#"put:<key:"/pods/a" value_size:12 >"#);
    assert_eq!(put["prefix"], "");
    let read = slow_line_for(r#"key:"/pods/" range_end:"/pods0""#);
    assert_eq!(read["prefix"], "read-only range ");
    let response = read["response"].as_str().unwrap();
    assert!(response.starts_with("range_response_count:1 size:"));
    assert!(slow_applies >= 3.0, "{slow_applies}");

    let stats = lines_with_message(&lines, "request stats");
    let stats_for = |method: &str| stats.iter().find(|line| line["response type"] == method);
    let put = stats_for("/etcdserverpb.KV/Put").unwrap();
    assert_eq!(
        (&put["request count"], &put["request content"]),
        (&1.into(), &r#"key:"/pods/a" value_size:12"#.into())
    );
    let read = stats_for("/etcdserverpb.KV/Range").unwrap();
    assert_eq!(read["response count"], 1);

    let apply_failures = lines_with_message(&lines, "failed to apply request");
    assert_eq!(apply_failures.len(), 1);
    assert_eq!(
        apply_failures[0]["error"],
        "etcdserver: requested lease not found"
    );
    let lines: Vec<String> = lines.iter().map(ToString::to_string).collect();
    assert!(!lines.concat().contains("confidential"));
}

#[test]
fn the_password_in_discovery_user_is_not_logged() {
    let temp_dir = tempfile::tempdir().unwrap();
    let lines = MemberProcess::spawn_single(
        &temp_dir.path().join("m"),
        &["--discovery-user=root:sesame"],
    )
    .wait_for_log(SERVING);
    let text = String::from_iter(lines.iter().map(ToString::to_string));
    assert!(
        text.contains("discovery-user") && !text.contains("sesame"),
        "{text}"
    );
}

#[test]
fn startup_and_shutdown_log_the_lines_that_harnesses_wait_for() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let server = command("m", &temp_dir.path().join("m"), ports);
    let mut member = MemberProcess::spawn(server, ports);
    let lines = member.wait_for_log(SERVING);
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
    let logged_messages: Vec<&str> = messages.filter(|text| expected.contains(text)).collect();
    assert_eq!(logged_messages, expected);
    let leader = lines.iter().find_map(|line| {
        let message = line["msg"].as_str()?;
        message.strip_suffix(" became leader at term 2")
    });
    let id = leader.unwrap_or_else(|| panic!("no leader in {lines:#?}"));
    assert_eq!(
        lines_with_message(
            &lines,
            &format!("{id} is starting a new election at term 1")
        )
        .len(),
        1
    );
    let election_message = format!("raft.node: {id} elected leader {id} at term 2");
    assert_eq!(
        lines_with_message(&lines, &election_message)[0]["logger"],
        "raft"
    );

    member.send_sigterm();
    let (lines, code) = member.wait_for_exit();
    assert_eq!(code, Some(0));
    let expected = [
        "received signal; shutting down",
        "closing etcd server",
        "skipped leadership transfer for single voting member cluster",
        "stopped serving peer traffic",
        "closed etcd server",
    ];
    let messages = lines.iter().map(|line| line["msg"].as_str().unwrap());
    let logged_messages: Vec<&str> = messages.filter(|text| expected.contains(text)).collect();
    assert_eq!(logged_messages, expected);
    let closed_line = lines_with_message(&lines, "closed etcd server")[0];
    assert_eq!(
        (
            &closed_line["name"],
            &closed_line["advertise-client-urls"][0]
        ),
        (&"m".into(), &url(ports.client).into())
    );
}

#[test]
fn a_leader_that_loses_quorum_logs_its_step_down() {
    let cluster = Cluster::new(2, &[]);
    let mut members = cluster.start_leader_first();
    let header = members[0].put("key", "value").unwrap().header.unwrap();
    let id = MemberId(header.member_id);
    let term = header.raft_term;
    drop(members.pop());
    let step_down_message = format!("{id} stepped down to follower since quorum is not active");
    members[0].wait_for_log(&step_down_message);
    members[0].wait_for_log(&format!("raft.node: {id} lost leader {id} at term {term}"));
}
