//! `doctor`, the console and other web pages at members whose clients need a certificate.

use std::net::TcpListener;

use super::*;
use crate::{
    cluster::Cluster,
    member::{get, patiently, url},
};

#[test]
fn the_doctor_reads_metrics_and_the_certificate_over_tls() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let secure = Secure::start(&mutual(&files));
    let url = secure.url("");
    let flags = certificate_flags(&files);
    let doctor = [
        "doctor",
        "--sample=1s",
        "--command-timeout=30s",
        "--only=certificate,files",
        "--endpoints",
        &url,
    ];
    patiently("judged", || {
        output_of(&[&doctor[..], &words(&flags)].concat()).ends_with("2 checks: 2 passed\n")
    });
}

#[test]
#[ignore = "needs curl"]
fn neither_the_doctor_nor_the_console_gives_away_what_tls_protects() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let plain = TcpListener::bind("127.0.0.1:0").unwrap();
    let metrics = Ports::free().metrics;
    let mut flags = mutual(&files);
    flags.push(format!(
        "--advertise-client-urls={}",
        url(plain.local_addr().unwrap().port())
    ));
    flags.push(format!("--listen-metrics-urls={}", url(metrics)));
    let secure = Secure::start(&flags);
    let endpoint = secure.url("");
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
    output_of(&[&doctor[..], &words(&flags)].concat());
    plain.set_nonblocking(true).unwrap();
    assert!(plain.accept().is_err(), "the plain URL was dialled");

    // This is kubeadm's layout. The certificate is the right to the names, and the plain port never has them.
    let curl = Curl::find();
    let named = curl.request(&secure.url("/console/data"), &words(&flags));
    assert!(named.unwrap().body.contains(r#""observer":"m""#));
    let data: serde_json::Value = serde_json::from_str(&get(metrics, "/console/data").1).unwrap();
    let own = &data["members"][0];
    assert!(own["id"].is_string() && own["name"] == own["id"], "{own}");
}

#[test]
#[ignore = "needs curl"]
fn with_auth_a_certificate_gets_the_names_only_if_it_may_list_the_members() {
    let curl = Curl::find();
    let files = Files::new(&Authority::new("ca"), LEAF);
    let certificate = certificate_flags(&files);
    for names_a_user in [true, false] {
        let mut flags = mutual(&files);
        flags.push(format!("--client-cert-auth={names_a_user}"));
        flags.push("--enable-grpc-gateway=false".into());
        let secure = Secure::start(&flags);
        let endpoint = secure.url("");
        let etcdctl = ["etcdctl", "--command-timeout=60s", "--endpoints", &endpoint];
        let etcdctl = [&etcdctl[..], &words(&certificate)].concat();
        output_of(&[&etcdctl[..], &["user", "add", "root", "--no-password"]].concat());
        output_of(&[&etcdctl[..], &["auth", "enable"]].concat());
        let list = [&etcdctl[..], &["member", "list"]].concat();
        match names_a_user {
            true => output_of(&list),
            false => error_of(&list),
        };
        let data = curl.request(&secure.url("/console/data"), &words(&certificate));
        let data: serde_json::Value = serde_json::from_str(&data.unwrap().body).unwrap();
        assert_eq!(data["observer"] == "m", names_a_user, "{data}");
    }
}

#[test]
#[ignore = "needs curl"]
fn a_foreign_page_cannot_use_a_client_certificate() {
    let curl = Curl::find();
    let files = Files::new(&Authority::new("ca"), LEAF);
    let certificate = certificate_flags(&files);
    for (cors, named, version) in [
        ("*", 403, "--http1.1"),
        ("https://named.example:443", 200, "--http2"),
    ] {
        let secure = Secure::start(&[mutual(&files), vec![format!("--cors={cors}")]].concat());
        let own = format!("origin: {}", secure.url(""));
        for (header, status) in [
            ("origin: https://other.example", 403),
            ("origin: null", 403),
            ("origin: https://named.example", named),
            (&own, 200),
            ("accept: */*", 200),
        ] {
            let put = [version, "--header", header, "--data", r#"{"key":"YQ=="}"#];
            let response = curl.request(
                &secure.url("/v3/kv/put"),
                &[&words(&certificate)[..], &put].concat(),
            );
            assert_eq!(response.unwrap().status, status, "{version} {header}");
        }
        let data = curl.request(
            &secure.url("/console/data"),
            &[&words(&certificate)[..], &[version]].concat(),
        );
        assert_eq!(data.unwrap().status, 200);
    }
}

#[test]
#[ignore = "needs curl"]
fn the_console_reads_the_metrics_of_another_member_over_tls() {
    let curl = Curl::find();
    let files = Files::new(&Authority::new("ca"), LEAF);
    let cluster = Cluster::new(2, &[]);
    let _members = [0, 1].map(|at| {
        let mut command = cluster.command(at);
        let url = format!("https://127.0.0.1:{}", cluster.ports[at].client);
        command.args([
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        command
            .args(mutual(&files))
            .arg(format!("--enable-console={}", at == 0));
        MemberProcess::spawn(command, cluster.ports[at])
    });
    let url = format!("http://127.0.0.1:{}/console/data", cluster.ports[0].metrics);
    patiently("read", || {
        std::thread::sleep(Duration::from_millis(200));
        let body = curl.request(&url, &[]).map(|response| response.body);
        let data: serde_json::Value =
            serde_json::from_str(&body.unwrap_or_default()).unwrap_or_default();
        (0..2).all(|at| data["members"][at]["numbers"]["kind"] == "ours")
    });
}

#[test]
fn the_doctor_names_https_that_is_open_and_a_certificate_that_has_ended() {
    let authority = Authority::new("ca");
    let expired = Leaf {
        expired: true,
        ..LEAF
    };
    let files = Files::new(&authority, LEAF);
    let old = Files::new(&authority, expired);
    let peer = [
        flag("peer-cert-file", &old.path("cert.pem")),
        flag("peer-key-file", &old.path("key.pem")),
    ];
    let exposed = "--advertise-client-urls=https://0.0.0.0:1".to_string();
    for (flags, expected) in [
        (own(&files), "certificate open"),
        (mutual(&files), "certificate"),
    ] {
        let secure = Secure::start(&[&flags[..], &peer, std::slice::from_ref(&exposed)].concat());
        let url = secure.url("");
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
        patiently(expected, || {
            let output =
                output_of(&[&doctor[..], &["--command-timeout=30s"], &words(&flags)].concat());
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
