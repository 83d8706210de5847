//! Calls the Go program `xtask/peers/mixes`, which draws a mix and has its clients.

use std::{collections::BTreeMap, path::PathBuf, process::Command};

use anyhow::{Context, Result};
use serde_json::Value;

use super::verdict::Figures;
use crate::{go_etcd, workspace};

/// The program.
#[derive(Clone)]
pub struct Mixes {
    program: PathBuf,
    is_short: bool,
}

/// The mix of one seed.
pub struct Mix {
    /// Whether the servers have a memory limit.
    pub is_limited: bool,
    pub uses_proxy: bool,
    /// The name of each group of clients, and what it does.
    loads: Vec<(String, String)>,
    mixes: Mixes,
    seed: u64,
}

impl Mixes {
    /// Builds the program. Short mixes have smaller loads.
    pub fn build(is_short: bool) -> Result<Mixes> {
        let program = go_etcd::build_peer(go_etcd::MIXES)?;
        Ok(Mixes { program, is_short })
    }

    pub fn draw(&self, seed: u64) -> Result<Mix> {
        let mix = json_of(&mut self.command(seed))?;
        let loads = mix["loads"].as_array().into_iter().flatten();
        let load = |load: &Value| (text(&load["name"]), text(&load["words"]));
        Ok(Mix {
            is_limited: mix["is_limited"] == true,
            uses_proxy: mix["uses_proxy"] == true,
            loads: loads.map(load).collect(),
            mixes: self.clone(),
            seed,
        })
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = workspace::program(&self.program);
        command.args([format!("-seed={seed}"), format!("-short={}", self.is_short)]);
        command
    }
}

impl Mix {
    /// Runs the clients against an empty member. Returns the figures of the healthy ones, by their names.
    pub fn play(&self, member: &str, proxy: Option<&str>) -> Result<BTreeMap<String, Figures>> {
        let mut command = self.mixes.command(self.seed);
        command.args(["-member", member, "-proxy", proxy.unwrap_or_default()]);
        let printed = json_of(&mut command)?;
        let client = |(name, figures): (&String, &Value)| {
            let figures = Figures {
                errors: figures["errors"].as_u64()?,
                first_error: text(&figures["first_error"]),
                seconds: figures["seconds"].as_f64()?,
            };
            Some((name.clone(), figures))
        };
        let clients = printed.as_object();
        let clients = clients.and_then(|clients| clients.iter().map(client).collect());
        clients.with_context(|| format!("invalid figures: {printed}"))
    }

    /// The memory limit and the loads that set this mix apart, in one line.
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

    /// One line for each load.
    pub fn words(&self) -> String {
        let lines = self
            .loads
            .iter()
            .map(|(name, words)| format!("  {name}: {words}"));
        lines.collect::<Vec<_>>().join("\n")
    }
}

fn json_of(command: &mut Command) -> Result<Value> {
    workspace::parsed(&workspace::output_of(command)?)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
