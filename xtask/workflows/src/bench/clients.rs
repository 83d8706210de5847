//! Runs the bench target `clients` of kvstore, whose clients put and watch.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{
    background::Background,
    go_etcd,
    workspace::{self, parsed},
};

/// Longest time for a load, and for its preparation. A million keys take minutes.
const LOAD_DEADLINE: Duration = Duration::from_secs(3600);

/// The program, built like the servers.
pub struct Clients(PathBuf);

/// A load whose measured time has begun. Dropping it ends the clients.
pub struct Started(Background);

/// The result of a load.
pub struct Measured {
    /// The figures of the clients.
    pub figures: Value,
    /// CPU time of the servers.
    pub cpu_seconds: f64,
}

impl Clients {
    /// Builds the program.
    pub fn build() -> Result<Clients> {
        workspace::build_bench("kvstore", "clients").map(Clients)
    }

    /// Builds a Go program in `xtask/peers` that reads its load and prints its results in the same way.
    pub fn build_go(name: &str) -> Result<Clients> {
        go_etcd::build_peer(name).map(Clients)
    }

    /// Runs a load. `cpu_seconds` returns the CPU time of the servers so far.
    pub fn run(&self, load: &Value, cpu_seconds: impl Fn() -> Result<f64>) -> Result<Measured> {
        let mut started = self.start(load)?;
        let before = cpu_seconds()?;
        let figures = started.figures()?;
        Ok(Measured {
            figures,
            cpu_seconds: cpu_seconds()? - before,
        })
    }

    /// Starts a load, and waits until its measured time begins.
    pub fn start(&self, load: &Value) -> Result<Started> {
        let mut clients = Background::start(&mut Command::new(&self.0))?;
        clients.say(&load.to_string())?;
        // It prints one line at the start of the measured time and one at its end.
        clients.line_within(LOAD_DEADLINE)?;
        Ok(Started(clients))
    }
}

impl Started {
    /// Ends a load that has no fixed length, and returns its figures.
    pub fn stop(mut self) -> Result<Value> {
        self.0.say("stop")?;
        self.figures()
    }

    /// Waits for the end of the measured time.
    pub fn figures(&mut self) -> Result<Value> {
        parsed(&self.0.line_within(LOAD_DEADLINE)?)
    }
}

impl Measured {
    /// One of the clients' figures, such as `/event_us/p50`.
    pub fn figure(&self, path: &str) -> Result<f64> {
        let figure = self.figures.pointer(path).and_then(Value::as_f64);
        figure.with_context(|| format!("no {path} in the figures: {}", self.figures))
    }
}
