//! Tests of the TLS flags.

use transport_http::tls::{TlsSettings, TlsVersion};

use super::*;

#[test]
fn certificates_are_not_read_for_plaintext_client_urls() {
    let Loaded { config, notes } = load_ok("--cert-file=missing");
    assert!(!config.client_tls.is_wanted());
    let url = || "http://localhost:2379".to_string();
    assert!(notes.contains(&Note::CertificateUnused(Audience::Clients, url())));
}

#[test]
fn peer_tls_flags_reach_the_transport() {
    let Loaded { config, notes } = load_ok(
        "--listen-peer-urls https://127.0.0.1:1,http://127.0.0.1:2 --peer-cert-file=c --peer-key-file=k \
         --peer-client-cert-auth --peer-trusted-ca-file=ca --peer-cert-allowed-cn=a,b --peer-auto-tls \
         --experimental-peer-skip-client-san-verification --tls-max-version=TLS1.2",
    );
    let tls = &config.peer_tls.settings;
    assert_eq!(tls.trusted_ca_file.as_deref(), Some("ca".as_ref()));
    assert_eq!(tls.allowed_cns, ["a", "b"]);
    assert!(tls.client_cert_auth && tls.skip_client_san_verification);
    assert_eq!(tls.max_version, Some(TlsVersion::V1_2));
    assert!(!config.peer_tls.auto);
    for note in [
        Note::AutoTlsIgnored(Audience::Peers),
        Note::CertificateUnused(Audience::Peers, "http://127.0.0.1:2".into()),
        Note::CertAuthUnused(Audience::Peers, "http://127.0.0.1:2".into()),
    ] {
        assert!(notes.contains(&note), "{note:?} is not in {notes:?}");
    }
    let auto_tls = load_ok(
        "--listen-peer-urls https://127.0.0.1:1 --peer-auto-tls --self-signed-cert-validity=3",
    )
    .config;
    assert_eq!(
        (auto_tls.peer_tls.auto, auto_tls.peer_tls.self_signed_years),
        (true, 3)
    );
    assert!(!load_ok("").config.peer_tls.is_wanted());
}

#[test]
fn client_tls_flags_reach_the_listeners() {
    let Loaded { config, notes } = load_ok(
        "--listen-client-urls https://127.0.0.1:1,http://127.0.0.1:2 --advertise-client-urls https://h:1 \
         --cert-file=c --key-file=k --client-cert-file=cc --client-key-file=ck --client-cert-auth --auto-tls \
         --trusted-ca-file=ca --client-crl-file=r --client-cert-allowed-hostname=a,b --tls-min-version=TLS1.3",
    );
    let file = |name: &str| Some(name.into());
    let expected = TlsSettings {
        cert_file: file("c"),
        key_file: file("k"),
        client_cert_file: file("cc"),
        client_key_file: file("ck"),
        trusted_ca_file: file("ca"),
        crl_file: file("r"),
        client_cert_auth: true,
        allowed_hostnames: vec!["a".into(), "b".into()],
        skip_client_san_verification: true,
        min_version: Some(TlsVersion::V1_3),
        protocols: vec!["h2".into(), "http/1.1".into()],
        ..TlsSettings::default()
    };
    assert_eq!(config.client_tls.settings, expected);
    assert!(!config.client_tls.auto && !config.peer_tls.is_wanted());
    for note in [
        Note::AutoTlsIgnored(Audience::Clients),
        Note::CertificateUnused(Audience::Clients, "http://127.0.0.1:2".into()),
        Note::CertAuthUnused(Audience::Clients, "http://127.0.0.1:2".into()),
    ] {
        assert!(notes.contains(&note), "{note:?} is not in {notes:?}");
    }
    let auto_tls = load_ok("--listen-metrics-urls https://127.0.0.1:1 --auto-tls").config;
    assert!(auto_tls.client_tls.auto && auto_tls.client_tls.has_certificate());
}

#[test]
fn a_tls_port_restriction_is_enforced_or_rejected() {
    let client_urls =
        "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://h:1";
    let peer_urls = "--listen-peer-urls=https://127.0.0.1:1";
    for (urls, prefix, name_prefix) in [(client_urls, "", "client-"), (peer_urls, "peer-", "peer-")]
    {
        let files = format!("{urls} --{prefix}cert-file=c --{prefix}key-file=k");
        let cert_auth_flags = [
            format!("--{prefix}client-cert-auth"),
            format!("--{prefix}trusted-ca-file=ca"),
        ];
        let name_flags =
            ["cn", "hostname"].map(|kind| format!("--{name_prefix}cert-allowed-{kind}=a"));
        for flag in cert_auth_flags.iter().chain(&name_flags) {
            let (error, _) = load_error(&format!("{urls} --{prefix}auto-tls {flag}"));
            assert!(
                error.contains("auto-tls does not verify certificates"),
                "{error}"
            );
            load_ok(&format!("{files} {} {flag}", cert_auth_flags[1]));
        }
        for flag in &name_flags {
            let (error, _) = load_error(&format!("{files} {flag}"));
            assert!(
                error.contains("client certificates are not required"),
                "{error}"
            );
        }
        let (error, _) = load_error(&format!("{files} {}", cert_auth_flags[0]));
        assert!(
            error.contains(&format!("add --{prefix}trusted-ca-file")),
            "{error}"
        );
        let plaintext = files.replace("https", "http");
        let (error, _) = load_error(&format!("{plaintext} {}", cert_auth_flags.join(" ")));
        assert!(error.contains("URL uses TLS; use https"), "{error}");
        load_ok(&format!(
            "{urls} --{prefix}auto-tls {}=false --{prefix}trusted-ca-file=",
            cert_auth_flags[0]
        ));
    }
}
