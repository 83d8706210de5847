//! Parses the YAML or JSON configuration file (etcd: server/embed/config.go, `configFromFile`). Keys are flag names,
//! except that the TLS and v3 discovery settings are nested in their own sections.
//!
//! Invariant: a value of the wrong type is rejected, never coerced. There are two exceptions. Durations, lists and
//! sizes may be written as strings in command-line syntax, although etcd accepts only numbers and YAML lists for them.
//! Also, a string needs no quotes if it is an unambiguous number, or the value of a setting specific to node-bin.

mod placement;

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use serde_json::{Map, Value as Json};

use super::{
    LoadError, advice,
    flags::Flag,
    invalid, lenient,
    settings::{Note, Settings},
    table::find,
    value::{self, Kind},
    yaml::{self, Document},
};

/// Maximum size of a configuration file, in bytes.
const MAX_BYTES: u64 = 1 << 20;

/// Prefix of the v3 discovery flags. In a file, these settings have their own section, with further sections inside it.
const DISCOVERY_PREFIX: &str = "discovery-";

/// Flags that have no effect in a file. The v3 discovery flags take effect only inside their section.
const FLAGS_ONLY: [&str; 3] = ["config-file", "discovery-fallback", "version"];

/// Flags that start with `discovery-` but are top-level keys in a file.
const DISCOVERY_KEYS: [&str; 3] = ["discovery-proxy", "discovery-srv", "discovery-srv-name"];

const CLIENT_SECTION: &str = "client-transport-security";
const DISCOVERY_SECTION: &str = "discovery-config";
const PEER_SECTION: &str = "peer-transport-security";
const SOCKET_SECTION: &str = "socket-options";

/// Sections, and the prefix that turns their keys into flag names.
const SECTIONS: [(&str, &str); 4] = [
    (CLIENT_SECTION, ""),
    (DISCOVERY_SECTION, DISCOVERY_PREFIX),
    (PEER_SECTION, "peer-"),
    (SOCKET_SECTION, "socket-"),
];

/// Settings specific to node-bin whose values YAML may not parse as strings: `off` is a boolean, and an ID may look
/// like a number.
const UNQUOTED_SETTINGS: [&str; 2] = ["auto-compaction-at-quota", "self-heal-cluster-id"];

/// Keys that differ from their flag names.
const RENAMED_KEYS: [(&str, &str); 7] = [
    ("allowed-cn", "cert-allowed-cn"),
    ("allowed-hostname", "cert-allowed-hostname"),
    ("allowed-hostnames", "cert-allowed-hostname"),
    ("username", "user"),
    ("reuseport", "reuse-port"),
    ("reuseaddress", "reuse-address"),
    (
        "experimental-snapshot-catch-up-entries",
        "experimental-snapshot-catchup-entries",
    ),
];

/// The parsed contents of a configuration file.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ConfigFile {
    pub settings: Settings,
    pub notes: Vec<Note>,
    /// Warnings about likely mistakes, each with its line number.
    pub warnings: Vec<String>,
}

/// Reads and parses a file.
pub(crate) fn read(path: &Path) -> Result<ConfigFile, LoadError> {
    let open_error = |error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::NotFound => "no such file or directory".into(),
            io::ErrorKind::PermissionDenied => "permission denied".into(),
            _ => error.to_string(),
        };
        LoadError::Invalid(format!("open {}: {reason}", path.display()))
    };
    let mut bytes = Vec::new();
    fs::File::open(path)
        .map_err(open_error)?
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(open_error)?;
    if bytes.len() as u64 > MAX_BYTES {
        return invalid(format!(
            "{} is larger than {MAX_BYTES} bytes",
            path.display()
        ));
    }
    parse(&path.display().to_string(), &bytes)
}

/// Parses the contents of a file. `name` is for error messages.
pub(crate) fn parse(name: &str, bytes: &[u8]) -> Result<ConfigFile, LoadError> {
    let mut warnings = Vec::new();
    let document = yaml::parse(bytes, &mut warnings);
    let mut file = ConfigFile::default();
    let with_location = |(line, warning)| format!("{name}, line {line}: {warning}");
    file.warnings
        .extend(warnings.into_iter().map(with_location));
    let result = match &document {
        Ok(document) => Reader {
            name,
            document,
            file: &mut file,
            misplaced: Vec::new(),
        }
        .read(),
        Err(error) => invalid(format!("{name}: {error}")),
    };
    match result {
        Ok(()) => Ok(file),
        Err(error) => Err(with_warnings(error, &file.warnings)),
    }
}

/// Appends a file's warnings to an error, because they may reveal its cause.
pub(crate) fn with_warnings(mut error: LoadError, warnings: &[String]) -> LoadError {
    if let LoadError::Invalid(message) | LoadError::Terminal(message) = &mut error {
        message.extend(warnings.iter().map(|warning| format!(". Note: {warning}")));
    }
    error
}

struct Reader<'a> {
    name: &'a str,
    document: &'a Document,
    file: &'a mut ConfigFile,
    /// Keys found in the wrong section, with their flags and values. They are processed after all other keys.
    misplaced: Vec<(String, &'static Flag, &'a Json)>,
}

impl<'a> Reader<'a> {
    fn read(mut self) -> Result<(), LoadError> {
        match &self.document.value {
            Json::Null => {}
            Json::Object(map) => self.section("", "", map)?,
            _ => {
                let name = self.name;
                return invalid(format!("{name} must have lines of the form `name: value`"));
            }
        }
        let well_placed = self.file.settings.clone();
        let is_ca =
            |(_, flag, json): &(_, &Flag, &Json)| flag.name == "trusted-ca-file" && *json != "";
        let has_ca =
            well_placed.path("trusted-ca-file").is_some() || self.misplaced.iter().any(is_ca);
        for (key, flag, json) in std::mem::take(&mut self.misplaced) {
            let expected_location = match placement::expected_location(flag.name) {
                ("", key) => format!("at the top level, as {key} without indentation"),
                (section, key) => format!("in {section}, as {key}"),
            };
            let ignore_reason = placement::reason_to_ignore(&well_placed, has_ca, flag, json);
            let effect = match ignore_reason {
                Some(reason) => format!("it has no effect here, because {reason}"),
                None => "it takes effect, but upstream etcd ignores it here".into(),
            };
            let warning = format!(
                "{}: {key} belongs {expected_location}; {effect}",
                self.location(&key)
            );
            self.file.warnings.push(warning);
            if ignore_reason.is_none() {
                self.set(flag, &key, json)?;
            }
        }
        Ok(())
    }

    /// Reads the keys of a section. `prefix` turns them into flag names; `path` is the section's key.
    fn section(
        &mut self,
        prefix: &str,
        path: &str,
        map: &'a Map<String, Json>,
    ) -> Result<(), LoadError> {
        for (key, json) in map {
            let key_path = yaml::key_path(path, key);
            let key = key.to_ascii_lowercase();
            let section = SECTIONS
                .iter()
                .find(|(name, _)| path.is_empty() && *name == key);
            match (section, json) {
                (Some((_, prefix)), Json::Object(map)) => self.section(prefix, &key_path, map)?,
                (Some(_), Json::Null) => {}
                (Some(_), _) => {
                    let location = self.location(&key_path);
                    return invalid(format!(
                        "{location}: invalid {key}; expected a section with nested keys"
                    ));
                }
                (None, Json::Object(map)) if prefix == DISCOVERY_PREFIX => {
                    self.section(prefix, &key_path, map)?;
                }
                (None, _) => {
                    self.insert(&format!("{prefix}{}", canonical_key(&key)), &key_path, json)?
                }
            }
        }
        Ok(())
    }

    fn location(&self, key: &str) -> String {
        let line = self.document.lines.get(key).copied().unwrap_or_default();
        format!("{}, line {line}", self.name)
    }

    fn insert(&mut self, name: &str, key: &str, json: &'a Json) -> Result<(), LoadError> {
        // These two flags have a `client-` prefix, but their keys in the file do not.
        let name = match name {
            "cert-allowed-cn" => "client-cert-allowed-cn",
            "cert-allowed-hostname" => "client-cert-allowed-hostname",
            name => name,
        };
        let is_outside_section = key == name && is_v3_discovery_flag(name);
        let flag = find(name).filter(|flag| !matches!(flag.kind, Kind::Anything));
        let Some(flag) =
            flag.filter(|flag| !is_outside_section && !FLAGS_ONLY.contains(&flag.name))
        else {
            self.file.notes.push(Note::KeyUnknown(key.into()));
            return Ok(());
        };
        if json.is_null() {
            return Ok(());
        }
        if is_well_placed(flag, &key.to_ascii_lowercase()) {
            return self.set(flag, key, json);
        }
        self.misplaced.push((key.into(), flag, json));
        Ok(())
    }

    fn set(&mut self, flag: &'static Flag, key: &str, json: &Json) -> Result<(), LoadError> {
        let location = self.location(key);
        let name = flag.name;
        let unquoted = self.document.unquoted.get(key);
        let is_text = |text: &&String| {
            UNQUOTED_SETTINGS.contains(&name)
                || (flag.kind == Kind::Text && is_plain_number(text, json))
        };
        let value = match unquoted.filter(is_text) {
            Some(text) => convert(flag, &text.as_str().into()),
            None => convert(flag, json),
        };
        match value {
            Ok(value) => {
                self.file.settings.insert_from(location, flag, value);
                Ok(())
            }
            Err(reason) if flag.kind == Kind::Urls => Err(LoadError::Terminal(format!(
                "unexpected error setting up {name}: {reason} ({location})"
            ))),
            Err(reason) => invalid(format!("{location}: {key}: {reason}")),
        }
    }
}

/// Whether `text` is exactly how its number is printed. A form such as `010`, `1e3` or `1.10` could mean either the text
/// or the number, and a tool that rewrites the file would change it.
fn is_plain_number(text: &str, json: &Json) -> bool {
    json.as_number()
        .is_some_and(|number| number.to_string() == text)
}

fn is_v3_discovery_flag(flag: &str) -> bool {
    flag.starts_with(DISCOVERY_PREFIX) && !DISCOVERY_KEYS.contains(&flag)
}

/// Whether `path`, a key qualified by its sections, is the correct location for the flag.
fn is_well_placed(flag: &Flag, path: &str) -> bool {
    match (
        placement::expected_location(flag.name),
        path.split_once('.'),
    ) {
        (("", _), inner) => inner.is_none(),
        ((DISCOVERY_SECTION, _), Some((section, _))) => section == DISCOVERY_SECTION,
        (expected_location, inner) => inner == Some(expected_location),
    }
}

fn canonical_key(key: &str) -> &str {
    RENAMED_KEYS
        .iter()
        .find(|(from, _)| *from == key)
        .map_or(key, |(_, to)| to)
}

/// Converts the value of one key. The error describes the expected value.
fn convert(flag: &Flag, json: &Json) -> Result<Json, String> {
    let has_valid_type = match (flag.kind, json) {
        (Kind::Bool, json) => json.is_boolean(),
        // A numeric duration is in nanoseconds.
        (Kind::Duration, Json::Number(number)) => number.is_u64(),
        (Kind::Uint, json) if !(json.is_string() && flag.is_lenient()) => json.is_u64(),
        (Kind::Uint32, json) => json.as_u64().is_some_and(|n| n <= u64::from(u32::MAX)),
        (Kind::Int, json) => json.is_i64(),
        (Kind::List | Kind::Set, Json::Array(items)) => items.iter().all(Json::is_string),
        // etcd accepts a string only for `host-whitelist`. For other keys, this is a node-bin extension.
        (Kind::List | Kind::Set, Json::String(text))
            if flag.name != "host-whitelist" && lenient::list(text).next().is_some() =>
        {
            return convert(flag, &lenient::list(text).collect());
        }
        // Only the type is checked here. The value is validated later, so that the error message matches etcd's.
        (Kind::OneOf(_) | Kind::SomeOf(_), json) => json.is_string(),
        (_, Json::String(text)) => {
            return flag
                .parse(text)
                .map_err(|reason| advice::explain(flag, text, &reason));
        }
        _ => false,
    };
    match json {
        _ if !has_valid_type => Err(wrong_type(flag, json)),
        Json::Array(items) if flag.kind == Kind::Set => {
            Ok(value::set(items.iter().filter_map(Json::as_str)))
        }
        json => Ok(json.clone()),
    }
}

fn wrong_type(flag: &Flag, json: &Json) -> String {
    // The message is logged, so it must not contain a password.
    let reason = if flag.name.ends_with("password") {
        "invalid value".into()
    } else {
        format!("invalid value {json}")
    };
    match json {
        Json::String(text) if flag.parse(text).is_ok() => {
            format!("{reason}; remove the quotes")
        }
        Json::String(text) => advice::explain(flag, text, &reason),
        Json::Number(_) | Json::Bool(_) if convert(flag, &json.to_string().into()).is_ok() => {
            format!("{reason}; put quotes around it")
        }
        _ => match advice::expected(flag) {
            "" => format!("{reason}; it must be a string"),
            expected => format!("{reason}; it must be {expected}"),
        },
    }
}

#[cfg(test)]
mod tests;
