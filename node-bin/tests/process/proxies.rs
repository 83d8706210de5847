//! The two proxies in front of a member.

use std::{fs, net::TcpListener, os::unix::process::ExitStatusExt, thread};

use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest};
use testkit::{
    authority::{Authority, Files, LEAF, Leaf},
    free_port,
};
use tonic::Code;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, eventually, get, program},
    real_clients::Curl,
    tool::{error_of, try_output},
};

/// Starts a proxy in front of these ports.
pub(crate) fn proxy(kind: &str, members: &[u16], flags: &[&str]) -> MemberProcess {
    let ports = Ports::free();
    let mut command = program("");
    let endpoints: Vec<String> = members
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
fn the_gateway_passes_connections_to_a_member_that_runs() {
    let member = MemberProcess::fresh(&[]);
    let mut gateway = proxy("gateway", &[free_port(), member.ports.client], &[]);
    gateway.until("ready to proxy client requests");
    for _ in 0..3 {
        gateway.put("key", "value").unwrap();
    }
    gateway.until("deactivated endpoint");
    assert_eq!(member.revision(), 4);
    let ended = gateway.terminate();
    assert_eq!((ended.code(), ended.signal()), (Some(143), None));
}

#[test]
fn the_grpc_proxy_passes_calls_and_publishes_metrics_and_health() {
    let mut member = MemberProcess::fresh(&[]);
    let metrics = free_port();
    let url = format!("--metrics-addr=http://127.0.0.1:{metrics}");
    let mut proxy = proxy("grpc-proxy", &[free_port(), member.ports.client], &[&url]);
    proxy.until("started gRPC proxy");

    proxy.put("key", "value").unwrap();
    assert_eq!(proxy.revision(), 2);
    let granted = proxy.call(LeaseGrantRequest { ttl: 60, id: 7 });
    assert_eq!(granted.unwrap().ttl, 60);
    let renew = vec![LeaseKeepAliveRequest { id: 7 }; 2];
    let renewed = proxy.stream(renew);
    let renewed = renewed.unwrap();
    assert_eq!(renewed.len(), 2);
    let members = proxy.call(MemberListRequest::default()).unwrap();
    assert_eq!(members.members[0].client_urls, ["127.0.0.1:23790"]);

    // The first endpoint does not run, and the metrics are always those of the first.
    assert_eq!(get(metrics, "/metrics").0, 500);
    for port in [metrics, proxy.ports.client] {
        let healthy = (200, "{\"health\":\"true\",\"reason\":\"\"}".into());
        assert_eq!(get(port, "/health"), healthy);
        let own = get(port, "/proxy/metrics").1;
        assert!(
            own.contains("\netcd_grpc_proxy_cache_hits_total 0\n"),
            "{own}"
        );
        assert_eq!(get(port, "/version").0, 404);
    }
    member.terminate();
    eventually("unhealthy", || get(metrics, "/health").0 == 503);
    let refused = proxy.put("key", "value").unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
}

#[test]
#[ignore = "needs curl"]
fn the_grpc_proxy_uses_tls_if_it_has_a_certificate() {
    let curl = Curl::find();
    let data = tempfile::tempdir().unwrap();
    let member = MemberProcess::alone(&data.path().join("m"), &[]);
    let folder = format!("--data-dir={}", data.path().display());
    let flags = ["--auto-tls", &folder];
    let mut proxy = proxy("grpc-proxy", &[member.ports.client], &flags);
    proxy.until("started gRPC proxy");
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
fn the_grpc_proxy_leaves_a_member_that_is_silent() {
    let data = tempfile::tempdir().unwrap();
    let member = MemberProcess::alone(&data.path().join("m"), &[]);
    let folder = format!("--data-dir={}", data.path().display());
    let flags = ["--auto-tls", &folder];
    let mut behind = proxy("grpc-proxy", &[member.ports.client], &flags);
    behind.until("started gRPC proxy");
    // It accepts connections, but never answers the TLS handshake.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = [silent.local_addr().unwrap().port(), behind.ports.client];
    let mut proxy = proxy("grpc-proxy", &members, &["--insecure-skip-tls-verify"]);
    proxy.until("started gRPC proxy");
    eventually("healthy", || get(proxy.ports.client, "/health").0 == 200);
}

#[test]
fn the_grpc_proxy_finds_the_other_members() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let known = members.swap_remove(0);
    let flags = ["--endpoints-auto-sync-interval=100ms"];
    let mut proxy = proxy("grpc-proxy", &[known.ports.client], &flags);
    proxy.until("set etcd endpoints by autoSync");
    proxy.put("key", "value").unwrap();
    drop(known);
    eventually("served by another member", || {
        proxy.put("key", "value").is_ok()
    });
}

/// Writes one file with a key and then its certificate. Returns the flags for it.
fn key_first(files: &Files, authority: &Authority, common_name: &'static str) -> [String; 2] {
    let (certificate, key) = authority.issue(Leaf {
        common_name,
        ..LEAF
    });
    let path = files.path("both.pem");
    fs::rename(files.write("next.pem", key + &certificate), &path).unwrap();
    ["cert", "key"].map(|flag| format!("--{flag}={}", path.display()))
}

#[test]
fn the_grpc_proxy_refuses_a_certificate_with_a_name_or_one_that_it_cannot_read() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let [cert, key] = key_first(&files, &authority, "root");
    let listen = format!("--listen-addr=127.0.0.1:{}", free_port());
    let members = format!("--endpoints=127.0.0.1:{}", free_port());
    let refusal = || error_of(&["grpc-proxy", "start", &listen, &members, &cert, &key]);
    assert!(refusal().starts_with("cert has non empty Common Name (root)"));
    let unreadable = "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n";
    files.write("both.pem", authority.issue(LEAF).1 + unreadable);
    assert!(refusal().contains("both.pem cannot be used"));
}

#[test]
fn the_grpc_proxy_does_not_reload_a_certificate_with_a_name() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let [cert, key] = key_first(&files, &authority, "");
    // Each handshake checks the files first, whether it succeeds or not.
    let member = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = member.local_addr().unwrap().port();
    thread::spawn(move || member.incoming().for_each(drop));
    let flags = [&cert, &key, "--endpoints-auto-sync-interval=100ms"];
    let mut proxy = proxy("grpc-proxy", &[port], &flags);
    proxy.until("started gRPC proxy");
    key_first(&files, &authority, "");
    proxy.until("reloaded changed TLS files");
    key_first(&files, &authority, "root");
    let log = proxy.until("changed TLS files cannot be used; the old ones stay in use");
    let error = log.last().unwrap()["error"].as_str().unwrap();
    assert!(error.contains("Common Name (root)"), "{error}");
}

#[test]
fn a_proxy_says_what_is_wrong_with_its_flags() {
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
        let listen = format!("--listen-addr=127.0.0.1:{}", free_port());
        let mut command = program(&format!("{kind} start {listen} {flag}"));
        let text = try_output(&mut command).expect_err(flag);
        assert!(text.contains(reason), "{flag}: {text}");
    }
}

#[test]
fn the_proxies_take_the_flags_of_etcds_guides() {
    let member = MemberProcess::fresh(&[]);
    let files = Files::new(&Authority::new("ca"), LEAF);
    let authority = format!("--trusted-ca-file={}", files.path("ca.pem").display());
    for line in [
        &format!("gateway {authority} --insecure-discovery --retry-delay=10s"),
        "grpc-proxy --debug --max-send-bytes=10485760 --max-recv-bytes=10485760",
        "grpc-proxy --resolver-prefix=proxies --resolver-ttl=60 --advertise-client-url=127.0.0.1:1",
        "grpc-proxy --grpc-keepalive-interval=30s --data-dir=unused",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let proxy = proxy(words[0], &[member.ports.client], &words[1..]);
        eventually(line, || proxy.put("key", "value").is_ok());
    }
}

#[test]
fn a_proxy_logs_the_flags_without_effect() {
    let warned = |kind, flags: &str, ready| {
        let flags: Vec<_> = flags.split(' ').collect();
        let lines = proxy(kind, &[free_port()], &flags).until(ready);
        let names = lines.iter().filter_map(|line| line["flag"].as_str());
        names.collect::<Vec<_>>().join(" ")
    };
    let ready = "started gRPC proxy";
    let flags = "--debug --max-send-bytes=1 --enable-pprof --grpc-keepalive-min-time=1s --client-crl-file=r";
    assert_eq!(
        warned("grpc-proxy", flags, ready),
        "debug max-send-bytes enable-pprof grpc-keepalive-min-time client-crl-file"
    );
    let defaults = "--experimental-leasing-prefix= --experimental-serializable-ordering=false --trusted-ca-file=";
    assert_eq!(warned("grpc-proxy", defaults, ready), "");
    let ready = "ready to proxy client requests";
    assert_eq!(
        warned("gateway", "--trusted-ca-file=c", ready),
        "trusted-ca-file"
    );
}

#[test]
fn both_proxies_accept_quoted_lists() {
    let member = MemberProcess::fresh(&[]);
    let endpoints = format!("--endpoints=\"127.0.0.1:{}\"", member.ports.client);
    let mut gateway = proxy("gateway", &[], &[&endpoints]);
    gateway.until("ready to proxy client requests");
    gateway.put("key", "value").unwrap();

    // Only the first occurrence has a suite that is left out, so its warning shows that repeated flags add up.
    let suites = [
        "--listen-cipher-suites=\"TLS_RSA_WITH_AES_128_CBC_SHA\"",
        "--listen-cipher-suites=\"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\"",
    ];
    let mut proxy = proxy("grpc-proxy", &[], &[&endpoints, suites[0], suites[1]]);
    let log = proxy.until("started gRPC proxy");
    let left_out: Vec<_> = log
        .iter()
        .filter_map(|line| line["cipher-suite"].as_str())
        .collect();
    assert_eq!(left_out, ["TLS_RSA_WITH_AES_128_CBC_SHA"]);
    proxy.put("key", "value").unwrap();
}
