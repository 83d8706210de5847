//! Raw settings collected from flags, environment variables or a file, and the log messages about them.
//!
//! Invariant: every value is stored under the name of a known flag and has that flag's type. Reading it under another
//! name or as another type fails a debug assertion, and so every test that loads such a configuration.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    Audience, LoadError,
    features::{self, FeatureGates},
    flags::{Effect, Flag},
    invalid,
    table::{find, flags},
    url::Url,
    value::{Kind, SettingType},
};

/// Flags that are removed in a later etcd release, each with the warning that etcd logs for it. Despite the warning,
/// the value `write-only-skip-check` still has an effect.
const PENDING_REMOVAL: [(&str, &str); 2] = [
    (
        "max-snapshots",
        "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    ),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user \
         input.",
    ),
];

/// The settings that the user specified. All others take their defaults from the flag table.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Settings {
    values: BTreeMap<&'static str, Value>,
    /// The variable or file line that each value came from. Command-line values have no entry.
    sources: BTreeMap<&'static str, String>,
}

/// A message about the configuration, held back until logging is initialized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// An environment variable was used.
    VariableUsed {
        /// The variable's name.
        name: String,
        /// The variable's value.
        value: String,
    },
    /// A variable starts with `ETCD_` but does not match any setting.
    VariableUnknown(String),
    /// `ETCD_VERSION` is set. It does not correspond to a setting.
    VariableReserved {
        /// The variable's name.
        name: &'static str,
        /// The variable's value.
        value: String,
    },
    /// The settings come from this file.
    FileUsed(String),
    /// The file contains this unknown key.
    KeyUnknown(String),
    /// A setting was specified but has no effect.
    Ignored {
        /// The setting's name.
        name: &'static str,
        /// Why it has no effect.
        reason: &'static str,
    },
    /// A deprecated flag was used.
    Deprecated {
        /// The deprecated name.
        name: &'static str,
        /// The replacement.
        instead: String,
    },
    /// A flag was used that a later etcd release removes. Contains etcd's warning.
    Leaving(&'static str),
    /// This timeout was raised to its minimum.
    Raised(&'static str),
    /// This bcrypt cost is invalid; the default is used.
    BcryptCost(u32),
    /// HTTP and gRPC clients share a port.
    SharedPort,
    /// The member has the default name.
    DefaultName(String),
    /// This feature gate was changed, but has no effect.
    GateWithoutEffect(&'static str),
    /// `--quota-backend-bytes` is above the recommended size.
    LargeQuota {
        /// The configured quota, in bytes.
        bytes: i64,
        /// The recommended maximum, in bytes.
        recommended: i64,
    },
    /// Lease checkpoints are enabled without being persisted.
    CheckpointWithoutPersist,
    /// `--auto-tls` is ignored because a certificate was provided.
    AutoTlsIgnored(Audience),
    /// A certificate is configured, but this URL does not use TLS.
    CertificateUnused(Audience, String),
    /// Client certificates are required, but this URL does not use TLS.
    CertAuthUnused(Audience, String),
    /// This cipher suite is unsupported and was skipped.
    SuiteIgnored(String),
    /// The detected address of this host replaced the default host.
    DefaultHost(String),
    /// The default data directory is used.
    DefaultDataDir(String),
}

impl Settings {
    /// Sets a value, replacing any earlier one. As in etcd, an empty URL list keeps the earlier value, and feature
    /// gates accumulate. Prefix quotas, metrics prefixes and backup recipients also accumulate.
    pub(crate) fn insert(&mut self, flag: &'static Flag, value: Value) {
        match (self.values.get_mut(flag.name), value) {
            (Some(_), Value::Null) => {}
            (Some(Value::String(gates)), Value::String(added)) if flag.kind == Kind::Gates => {
                *gates += &format!(",{added}");
            }
            (Some(Value::Array(list)), Value::Array(added))
                if matches!(
                    flag.name,
                    "quota-prefix" | "metrics-prefix" | "backup-recipient"
                ) =>
            {
                list.extend(added);
            }
            (_, value) => {
                self.values.insert(flag.name, value);
            }
        }
    }

    /// Sets a value from an environment variable or a file. `source` identifies the source in error messages.
    pub(crate) fn insert_from(&mut self, source: String, flag: &'static Flag, value: Value) {
        self.insert(flag, value);
        self.sources.insert(flag.name, source);
    }

    /// Extends an error message with the source (environment variable or file line) of each setting that it mentions.
    pub(crate) fn with_sources(&self, message: String) -> String {
        let is_boundary = |c: char| !(c.is_ascii_alphanumeric() || c == '-');
        let is_mentioned = |name: &str| {
            let mut matches = message.match_indices(name);
            matches.any(|(index, _)| {
                message[..index].ends_with("--")
                    && message[index + name.len()..]
                        .chars()
                        .next()
                        .is_none_or(is_boundary)
            })
        };
        let mentioned = self.sources.iter().filter(|(name, _)| is_mentioned(name));
        let sources: Vec<String> = mentioned
            .map(|(name, source)| format!("--{name} was set in {source}"))
            .collect();
        if sources.is_empty() {
            return message;
        }
        format!("{message} ({})", sources.join(", "))
    }

    /// Maps deprecated aliases to their current names, merges deprecated boolean flags into the feature gates, and
    /// reports settings that have no effect. Specifying a setting under both names fails with etcd's error.
    pub(crate) fn resolve(&mut self) -> Result<Vec<Note>, LoadError> {
        let mut notes = Vec::new();
        let gates = self.text("feature-gates").to_owned();
        for flag in flags() {
            let Some(value) = self.values.get(flag.name).cloned() else {
                continue;
            };
            let (target, value, replacement) = match flag.effect {
                Effect::Alias(target) if self.is_specified(target) => {
                    return invalid(alias_conflict_message(flag.name, target));
                }
                Effect::Alias(target) => {
                    if let Some(source) = self.sources.remove(flag.name) {
                        self.sources.insert(target, source);
                    }
                    (target, value, format!("--{target}"))
                }
                Effect::Gate(gate) if gates.contains(gate) => {
                    let enabled =
                        features::find(gate).is_some_and(|gate| self.gates().is_set(gate));
                    return invalid(gate_conflict_message(flag.name, &value, gate, enabled));
                }
                Effect::Gate(gate) => {
                    let gate = format!("{gate}={value}");
                    let replacement = format!("--feature-gates={gate}");
                    ("feature-gates", gate.into(), replacement)
                }
                Effect::Used | Effect::Ignored(_) | Effect::Refused(_) => continue,
            };
            self.values.remove(flag.name);
            if let Some(target) = find(target) {
                self.insert(target, value);
            }
            let name = flag.name;
            notes.push(Note::Deprecated {
                name,
                instead: replacement,
            });
        }
        for (name, message) in PENDING_REMOVAL {
            if self.is_specified(name) && self.value(name) != "write-only-skip-check" {
                notes.push(Note::Leaving(message));
            }
        }
        for flag in flags() {
            let (Effect::Ignored(reason) | Effect::Refused(reason)) = flag.effect else {
                continue;
            };
            if self.is_changed(flag) {
                let name = flag.name;
                notes.push(Note::Ignored { name, reason });
            }
        }
        Ok(notes)
    }

    /// Whether the user specified a setting.
    pub(crate) fn is_specified(&self, name: &str) -> bool {
        check_read(name, |_| true);
        self.values.contains_key(name)
    }

    /// Whether the user specified a non-empty value that differs from the default.
    pub(crate) fn is_changed(&self, flag: &Flag) -> bool {
        match self.values.get(flag.name) {
            None => false,
            Some(Value::Null) => flag.kind == Kind::Anything,
            Some(Value::Array(items)) if items.is_empty() => false,
            Some(value) => *value != "" && *value != default_value(flag),
        }
    }

    /// Returns the specified value, or the default from the flag table.
    pub(crate) fn value(&self, name: &str) -> Value {
        check_read(name, |_| true);
        let specified = self.values.get(name).filter(|value| !value.is_null());
        specified
            .cloned()
            .or_else(|| find(name).map(default_value))
            .unwrap_or_default()
    }

    /// Returns a setting as a `T`. A negative number that is read as an unsigned type becomes 0.
    pub(crate) fn get<T: SettingType>(&self, name: &str) -> T {
        check_read(name, T::can_hold);
        self.decode(name)
    }

    /// Like [`get`](Self::get), but returns an empty value instead of the flag's default.
    pub(crate) fn without_default<T: SettingType>(&self, name: &str) -> T {
        check_read(name, T::can_hold);
        let value = self.values.get(name).cloned().unwrap_or_default();
        serde_json::from_value(value).unwrap_or_default()
    }

    fn decode<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        serde_json::from_value(self.value(name)).unwrap_or_default()
    }

    /// Like [`get`](Settings::get), but returns the default if the value is 0 or negative.
    pub(crate) fn positive<T: SettingType + PartialEq>(&self, name: &str) -> T {
        let specified = Some(self.get(name)).filter(|value| *value != T::default());
        specified.unwrap_or_else(|| Settings::default().get(name))
    }

    /// Returns a duration setting.
    pub(crate) fn duration(&self, name: &str) -> Duration {
        check_read(name, |kind| kind == Kind::Duration);
        Duration::from_nanos(self.decode(name))
    }

    /// Like [`duration`](Settings::duration), but returns the default if the value is 0.
    pub(crate) fn positive_duration(&self, name: &str) -> Duration {
        let specified = Some(self.duration(name)).filter(|duration| !duration.is_zero());
        specified.unwrap_or_else(|| Settings::default().duration(name))
    }

    /// Returns a string setting, or an empty string if it is not set.
    pub(crate) fn text(&self, name: &str) -> &str {
        check_read(name, Kind::is_text);
        let specified = self.values.get(name).and_then(Value::as_str);
        specified.unwrap_or_default()
    }

    /// Returns a string setting, or its default.
    pub(crate) fn text_or_default(&self, name: &str) -> &str {
        let text = self.text(name);
        match find(name) {
            Some(flag) if !self.is_specified(name) => flag.default,
            _ => text,
        }
    }

    /// Returns a path setting, or `None` if it is empty or not set.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.text(name).into()).filter(|path: &PathBuf| !path.as_os_str().is_empty())
    }

    /// Returns a list setting, without empty items.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let mut list: Vec<String> = self.get(name);
        list.retain(|item| !item.is_empty());
        list
    }

    /// Returns a URL list setting.
    pub(crate) fn urls(&self, name: &str) -> Vec<Url> {
        check_read(name, |kind| kind == Kind::Urls);
        let urls: Vec<String> = self.decode(name);
        urls.iter().filter_map(|url| url.parse().ok()).collect()
    }

    /// The feature gates.
    pub(crate) fn gates(&self) -> FeatureGates {
        // Cannot fail: the value was validated when it was set.
        FeatureGates::parse(self.text("feature-gates")).unwrap_or_default()
    }
}

/// Asserts that the flag table has a setting with this name, of a type that the caller can read. Otherwise, the caller
/// would silently get a default.
fn check_read(name: &str, can_read: impl Fn(Kind) -> bool) {
    debug_assert!(find(name).is_some(), "{name} is not in the flag table");
    debug_assert!(
        find(name).is_some_and(|flag| can_read(flag.kind)),
        "{name} is read as a type that it does not have in the flag table"
    );
}

fn default_value(flag: &Flag) -> Value {
    let text = match (flag.kind, flag.unshown.unwrap_or(flag.default)) {
        (Kind::Bool, "") => "false",
        (Kind::Uint | Kind::Duration, "") => "0",
        (_, text) => text,
    };
    flag.parse(text).unwrap_or_default()
}

fn alias_conflict_message(old: &str, new: &str) -> String {
    if new == "warning-unary-request-duration" {
        return format!("both --{old} and --{new} flags are set. Use only --{new}");
    }
    format!("cannot set --{old} and --{new} at the same time, please use --{new} only")
}

fn gate_conflict_message(flag_name: &str, value: &Value, gate: &str, enabled: bool) -> String {
    let replacement = format!("--feature-gates={gate}={enabled}");
    format!(
        "cannot specify both flags: --{flag_name}={value} and {replacement} at the same time, please just use {replacement}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line;

    fn parse_and_resolve(args: &[impl ToString]) -> Result<(Settings, Vec<Note>), LoadError> {
        let args: Vec<String> = args.iter().map(|arg| arg.to_string()).collect();
        let mut settings = command_line::parse(&args)?.settings;
        let notes = settings.resolve()?;
        Ok((settings, notes))
    }

    #[test]
    #[cfg(debug_assertions)]
    fn reading_a_misspelt_name_or_the_wrong_type_panics() {
        let mistakes: [fn(&Settings); 8] = [
            |settings| _ = settings.is_specified("datadir"),
            |settings| _ = settings.text("datadir"),
            |settings| _ = settings.text_or_default("pre-vote"),
            |settings| _ = settings.get::<bool>("name"),
            |settings| _ = settings.get::<u32>("snapshot-count"),
            |settings| _ = settings.get::<u64>("corrupt-check-time"),
            |settings| _ = settings.duration("heartbeat-interval"),
            |settings| _ = settings.urls("cors"),
        ];
        for (index, mistake) in mistakes.into_iter().enumerate() {
            let result = std::panic::catch_unwind(|| mistake(&Settings::default()));
            assert!(result.is_err(), "mistake {index}");
        }
    }

    #[test]
    fn old_names_set_the_new_flags() {
        let (settings, notes) = parse_and_resolve(&[
            "--experimental-watch-progress-notify-interval=5s",
            "--experimental-initial-corrupt-check",
        ])
        .unwrap();
        let interval = settings.duration("watch-progress-notify-interval");
        assert_eq!(interval, Duration::from_secs(5));
        assert!(settings.gates().in_effect(&features::INITIAL_CORRUPT_CHECK));
        let deprecations = notes
            .iter()
            .filter(|note| matches!(note, Note::Deprecated { .. }));
        assert_eq!(deprecations.count(), 2);
    }

    #[test]
    fn flags_that_a_later_release_removes_are_reported() {
        let count = |arg: &str| {
            let (_, notes) = parse_and_resolve(&[arg]).unwrap();
            notes
                .iter()
                .filter(|note| matches!(note, Note::Leaving(_)))
                .count()
        };
        assert_eq!(count("--max-snapshots=10"), 1);
        assert_eq!(count("--v2-deprecation=gone"), 1);
        assert_eq!(count("--v2-deprecation=write-only-skip-check"), 0);
    }

    #[test]
    fn old_and_new_names_together_are_rejected() {
        let error_message = |args: &[&str]| parse_and_resolve(args).unwrap_err().to_string();
        assert_eq!(
            error_message(&[
                "--experimental-corrupt-check-time=1s",
                "--corrupt-check-time=1s"
            ]),
            "cannot set --experimental-corrupt-check-time and --corrupt-check-time at the same time, \
             please use --corrupt-check-time only"
        );
        assert_eq!(
            error_message(&[
                "--experimental-initial-corrupt-check=false",
                "--feature-gates=InitialCorruptCheck=true"
            ]),
            "cannot specify both flags: --experimental-initial-corrupt-check=false and \
             --feature-gates=InitialCorruptCheck=true at the same time, please just use \
             --feature-gates=InitialCorruptCheck=true"
        );
    }

    #[test]
    fn ignored_flags_are_reported_unless_set_to_their_default() {
        let (_, notes) = parse_and_resolve(&["--memory-mlock"]).unwrap();
        assert!(
            notes
                .iter()
                .any(|note| matches!(note, Note::Ignored { .. }))
        );
        let (_, notes) = parse_and_resolve(&["--discovery-srv=", "--max-wals=5"]).unwrap();
        assert_eq!(notes, []);
    }

    #[test]
    fn repeated_feature_gate_flags_accumulate() {
        let gates = [
            "InitialCorruptCheck=true,CompactHashCheck=true",
            "CompactHashCheck=false",
        ];
        let (settings, _) =
            parse_and_resolve(&gates.map(|gates| format!("--feature-gates={gates}"))).unwrap();
        assert!(settings.gates().in_effect(&features::INITIAL_CORRUPT_CHECK));
        assert!(!settings.gates().in_effect(&features::COMPACT_HASH_CHECK));
    }

    #[test]
    fn an_error_includes_the_source_of_a_setting() {
        let mut settings = Settings::default();
        let flag = find("heartbeat-interval").unwrap();
        settings.insert_from("ETCD_HEARTBEAT_INTERVAL".into(), flag, 0.into());
        let message = settings.with_sources("--heartbeat-interval must be >0".into());
        assert_eq!(
            message,
            "--heartbeat-interval must be >0 (--heartbeat-interval was set in ETCD_HEARTBEAT_INTERVAL)"
        );
        for other in ["--heartbeat-interval-x", "heartbeat-interval", "--name"] {
            assert_eq!(settings.with_sources(other.into()), other);
        }
    }

    #[test]
    fn flags_without_effect_are_reported() {
        let (_, notes) =
            parse_and_resolve(&["--memory-mlock", "--socket-reuse-address", "--v"]).unwrap();
        let names: Vec<_> = notes
            .iter()
            .map(|note| {
                if let Note::Ignored { name, .. } = note {
                    *name
                } else {
                    ""
                }
            })
            .collect();
        assert_eq!(names, ["memory-mlock", "socket-reuse-address", "v"]);
    }
}
