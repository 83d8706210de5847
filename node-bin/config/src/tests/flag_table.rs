//! Tests of the table of settings, against etcd's lists of flags and against what each flag does.

use std::collections::BTreeSet;

use crate::{
    Outcome,
    flags::{Effect, Flag},
    load,
    settings::{Note, Settings},
    table::{find, flags},
    value::Kind,
};

#[test]
fn names_are_unique_and_aliases_have_a_target() {
    let names: BTreeSet<_> = flags().map(|flag| flag.name).collect();
    assert_eq!(names.len(), flags().count());
    for flag in flags() {
        if let Effect::Alias(target) = flag.effect {
            let target = find(target).unwrap_or_else(|| panic!("{} leads nowhere", flag.name));
            assert_eq!(target.kind, flag.kind, "{}", flag.name);
        }
    }
}

#[test]
fn printed_defaults_are_values_of_their_kind() {
    for flag in flags() {
        let special = flag.default.is_empty() || flag.default == "math.MaxUint32";
        assert!(special || flag.parse(flag.default).is_ok(), "{}", flag.name);
    }
}

#[test]
fn every_flag_of_etcd_is_known_with_its_default() {
    for fixture in ["flags-3.6.16.txt", "flags-3.7.3.txt"] {
        let path = format!("{}/tests/fixtures/{fixture}", env!("CARGO_MANIFEST_DIR"));
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let (name, default) = line.split_once(' ').unwrap_or((line, ""));
            let name = name.strip_prefix("--").unwrap();
            let flag = find(name).unwrap_or_else(|| panic!("{name} of {fixture} is unknown"));
            let ours = if flag.default.is_empty() && !default.contains('\'') {
                ""
            } else {
                flag.default
            };
            assert_eq!(ours, default.trim_matches('\''), "{name} of {fixture}");
        }
    }
}

/// Flags whose type does not suggest a valid value other than the default: name, value, and further flags that the
/// value requires.
const OTHERS: &[(&str, &str, &[&str])] = &[
    ("auth-token", "jwt", &[]),
    (
        "auto-compaction-mode",
        "revision",
        &["--auto-compaction-retention=5"],
    ),
    ("auto-compaction-retention", "5h", &[]),
    ("auto-compaction-at-quota", "1h", &[]),
    ("metrics-prefix", "/a/", &[]),
    ("quota-prefix", "/a/=1MiB", &[]),
    ("announced-server-version", "3.5.0", &[]),
    ("backup-url", "file:///b", &["--backup-recipient=none"]),
    ("backup-recipient", "none", &["--backup-url=file:///b"]),
    ("config-file", "/nonexistent", &[]),
    ("election-timeout", "2000", &[]),
    ("discovery-token", "t", &["--discovery-endpoints=e"]),
    ("discovery-endpoints", "e", &["--discovery-token=t"]),
    (
        "discovery-srv-server",
        "127.0.0.1:53",
        &["--discovery-srv=d"],
    ),
    ("enable-grpc-gateway", "false", &[]),
    ("enable-log-rotation", "true", &["--log-outputs=/f"]),
    ("feature-gates", "AllBeta=false", &[]),
    (
        "listen-client-urls",
        "http://127.0.0.1:1",
        &["--advertise-client-urls=http://h:1"],
    ),
    ("log-level", "warn", &[]),
    ("log-format", "console", &[]),
    ("log-outputs", "stdout", &[]),
    (
        "log-rotation-config-json",
        "{\"maxsize\":7}",
        &["--enable-log-rotation", "--log-outputs=/f"],
    ),
    ("logger", "capnslog", &[]),
    ("max-in-flight-bytes", "8388608", &[]),
    ("metrics", "extensive", &[]),
    ("self-heal-cluster-id", "7", &["--self-heal"]),
    ("snapshot-bytes-per-second", "65536", &[]),
    ("unsafe-wal-segment-bytes", "8192", &[]),
    ("v2-deprecation", "write-only-skip-check", &[]),
    ("version", "true", &[]),
];

/// Flags without which this one has no effect: those for certificates of clients need a client URL with TLS, those of a
/// discovery service its endpoints, and those of traces their switch.
fn required(flag: &str) -> &'static [&'static str] {
    match flag {
        "discovery" | "discovery-fallback" | "discovery-proxy" | "discovery-srv" => &[],
        "discovery-srv-name" => &["--discovery-srv=d"],
        "auto-tls" => &["--listen-metrics-urls=https://127.0.0.1:7"],
        "cert-file" | "key-file" | "trusted-ca-file" => CLIENT_TLS,
        "initial-snapshot-file" | "initial-root-password-file" => &["--members-file=m"],
        _ if flag.contains("self-heal-") => &["--self-heal"],
        _ if flag.starts_with("client-") => CLIENT_TLS,
        _ if flag.starts_with("distributed-tracing-") => &["--enable-distributed-tracing"],
        _ if flag.starts_with("discovery-") => &["--discovery-token=t", "--discovery-endpoints=e"],
        _ => &[],
    }
}

const CLIENT_TLS: &[&str] = &["--auto-tls", "--listen-metrics-urls=https://127.0.0.1:7"];

fn another(flag: &Flag) -> String {
    match flag.kind {
        Kind::Bool => (flag.default != "true").to_string(),
        Kind::Uint | Kind::Uint32 | Kind::Int => match flag.default.parse::<i64>() {
            Ok(default) => (default + 1).to_string(),
            Err(_) => "7".into(),
        },
        Kind::Duration => "7s".into(),
        Kind::OneOf(words) => {
            let other = words.iter().find(|word| **word != flag.default);
            other.unwrap().to_string()
        }
        Kind::Urls | Kind::Origins => "http://127.0.0.1:7".into(),
        _ => "other".into(),
    }
}

/// The configuration or the error as text, and the notes.
fn outcome(words: &[String]) -> (String, Vec<Note>) {
    let mut notes = Vec::new();
    match load(words, &[], &mut notes) {
        Ok(Outcome::Run(mut config)) => {
            config.given = Settings::default();
            (format!("{config:?}"), notes)
        }
        other => (format!("{other:?}"), Vec::new()),
    }
}

fn reports(notes: &[Note], flag: &str) -> bool {
    (notes.iter()).any(|note| matches!(note, Note::Ignored { name, .. } if *name == flag))
}

#[test]
fn no_flag_is_silent_without_the_flags_that_it_needs() {
    let (usual, _) = outcome(&[]);
    for flag in flags().filter(|flag| flag.effect == Effect::Used) {
        let special = OTHERS.iter().find(|(name, ..)| *name == flag.name);
        let value = special.map_or_else(|| another(flag), |(_, value, _)| value.to_string());
        let (config, notes) = outcome(&[format!("--{}={value}", flag.name)]);
        assert!(
            config != usual || reports(&notes, flag.name),
            "{}",
            flag.name
        );
    }
}

#[test]
fn a_flag_with_its_default_is_not_reported() {
    for flag in flags().filter(|flag| flag.kind != Kind::Anything) {
        let (_, notes) = outcome(&[format!("--{}={}", flag.name, flag.default)]);
        assert!(!reports(&notes, flag.name), "{}", flag.name);
    }
}

#[test]
fn flags_and_variables_beside_a_file_are_reported() {
    let words = ["--config-file=/dev/null", "--client-cert-auth"].map(String::from);
    let variables = ["ETCD_NAME", "ETCD_VERSION"].map(|name| (name.into(), "x".into()));
    let mut notes = Vec::new();
    load(&words, &variables, &mut notes).unwrap();
    let reported = flags().filter(|flag| reports(&notes, flag.name));
    assert!(
        reported
            .map(|flag| flag.name)
            .eq(["name", "client-cert-auth"])
    );
}

/// Checks the `effect` column of the table. The compiler finds fields of `Config` that are never read.
#[test]
fn a_flag_changes_the_configuration_or_is_reported() {
    for flag in flags() {
        let special = OTHERS.iter().find(|(name, ..)| *name == flag.name);
        let value = special.map_or_else(|| another(flag), |(_, value, _)| value.to_string());
        let with = special.map_or_else(|| required(flag.name), |(.., with)| with);
        let mut words: Vec<String> = with.iter().map(ToString::to_string).collect();
        let without = outcome(&words);
        words.push(format!("--{}={value}", flag.name));
        let with = outcome(&words);
        let ignored = reports(&with.1, flag.name);
        match flag.effect {
            Effect::Used => assert_ne!(with.0, without.0, "{}", flag.name),
            Effect::Ignored(_) => {
                assert!(ignored && with.0 == without.0, "{}: {with:?}", flag.name);
            }
            Effect::Refused(_) => {
                assert!(ignored && with.0 != without.0, "{}: {with:?}", flag.name);
            }
            Effect::Alias(_) | Effect::Gate(_) => {}
        }
    }
}
