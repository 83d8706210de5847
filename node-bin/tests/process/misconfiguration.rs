//! Tests that the output identifies the real cause of common configuration mistakes.

use std::{fs, io::Write, process::Command};

use flate2::{Compression, write::GzEncoder};
use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use transport_http::{SharedRecorder, tls::Tls};

use crate::{
    member::{MemberProcess, Ports, command, eventually_slow, node_bin_command, url},
    tool::{etcdctl, tool_error, try_output},
};

/// Checks the tools' errors for an endpoint. On a busy machine, an attempt can time out before it finds the cause.
fn assert_diagnosed(endpoint: &str, cause: &str) {
    for tool in ["etcdctl get key", "etcdctl endpoint health", "doctor"] {
        eventually_slow(cause, || {
            let line = format!("{tool} --command-timeout=500ms --endpoints={endpoint}");
            let stderr =
                String::from_utf8(node_bin_command(&line).output().unwrap().stderr).unwrap();
            eprintln!("{stderr}");
            stderr.contains(cause) && !stderr.contains("quorum")
        });
    }
}

#[test]
fn client_errors_diagnose_a_peer_port_and_https_to_a_plaintext_port() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    assert_diagnosed(&url(member.ports.peer), "looks like a peer port");
    assert_diagnosed(
        &format!("https://127.0.0.1:{}", member.ports.client),
        "does not use TLS",
    );
}

#[test]
fn an_expired_certificate_is_logged_and_http_to_a_tls_port_is_diagnosed() {
    let files = TlsFiles::new(
        &Authority::new("ca"),
        Leaf {
            expired: true,
            ..LEAF
        },
    );
    let data_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut command = command("m", data_dir.path(), ports);
    command.arg(format!(
        "--listen-client-urls=https://127.0.0.1:{}",
        ports.client
    ));
    command.arg("--cert-file").arg(files.path("cert.pem"));
    command.arg("--key-file").arg(files.path("key.pem"));
    let mut member = MemberProcess::spawn(command, ports);
    member.wait_for_log(
        "this member's own certificate has expired; TLS connections that verify it will fail",
    );
    assert_diagnosed(&url(ports.client), "requires TLS");
}

#[test]
fn skipping_the_hash_check_is_not_advised_for_a_truncated_or_compressed_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data_dir] =
        ["snapshot", "data"].map(|name| dir.path().join(name).display().to_string());
    MemberProcess::start_in_temp_dir(&[]).etcdctl(&format!("snapshot save {file}"));
    let snapshot = fs::read(&file).unwrap();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&snapshot).unwrap();
    for (bytes, cause) in [
        (&gzip.finish().unwrap()[..], "decompress"),
        (&snapshot[..0], "is empty"),
        (&snapshot[..8192], "truncated"),
        (&snapshot[..8192 + 32], "truncated"),
        (&snapshot[..snapshot.len() - 1], "truncated"),
    ] {
        fs::write(&file, bytes).unwrap();
        let error = tool_error(&["snapshot", "restore", &file, "--data-dir", &data_dir]);
        assert!(
            error.contains(cause) && !error.contains("--skip-hash-check"),
            "{error}"
        );
    }
}

#[test]
fn undelete_suggests_the_prefix_option() {
    let output = etcdctl(Ports::free(), "undelete /config/")
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        error.contains("did you mean `--prefix /config/`?"),
        "{error}"
    );
    assert_eq!(output.status.code(), Some(128));
}

/// Returns the command for a member that requires client certificates.
fn mutual_tls_command(files: &TlsFiles, ports: Ports) -> Command {
    let mut command = command("m", &files.path("data"), ports);
    command.arg(format!(
        "--listen-client-urls=https://127.0.0.1:{}",
        ports.client
    ));
    command.arg("--cert-file").arg(files.path("cert.pem"));
    command.arg("--key-file").arg(files.path("key.pem"));
    command.arg("--trusted-ca-file").arg(files.path("ca.pem"));
    command
}

#[test]
fn a_certificate_that_is_skipped_in_a_bundle_is_reported() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let first = Authority::new("other").pem();
    files.write("ca.pem", format!("\u{feff}{first}{}", authority.pem()));
    let ports = Ports::free();
    let mut member = MemberProcess::spawn(mutual_tls_command(&files, ports), ports);
    let warning = member
        .wait_for_log("skipped a part of a PEM file")
        .pop()
        .unwrap();
    assert!(warning["path"].as_str().unwrap().ends_with("ca.pem"));
    assert!(
        warning["reason"]
            .as_str()
            .unwrap()
            .contains("byte order mark")
    );
}

#[test]
fn the_error_for_an_unreadable_tls_file_names_the_expected_format() {
    let authority = Authority::new("ca");
    let utf16: Vec<u8> = authority
        .pem()
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let der = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_der();
    for (name, bytes, cause) in [
        (
            "ca.pem",
            &utf16,
            "ca.pem holds no certificate in PEM form; the file must be PEM in UTF-8",
        ),
        (
            "key.pem",
            &der,
            "key.pem holds no private key in PEM form; the file must be PEM in UTF-8",
        ),
        (
            "crl.pem",
            &utf16,
            "crl.pem cannot be used: the file contains no complete CRL",
        ),
    ] {
        let files = TlsFiles::new(&authority, LEAF);
        files.write("crl.pem", authority.revoke(&[]).0);
        files.write(name, bytes);
        let mut settings = files.settings();
        settings.crl_file = Some(files.path("crl.pem"));
        let result = Tls::load(settings, &SharedRecorder::default());
        let reason = result.unwrap_err().to_string();
        assert!(reason.contains(cause), "{reason}");
    }
}

#[test]
fn client_errors_diagnose_a_missing_client_certificate_and_a_wrong_host_name() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let ports = Ports::free();
    let _member = MemberProcess::spawn(mutual_tls_command(&files, ports), ports);
    let ca = files.path("ca.pem");
    let endpoint_for =
        |host: &str| format!("https://{host}:{} --cacert={}", ports.client, ca.display());
    assert_diagnosed(
        &endpoint_for("127.0.0.1"),
        "remote error: tls: certificate required; the server probably requires a client certificate (--cert",
    );
    assert_diagnosed(
        &endpoint_for("localhost"),
        "certificate is valid for 127.0.0.1, not localhost",
    );
}

#[test]
fn argument_errors_name_the_mistake() {
    #[rustfmt::skip]
    let mistakes = [
        ("etcdctl member add n2 http://a:1", "did you mean `--peer-urls=http://a:1`?"),
        ("etcdctl member update 1f http://a:1", "did you mean `--peer-urls=http://a:1`?"),
        ("etcdctl user add ann sesame", "too many arguments; user add takes"),
        ("etcdctl member remove n1", "\"n1\" is not a hexadecimal number"),
        ("etcdctl move-leader 10276657743932975437", "looks like a decimal number"),
        ("etcdctl lease revoke 0x1f", "\"0x1f\" must not start with 0x"),
        ("etcdctl lease grant 60s", "\"60s\" is not a whole number); expected seconds"),
        ("etcdctl compaction latest", "bad revision (\"latest\" is not a whole number)"),
        ("etcdctl get a --limit=ten", "invalid value for --limit: \"ten\" is not a whole number"),
        ("etcdctl get a --rev=99999999999999999999", "is too large"),
        ("etcdctl get a --max-recv-bytes=-1", "--max-recv-bytes: \"-1\" must not be negative"),
        ("etcdctl get a --auth-jwt-token=sesame\x01", "--auth-jwt-token: it contains a line break"),
        ("etcdctl completion csh", "unknown shell \"csh\"; expected one of bash"),
        ("etcdutl hashkv db --rev=x", "invalid value for --rev: \"x\" is not a whole number"),
        ("etcdutl du db --limit=0", "expected a whole number between 1 and"),
        ("grpc-proxy start --resolver-ttl=1m", "--resolver-ttl: \"1m\" is not a whole number"),
    ];
    let unreachable_url = url(Ports::free().client);
    for (line, cause) in mistakes {
        let error = try_output(node_bin_command(line).env("ETCDCTL_ENDPOINTS", &unreachable_url))
            .unwrap_err();
        assert!(
            error.contains(cause) && !error.contains("sesame"),
            "{line}: {error}"
        );
    }
}
