//! `cargo xtask clients faults`: Go's `etcdctl` and ours in each [layout](crate::layouts), while the first member is in
//! trouble.
//!
//! Go's client picks a member at random, so each command runs several times. Ours must succeed at least as often.

mod trouble;

use std::{
    path::Path,
    process::Stdio,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use testkit::request;

use self::trouble::{Stage, TROUBLES, Trouble};
use crate::{
    background::Background,
    client::{Client, block_on},
    go_etcd::GoEtcd,
    layouts::{Deployment, Setup},
    workspace,
};

/// Runs of each command with each tool.
const RUNS: usize = 3;
/// Time to live of the leases, in seconds.
const LEASE_S: i64 = 8;
/// Time for the first commands to connect.
const HEAD_START: Duration = Duration::from_secs(3);
/// Time from the trouble to the verdict. A ping finds a member that hangs within 17 s.
const OBSERVATION: Duration = Duration::from_secs(20);

/// When a command starts, and what shows that it works.
#[derive(Clone, Copy, PartialEq)]
enum Proof {
    /// It starts during the trouble, and prints its result.
    Answer,
    /// It starts before, and prints a key that is put during the trouble.
    Event,
    /// It starts before, and prints its own key when an older one is deleted during the trouble.
    Turn,
    /// It starts before, and its lease still exists at the end.
    Lease,
    /// It starts before and prints a key, which still exists at the end.
    Key,
}

/// `NAME` is a name of its own for each run, `LEASE` a lease, and `FILE` a new file.
const COMMANDS: [(&str, Proof); 14] = [
    ("put NAME value", Proof::Answer),
    ("get NAME --count-only -w fields", Proof::Answer),
    ("del NAME", Proof::Answer),
    ("lease grant 60", Proof::Answer),
    ("member list", Proof::Answer),
    ("lock NAME echo held", Proof::Answer),
    ("snapshot save FILE", Proof::Answer),
    ("watch --prefix NAME", Proof::Event),
    ("elect --listen NAME", Proof::Event),
    ("lock NAME", Proof::Turn),
    ("elect NAME value", Proof::Turn),
    ("lease keep-alive LEASE", Proof::Lease),
    ("lock --ttl 8 NAME", Proof::Key),
    ("elect NAME leader", Proof::Key),
];

/// Prints a table for each trouble, and fails where our tool is worse. `text` selects layouts, and a seed one
/// trouble in one of them.
pub fn faults(
    server: &Path,
    ours: &Path,
    go: &GoEtcd,
    text: &str,
    seed: Option<u64>,
) -> Result<()> {
    let setups = Setup::select(text, None)?;
    let mut worse = Vec::new();
    let rows = setups
        .iter()
        .flat_map(|setup| TROUBLES.map(|trouble| (*setup, trouble)));
    let mut rows: Vec<_> = rows
        .filter(|(setup, (_, trouble))| trouble.fits(setup.layout))
        .collect();
    if let Some(seed) = seed {
        rows = vec![rows[(seed % rows.len() as u64) as usize]];
    }
    for (setup, (name, trouble)) in rows {
        if trouble == Trouble::Nginx && !workspace::is_installed("nginx") {
            workspace::skip(format!(
                "the first member {name}: `apt install nginx-light` installs it"
            ))?;
            continue;
        }
        println!(
            "== {setup}: the first member {name}; successes in {RUNS} runs: Go's etcdctl, ours"
        );
        let works = trouble.run(setup, [server, &go.etcd], |stage| {
            try_all(stage, [&go.etcdctl, ours])
        })?;
        ensure!(works.contains(&true), "no command works with either tool");
        for ((command, _), runs) in COMMANDS.iter().zip(works.chunks(2 * RUNS)) {
            let count = |runs: &[bool]| runs.iter().filter(|works| **works).count();
            let of_go = count(&runs[..RUNS]);
            let of_ours = count(&runs[RUNS..]);
            println!("{of_go:>3}{of_ours:>3}  {command}");
            if of_ours < of_go {
                worse.push(format!("`{command}` if the first member {name} ({setup})"));
            }
        }
    }
    ensure!(
        worse.is_empty(),
        "our etcdctl is worse at {}",
        worse.join(", ")
    );
    Ok(())
}

/// Returns whether each run works: by command, then by tool.
fn try_all(stage: &mut Stage<'_, '_>, tools: [&Path; 2]) -> Result<Vec<bool>> {
    let files = crate::tempdir()?;
    let well = stage.deployment.client(1)?;
    let mut runs = Vec::new();
    for (command, proof) in COMMANDS {
        for tool in tools.into_iter().flat_map(|tool| [tool; RUNS]) {
            let id = 1 + runs.len() as i64;
            runs.push(Run {
                tool,
                command,
                proof,
                id,
                process: None,
            });
        }
    }
    let (late, mut early): (Vec<_>, Vec<_>) =
        runs.iter_mut().partition(|run| run.proof == Proof::Answer);
    for run in &mut early {
        run.prepare(&well)?;
        run.start(stage.deployment, files.path())?;
    }
    sleep(HEAD_START);
    stage.strike()?;
    let end = Instant::now() + OBSERVATION;
    for run in late {
        run.start(stage.deployment, files.path())?;
    }
    stage.go_on()?;
    early.iter().try_for_each(|run| run.prompt(&well))?;
    sleep(end.saturating_duration_since(Instant::now()));
    runs.iter_mut().map(|run| run.works(&well)).collect()
}

/// One run of a command.
struct Run<'a> {
    tool: &'a Path,
    command: &'static str,
    proof: Proof,
    /// Also the id of its lease.
    id: i64,
    process: Option<Background>,
}

impl Run<'_> {
    fn name(&self) -> String {
        format!("run-{:03}", self.id)
    }

    /// The key of another contender for its name.
    fn other(&self) -> String {
        format!("{}/1", self.name())
    }

    fn prepare(&self, client: &Client) -> Result<()> {
        let id = self.id;
        let ttl = LEASE_S;
        match self.proof {
            Proof::Turn => block_on(client.put(self.other(), "")).map(drop)?,
            Proof::Lease => block_on(client.call(LeaseGrantRequest { id, ttl })).map(drop)?,
            _ => {}
        }
        Ok(())
    }

    fn start(&mut self, deployment: &Deployment<'_>, files: &Path) -> Result<()> {
        let endpoints = &deployment.endpoints;
        // A backup is of one member.
        let count = if self.command.contains("FILE") {
            1
        } else {
            endpoints.len()
        };
        let words = self.command.split(' ').map(|word| match word {
            "NAME" => self.name().into(),
            "LEASE" => format!("{:x}", self.id).into(),
            "FILE" => files.join(self.name()).into_os_string(),
            word => word.into(),
        });
        let mut command = workspace::program(self.tool);
        command.arg(format!("--endpoints={}", endpoints[..count].join(",")));
        command.args(&deployment.options);
        self.process = Some(Background::start(
            command.args(words).stderr(Stdio::null()),
        )?);
        Ok(())
    }

    /// Does what the command waits for.
    fn prompt(&self, client: &Client) -> Result<()> {
        let deletion = request::delete(self.other(), "");
        match self.proof {
            Proof::Event => block_on(client.put(self.other(), "")).map(drop)?,
            Proof::Turn => block_on(client.call(deletion)).map(drop)?,
            _ => {}
        }
        Ok(())
    }

    fn works(&mut self, client: &Client) -> Result<bool> {
        let process = self.process.as_mut().context("a command was not started")?;
        let Ok(line) = process.line_within(Duration::ZERO) else {
            return Ok(false);
        };
        let lease = LeaseTimeToLiveRequest {
            id: self.id,
            keys: false,
        };
        Ok(match self.proof {
            Proof::Answer | Proof::Event | Proof::Turn => true,
            Proof::Lease => block_on(client.call(lease))?.ttl >= 0,
            Proof::Key => block_on(client.get(&line))?.is_some(),
        })
    }
}
