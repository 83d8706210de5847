//! A process with Go's `rafthttp` (`xtask/peers/rafthttp`), controlled by lines of JSON.

use std::{path::Path, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use transport_core::{ClusterId, MemberId, raftpb::Message};

use super::{DEADLINE, json};
use crate::{background::Background, certificates::Certificates, workspace};

/// The process and its events.
pub struct GoPeer {
    /// URL of its transport.
    pub url: String,
    program: Background,
    /// Events that another wait has read and skipped.
    kept: Vec<Value>,
}

impl GoPeer {
    /// Starts the member `id`, with databases and log in `dir`. With certificates it uses TLS only.
    pub fn start(
        program: &Path,
        id: MemberId,
        cluster: ClusterId,
        dir: &Path,
        certificates: Option<&Certificates>,
    ) -> Result<GoPeer> {
        let log = dir.join("rafthttp.log");
        let stderr = workspace::create(&log)?;
        let mut command = workspace::program(program);
        if let Some(files) = certificates {
            command.args(["-listen", "https://127.0.0.1:0"]);
            let files = [
                ("-cert", &files.certificate),
                ("-key", &files.key),
                ("-ca", &files.authority),
            ];
            for (flag, path) in files {
                command.arg(flag).arg(path);
            }
        }
        command.args(["-id", &id.0.to_string(), "-cluster", &cluster.0.to_string()]);
        let program = Background::start(command.arg("-snap-dir").arg(dir).stderr(stderr))?;
        let mut peer = GoPeer {
            url: String::new(),
            program,
            kept: Vec::new(),
        };
        let listening = peer.event("listening", |_| true)?;
        peer.url = listening["path"].as_str().unwrap_or_default().to_string();
        Ok(peer)
    }

    /// Waits for an event with this name that `fits` accepts.
    pub fn event(&mut self, name: &str, fits: impl Fn(&Value) -> bool) -> Result<Value> {
        let wanted = |event: &Value| event["event"] == name && fits(event);
        if let Some(at) = self.kept.iter().position(&wanted) {
            return Ok(self.kept.remove(at));
        }
        let begun = Instant::now();
        while begun.elapsed() < DEADLINE {
            let line = self.program.line()?;
            let event = serde_json::from_str(&line).unwrap_or(Value::String(line));
            if wanted(&event) {
                return Ok(event);
            }
            if event["event"] == "critical" || event["event"] == "failed" {
                bail!("Go's transport failed: {event}");
            }
            self.kept.push(event);
        }
        bail!("Go's transport sent no event {name} in time")
    }

    /// Waits for `count` messages.
    pub fn messages(&mut self, count: usize) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let event = self
                .event("message", |_| true)
                .with_context(|| format!("after {} of {count}", messages.len()))?;
            messages.push(json::from_json(&event["message"])?);
        }
        Ok(messages)
    }

    /// Waits until it answers a request for a path with this prefix with `status`.
    pub fn answered(&mut self, prefix: &str, status: u64) -> Result<()> {
        self.event("request", |event| {
            event["status"] == status
                && event["path"]
                    .as_str()
                    .is_some_and(|path| path.starts_with(prefix))
        })
        .map(drop)
        .with_context(|| format!("{prefix} {status}"))
    }

    /// Waits for the answers to `count` messages of the pipeline. There must be no others.
    pub fn posts(&mut self, count: usize) -> Result<()> {
        const PIPELINE: &str = "/raft";
        for at in 0..count {
            self.event("request", |event| event["path"] == PIPELINE)
                .with_context(|| format!("{at} of {count} POSTs"))?;
        }
        match self.kept.iter().any(|event| event["path"] == PIPELINE) {
            true => bail!("more than {count} POSTs arrived"),
            false => Ok(()),
        }
    }

    /// Calls `add_peer` or `add_remote`.
    pub fn add(&mut self, how: &str, id: MemberId, url: &str) -> Result<()> {
        self.command(json!({"op": how, "id": id.0, "url": url}))
    }

    /// Requests a URL over a new connection. Returns whether there was an answer.
    pub fn reaches(&mut self, url: &str) -> Result<bool> {
        self.command(json!({"op": "get", "url": url}))?;
        let got = self.event("got", |event| event["path"] == url)?;
        Ok(got["ok"] == true)
    }

    /// Sends messages through its transport.
    pub fn send(&mut self, messages: &[Message]) -> Result<()> {
        let messages: Vec<Value> = messages.iter().map(json::to_json).collect();
        self.command(json!({"op": "send", "messages": messages}))
    }

    /// Sends a snapshot with a database of `bytes` bytes, byte i being i modulo 251.
    pub fn send_snapshot(&mut self, message: &Message, bytes: u64) -> Result<()> {
        let messages = [json::to_json(message)];
        self.command(json!({"op": "send_snapshot", "messages": messages, "database": bytes}))
    }

    fn command(&mut self, command: Value) -> Result<()> {
        self.program.say(&command.to_string())
    }

    /// Stops the process. Its exit code must be 0.
    pub fn stop(mut self) -> Result<()> {
        let status = self.program.wait()?;
        ensure!(status.success(), "Go's transport ended with {status}");
        Ok(())
    }
}
