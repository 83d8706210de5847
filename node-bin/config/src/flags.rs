//! Description of a setting: its name, type, default, effect and help text.
//!
//! `table` lists all settings. Invariant: a setting without effect carries the reason, so that it is never dropped
//! silently.

use serde_json::Value;

use super::{
    human,
    value::{Kind, ValueError, parse},
};

/// What a setting does in this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It takes effect.
    Used,
    /// It is accepted but has no effect, for this reason. Not for a flag that promises security or consistency.
    Ignored(&'static str),
    /// Only a member that has its data accepts it, without effect. The reason is for a new member.
    Refused(&'static str),
    /// An old name of this setting.
    Alias(&'static str),
    /// An old name of this feature gate.
    Gate(&'static str),
}

/// One setting, and the flag that sets it.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// Its name, without leading dashes.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// Its default, as the help text shows it.
    pub default: &'static str,
    /// Its default, if the help text shows another or none.
    pub unshown: Option<&'static str>,
    /// What it does in this server.
    pub effect: Effect,
    /// Description in the help text. Old names have none.
    pub help: &'static str,
    /// Its field in the log line `starting an etcd server`, if that shows the given value or the default.
    pub log_name: Option<&'static str>,
}

/// Our own settings that are sizes or lists. They also take the forms that people type: units, and spaces after commas.
const HUMAN: [&str; 6] = [
    "backup-recipient",
    "client-cert-allowed-cn",
    "max-in-flight-bytes",
    "quota-prefix",
    "snapshot-bytes-per-second",
    "unsafe-wal-segment-bytes",
];

impl Flag {
    pub(crate) fn takes_human_forms(&self) -> bool {
        HUMAN.contains(&self.name)
    }

    /// Parses a value of this setting, as [`parse`] does.
    pub(crate) fn parse(&self, text: &str) -> Result<Value, ValueError> {
        match (self.kind, self.takes_human_forms()) {
            (Kind::List, true) => Ok(human::list(text).collect()),
            (Kind::Uint, true) => parse(self.kind, text)
                .or_else(|reason| human::size(text).map(Value::from).ok_or(reason)),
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

/// A setting that was `experimental` in etcd 3.5, under that name.
pub(crate) const fn old(name: &'static str, kind: Kind, default: &'static str) -> Flag {
    let (_, target) = name.split_at("experimental-".len());
    flag(name, kind, default, Effect::Alias(target), "")
}

/// The switch of etcd 3.5 for a feature gate.
pub(crate) const fn gate(name: &'static str, default: &'static str, gate: &'static str) -> Flag {
    flag(name, Kind::Bool, default, Effect::Gate(gate), "")
}

/// A flag that etcd accepts and ignores.
pub(crate) const fn obsolete(name: &'static str) -> Flag {
    let reason = "it has had no meaning since etcd 3.0";
    flag(name, Kind::Anything, "", Effect::Ignored(reason), "")
}

impl Flag {
    /// Shows the setting in the log line at the start.
    pub const fn logged(self) -> Flag {
        let name = self.name;
        self.logged_as(name)
    }

    /// As [`logged`](Flag::logged), but under the name that the field has in etcd's log.
    pub const fn logged_as(mut self, name: &'static str) -> Flag {
        self.log_name = Some(name);
        self
    }

    /// Sets the default that the help text does not show.
    pub const fn otherwise(mut self, default: &'static str) -> Flag {
        self.unshown = Some(default);
        self
    }

    /// Name of the environment variable.
    pub fn variable(&self) -> String {
        let name = self.name.to_ascii_uppercase().replace('-', "_");
        format!("{ENV_PREFIX}{name}")
    }
}

/// Prefix of all environment variables.
pub(crate) const ENV_PREFIX: &str = "ETCD_";
