//! Tests of invalid settings: their error messages and exit codes.

use super::*;

#[test]
fn invalid_setting_error_prefixes_match_etcd() {
    let cases = [
        (
            "--heartbeat-interval 300",
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
        ),
        (
            "--heartbeat-interval 0",
            "--heartbeat-interval must be >0 (set to 0ms)",
        ),
        (
            "--election-timeout 0",
            "--election-timeout must be >0 (set to 0ms)",
        ),
        (
            "--election-timeout 50001",
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        ("foo", "\"foo\" is not a valid flag"),
        (
            "--listen-client-urls=http://foo.bar:30000",
            "expected IP in URL for binding (http://foo.bar:30000)",
        ),
        (
            "--listen-client-urls=http://127.0.0.1:30000",
            ADVERTISE_UNSET,
        ),
        (
            "--advertise-client-urls=http://:30000",
            "--advertise-client-urls \"http://:30000\" must be \"host:port\" (unexpected empty host (http://:30000))",
        ),
        (
            "--log-format=xx",
            "unknown log format: xx, supported values json, console",
        ),
        (
            "--log-outputs=default,stdout",
            "multi logoutput for \"default\" is not supported yet",
        ),
        ("--logger=capnslog", "--logger=capnslog is removed in v3.5"),
        ("--logger=x", "unknown logger option \"x\""),
        (
            "--auto-compaction-mode=x",
            "unknown auto-compaction-mode \"x\"",
        ),
        (
            "--auto-compaction-retention=xx",
            "error parsing CompactionRetention: time: invalid duration \"xx\"",
        ),
        (
            "--feature-gates=LeaseCheckpointPersist=true",
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (
            "--compact-hash-check-time=0",
            "--compact-hash-check-time must be >0 (set to 0s)",
        ),
        (
            "--enable-log-rotation",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--listen-peer-urls=https://127.0.0.1:2380",
            "cannot listen on TLS for 127.0.0.1:2380: KeyFile and CertFile are not presented",
        ),
        (
            "--peer-cert-file=c",
            "KeyFile and CertFile must both be present[key: , cert: c]",
        ),
        (
            "--peer-cert-file=c --peer-key-file=k --peer-cert-allowed-cn=a,b --peer-cert-allowed-hostname=h",
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\" \"b\"], hostnames=[\"h\"])",
        ),
        (
            "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://h:1",
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            "--listen-client-http-urls=https://127.0.0.1:1",
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            "--listen-metrics-urls=https://127.0.0.1:1",
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            "--peer-key-file=k",
            "KeyFile and CertFile must both be present[key: k, cert: ]",
        ),
        (
            "--tls-min-version=TLS1.1",
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        ("--cipher-suites=x", "unexpected TLS cipher suite \"x\""),
        (
            "--config-file=/nonexistent",
            "open /nonexistent: no such file or directory",
        ),
    ];
    for (args, message) in cases {
        let (error, code) = load_error(args);
        assert!(error.starts_with(message) && code == 1, "{args}: {error}");
    }
}

#[test]
fn an_invalid_command_line_exits_with_code_2() {
    assert_eq!(
        load_error("--nosuch"),
        ("flag provided but not defined: -nosuch".into(), 2)
    );
    let (message, code) = load_error("--log-level=foo");
    assert!(message.starts_with("unrecognized level: \"foo\"; ") && code == 2);
}

#[test]
fn a_variable_that_contradicts_a_flag_is_fatal() {
    let error = load_args("--name=y", &[("ETCD_NAME", "x")], &mut Vec::new()).unwrap_err();
    assert_eq!(
        error,
        LoadError::Conflict {
            variable: "ETCD_NAME".into()
        }
    );
    assert_eq!(error.exit_code(), 1);
}
