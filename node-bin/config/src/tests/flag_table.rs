//! Checks the table of settings against etcd's flag lists, and against the actual effect of each flag.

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
fn defaults_in_the_help_text_are_valid_values() {
    for flag in flags() {
        let is_placeholder = flag.default.is_empty() || flag.default == "math.MaxUint32";
        assert!(
            is_placeholder || flag.parse(flag.default).is_ok(),
            "{}",
            flag.name
        );
    }
}

#[test]
fn every_etcd_flag_exists_with_the_same_default() {
    for fixture in ["flags-3.6.16.txt", "flags-3.7.3.txt"] {
        let path = format!("{}/tests/fixtures/{fixture}", env!("CARGO_MANIFEST_DIR"));
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let (name, default) = line.split_once(' ').unwrap_or((line, ""));
            let name = name.strip_prefix("--").unwrap();
            let flag = find(name).unwrap_or_else(|| panic!("{name} of {fixture} is unknown"));
            let node_bin_default = if flag.default.is_empty() && !default.contains('\'') {
                ""
            } else {
                flag.default
            };
            assert_eq!(
                node_bin_default,
                default.trim_matches('\''),
                "{name} of {fixture}"
            );
        }
    }
}

/// Non-default values for flags whose value cannot be derived from their type. Each entry has the flag name, the value,
/// and any other flags that the value requires.
const NON_DEFAULT_VALUES: &[(&str, &str, &[&str])] = &[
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

/// Returns the flags that `flag` needs in order to have an effect. Client certificate flags need a client URL with TLS,
/// discovery flags need the service's endpoints, and tracing flags need tracing to be enabled.
fn prerequisites(flag: &str) -> &'static [&'static str] {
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

fn non_default_value(flag: &Flag) -> String {
    match flag.kind {
        Kind::Bool => (flag.default != "true").to_string(),
        Kind::Uint | Kind::Uint32 | Kind::Int => match flag.default.parse::<i64>() {
            Ok(default) => (default + 1).to_string(),
            Err(_) => "7".into(),
        },
        Kind::Duration => "7s".into(),
        Kind::OneOf(choices) => {
            let other = choices.iter().find(|choice| **choice != flag.default);
            other.unwrap().to_string()
        }
        Kind::Urls | Kind::Origins => "http://127.0.0.1:7".into(),
        _ => "other".into(),
    }
}

/// Loads the arguments. Returns the configuration or the error as text, and the notes.
fn outcome(args: &[String]) -> (String, Vec<Note>) {
    let mut notes = Vec::new();
    match load(args, &[], &mut notes) {
        Ok(Outcome::Run(mut config)) => {
            config.explicit_settings = Settings::default();
            (format!("{config:?}"), notes)
        }
        other => (format!("{other:?}"), Vec::new()),
    }
}

fn is_reported_as_ignored(notes: &[Note], flag: &str) -> bool {
    (notes.iter()).any(|note| matches!(note, Note::Ignored { name, .. } if *name == flag))
}

#[test]
fn a_flag_without_its_prerequisites_is_never_silently_ignored() {
    let (default_config, _) = outcome(&[]);
    for flag in flags().filter(|flag| flag.effect == Effect::Used) {
        let predefined_value = NON_DEFAULT_VALUES
            .iter()
            .find(|(name, ..)| *name == flag.name);
        let value = predefined_value.map_or_else(
            || non_default_value(flag),
            |(_, value, _)| value.to_string(),
        );
        let (config, notes) = outcome(&[format!("--{}={value}", flag.name)]);
        assert!(
            config != default_config || is_reported_as_ignored(&notes, flag.name),
            "{}",
            flag.name
        );
    }
}

#[test]
fn a_flag_with_its_default_is_not_reported() {
    for flag in flags().filter(|flag| flag.kind != Kind::Anything) {
        let (_, notes) = outcome(&[format!("--{}={}", flag.name, flag.default)]);
        assert!(!is_reported_as_ignored(&notes, flag.name), "{}", flag.name);
    }
}

#[test]
fn flags_and_variables_ignored_for_a_config_file_are_reported() {
    let args = ["--config-file=/dev/null", "--client-cert-auth"].map(String::from);
    let variables = ["ETCD_NAME", "ETCD_VERSION"].map(|name| (name.into(), "x".into()));
    let mut notes = Vec::new();
    load(&args, &variables, &mut notes).unwrap();
    let reported = flags().filter(|flag| is_reported_as_ignored(&notes, flag.name));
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
        let predefined_value = NON_DEFAULT_VALUES
            .iter()
            .find(|(name, ..)| *name == flag.name);
        let value = predefined_value.map_or_else(
            || non_default_value(flag),
            |(_, value, _)| value.to_string(),
        );
        let required_flags = predefined_value.map_or_else(
            || prerequisites(flag.name),
            |(.., required_flags)| required_flags,
        );
        let mut args: Vec<String> = required_flags.iter().map(ToString::to_string).collect();
        let without_flag = outcome(&args);
        args.push(format!("--{}={value}", flag.name));
        let with_flag = outcome(&args);
        let is_ignored = is_reported_as_ignored(&with_flag.1, flag.name);
        match flag.effect {
            Effect::Used => assert_ne!(with_flag.0, without_flag.0, "{}", flag.name),
            Effect::Ignored(_) => {
                assert!(
                    is_ignored && with_flag.0 == without_flag.0,
                    "{}: {with_flag:?}",
                    flag.name
                );
            }
            Effect::Refused(_) => {
                assert!(
                    is_ignored && with_flag.0 != without_flag.0,
                    "{}: {with_flag:?}",
                    flag.name
                );
            }
            Effect::Alias(_) | Effect::Gate(_) => {}
        }
    }
}
