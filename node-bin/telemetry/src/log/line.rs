//! Formats a log line as JSON or console text.
//!
//! Invariant: a line contains exactly one line break, at its end.

use std::{fmt, fmt::Write};

use jiff::Timestamp;
use node_config::LogFormat;
use serde_json::Value;
use tracing::{
    Event, Level,
    field::{Field, Visit},
};

/// The `tracing` target of Raft events. Their log lines include a logger name, as the lines from go.etcd.io/raft do.
const RAFT_TARGET: &str = "raft";

/// The name of a field that holds a JSON object, whose keys become fields of the log line. This is needed because
/// `tracing` field names are fixed at compile time, whereas the names of settings are read from a table at run time.
const SETTINGS_FIELD: &str = "settings";

/// The contents of a line.
pub(super) struct LogLine<'a> {
    level: &'static str,
    timestamp: Timestamp,
    target: &'a str,
    /// File and line of the event.
    location: (&'a str, u32),
    message: String,
    fields: Vec<(String, Value)>,
}

impl<'a> LogLine<'a> {
    pub(super) fn new(event: &Event<'a>, timestamp: Timestamp) -> LogLine<'a> {
        let mut fields = LogFields {
            message: String::new(),
            fatal: false,
            fields: Vec::new(),
        };
        event.record(&mut fields);
        let metadata = event.metadata();
        let level = match *metadata.level() {
            _ if fields.fatal => "fatal",
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        LogLine {
            level,
            timestamp,
            target: metadata.target(),
            location: (
                metadata.file().unwrap_or("unknown"),
                metadata.line().unwrap_or(0),
            ),
            message: fields.message,
            fields: fields.fields,
        }
    }

    /// Builds the warning that replaces dropped lines.
    pub(super) fn dropped(lines: u64) -> LogLine<'static> {
        LogLine {
            level: "warn",
            timestamp: Timestamp::now(),
            target: module_path!(),
            location: (file!(), line!()),
            message: "dropped log lines, because the output was too slow or failed".into(),
            fields: vec![("dropped-lines".into(), lines.into())],
        }
    }

    /// Whether the line has level `fatal`.
    pub(super) fn is_fatal(&self) -> bool {
        self.level == "fatal"
    }

    pub(super) fn encode(&self, format: LogFormat) -> String {
        match format {
            LogFormat::Json => self.json(),
            LogFormat::Console => self.console(),
        }
    }

    fn json(&self) -> String {
        let mut text = format!("{{\"level\":\"{}\",\"ts\":\"{}\"", self.level, self.time());
        if self.target == RAFT_TARGET {
            text += ",\"logger\":\"raft\"";
        }
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            ",\"caller\":{},\"msg\":{}",
            quoted(&self.caller()),
            quoted(&self.message)
        );
        for (name, value) in &self.fields {
            let _ = write!(text, ",{}:{value}", quoted(name));
        }
        text += "}\n";
        text
    }

    fn console(&self) -> String {
        let mut text = format!("{}\t{}\t", self.time(), self.level);
        if self.target == RAFT_TARGET {
            text += "raft\t";
        }
        text += &format!("{}\t{}", self.caller(), escape_line_breaks(&self.message));
        for (index, (name, value)) in self.fields.iter().enumerate() {
            let separator = if index == 0 { "\t{" } else { ", " };
            text += &format!("{separator}{}: {value}", quoted(name));
        }
        if !self.fields.is_empty() {
            text.push('}');
        }
        text.push('\n');
        text
    }

    fn time(&self) -> impl fmt::Display {
        self.timestamp.strftime("%Y-%m-%dT%H:%M:%S.%6fZ")
    }

    /// Returns the event's directory and file, shortened as zap does. For a file directly in `src`, the crate directory
    /// is used.
    fn caller(&self) -> String {
        let (file, line) = self.location;
        let mut parts: Vec<&str> = file.rsplit(['/', '\\']).take(3).collect();
        if parts.get(1) == Some(&"src") {
            parts.remove(1);
        }
        parts.truncate(2);
        parts.reverse();
        format!("{}:{line}", parts.join("/"))
    }
}

/// Returns the prefix that gives an encoded line its priority in the journal (sd-daemon(3)). In both formats, the level
/// precedes any text from users.
pub(super) fn syslog_prefix(line: &[u8]) -> &'static str {
    let mut words = line.split(|byte| matches!(byte, b'"' | b'\t'));
    let prefix = words.find_map(|word| match word {
        b"fatal" => Some("<2>"),
        b"error" => Some("<3>"),
        b"warn" => Some("<4>"),
        b"info" => Some("<6>"),
        b"debug" => Some("<7>"),
        _ => None,
    });
    prefix.unwrap_or_default()
}

struct LogFields {
    message: String,
    fatal: bool,
    fields: Vec<(String, Value)>,
}

impl LogFields {
    fn push(&mut self, field: &Field, value: Value) {
        if field.name() == "message" {
            self.message = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
        } else {
            self.fields.push((field.name().replace('_', "-"), value));
        }
    }
}

impl Visit for LogFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        // `tracing` has no list type, so events format their lists as JSON. Log them as lists, as zap does.
        let is_list = text.starts_with('[') && field.name() != "message";
        let list = if is_list {
            serde_json::from_str(&text).ok()
        } else {
            None
        };
        self.push(field, list.unwrap_or(Value::String(text)));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == SETTINGS_FIELD
            && let Ok(Value::Object(settings)) = serde_json::from_str(value)
        {
            self.fields.extend(settings);
            return;
        }
        self.push(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        if field.name() == "fatal" {
            self.fatal = value;
        } else {
            self.push(field, value.into());
        }
    }
}

fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// Escapes line breaks, so that untrusted input cannot forge a second log line.
fn escape_line_breaks(text: &str) -> String {
    if text.contains(['\n', '\r']) {
        text.replace('\n', "\\n").replace('\r', "\\r")
    } else {
        text.into()
    }
}
