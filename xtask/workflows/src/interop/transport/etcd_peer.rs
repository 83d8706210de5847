//! A process that runs etcd's `rafthttp` (`xtask/peers/rafthttp`), controlled through JSON lines.

use std::{path::Path, time::Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use transport_core::{ClusterId, MemberId, raftpb::Message};

use super::{WAIT_TIMEOUT, json};
use crate::{background::BackgroundProcess, certificates::Certificates, workspace};

/// The process and its events.
pub struct EtcdPeer {
    /// URL of its transport.
    pub url: String,
    process: BackgroundProcess,
    /// Events that an earlier wait read and skipped.
    skipped_events: Vec<Value>,
}

impl EtcdPeer {
    /// Starts the member `id`, with databases and log in `dir`. With certificates it uses TLS only.
    pub fn start(
        binary: &Path,
        id: MemberId,
        cluster: ClusterId,
        dir: &Path,
        certificates: Option<&Certificates>,
    ) -> Result<EtcdPeer> {
        let log = dir.join("rafthttp.log");
        let stderr = workspace::create(&log)?;
        let mut command = workspace::new_command(binary);
        if let Some(files) = certificates {
            command.args(["-listen", "https://127.0.0.1:0"]);
            let files = [
                ("-cert", &files.certificate),
                ("-key", &files.key),
                ("-ca", &files.ca_cert),
            ];
            for (flag, path) in files {
                command.arg(flag).arg(path);
            }
        }
        command.args(["-id", &id.0.to_string(), "-cluster", &cluster.0.to_string()]);
        let process = BackgroundProcess::start(command.arg("-snap-dir").arg(dir).stderr(stderr))?;
        let mut peer = EtcdPeer {
            url: String::new(),
            process,
            skipped_events: Vec::new(),
        };
        let listening = peer.wait_for_event("listening", |_| true)?;
        peer.url = listening["path"].as_str().unwrap_or_default().to_string();
        Ok(peer)
    }

    /// Waits for an event with this name that satisfies `predicate`.
    pub fn wait_for_event(
        &mut self,
        name: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let is_match = |event: &Value| event["event"] == name && predicate(event);
        if let Some(index) = self.skipped_events.iter().position(&is_match) {
            return Ok(self.skipped_events.remove(index));
        }
        let started = Instant::now();
        while started.elapsed() < WAIT_TIMEOUT {
            let line = self.process.read_line()?;
            let event = serde_json::from_str(&line).unwrap_or(Value::String(line));
            if is_match(&event) {
                return Ok(event);
            }
            if event["event"] == "critical" || event["event"] == "failed" {
                bail!("Go's transport failed: {event}");
            }
            self.skipped_events.push(event);
        }
        bail!("Go's transport sent no event {name} in time")
    }

    /// Waits for `count` messages.
    pub fn recv_messages(&mut self, count: usize) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while messages.len() < count {
            let event = self
                .wait_for_event("message", |_| true)
                .with_context(|| format!("after {} of {count}", messages.len()))?;
            messages.push(json::from_json(&event["message"])?);
        }
        Ok(messages)
    }

    /// Waits until the peer responds with `status` to a request whose path starts with `prefix`.
    pub fn wait_for_response(&mut self, prefix: &str, status: u64) -> Result<()> {
        self.wait_for_event("request", |event| {
            event["status"] == status
                && event["path"]
                    .as_str()
                    .is_some_and(|path| path.starts_with(prefix))
        })
        .map(drop)
        .with_context(|| format!("{prefix} {status}"))
    }

    /// Waits for the responses to `count` pipeline messages, and checks that there are no more.
    pub fn expect_posts(&mut self, count: usize) -> Result<()> {
        const PIPELINE: &str = "/raft";
        for index in 0..count {
            self.wait_for_event("request", |event| event["path"] == PIPELINE)
                .with_context(|| format!("{index} of {count} POSTs"))?;
        }
        if self
            .skipped_events
            .iter()
            .any(|event| event["path"] == PIPELINE)
        {
            bail!("more than {count} POSTs arrived")
        } else {
            Ok(())
        }
    }

    /// Calls `add_peer` or `add_remote`.
    pub fn add(&mut self, operation: &str, id: MemberId, url: &str) -> Result<()> {
        self.command(json!({"op": operation, "id": id.0, "url": url}))
    }

    /// Requests a URL over a new connection. Returns whether there was a response.
    pub fn can_reach(&mut self, url: &str) -> Result<bool> {
        self.command(json!({"op": "get", "url": url}))?;
        let result = self.wait_for_event("got", |event| event["path"] == url)?;
        Ok(result["ok"] == true)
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
        self.process.write_line(&command.to_string())
    }

    /// Stops the process. Its exit code must be 0.
    pub fn stop(mut self) -> Result<()> {
        let status = self.process.wait()?;
        ensure!(status.success(), "Go's transport ended with {status}");
        Ok(())
    }
}
