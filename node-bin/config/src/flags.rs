//! The definition of a setting: its name, type, default, effect and help text.
//!
//! The `table` module lists all settings.
//!
//! Invariant: every setting that has no effect carries a reason, so it is never ignored silently.

use serde_json::Value;

use super::{
    features::Gate,
    lenient,
    value::{Kind, ValueError, parse},
};

/// How node-bin treats a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The setting is supported.
    Used,
    /// The setting is accepted but has no effect, for the given reason. Never use this for a flag that users rely on
    /// for security or consistency.
    Ignored(&'static str),
    /// An initialized member ignores the setting. A new member rejects it with the given reason.
    Refused(&'static str),
    /// A deprecated alias for the named setting.
    Alias(&'static str),
    /// A deprecated flag for the named feature gate.
    Gate(&'static str),
}

/// One setting, and the flag that sets it.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The flag's name, without leading dashes.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The default as shown in the help text.
    pub default: &'static str,
    /// The actual default, if the help text shows a different one or none.
    pub unshown: Option<&'static str>,
    /// How node-bin treats the setting.
    pub effect: Effect,
    /// The description in the help text. Empty for deprecated aliases.
    pub help: &'static str,
    /// The field name in the `starting an etcd server` log line, if the value is logged there verbatim.
    pub log_name: Option<&'static str>,
}

/// Size and list settings that are specific to node-bin. They also accept units, and spaces after commas.
const LENIENT_FLAGS: [&str; 7] = [
    "backup-recipient",
    "client-cert-allowed-cn",
    "max-in-flight-bytes",
    "metrics-prefix",
    "quota-prefix",
    "snapshot-bytes-per-second",
    "unsafe-wal-segment-bytes",
];

impl Flag {
    pub(crate) fn is_lenient(&self) -> bool {
        LENIENT_FLAGS.contains(&self.name)
    }

    /// Parses a value for this setting. Like [`parse`], but also accepts the lenient forms of the settings in `LENIENT_FLAGS`.
    pub(crate) fn parse(&self, text: &str) -> Result<Value, ValueError> {
        match (self.kind, self.is_lenient()) {
            (Kind::List, true) => Ok(lenient::list(text).collect()),
            (Kind::Uint, true) => parse(self.kind, text)
                .or_else(|reason| lenient::size(text).map(Value::from).ok_or(reason)),
            _ => parse(self.kind, text),
        }
    }
}

pub(crate) const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    effect: Effect,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        unshown: None,
        effect,
        help,
        log_name: None,
    }
}

/// Defines the `experimental-` alias that a setting had in etcd 3.5.
pub(crate) const fn experimental_alias(
    name: &'static str,
    kind: Kind,
    default: &'static str,
) -> Flag {
    let (_, target) = name.split_at("experimental-".len());
    flag(name, kind, default, Effect::Alias(target), "")
}

/// Defines an etcd 3.5 boolean flag that a feature gate has replaced.
pub(crate) const fn gate(name: &'static str, default: &'static str, gate: &Gate) -> Flag {
    flag(name, Kind::Bool, default, Effect::Gate(gate.name), "")
}

/// Defines a flag that etcd accepts and ignores.
pub(crate) const fn obsolete(name: &'static str) -> Flag {
    let reason = "it has had no meaning since etcd 3.0";
    flag(name, Kind::Anything, "", Effect::Ignored(reason), "")
}

impl Flag {
    /// Includes the setting in the startup log line.
    pub const fn logged(self) -> Flag {
        let name = self.name;
        self.logged_as(name)
    }

    /// Like [`logged`](Flag::logged), but uses the field name from etcd's log.
    pub const fn logged_as(mut self, name: &'static str) -> Flag {
        self.log_name = Some(name);
        self
    }

    /// Sets the actual default, where the help text does not show it.
    pub const fn with_actual_default(mut self, default: &'static str) -> Flag {
        self.unshown = Some(default);
        self
    }

    /// Returns the name of the corresponding environment variable.
    pub fn env_var(&self) -> String {
        let name = self.name.to_ascii_uppercase().replace('-', "_");
        format!("{ENV_PREFIX}{name}")
    }
}

/// Prefix of all environment variables.
pub(crate) const ENV_PREFIX: &str = "ETCD_";
