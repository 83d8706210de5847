//! Starts one server and runs it until it serves clients, waits for other members, or exits.

use std::{
    fmt, fs,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value};

use super::cases::Case;
use crate::{
    http_client,
    process::{Process, eventually},
    workspace,
};

/// A member whose ports have been open for this long without a leader is assumed to be waiting for other members.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// A member that logs nothing for this long is probed over HTTP.
const SILENT_LOG_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a server to start or exit.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Fields of the log line that describe the binary and the machine, not the settings.
const IGNORED_FIELDS: [&str; 6] = [
    "git-sha",
    "go-version",
    "level",
    "ts",
    "caller",
    "max-cpu-set",
];

/// Whether the server started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartResult {
    /// The server serves clients, or waits for other members.
    Starts,
    /// The process exited.
    Refuses,
}

/// The outcome of starting a server.
pub struct StartOutcome {
    pub verdict: StartResult,
    /// The fields of the log line `starting an etcd server`.
    pub settings: Map<String, Value>,
    /// Why the process exited.
    exit_reason: String,
}

impl fmt::Display for StartOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.verdict, self.exit_reason)
    }
}

/// Starts a server in its own directory, and stops it once the outcome is known.
pub fn start(case: &Case, binary: &Path, dir: &Path, ports: &[u16]) -> Result<StartOutcome> {
    let error_context = || dir.display().to_string();
    fs::create_dir_all(dir).with_context(error_context)?;
    for (name, bytes) in case.files(ports) {
        fs::write(dir.join(name), bytes).with_context(error_context)?;
    }
    if case.is_restart {
        let bootstrap_case = Case::default();
        let outcome = run(&bootstrap_case, binary, dir, ports)?;
        if outcome.verdict != StartResult::Starts {
            bail!("{}: {outcome}", binary.display());
        }
    }
    run(case, binary, dir, ports)
}

fn run(case: &Case, binary: &Path, dir: &Path, ports: &[u16]) -> Result<StartOutcome> {
    let mut command = Command::new(binary);
    command
        .args(case.arguments(ports))
        .env_clear()
        .envs(case.env_vars(ports))
        .current_dir(dir)
        .stdin(Stdio::null());
    workspace::log_to(&mut command, &dir.join("start.log"))?;
    let mut process = Process::start(&mut command)?;
    let version_url = format!("http://127.0.0.1:{}/version", ports[0]);
    let started = Instant::now();
    let mut listening_since = None;
    let verdict = eventually(START_TIMEOUT, || {
        let is_running = process.is_running();
        let log = read_logs(dir);
        if log.contains("ready to serve client requests") {
            return Ok(StartResult::Starts);
        }
        if !is_running {
            return Ok(StartResult::Refuses);
        }
        let is_waiting_for_peers = log.contains("now serving peer/client/metrics")
            && listening_since.get_or_insert_with(Instant::now).elapsed() > NO_LEADER_TIMEOUT;
        let is_silent = !log.contains("Running: ") && started.elapsed() > SILENT_LOG_TIMEOUT;
        // Unlike etcd, an empty node-bin member asks its peers before it starts Raft.
        let is_asking_peers = log.contains("waiting for a majority of the initial members");
        if is_waiting_for_peers
            || is_asking_peers
            || is_silent && http_client::get(&version_url).is_ok()
        {
            return Ok(StartResult::Starts);
        }
        bail!(
            "{}: {} neither serves nor ends",
            case.name,
            binary.display()
        )
    })?;
    drop(process);
    let log = read_logs(dir);
    Ok(StartOutcome {
        verdict,
        settings: logged_settings(&log),
        exit_reason: if verdict == StartResult::Refuses {
            exit_reason(&log)
        } else {
            String::new()
        },
    })
}

/// Everything that the process has printed or logged to files in its directory.
fn read_logs(dir: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "log")
        {
            let bytes = fs::read(entry.path()).unwrap_or_default();
            text += &String::from_utf8_lossy(&bytes);
        }
    }
    text
}

/// The fields of the log line `starting an etcd server`, except those that describe the binary.
pub fn logged_settings(log: &str) -> Map<String, Value> {
    let lines = log
        .lines()
        .rev()
        .filter_map(|line| serde_json::from_str(line).ok());
    let mut lines = lines.filter(|line: &Value| line["msg"] == "starting an etcd server");
    match lines.next() {
        Some(Value::Object(mut fields)) => {
            fields.retain(|name, _| !IGNORED_FIELDS.contains(&name.as_str()));
            fields
        }
        _ => Map::new(),
    }
}

/// The last error in the log, or else the first line that is not JSON.
pub fn exit_reason(log: &str) -> String {
    let mut errors = log.lines().rev().filter_map(|line| {
        let line: Value = serde_json::from_str(line).ok()?;
        let is_error = ["fatal", "panic", "error"].contains(&line["level"].as_str()?);
        let message = line["msg"].as_str().filter(|_| is_error);
        line["error"].as_str().or(message).map(str::to_owned)
    });
    let first_plain_line = || {
        log.lines()
            .find(|line| !line.starts_with('{'))
            .map(str::to_owned)
    };
    errors.next().or_else(first_plain_line).unwrap_or_default()
}
