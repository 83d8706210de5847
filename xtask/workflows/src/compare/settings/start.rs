//! One start of one server, until it serves, waits for other members, or has ended.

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

/// A member whose ports are open for this long without a leader waits for other members.
const WAITS_AFTER: Duration = Duration::from_secs(3);
/// A silent member is asked over HTTP after this time.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// Longest time of a start.
const DEADLINE: Duration = Duration::from_secs(30);

/// Fields of the log line that describe the program and the machine.
const PROGRAM: [&str; 6] = [
    "git-sha",
    "go-version",
    "level",
    "ts",
    "caller",
    "max-cpu-set",
];

/// How a start ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartResult {
    /// It serves clients, or waits for other members.
    Starts,
    /// The process ended.
    Refuses,
}

/// The outcome of a start.
pub struct Started {
    pub verdict: StartResult,
    /// The fields of the log line `starting an etcd server`.
    pub settings: Map<String, Value>,
    /// Why the process ended.
    why: String,
}

impl fmt::Display for Started {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.verdict, self.why)
    }
}

/// Starts a server in its own folder and ends it once the outcome is known.
pub fn start(case: &Case, program: &Path, dir: &Path, ports: &[u16]) -> Result<Started> {
    let failed = || dir.display().to_string();
    fs::create_dir_all(dir).with_context(failed)?;
    for (name, bytes) in case.files(ports) {
        fs::write(dir.join(name), bytes).with_context(failed)?;
    }
    if case.restarts {
        let first = Case::default();
        let started = run(&first, program, dir, ports)?;
        if started.verdict != StartResult::Starts {
            bail!("{}: {started}", program.display());
        }
    }
    run(case, program, dir, ports)
}

fn run(case: &Case, program: &Path, dir: &Path, ports: &[u16]) -> Result<Started> {
    let mut command = Command::new(program);
    command
        .args(case.arguments(ports))
        .env_clear()
        .envs(case.variables(ports))
        .current_dir(dir)
        .stdin(Stdio::null());
    workspace::log_to(&mut command, &dir.join("start.log"))?;
    let mut process = Process::start(&mut command)?;
    let client = format!("http://127.0.0.1:{}/version", ports[0]);
    let begun = Instant::now();
    let mut open = None;
    let verdict = eventually(DEADLINE, || {
        let is_running = process.is_running();
        let log = logs(dir);
        if log.contains("ready to serve client requests") {
            return Ok(StartResult::Starts);
        }
        if !is_running {
            return Ok(StartResult::Refuses);
        }
        let waits = log.contains("now serving peer/client/metrics")
            && open.get_or_insert_with(Instant::now).elapsed() > WAITS_AFTER;
        let is_silent = !log.contains("Running: ") && begun.elapsed() > SILENT_AFTER;
        if waits || is_silent && http_client::get(&client).is_ok() {
            return Ok(StartResult::Starts);
        }
        bail!(
            "{}: {} neither serves nor ends",
            case.name,
            program.display()
        )
    })?;
    drop(process);
    let log = logs(dir);
    Ok(Started {
        verdict,
        settings: settings(&log),
        why: if verdict == StartResult::Refuses {
            why(&log)
        } else {
            String::new()
        },
    })
}

/// Everything that the process has printed or logged to files in its folder.
fn logs(dir: &Path) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|name| name == "log") {
            let bytes = fs::read(entry.path()).unwrap_or_default();
            text += &String::from_utf8_lossy(&bytes);
        }
    }
    text
}

/// The fields of the log line `starting an etcd server`, except those that describe the program.
pub fn settings(log: &str) -> Map<String, Value> {
    let lines = log
        .lines()
        .rev()
        .filter_map(|line| serde_json::from_str(line).ok());
    let mut lines = lines.filter(|line: &Value| line["msg"] == "starting an etcd server");
    match lines.next() {
        Some(Value::Object(mut fields)) => {
            fields.retain(|name, _| !PROGRAM.contains(&name.as_str()));
            fields
        }
        _ => Map::new(),
    }
}

/// The error in the log, or the first line of other output.
pub fn why(log: &str) -> String {
    let mut errors = log.lines().rev().filter_map(|line| {
        let line: Value = serde_json::from_str(line).ok()?;
        let is_error = ["fatal", "panic", "error"].contains(&line["level"].as_str()?);
        let message = line["msg"].as_str().filter(|_| is_error);
        line["error"].as_str().or(message).map(str::to_owned)
    });
    let plain = || {
        log.lines()
            .find(|line| !line.starts_with('{'))
            .map(str::to_owned)
    };
    errors.next().or_else(plain).unwrap_or_default()
}
