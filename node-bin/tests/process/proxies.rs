//! Tests of `gateway` and `grpc-proxy` in front of a member.

use std::{fs, net::TcpListener, os::unix::process::ExitStatusExt, thread};

use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest};
use testkit::{
    authority::{Authority, LEAF, Leaf, TlsFiles},
    free_port,
};
use tonic::Code;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, eventually, get, node_bin_command},
    real_clients::Curl,
    tool::{tool_error, try_output},
};

/// Starts a proxy in front of these ports.
pub(crate) fn spawn_proxy(kind: &str, member_ports: &[u16], flags: &[&str]) -> MemberProcess {
    let ports = Ports::free();
    let mut command = node_bin_command("");
    let endpoints: Vec<String> = member_ports
        .iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect();
    command
        .args([kind, "start"])
        .arg(format!("--listen-addr=127.0.0.1:{}", ports.client))
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .args(flags);
    MemberProcess::spawn(command, ports)
}

#[test]
fn the_gateway_forwards_connections_to_a_running_member() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let mut gateway = spawn_proxy("gateway", &[free_port(), member.ports.client], &[]);
    gateway.wait_for_log("ready to proxy client requests");
    for _ in 0..3 {
        gateway.put("key", "value").unwrap();
    }
    gateway.wait_for_log("deactivated endpoint");
    assert_eq!(member.revision(), 4);
    let exit_status = gateway.terminate();
    assert_eq!(
        (exit_status.code(), exit_status.signal()),
        (Some(143), None)
    );
}

#[test]
fn the_grpc_proxy_forwards_requests_and_serves_metrics_and_health() {
    let mut member = MemberProcess::start_in_temp_dir(&[]);
    let metrics_port = free_port();
    let metrics_flag = format!("--metrics-addr=http://127.0.0.1:{metrics_port}");
    let mut proxy = spawn_proxy(
        "grpc-proxy",
        &[free_port(), member.ports.client],
        &[&metrics_flag],
    );
    proxy.wait_for_log("started gRPC proxy");

    proxy.put("key", "value").unwrap();
    assert_eq!(proxy.revision(), 2);
    let grant = proxy.call(LeaseGrantRequest { ttl: 60, id: 7 });
    assert_eq!(grant.unwrap().ttl, 60);
    let keep_alives = vec![LeaseKeepAliveRequest { id: 7 }; 2];
    let responses = proxy.stream(keep_alives);
    let responses = responses.unwrap();
    assert_eq!(responses.len(), 2);
    let members = proxy.call(MemberListRequest::default()).unwrap();
    assert_eq!(members.members[0].client_urls, ["127.0.0.1:23790"]);

    // The first endpoint is down, and the metrics always come from the first endpoint.
    assert_eq!(get(metrics_port, "/metrics").0, 500);
    for port in [metrics_port, proxy.ports.client] {
        let healthy_response = (200, "{\"health\":\"true\",\"reason\":\"\"}".into());
        assert_eq!(get(port, "/health"), healthy_response);
        let proxy_metrics = get(port, "/proxy/metrics").1;
        for kind in ["hits", "keys", "misses"] {
            let line = format!("\netcd_grpc_proxy_cache_{kind}_total 0\n");
            assert!(proxy_metrics.contains(&line), "{proxy_metrics}");
        }
        assert_eq!(get(port, "/version").0, 404);
    }
    member.terminate();
    eventually("unhealthy", || get(metrics_port, "/health").0 == 503);
    let error = proxy.put("key", "value").unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
}

#[test]
#[ignore = "needs curl"]
fn the_grpc_proxy_uses_tls_if_it_has_a_certificate() {
    let curl = Curl::find();
    let temp_dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start_single(&temp_dir.path().join("m"), &[]);
    let data_dir_flag = format!("--data-dir={}", temp_dir.path().display());
    let flags = ["--auto-tls", &data_dir_flag];
    let mut proxy = spawn_proxy("grpc-proxy", &[member.ports.client], &flags);
    proxy.wait_for_log("started gRPC proxy");
    let url = format!("https://127.0.0.1:{}/health", proxy.ports.client);
    let response = curl.request(&url, &["--insecure"]).unwrap();
    assert_eq!(
        (response.status, &*response.version),
        (200, "2"),
        "{response:?}"
    );
    assert!(curl.request(&url.replace("https", "http"), &[]).is_err());
}

#[test]
fn the_grpc_proxy_fails_over_from_an_unresponsive_member() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start_single(&temp_dir.path().join("m"), &[]);
    let data_dir_flag = format!("--data-dir={}", temp_dir.path().display());
    let flags = ["--auto-tls", &data_dir_flag];
    let mut upstream = spawn_proxy("grpc-proxy", &[member.ports.client], &flags);
    upstream.wait_for_log("started gRPC proxy");
    // This listener accepts connections, but never responds to the TLS handshake.
    let unresponsive_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = [
        unresponsive_listener.local_addr().unwrap().port(),
        upstream.ports.client,
    ];
    let mut proxy = spawn_proxy("grpc-proxy", &members, &["--insecure-skip-tls-verify"]);
    proxy.wait_for_log("started gRPC proxy");
    eventually("healthy", || get(proxy.ports.client, "/health").0 == 200);
}

#[test]
fn the_grpc_proxy_finds_the_other_members() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let seed_member = members.swap_remove(0);
    let flags = ["--endpoints-auto-sync-interval=100ms"];
    let mut proxy = spawn_proxy("grpc-proxy", &[seed_member.ports.client], &flags);
    proxy.wait_for_log("set etcd endpoints by autoSync");
    proxy.put("key", "value").unwrap();
    drop(seed_member);
    eventually("served by another member", || {
        proxy.put("key", "value").is_ok()
    });
}

/// Writes a single PEM file with a key followed by its certificate. Returns the `--cert` and `--key` flags for it.
fn write_key_then_cert(
    files: &TlsFiles,
    authority: &Authority,
    common_name: &'static str,
) -> [String; 2] {
    let (certificate, key) = authority.issue(Leaf {
        common_name,
        ..LEAF
    });
    let path = files.path("both.pem");
    fs::rename(files.write("next.pem", key + &certificate), &path).unwrap();
    ["cert", "key"].map(|flag| format!("--{flag}={}", path.display()))
}

#[test]
fn the_grpc_proxy_rejects_a_certificate_that_has_a_common_name_or_is_unreadable() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let [cert, key] = write_key_then_cert(&files, &authority, "root");
    let listen_flag = format!("--listen-addr=127.0.0.1:{}", free_port());
    let endpoints_flag = format!("--endpoints=127.0.0.1:{}", free_port());
    let start_error = || {
        tool_error(&[
            "grpc-proxy",
            "start",
            &listen_flag,
            &endpoints_flag,
            &cert,
            &key,
        ])
    };
    assert!(start_error().starts_with("cert has non empty Common Name (root)"));
    let unreadable_cert = "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n";
    files.write("both.pem", authority.issue(LEAF).1 + unreadable_cert);
    assert!(start_error().contains("both.pem cannot be used"));
}

#[test]
fn the_grpc_proxy_does_not_reload_a_certificate_with_a_common_name() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let [cert, key] = write_key_then_cert(&files, &authority, "");
    // Each handshake checks the files first, whether it succeeds or not.
    let member = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = member.local_addr().unwrap().port();
    thread::spawn(move || member.incoming().for_each(drop));
    let flags = [&cert, &key, "--endpoints-auto-sync-interval=100ms"];
    let mut proxy = spawn_proxy("grpc-proxy", &[port], &flags);
    proxy.wait_for_log("started gRPC proxy");
    write_key_then_cert(&files, &authority, "");
    proxy.wait_for_log("reloaded changed TLS files");
    write_key_then_cert(&files, &authority, "root");
    let log = proxy.wait_for_log("changed TLS files cannot be used; the old ones stay in use");
    let error = log.last().unwrap()["error"].as_str().unwrap();
    assert!(error.contains("Common Name (root)"), "{error}");
}

#[test]
fn a_proxy_explains_invalid_flags() {
    for (kind, flag, reason) in [
        (
            "gateway",
            "--endpoints=10.0.0.1",
            "error parsing endpoint \"10.0.0.1\"",
        ),
        (
            "grpc-proxy",
            "--resolver-prefix=proxies",
            "a --resolver-ttl such as 60",
        ),
        ("grpc-proxy", "--trusted-ca-file=ca.pem", "add --cert-file"),
        (
            "grpc-proxy",
            "--trusted-ca-file=ca.pem --auto-tls",
            "add --cert-file",
        ),
        (
            "grpc-proxy",
            "--experimental-leasing-prefix=/l/",
            "stale reads",
        ),
        (
            "grpc-proxy",
            "--experimental-serializable-ordering",
            "use linearizable reads",
        ),
        (
            "grpc-proxy",
            "--insecure-transport=false",
            "does not secure",
        ),
        ("gateway", "--cacert=ca.pem", "does not secure"),
        (
            "grpc-proxy",
            "--cert-file=nosuch.pem",
            "KeyFile and CertFile must both be present",
        ),
        (
            "grpc-proxy",
            "--metrics-addr=https://127.0.0.1:1",
            "--cert-file",
        ),
    ] {
        let listen_flag = format!("--listen-addr=127.0.0.1:{}", free_port());
        let mut command = node_bin_command(&format!("{kind} start {listen_flag} {flag}"));
        let text = try_output(&mut command).expect_err(flag);
        assert!(text.contains(reason), "{flag}: {text}");
    }
}

#[test]
fn the_proxies_accept_the_flags_used_in_the_etcd_guides() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let ca_flag = format!("--trusted-ca-file={}", files.path("ca.pem").display());
    for line in [
        &format!("gateway {ca_flag} --insecure-discovery --retry-delay=10s"),
        "grpc-proxy --debug --max-send-bytes=10485760 --max-recv-bytes=10485760",
        "grpc-proxy --resolver-prefix=proxies --resolver-ttl=60 --advertise-client-url=127.0.0.1:1",
        "grpc-proxy --grpc-keepalive-interval=30s --data-dir=unused",
    ] {
        let args: Vec<_> = line.split(' ').collect();
        let proxy = spawn_proxy(args[0], &[member.ports.client], &args[1..]);
        eventually(line, || proxy.put("key", "value").is_ok());
    }
}

#[test]
fn a_proxy_logs_the_flags_without_effect() {
    let warned_flags = |kind, flags: &str, ready_message| {
        let flags: Vec<_> = flags.split(' ').collect();
        let lines = spawn_proxy(kind, &[free_port()], &flags).wait_for_log(ready_message);
        let names = lines.iter().filter_map(|line| line["flag"].as_str());
        names.collect::<Vec<_>>().join(" ")
    };
    let ready_message = "started gRPC proxy";
    let flags = "--debug --max-send-bytes=1 --enable-pprof --grpc-keepalive-min-time=1s --client-crl-file=r";
    assert_eq!(
        warned_flags("grpc-proxy", flags, ready_message),
        "debug max-send-bytes enable-pprof grpc-keepalive-min-time client-crl-file"
    );
    let defaults = "--experimental-leasing-prefix= --experimental-serializable-ordering=false --trusted-ca-file=";
    assert_eq!(warned_flags("grpc-proxy", defaults, ready_message), "");
    let ready_message = "ready to proxy client requests";
    assert_eq!(
        warned_flags("gateway", "--trusted-ca-file=c", ready_message),
        "trusted-ca-file"
    );
}

#[test]
fn both_proxies_accept_quoted_lists() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let endpoints = format!("--endpoints=\"127.0.0.1:{}\"", member.ports.client);
    let mut gateway = spawn_proxy("gateway", &[], &[&endpoints]);
    gateway.wait_for_log("ready to proxy client requests");
    gateway.put("key", "value").unwrap();

    // Only the first flag names an unsupported suite, so a warning about it proves that repeated flags accumulate.
    let suites = [
        "--listen-cipher-suites=\"TLS_RSA_WITH_AES_128_CBC_SHA\"",
        "--listen-cipher-suites=\"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\"",
    ];
    let mut proxy = spawn_proxy("grpc-proxy", &[], &[&endpoints, suites[0], suites[1]]);
    let log = proxy.wait_for_log("started gRPC proxy");
    let ignored_suites: Vec<_> = log
        .iter()
        .filter_map(|line| line["cipher-suite"].as_str())
        .collect();
    assert_eq!(ignored_suites, ["TLS_RSA_WITH_AES_128_CBC_SHA"]);
    proxy.put("key", "value").unwrap();
}
