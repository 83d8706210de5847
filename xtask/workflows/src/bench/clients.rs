//! Runs kvstore's `clients` bench target, a load generator whose clients put and watch.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{
    background::BackgroundProcess,
    go_etcd,
    workspace::{self, parse_json},
};

/// The timeout for a load, and for its preparation. Loading a million keys takes minutes.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// The load generator binary, built with the same profile as the servers.
pub struct Clients(PathBuf);

/// A load whose measurement has started. Dropping it stops the clients.
pub struct RunningLoad(BackgroundProcess);

/// The result of a load.
pub struct LoadResult {
    /// The measurements that the clients reported.
    pub measurements: Value,
    /// CPU time of the servers.
    pub cpu_seconds: f64,
}

impl Clients {
    /// Builds the load generator.
    pub fn build() -> Result<Clients> {
        workspace::build_bench("kvstore", "clients").map(Clients)
    }

    /// Builds a Go program in `xtask/peers` that reads its load and prints its results in the same way.
    pub fn build_go(name: &str) -> Result<Clients> {
        go_etcd::build_peer(name).map(Clients)
    }

    /// Runs a load. `cpu_seconds` returns the CPU time of the servers so far.
    pub fn run(&self, load: &Value, cpu_seconds: impl Fn() -> Result<f64>) -> Result<LoadResult> {
        let mut running_load = self.start(load)?;
        let cpu_before = cpu_seconds()?;
        let measurements = running_load.wait_for_measurements()?;
        Ok(LoadResult {
            measurements,
            cpu_seconds: cpu_seconds()? - cpu_before,
        })
    }

    /// Starts a load and waits until its measurement starts.
    pub fn start(&self, load: &Value) -> Result<RunningLoad> {
        let mut clients = BackgroundProcess::start(&mut Command::new(&self.0))?;
        clients.write_line(&load.to_string())?;
        // The generator prints one line when the measurement starts and one when it finishes.
        clients.read_line_within(LOAD_TIMEOUT)?;
        Ok(RunningLoad(clients))
    }
}

impl RunningLoad {
    /// Stops a load that has no fixed duration, and returns its measurements.
    pub fn stop(mut self) -> Result<Value> {
        self.0.write_line("stop")?;
        self.wait_for_measurements()
    }

    /// Waits for the load to finish, and returns its measurements.
    pub fn wait_for_measurements(&mut self) -> Result<Value> {
        parse_json(&self.0.read_line_within(LOAD_TIMEOUT)?)
    }
}

impl LoadResult {
    /// One of the clients' measurements, such as `/event_us/p50`.
    pub fn measurement(&self, path: &str) -> Result<f64> {
        let value = self.measurements.pointer(path).and_then(Value::as_f64);
        value.with_context(|| format!("no {path} in the figures: {}", self.measurements))
    }
}
