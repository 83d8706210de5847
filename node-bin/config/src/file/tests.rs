//! Tests of the configuration file.

use std::{assert_matches, time::Duration};

use super::*;

fn read_text(text: &str) -> Result<(Settings, Vec<Note>), LoadError> {
    parse("f.yml", text.as_bytes()).map(|file| (file.settings, file.notes))
}

#[test]
fn node_bin_string_settings_need_no_quotes() {
    for (name, text) in [
        ("auto-compaction-at-quota", "off"),
        ("self-heal-cluster-id", "14841639068965178418"),
        ("self-heal-cluster-id", "0123456701234567"),
        ("self-heal-cluster-id", "12345678901234e5"),
    ] {
        let (settings, _) = read_text(&format!("{name}: {text}")).unwrap();
        assert_eq!(settings.text(name), text);
    }
}

#[test]
fn ignored_lines_cause_warnings() {
    let warnings = |text: &str| parse("f.yml", text.as_bytes()).unwrap().warnings;
    assert_eq!(
        warnings("name: a\nname: b\n---\nbackup-url: x\n"),
        [
            "f.yml, line 1: name has no effect, because it is set again on line 2",
            "f.yml, line 3: a second YAML document starts here and is ignored; remove the `---` line"
        ]
    );
    for text in ["---\nname: a\n---\n", "x: &x {name: a}\n<<: *x\nname: b"] {
        assert_eq!(warnings(text), [""; 0]);
    }
}

#[test]
fn a_non_breaking_space_is_reported() {
    let cause = "f.yml, line 2: the line contains a special space character (U+00A0)";
    for line in ["max-wals:\u{a0}5", "max-wals: \u{a0}5"] {
        let error = read_text(&format!("name: a\n{line}")).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
    let text = "peer-transport-security: # a\u{a0}b\n\u{a0}\u{a0}cert-file: x";
    let warnings = parse("f.yml", text.as_bytes()).unwrap().warnings;
    assert_matches!(&warnings[..], [only] if only.starts_with(cause));
}

#[test]
fn keys_are_flag_names_and_sections_are_prefixes() {
    let text = "Name: foo\nlisten-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\nelection-timeout: 5000\n\
                log-outputs: [stderr, stdout]\ngrpc-keepalive-interval: 5s\nwarning-apply-duration: 1000000\n\
                peer-transport-security:\n  cert-file: x\n\
                client-transport-security:\n  allowed-cn: [a]\n  allowed-hostname: [b, c]\nunknown: 1\nhost-whitelist: a,b\n\
                discovery-config:\n  token: t\n  client:\n    endpoints: [e]\n    auth:\n      username: u\n\
                experimental-snapshot-catch-up-entries: 7\n";
    let (settings, notes) = read_text(text).unwrap();
    assert_eq!(settings.text("name"), "foo");
    assert_eq!(settings.urls("listen-client-urls").len(), 2);
    assert_eq!(settings.get::<u64>("election-timeout"), 5000);
    assert_eq!(settings.list("log-outputs").len(), 2);
    assert_eq!(
        settings.duration("grpc-keepalive-interval"),
        Duration::from_secs(5)
    );
    assert_eq!(
        settings.duration("warning-apply-duration"),
        Duration::from_millis(1)
    );
    assert_eq!(settings.text("peer-cert-file"), "x");
    assert_eq!(settings.list("client-cert-allowed-cn"), ["a"]);
    assert_eq!(settings.list("client-cert-allowed-hostname"), ["b", "c"]);
    assert_eq!(settings.list("host-whitelist").len(), 2);
    assert_eq!(
        settings.get::<u64>("experimental-snapshot-catchup-entries"),
        7
    );
    assert_eq!(settings.text("discovery-token"), "t");
    assert_eq!(settings.text("discovery-user"), "u");
    assert_eq!(notes, [Note::KeyUnknown("unknown".into())]);
}

#[test]
fn keys_that_etcd_ignores_have_no_effect() {
    let (settings, notes) =
        read_text("discovery-fallback: proxy\nversion: 3\ndiscovery-token: t\nv: 1\nproxy: off\n")
            .unwrap();
    assert_eq!((settings, notes.len()), (Settings::default(), 5));
}

#[test]
fn an_error_gives_the_line_and_suggests_a_value() {
    for (text, message) in [
        (
            "name: x\nsnapshot-count: \"5\"",
            "f.yml, line 2: snapshot-count: invalid value \"5\"; remove the quotes",
        ),
        (
            "name: 05",
            "f.yml, line 1: name: invalid value 5; put quotes around it",
        ),
        (
            "discovery-config: {auth: {password: 07373737}}",
            "f.yml, line 1: discovery-config.auth.password: invalid value; put quotes around it",
        ),
        (
            "quota-backend-bytes: 8GB",
            "f.yml, line 1: quota-backend-bytes: invalid value \"8GB\"; did you mean \"8589934592\"?",
        ),
        (
            "a: 1\npeer-transport-security:\n  client-cert-auth: 1",
            "f.yml, line 3: peer-transport-security.client-cert-auth: invalid value 1; it must be true or false",
        ),
    ] {
        assert_eq!(read_text(text), Err(LoadError::Invalid(message.into())));
    }
}

#[test]
fn wrong_types_are_rejected() {
    for text in [
        "heartbeat-interval: \"abc\"",
        "snapshot-count: 1.5",
        "name: true",
        "log-outputs: stderr: x",
        "[1]",
        "pre-vote: \"true\"",
        "grpc-keepalive-min-time: 5x",
        "max-txn-ops: -1",
        "peer-transport-security: x",
    ] {
        assert_matches!(read_text(text), Err(LoadError::Invalid(_)), "{text}");
    }
    let Err(LoadError::Terminal(message)) = read_text("listen-peer-urls: foo") else {
        panic!("a URL without scheme is accepted");
    };
    let reason = "unexpected error setting up listen-peer-urls: URL scheme must be http, https, unix, or unixs: foo";
    assert!(
        message.starts_with(reason) && message.ends_with("(f.yml, line 1)"),
        "{message}"
    );
}

#[test]
fn an_empty_list_of_outputs_is_the_default() {
    let (settings, _) = read_text("log-outputs: []").unwrap();
    let log = crate::log_settings::read(&settings, &mut Vec::new()).unwrap();
    assert_eq!(log, crate::LogConfig::default());
}

#[test]
fn the_error_for_a_missing_file_includes_its_path() {
    let error = read(Path::new("/nonexistent/etcd.yaml")).unwrap_err();
    let LoadError::Invalid(message) = error else {
        panic!("{error:?}")
    };
    assert!(
        message.starts_with("open /nonexistent/etcd.yaml: "),
        "{message}"
    );
}

#[test]
fn a_number_is_accepted_as_a_string_only_if_its_text_is_unambiguous() {
    for text in ["0", "1000", "-1", "0.5", "18446744073709551615"] {
        let (settings, _) = read_text(&format!("auto-compaction-retention: {text}")).unwrap();
        assert_eq!(settings.text("auto-compaction-retention"), text);
    }
    for text in [
        "010",
        "0x10",
        "1_000",
        "1e3",
        "+1",
        "1.0",
        "1.10",
        "18446744073709551617",
    ] {
        let error = read_text(&format!("name: {text}")).unwrap_err().to_string();
        assert!(error.ends_with("put quotes around it"), "{text}: {error}");
    }
}
