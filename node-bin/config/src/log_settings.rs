//! The log settings (etcd: server/embed/config_logging.go, `setupLogging`).
//!
//! Invariant: error messages start with etcd's wording, because users search for it.

use std::collections::BTreeSet;

use go_fmt::quoted;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{
    LoadError, LogConfig, LogFormat, LogLevel, LogOutput, LogRotation, invalid,
    settings::{Note, Settings},
};

/// The flag that configures log rotation.
const ROTATION_FLAG: &str = "log-rotation-config-json";

/// Reads and validates the logging settings.
pub(super) fn read(settings: &Settings, notes: &mut Vec<Note>) -> Result<LogConfig, LoadError> {
    match settings.text_or_default("logger") {
        "zap" => {}
        "capnslog" => return invalid("--logger=capnslog is removed in v3.5; remove the flag"),
        other => {
            return invalid(format!(
                "unknown logger option {}; --logger must be \"zap\"",
                quoted(other)
            ));
        }
    }
    let mut output_names: BTreeSet<String> = settings.get("log-outputs");
    if output_names.is_empty() {
        output_names.insert("default".into());
    }
    if output_names.len() > 1 && output_names.contains("default") {
        return invalid(
            "multi logoutput for \"default\" is not supported yet; write \"stderr\" in --log-outputs",
        );
    }
    let mut outputs = Vec::new();
    for output in &output_names {
        outputs.push(match output.as_str() {
            "default" | "stderr" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            "systemd/journal" => LogOutput::Journal,
            "" => return invalid("--log-outputs must not contain an empty path"),
            path => LogOutput::File(path.trim_prefix("file://").into()),
        });
    }
    if outputs.contains(&LogOutput::Journal) {
        outputs.retain(|output| *output != LogOutput::Stderr);
    }
    outputs.dedup();
    let is_rotated: bool = settings.get("enable-log-rotation");
    let rotation = is_rotated
        .then(|| rotation(settings, &outputs, notes))
        .transpose()?;
    // `/dev/null` disables logging, regardless of the other outputs.
    if output_names.contains("/dev/null") {
        outputs.clear();
    }
    let format = match settings.text_or_default("log-format") {
        "" | "json" => LogFormat::Json,
        "console" => LogFormat::Console,
        other => {
            return invalid(format!(
                "unknown log format: {other}, supported values json, console"
            ));
        }
    };
    let level = match settings
        .text_or_default("log-level")
        .to_ascii_lowercase()
        .as_str()
    {
        "" | "info" => LogLevel::Info,
        "debug" => LogLevel::Debug,
        "warn" => LogLevel::Warn,
        "error" => LogLevel::Error,
        "dpanic" | "panic" | "fatal" => LogLevel::Fatal,
        other => {
            let message = format!(
                "unrecognized level: {}; --log-level must be debug, info, warn, error, panic or fatal",
                quoted(other)
            );
            return Err(LoadError::Usage(settings.with_sources(message)));
        }
    };
    Ok(LogConfig {
        level,
        format,
        outputs,
        rotation,
    })
}

/// The value of `--log-rotation-config-json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Limits {
    maxsize: i64,
    maxage: i64,
    maxbackups: i64,
    compress: bool,
    localtime: bool,
}

fn rotation(
    settings: &Settings,
    outputs: &[LogOutput],
    notes: &mut Vec<Note>,
) -> Result<LogRotation, LoadError> {
    let is_file = |output: &&LogOutput| matches!(output, LogOutput::File(_));
    let files = outputs.iter().filter(is_file).count();
    if files > 1 || (files == 0 && outputs.len() == 1) {
        return invalid(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        );
    }
    let text = settings.text_or_default(ROTATION_FLAG);
    let limits = serde_json::from_str(text).and_then(|keys: Map<String, Value>| {
        // Keys are case-insensitive, as in etcd.
        let keys = keys.into_iter();
        let keys = keys.map(|(key, value)| (key.to_ascii_lowercase(), value));
        serde_json::from_value::<Limits>(keys.collect())
    });
    let limits = limits.or_else(|error| {
        invalid(format!(
            "improperly formatted log rotation config: {error}; --{ROTATION_FLAG} has the form {{\"maxsize\": 100}}"
        ))
    })?;
    let name = ROTATION_FLAG;
    if limits.compress {
        let reason = "old log files are not compressed";
        notes.push(Note::Ignored { name, reason });
    }
    if limits.localtime {
        let reason = "rotated log files are always named using UTC";
        notes.push(Note::Ignored { name, reason });
    }
    // A negative value means no limit, as in etcd.
    let limit = |number: i64| u64::try_from(number).unwrap_or(0);
    let megabytes = match limit(limits.maxsize) {
        0 => 100,
        size => size,
    };
    Ok(LogRotation {
        size_max: megabytes.saturating_mul(1024 * 1024),
        days_max: limit(limits.maxage),
        files_max: limit(limits.maxbackups),
    })
}
