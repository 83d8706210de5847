//! Tests of `doctor`, the console and other web pages on members that require client certificates.

use std::net::TcpListener;

use super::*;
use crate::{
    cluster::Cluster,
    member::{eventually_slow, get, url},
};

#[test]
fn the_doctor_reads_metrics_and_the_certificate_over_tls() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let server = TlsMember::start(&mutual_tls_flags(&files));
    let url = server.url("");
    let flags = certificate_flags(&files);
    let doctor = [
        "doctor",
        "--sample=1s",
        "--command-timeout=30s",
        "--only=certificate,files",
        "--endpoints",
        &url,
    ];
    eventually_slow("judged", || {
        tool_output(&[&doctor[..], &as_strs(&flags)].concat()).ends_with("2 checks: 2 passed\n")
    });
}

#[test]
#[ignore = "needs curl"]
fn neither_doctor_nor_the_console_leaks_tls_protected_data() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let plaintext_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let metrics_port = Ports::free().metrics;
    let mut flags = mutual_tls_flags(&files);
    flags.push(format!(
        "--advertise-client-urls={}",
        url(plaintext_listener.local_addr().unwrap().port())
    ));
    flags.push(format!("--listen-metrics-urls={}", url(metrics_port)));
    let server = TlsMember::start(&flags);
    let endpoint = server.url("");
    let flags = certificate_flags(&files);
    let doctor = [
        "doctor",
        "--sample=1s",
        "--command-timeout=60s",
        "--only=reach",
        "--user=root:secret",
        "--endpoints",
        &endpoint,
    ];
    tool_output(&[&doctor[..], &as_strs(&flags)].concat());
    plaintext_listener.set_nonblocking(true).unwrap();
    assert!(
        plaintext_listener.accept().is_err(),
        "the plain URL was dialled"
    );

    // This is kubeadm's layout. A client certificate grants access to the member names, and the plaintext port never
    // serves them.
    let curl = Curl::find();
    let response = curl.request(&server.url("/console/data"), &as_strs(&flags));
    assert!(response.unwrap().body.contains(r#""observer":"m""#));
    let data: serde_json::Value =
        serde_json::from_str(&get(metrics_port, "/console/data").1).unwrap();
    let local_member = &data["members"][0];
    assert!(
        local_member["id"].is_string() && local_member["name"] == local_member["id"],
        "{local_member}"
    );
}

#[test]
#[ignore = "needs curl"]
fn with_auth_the_console_shows_names_only_to_clients_that_may_list_members() {
    let curl = Curl::find();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let certificate = certificate_flags(&files);
    for identifies_user in [true, false] {
        let mut flags = mutual_tls_flags(&files);
        flags.push(format!("--client-cert-auth={identifies_user}"));
        flags.push("--enable-grpc-gateway=false".into());
        let server = TlsMember::start(&flags);
        let endpoint = server.url("");
        let etcdctl = ["etcdctl", "--command-timeout=60s", "--endpoints", &endpoint];
        let etcdctl = [&etcdctl[..], &as_strs(&certificate)].concat();
        tool_output(&[&etcdctl[..], &["user", "add", "root", "--no-password"]].concat());
        tool_output(&[&etcdctl[..], &["auth", "enable"]].concat());
        let list = [&etcdctl[..], &["member", "list"]].concat();
        if identifies_user {
            tool_output(&list)
        } else {
            tool_error(&list)
        };
        let data = curl.request(&server.url("/console/data"), &as_strs(&certificate));
        let data: serde_json::Value = serde_json::from_str(&data.unwrap().body).unwrap();
        assert_eq!(data["observer"] == "m", identifies_user, "{data}");
    }
}

#[test]
#[ignore = "needs curl"]
fn a_cross_origin_page_cannot_use_a_client_certificate() {
    let curl = Curl::find();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let certificate = certificate_flags(&files);
    for (cors, named_origin_status, version) in [
        ("*", 403, "--http1.1"),
        ("https://named.example:443", 200, "--http2"),
    ] {
        let server =
            TlsMember::start(&[mutual_tls_flags(&files), vec![format!("--cors={cors}")]].concat());
        let same_origin = format!("origin: {}", server.url(""));
        for (header, status) in [
            ("origin: https://other.example", 403),
            ("origin: null", 403),
            ("origin: https://named.example", named_origin_status),
            (&same_origin, 200),
            ("accept: */*", 200),
        ] {
            let put = [version, "--header", header, "--data", r#"{"key":"YQ=="}"#];
            let response = curl.request(
                &server.url("/v3/kv/put"),
                &[&as_strs(&certificate)[..], &put].concat(),
            );
            assert_eq!(response.unwrap().status, status, "{version} {header}");
        }
        let data = curl.request(
            &server.url("/console/data"),
            &[&as_strs(&certificate)[..], &[version]].concat(),
        );
        assert_eq!(data.unwrap().status, 200);
    }
}

#[test]
#[ignore = "needs curl"]
fn the_console_reads_the_metrics_of_another_member_over_tls() {
    let curl = Curl::find();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let cluster = Cluster::new(2, &[]);
    let _members = [0, 1].map(|index| {
        let mut command = cluster.command(index);
        let url = format!("https://127.0.0.1:{}", cluster.ports[index].client);
        command.args([
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        command
            .args(mutual_tls_flags(&files))
            .arg(format!("--enable-console={}", index == 0));
        MemberProcess::spawn(command, cluster.ports[index])
    });
    let url = format!("http://127.0.0.1:{}/console/data", cluster.ports[0].metrics);
    eventually_slow("read", || {
        std::thread::sleep(Duration::from_millis(200));
        let body = curl.request(&url, &[]).map(|response| response.body);
        let data: serde_json::Value =
            serde_json::from_str(&body.unwrap_or_default()).unwrap_or_default();
        (0..2).all(|index| data["members"][index]["numbers"]["kind"] == "ours")
    });
}

#[test]
fn doctor_reports_unauthenticated_https_and_an_expired_certificate() {
    let authority = Authority::new("ca");
    let expired_leaf = Leaf {
        expired: true,
        ..LEAF
    };
    let files = TlsFiles::new(&authority, LEAF);
    let expired_files = TlsFiles::new(&authority, expired_leaf);
    let peer_flags = [
        flag("peer-cert-file", &expired_files.path("cert.pem")),
        flag("peer-key-file", &expired_files.path("key.pem")),
    ];
    let exposed_url_flag = "--advertise-client-urls=https://0.0.0.0:1".to_string();
    for (flags, expected) in [
        (server_cert_flags(&files), "certificate open"),
        (mutual_tls_flags(&files), "certificate"),
    ] {
        let server = TlsMember::start(
            &[
                &flags[..],
                &peer_flags,
                std::slice::from_ref(&exposed_url_flag),
            ]
            .concat(),
        );
        let url = server.url("");
        let flags = certificate_flags(&files);
        let doctor = [
            "doctor",
            "--sample=1s",
            "--only=open,certificate",
            "--fail-on=never",
            "-wjson",
            "--endpoints",
            &url,
        ];
        eventually_slow(expected, || {
            let output =
                tool_output(&[&doctor[..], &["--command-timeout=30s"], &as_strs(&flags)].concat());
            let report: serde_json::Value = serde_json::from_str(&output).unwrap();
            let findings = report["findings"].as_array().unwrap().iter();
            let ids: Vec<_> = findings
                .filter_map(|finding| finding["id"].as_str())
                .collect();
            eprintln!("{output}");
            ids.join(" ") == expected
                && report["not_possible"][0].is_null()
                && output.contains("a peer certificate that expired")
        });
    }
}
