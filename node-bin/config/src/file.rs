//! Parses the YAML or JSON configuration file (etcd: server/embed/config.go, `configFromFile`). Keys are flag names,
//! except that the TLS and v3 discovery settings are nested in their own sections.
//!
//! Invariant: a value of the wrong type is rejected, never coerced. There are two exceptions. Durations, lists and
//! sizes may be written as strings in command-line syntax, although etcd accepts only numbers and YAML lists for them.
//! Also, string values of settings specific to node-bin need no quotes.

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
    human, invalid,
    settings::{Note, Settings},
    table::find,
    value::{self, Kind},
    yaml::{self, Document},
};

/// Maximum size of a configuration file, in bytes.
const BYTES_MAX: u64 = 1 << 20;

/// Prefix of the v3 discovery flags. In a file, these settings have their own section, with further sections inside it.
const DISCOVERY: &str = "discovery-";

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
    (DISCOVERY_SECTION, DISCOVERY),
    (PEER_SECTION, "peer-"),
    (SOCKET_SECTION, "socket-"),
];

/// Settings specific to node-bin whose values YAML may not parse as strings: `off` is a boolean, and an ID may look
/// like a number.
const UNQUOTED: [&str; 2] = ["auto-compaction-at-quota", "self-heal-cluster-id"];

/// Keys that differ from their flag names.
const RENAMED: [(&str, &str); 7] = [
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
    let unreadable = |error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::NotFound => "no such file or directory".into(),
            io::ErrorKind::PermissionDenied => "permission denied".into(),
            _ => error.to_string(),
        };
        LoadError::Invalid(format!("open {}: {reason}", path.display()))
    };
    let mut bytes = Vec::new();
    fs::File::open(path)
        .map_err(unreadable)?
        .take(BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    if bytes.len() as u64 > BYTES_MAX {
        return invalid(format!(
            "{} is larger than {BYTES_MAX} bytes",
            path.display()
        ));
    }
    parse(&path.display().to_string(), &bytes)
}

/// Parses the contents of a file. `name` is for error messages.
pub(crate) fn parse(name: &str, bytes: &[u8]) -> Result<ConfigFile, LoadError> {
    let mut doubts = Vec::new();
    let document = yaml::parse(bytes, &mut doubts);
    let mut file = ConfigFile::default();
    let located = |(line, doubt)| format!("{name}, line {line}: {doubt}");
    file.warnings.extend(doubts.into_iter().map(located));
    let read = match &document {
        Ok(document) => Reader {
            name,
            document,
            file: &mut file,
            misplaced: Vec::new(),
        }
        .read(),
        Err(error) => invalid(format!("{name}: {error}")),
    };
    match read {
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
        let placed = self.file.settings.clone();
        let is_ca =
            |(_, flag, json): &(_, &Flag, &Json)| flag.name == "trusted-ca-file" && *json != "";
        let has_ca = placed.path("trusted-ca-file").is_some() || self.misplaced.iter().any(is_ca);
        for (key, flag, json) in std::mem::take(&mut self.misplaced) {
            let home = match placement::home(flag.name) {
                ("", key) => format!("at the top level, as {key} without indentation"),
                (section, key) => format!("in {section}, as {key}"),
            };
            let objection = placement::objection(&placed, has_ca, flag, json);
            let effect = match objection {
                Some(reason) => format!("it has no effect here, because {reason}"),
                None => "it takes effect, but upstream etcd ignores it here".into(),
            };
            let warning = format!("{}: {key} belongs {home}; {effect}", self.place(&key));
            self.file.warnings.push(warning);
            if objection.is_none() {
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
            let inner = yaml::key_path(path, key);
            let key = key.to_ascii_lowercase();
            let section = SECTIONS
                .iter()
                .find(|(name, _)| path.is_empty() && *name == key);
            match (section, json) {
                (Some((_, prefix)), Json::Object(map)) => self.section(prefix, &inner, map)?,
                (Some(_), Json::Null) => {}
                (Some(_), _) => {
                    let place = self.place(&inner);
                    return invalid(format!(
                        "{place}: invalid {key}; expected a section with nested keys"
                    ));
                }
                (None, Json::Object(map)) if prefix == DISCOVERY => {
                    self.section(prefix, &inner, map)?;
                }
                (None, _) => self.insert(&format!("{prefix}{}", renamed(&key)), &inner, json)?,
            }
        }
        Ok(())
    }

    fn place(&self, key: &str) -> String {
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
        let is_outside = key == name && is_of_v3_discovery(name);
        let flag = find(name).filter(|flag| !matches!(flag.kind, Kind::Anything));
        let Some(flag) = flag.filter(|flag| !is_outside && !FLAGS_ONLY.contains(&flag.name)) else {
            self.file.notes.push(Note::KeyUnknown(key.into()));
            return Ok(());
        };
        if json.is_null() {
            return Ok(());
        }
        if is_in_place(flag, &key.to_ascii_lowercase()) {
            return self.set(flag, key, json);
        }
        self.misplaced.push((key.into(), flag, json));
        Ok(())
    }

    fn set(&mut self, flag: &'static Flag, key: &str, json: &Json) -> Result<(), LoadError> {
        let (place, name) = (self.place(key), flag.name);
        let unquoted = self.document.unquoted.get(key);
        let value = match unquoted.filter(|_| UNQUOTED.contains(&name)) {
            Some(text) => convert(flag, &text.as_str().into()),
            None => convert(flag, json),
        };
        match value {
            Ok(value) => {
                self.file.settings.insert_from(place, flag, value);
                Ok(())
            }
            Err(reason) if flag.kind == Kind::Urls => Err(LoadError::Terminal(format!(
                "unexpected error setting up {name}: {reason} ({place})"
            ))),
            Err(reason) => invalid(format!("{place}: {key}: {reason}")),
        }
    }
}

fn is_of_v3_discovery(flag: &str) -> bool {
    flag.starts_with(DISCOVERY) && !DISCOVERY_KEYS.contains(&flag)
}

/// Whether `path`, a key qualified by its sections, is the correct location for the flag.
fn is_in_place(flag: &Flag, path: &str) -> bool {
    match (placement::home(flag.name), path.split_once('.')) {
        (("", _), inner) => inner.is_none(),
        ((DISCOVERY_SECTION, _), Some((section, _))) => section == DISCOVERY_SECTION,
        (home, inner) => inner == Some(home),
    }
}

fn renamed(key: &str) -> &str {
    RENAMED
        .iter()
        .find(|(from, _)| *from == key)
        .map_or(key, |(_, to)| to)
}

/// Converts the value of one key. The error describes the expected value.
fn convert(flag: &Flag, json: &Json) -> Result<Json, String> {
    let is_right = match (flag.kind, json) {
        (Kind::Bool, json) => json.is_boolean(),
        // A numeric duration is in nanoseconds.
        (Kind::Duration, Json::Number(number)) => number.is_u64(),
        (Kind::Uint, json) if !(json.is_string() && flag.takes_human_forms()) => json.is_u64(),
        (Kind::Uint32, json) => json.as_u64().is_some_and(|n| n <= u64::from(u32::MAX)),
        (Kind::Int, json) => json.is_i64(),
        (Kind::List | Kind::Set, Json::Array(words)) => words.iter().all(Json::is_string),
        // etcd accepts a string only for `host-whitelist`. For other keys, this is a node-bin extension.
        (Kind::List | Kind::Set, Json::String(text))
            if flag.name != "host-whitelist" && human::list(text).next().is_some() =>
        {
            return convert(flag, &human::list(text).collect());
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
        _ if !is_right => Err(wrong_type(flag, json)),
        Json::Array(words) if flag.kind == Kind::Set => {
            Ok(value::set(words.iter().filter_map(Json::as_str)))
        }
        json => Ok(json.clone()),
    }
}

fn wrong_type(flag: &Flag, json: &Json) -> String {
    // The message is logged, so it must not contain a password.
    let reason = match flag.name.ends_with("password") {
        true => "invalid value".into(),
        false => format!("invalid value {json}"),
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
mod tests {
    use std::time::Duration;

    use super::*;

    fn read_text(text: &str) -> Result<(Settings, Vec<Note>), LoadError> {
        parse("f.yml", text.as_bytes()).map(|file| (file.settings, file.notes))
    }

    #[test]
    fn texts_of_our_own_settings_need_no_quotes() {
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
    fn lines_that_are_dropped_are_named() {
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
    fn a_no_break_space_is_named() {
        let cause = "f.yml, line 2: the line contains a special space character (U+00A0)";
        for line in ["max-wals:\u{a0}5", "max-wals: \u{a0}5"] {
            let error = read_text(&format!("name: a\n{line}")).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
        let text = "peer-transport-security: # a\u{a0}b\n\u{a0}\u{a0}cert-file: x";
        let warnings = parse("f.yml", text.as_bytes()).unwrap().warnings;
        assert!(matches!(&warnings[..], [only] if only.starts_with(cause)));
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
        let (settings, notes) = read_text(
            "discovery-fallback: proxy\nversion: 3\ndiscovery-token: t\nv: 1\nproxy: off\n",
        )
        .unwrap();
        assert_eq!((settings, notes.len()), (Settings::default(), 5));
    }

    #[test]
    fn an_error_names_the_line_and_the_right_value() {
        for (text, message) in [
            (
                "name: x\nsnapshot-count: \"5\"",
                "f.yml, line 2: snapshot-count: invalid value \"5\"; remove the quotes",
            ),
            (
                "name: 5",
                "f.yml, line 1: name: invalid value 5; put quotes around it",
            ),
            (
                "discovery-config: {auth: {password: 73737373}}",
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
    fn wrong_types_are_refused() {
        for text in [
            "heartbeat-interval: \"abc\"",
            "snapshot-count: 1.5",
            "name: 5",
            "log-outputs: stderr: x",
            "[1]",
            "pre-vote: \"true\"",
            "grpc-keepalive-min-time: 5x",
            "max-txn-ops: -1",
            "peer-transport-security: x",
        ] {
            assert!(
                matches!(read_text(text), Err(LoadError::Invalid(_))),
                "{text}"
            );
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
    fn a_missing_file_is_named() {
        let error = read(Path::new("/nonexistent/etcd.yaml")).unwrap_err();
        let LoadError::Invalid(message) = error else {
            panic!("{error:?}")
        };
        assert!(
            message.starts_with("open /nonexistent/etcd.yaml: "),
            "{message}"
        );
    }
}
