//! Runs the Go tool `xtask/peers/mixes`, which generates a random mix of workloads and runs its clients.

use std::{collections::BTreeMap, path::PathBuf, process::Command};

use anyhow::{Context, Result};
use serde_json::Value;

use super::verdict::ClientStats;
use crate::{go_etcd, workspace};

/// The built `mixes` tool.
#[derive(Clone)]
pub struct MixTool {
    binary: PathBuf,
    is_short: bool,
}

/// The workload mix generated from one seed.
pub struct Mix {
    /// Whether the servers have a memory limit.
    pub is_limited: bool,
    pub uses_proxy: bool,
    /// The name of each group of clients, and what it does.
    loads: Vec<(String, String)>,
    tool: MixTool,
    seed: u64,
}

impl MixTool {
    /// Builds the tool. Short mixes have smaller loads.
    pub fn build(is_short: bool) -> Result<MixTool> {
        let binary = go_etcd::build_peer(go_etcd::MIXES_TOOL)?;
        Ok(MixTool { binary, is_short })
    }

    pub fn generate(&self, seed: u64) -> Result<Mix> {
        let mix = json_output(&mut self.command(seed))?;
        let loads = mix["loads"].as_array().into_iter().flatten();
        let parse_load = |load: &Value| {
            (
                string_or_empty(&load["name"]),
                string_or_empty(&load["words"]),
            )
        };
        Ok(Mix {
            is_limited: mix["is_limited"] == true,
            uses_proxy: mix["uses_proxy"] == true,
            loads: loads.map(parse_load).collect(),
            tool: self.clone(),
            seed,
        })
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = workspace::new_command(&self.binary);
        command.args([format!("-seed={seed}"), format!("-short={}", self.is_short)]);
        command
    }
}

impl Mix {
    /// Runs the clients against an empty member. Returns the statistics of the well-behaved clients, keyed by name.
    pub fn run(&self, member: &str, proxy: Option<&str>) -> Result<BTreeMap<String, ClientStats>> {
        let mut command = self.tool.command(self.seed);
        command.args(["-member", member, "-proxy", proxy.unwrap_or_default()]);
        let output = json_output(&mut command)?;
        let parse_client = |(name, json): (&String, &Value)| {
            let stats = ClientStats {
                errors: json["errors"].as_u64()?,
                first_error: string_or_empty(&json["first_error"]),
                max_wait_seconds: json["seconds"].as_f64()?,
            };
            Some((name.clone(), stats))
        };
        let clients = output.as_object();
        let clients = clients.and_then(|clients| clients.iter().map(parse_client).collect());
        clients.with_context(|| format!("invalid figures: {output}"))
    }

    /// A one-line summary: the memory limit and the loads that distinguish this mix.
    pub fn title(&self) -> String {
        let limit = if self.is_limited {
            "256 MiB"
        } else {
            "no limit"
        };
        let names = self.loads.iter().map(|(name, _)| &**name);
        let names: Vec<_> = names
            .filter(|name| !name.starts_with("bystanders"))
            .collect();
        format!("{limit}, {}", names.join(", "))
    }

    /// Describes each load on its own line.
    pub fn description(&self) -> String {
        let lines = self
            .loads
            .iter()
            .map(|(name, description)| format!("  {name}: {description}"));
        lines.collect::<Vec<_>>().join("\n")
    }
}

fn json_output(command: &mut Command) -> Result<Value> {
    workspace::parse_json(&workspace::output_of(command)?)
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
