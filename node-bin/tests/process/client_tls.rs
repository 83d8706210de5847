//! Tests of client TLS with real clients.

mod monitoring;

use std::{fs, io::Write, net::TcpStream, path::Path, sync::Arc, time::Duration};

use http::HeaderMap;
use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use transport_http::{
    SharedRecorder,
    client::Client,
    tls::{Tls, TlsConnector, TlsSettings},
};

use crate::{
    member::{MemberProcess, Ports, command, eventually},
    real_clients::{Curl, CurlResponse, Etcdctl},
    tool::{tool_error, tool_output},
};

const SERVING_TLS: &str = "serving client traffic securely";

/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A member whose client and metrics URLs are https.
struct TlsMember {
    member: MemberProcess,
    data_dir: tempfile::TempDir,
}

impl TlsMember {
    fn start(flags: &[String]) -> TlsMember {
        let data_dir = tempfile::tempdir().unwrap();
        let ports = Ports::free();
        let mut command = command("m", data_dir.path(), ports);
        for (flag, port) in [
            ("--listen-client-urls", ports.client),
            ("--advertise-client-urls", ports.client),
            ("--listen-metrics-urls", ports.metrics),
        ] {
            command.args([flag, &format!("https://127.0.0.1:{port}")]);
        }
        command.args(flags);
        let mut member = MemberProcess::spawn(command, ports);
        member.wait_for_log(SERVING_TLS);
        TlsMember { member, data_dir }
    }

    fn url(&self, path: &str) -> String {
        format!("https://127.0.0.1:{}{path}", self.member.ports.client)
    }

    /// Runs etcdctl with the certificate of `client`.
    fn run(
        &self,
        etcdctl: &Etcdctl,
        client: &TlsFiles,
        command: &[&str],
    ) -> Result<String, String> {
        let file = |name: &str, file| format!("--{name}={}", client.path(file).display());
        let arguments = [
            format!("--endpoints={}", self.url("")),
            file("cacert", "ca.pem"),
            file("cert", "cert.pem"),
            file("key", "key.pem"),
            "--command-timeout=3s".into(),
        ];
        etcdctl.run(&[&as_strs(&arguments)[..], command].concat())
    }
}

fn flag(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

/// Flags that set the member's own certificate, without requiring client certificates.
fn server_cert_flags(files: &TlsFiles) -> Vec<String> {
    vec![
        flag("cert-file", &files.path("cert.pem")),
        flag("key-file", &files.path("key.pem")),
    ]
}

/// Flags that require client certificates.
fn mutual_tls_flags(files: &TlsFiles) -> Vec<String> {
    let mut flags = server_cert_flags(files);
    flags.push(flag("trusted-ca-file", &files.path("ca.pem")));
    flags
}

/// curl arguments for the CA and the client certificate.
fn certificate_flags(files: &TlsFiles) -> [String; 6] {
    let path = |name| files.path(name).display().to_string();
    [
        "--cacert".into(),
        path("ca.pem"),
        "--cert".into(),
        path("cert.pem"),
        "--key".into(),
        path("key.pem"),
    ]
}

fn as_strs(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

#[test]
#[ignore = "needs curl"]
fn one_port_serves_http_1_1_and_http_2_over_tls() {
    let curl = Curl::find();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let server = TlsMember::start(&server_cert_flags(&files));
    let authority = files.path("ca.pem").display().to_string();
    for (argument, version) in [("--http1.1", "1.1"), ("--http2", "2"), ("--no-alpn", "1.1")] {
        let arguments = [argument, "--cacert", &authority];
        let healthy_response = CurlResponse {
            status: 200,
            version: version.into(),
            body: "{\"health\":\"true\",\"reason\":\"\"}".into(),
        };
        assert_eq!(
            curl.request(&server.url("/health"), &arguments),
            Ok(healthy_response)
        );
    }
    let metrics = format!("https://127.0.0.1:{}/metrics", server.member.ports.metrics);
    let response = curl.request(&metrics, &["--cacert", &authority]).unwrap();
    assert!(response.body.contains("etcd_server_has_leader 1"));
    // TLS prevents DNS rebinding, so the host name does not matter.
    let host = ["--cacert", &authority, "--header", "host: a.example"];
    assert_eq!(
        curl.request(&server.url("/version"), &host).unwrap().status,
        200
    );
}

#[test]
#[ignore = "needs curl"]
fn a_trusted_ca_makes_client_certificates_mandatory() {
    let curl = Curl::find();
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let server = TlsMember::start(&mutual_tls_flags(&files));
    let url = server.url("/health");
    let with_cert = certificate_flags(&files);
    assert_eq!(
        curl.request(&url, &as_strs(&with_cert)).unwrap().status,
        200
    );
    let without_cert = as_strs(&with_cert[..2]);
    assert!(curl.request(&url, &without_cert).is_err());
    let untrusted_files = TlsFiles::new(&Authority::new("strangers"), LEAF);
    let mut untrusted_cert = certificate_flags(&untrusted_files);
    untrusted_cert[1].clone_from(&with_cert[1]);
    assert!(curl.request(&url, &as_strs(&untrusted_cert)).is_err());
}

#[test]
#[ignore = "needs curl"]
fn revoked_certificates_and_disallowed_host_names_are_rejected() {
    let curl = Curl::find();
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let client = |serial, names| {
        TlsFiles::new(
            &authority,
            Leaf {
                serial,
                names,
                ..LEAF
            },
        )
    };
    let valid_cert = client(8, &["a.example"]);
    let revoked_cert = client(9, &["a.example"]);
    let wrong_host_cert = client(10, &["b.example"]);
    let mut flags = mutual_tls_flags(&files);
    let (_, der) = authority.revoke(&[9]);
    flags.push(flag("client-crl-file", &files.write("crl", der)));
    flags.push("--client-cert-allowed-hostname=a.example,127.0.0.1".into());
    let server = TlsMember::start(&flags);
    let request = |files: &TlsFiles| {
        curl.request(&server.url("/health"), &as_strs(&certificate_flags(files)))
    };
    assert_eq!(request(&valid_cert).unwrap().status, 200);
    assert!(request(&revoked_cert).is_err());
    assert!(request(&wrong_host_cert).is_err());
}

#[test]
#[ignore = "needs curl"]
fn the_json_gateway_does_not_authenticate_users_by_certificate() {
    let curl = Curl::find();
    let authority = Authority::new("ca");
    let cert_with_cn = TlsFiles::new(&authority, LEAF);
    let leaf = Leaf {
        common_name: "",
        ..LEAF
    };
    let cert_without_cn = TlsFiles::new(&authority, leaf);
    let mut flags = mutual_tls_flags(&cert_with_cn);
    flags.push("--client-cert-auth".into());
    let server = TlsMember::start(&flags);
    let post = |client: &TlsFiles, path: &str, body| {
        let certificate_flags = certificate_flags(client);
        let arguments = [&as_strs(&certificate_flags)[..], &["--data", body]].concat();
        let response = curl.request(&server.url(path), &arguments).unwrap();
        (response.status, response.body)
    };
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"pw"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        assert_eq!(post(&cert_with_cn, path, body).0, 200, "{path}");
    }
    let range = |client| post(client, "/v3/kv/range", r#"{"key":"YQ=="}"#);
    let (status, text) = range(&cert_with_cn);
    assert!(
        status == 400 && text.starts_with("CommonName of client"),
        "{text}"
    );
    let rejection = r#"{"code":3,"message":"etcdserver: user name is empty"}"#;
    assert_eq!(range(&cert_without_cn), (400, rejection.into()));
    let version = curl.request(
        &server.url("/version"),
        &as_strs(&certificate_flags(&cert_with_cn)),
    );
    assert_eq!(version.unwrap().status, 200);
}

#[test]
#[ignore = "needs Go"]
fn etcdctl_works_over_tls_across_certificate_rotation() {
    let etcdctl = Etcdctl::find();
    let old_ca = Authority::new("before");
    let new_ca = Authority::new("after");
    let files = TlsFiles::new(&old_ca, LEAF);
    let mut flags = mutual_tls_flags(&files);
    flags.push("--client-cert-auth".into());
    let server = TlsMember::start(&flags);
    let run = |client: &TlsFiles, command: &[&str]| server.run(&etcdctl, client, command);
    let old_cert = TlsFiles::new(&old_ca, LEAF);
    let new_cert = TlsFiles::new(&new_ca, LEAF);
    assert_eq!(run(&old_cert, &["put", "a", "1"]), Ok("OK\n".into()));
    assert_eq!(run(&old_cert, &["get", "a"]), Ok("a\n1\n".into()));
    assert!(run(&new_cert, &["get", "a"]).is_err());
    // A truncated file does not replace the certificate in use.
    let key = fs::read(files.path("key.pem")).unwrap();
    files.write("key.pem", &key[..key.len() / 2]);
    assert_eq!(run(&old_cert, &["put", "a", "2"]), Ok("OK\n".into()));
    files.replace(&new_ca, LEAF);
    eventually("reloaded", || {
        run(&new_cert, &["get", "a"]) == Ok("a\n2\n".into())
    });
    assert!(run(&old_cert, &["get", "a"]).is_err());
}

#[test]
#[ignore = "needs Go and curl"]
fn with_client_cert_auth_a_certificate_identifies_the_user() {
    let etcdctl = Etcdctl::find();
    let curl = Curl::find();
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let mut flags = mutual_tls_flags(&files);
    flags.push("--client-cert-auth".into());
    let server = TlsMember::start(&flags);
    let cert_for = |common_name| {
        let leaf = Leaf {
            common_name,
            ..LEAF
        };
        TlsFiles::new(&authority, leaf)
    };
    let root = cert_for("root");
    let ann = cert_for("ann");
    let run = |client, command: &str| {
        let args: Vec<&str> = command.split(' ').collect();
        server.run(&etcdctl, client, &args)
    };
    for command in [
        "user add root --no-password",
        "user add ann --no-password",
        "user grant-role root root",
        "auth enable",
        "put a 1",
    ] {
        run(&root, command).unwrap();
    }
    let error = run(&ann, "get a").unwrap_err();
    assert!(error.contains("etcdserver: permission denied"), "{error}");
    assert!(run(&ann, "user get ann").is_ok());
    // The gateway does not accept a certificate as identification.
    let mut arguments = certificate_flags(&root).to_vec();
    arguments.extend(["--data".into(), r#"{"key":"YQ=="}"#.into()]);
    let response = curl.request(&server.url("/v3/kv/range"), &as_strs(&arguments));
    assert_eq!(response.unwrap().status, 400);
}

#[test]
#[ignore = "needs curl"]
fn auto_tls_generates_and_stores_a_certificate_at_startup() {
    let curl = Curl::find();
    let server = TlsMember::start(&["--auto-tls".into()]);
    let certificate = server.data_dir.path().join("fixtures/client/cert.pem");
    let ca_file = certificate.display().to_string();
    // The certificate is self-signed and valid for the address.
    let response = curl.request(&server.url("/health"), &["--cacert", &ca_file]);
    assert_eq!(response.unwrap().status, 200);
}

#[test]
fn clients_with_the_wrong_scheme_are_logged() {
    let server = TlsMember::start(&["--auto-tls".into()]);
    let plaintext_member = MemberProcess::start_in_temp_dir(&[]);
    let cases = [
        (server.member, &b"GET / HTTP/1.1\r\n\r\n"[..], "uses http,"),
        (plaintext_member, &[0x16, 3, 1, 2, 0, 1, 0], "uses https,"),
    ];
    for (mut member, bytes, text) in cases {
        let mut socket = TcpStream::connect(("127.0.0.1", member.ports.client)).unwrap();
        socket.write_all(bytes).unwrap();
        let lines = member.wait_for_log("rejected connection on client endpoint");
        let line = lines.last().unwrap();
        assert_eq!(line["cause"], "scheme_mismatch", "{line}");
        assert!(line["error"].as_str().unwrap().contains(text), "{line}");
    }
}

#[test]
fn rejected_connections_are_logged_with_the_same_messages_and_fields_as_etcd() {
    let names = &["localhost", "127.0.0.1"];
    let files = TlsFiles::new(&Authority::new("ca"), Leaf { names, ..LEAF });
    let names = &["a.example", "127.0.0.1"];
    let untrusted_files = TlsFiles::new(&Authority::new("other"), Leaf { names, ..LEAF });
    let ca_file = Some(files.path("ca.pem"));
    let mut server = TlsMember::start(&mutual_tls_flags(&files));
    let port = server.member.ports.client;
    let url = format!("https://localhost:{port}/health");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connect = |settings| {
        let tls = Tls::load(settings, &SharedRecorder::default()).unwrap();
        let client = Client::with_connector(Arc::new(TlsConnector::new(tls)), TIMEOUT);
        let response = client.get(&url, HeaderMap::new(), TIMEOUT, 4096);
        runtime.block_on(response).unwrap_err();
    };
    let mut expect_logged = |error: &str| {
        let lines = server
            .member
            .wait_for_log("rejected connection on client endpoint");
        let line = lines.last().unwrap().clone();
        assert_eq!(line["error"], error, "{line}");
        assert!(
            line["remote-addr"]
                .as_str()
                .unwrap()
                .starts_with("127.0.0.1:")
        );
        line
    };

    connect(TlsSettings {
        trusted_ca_file: ca_file.clone(),
        ..TlsSettings::default()
    });
    let line = expect_logged("tls: client didn't provide a certificate");
    assert_eq!(
        (&line["server-name"], line.get("dns-names")),
        (&"localhost".into(), None)
    );

    connect(TlsSettings {
        trusted_ca_file: ca_file,
        ..untrusted_files.settings()
    });
    let line = expect_logged(
        "tls: failed to verify certificate: x509: certificate signed by unknown authority",
    );
    assert_eq!(line["dns-names"], serde_json::json!(["a.example"]));
    assert_eq!(line["ip-addresses"], serde_json::json!(["127.0.0.1"]));

    // The client does not trust the member.
    connect(untrusted_files.settings());
    expect_logged("remote error: tls: unknown certificate authority");

    // The ClientHello of a client that supports only TLS 1.1.
    let mut hello = vec![0x16, 3, 1, 0, 45, 1, 0, 0, 41, 3, 2];
    hello.extend([7; 32]);
    hello.extend([0, 0, 2, 0xc0, 0x13, 1, 0]);
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.write_all(&hello).unwrap();
    expect_logged("tls: client offered only unsupported versions");
}

#[test]
fn a_server_name_with_a_port_is_logged_with_the_fix() {
    let mut server = TlsMember::start(&["--auto-tls".into()]);
    // A ClientHello whose only extension is the server name.
    let mut hello = vec![0x16, 3, 1, 0, 65, 1, 0, 0, 61, 3, 3];
    hello.extend([7; 32]);
    hello.extend([
        0, 0, 2, 0xc0, 0x2b, 1, 0, 0, 18, 0, 0, 0, 14, 0, 12, 0, 0, 9,
    ]);
    hello.extend(b"etcd:2379");
    let mut socket = TcpStream::connect(("127.0.0.1", server.member.ports.client)).unwrap();
    socket.write_all(&hello).unwrap();
    let lines = server
        .member
        .wait_for_log("rejected connection on client endpoint");
    let error = lines.last().unwrap()["error"].as_str().unwrap();
    assert!(
        error.contains("contains a port") && error.contains("send only the host name"),
        "{error}"
    );
}

#[test]
fn a_member_starts_without_its_revocation_list_and_rejects_clients_until_it_exists() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let mut flags = mutual_tls_flags(&files);
    flags.push(flag("client-crl-file", &files.path("crl")));
    let mut server = TlsMember::start(&flags);
    let url = server.url("/version");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let is_admitted = || {
        let tls = Tls::load(files.settings(), &SharedRecorder::default()).unwrap();
        let client = Client::with_connector(Arc::new(TlsConnector::new(tls)), TIMEOUT);
        runtime
            .block_on(client.get(&url, HeaderMap::new(), TIMEOUT, 4096))
            .is_ok()
    };
    assert!(!is_admitted());
    let lines = server
        .member
        .wait_for_log("rejected connection on client endpoint");
    let error = lines.last().unwrap()["error"].as_str().unwrap();
    assert!(
        error.contains("revoked: open ") && error.contains("/crl"),
        "{error}"
    );
    files.write("crl", authority.revoke(&[]).1);
    crate::member::eventually("the client is admitted", is_admitted);
}

#[test]
#[ignore = "needs curl"]
fn http_and_https_share_an_address_and_http_endpoints_can_use_a_separate_port() {
    let curl = Curl::find();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let data_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let http_port = Ports::free().client;
    let mut member_command = command("m", data_dir.path(), ports);
    let address = format!("127.0.0.1:{}", ports.client);
    member_command.args([
        "--listen-client-urls",
        &format!("http://{address},https://{address}"),
    ]);
    member_command.args([
        "--listen-client-http-urls",
        &format!("https://127.0.0.1:{http_port}"),
    ]);
    member_command.args(server_cert_flags(&files));
    let mut member = MemberProcess::spawn(member_command, ports);
    member.wait_for_log(SERVING_TLS);
    member.put("a", "1").unwrap();
    let ca_file = files.path("ca.pem").display().to_string();
    let status = |url: String| {
        curl.request(&url, &["--cacert", &ca_file])
            .map(|response| response.status)
    };
    assert_eq!(
        status(format!("https://127.0.0.1:{http_port}/health")),
        Ok(200)
    );
    let gateway = format!("https://127.0.0.1:{http_port}/v3/kv/range");
    let response = curl.request(
        &gateway,
        &["--cacert", &ca_file, "--data", r#"{"key":"YQ=="}"#],
    );
    assert!(response.unwrap().body.contains(r#""value":"MQ==""#));
    // With separate HTTP URLs, the gRPC port has no HTTP endpoints.
    assert_eq!(status(format!("https://{address}/health")), Ok(404));
    assert_eq!(status(format!("http://{address}/health")), Ok(404));
}

#[test]
fn a_snapshot_is_saved_over_tls() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let server = TlsMember::start(&mutual_tls_flags(&files));
    let destination = server
        .data_dir
        .path()
        .join("backup.db")
        .display()
        .to_string();
    let endpoint = format!("--endpoints=127.0.0.1:{}", server.member.ports.client);
    let authority = flag("cacert", &files.path("ca.pem"));
    let save = ["snapshot", "save", &destination, &endpoint, &authority];
    let reason = tool_error(&save);
    assert!(reason.contains("certificate required"), "{reason}");
    let certificate = flag("cert", &files.path("cert.pem"));
    let key = flag("key", &files.path("key.pem"));
    tool_output(&[&save[..], &[&certificate, &key]].concat());
    tool_output(&["snapshot", "status", &destination]);
}
