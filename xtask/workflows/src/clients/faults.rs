//! `cargo xtask clients faults`: runs the `etcdctl` of etcd and of node-bin in each [layout](crate::layouts), while the
//! first member has a fault.
//!
//! etcd's client picks a member at random, so each command runs several times. node-bin's `etcdctl` must succeed at
//! least as often.

mod injection;

use std::{
    path::Path,
    process::Stdio,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest};
use testkit::request;

use self::injection::{FAULTS, Fault, FaultFixture};
use crate::{
    background::BackgroundProcess,
    client::{Client, block_on},
    go_etcd::GoEtcd,
    layouts::{Deployment, Setup},
    workspace,
};

/// The number of runs of each command with each tool.
const RUNS: usize = 3;
/// Time to live of the leases, in seconds.
const LEASE_TTL_SECS: i64 = 8;
/// How long the commands that start before the fault have to connect.
const CONNECT_DELAY: Duration = Duration::from_secs(3);
/// The time from injecting the fault to checking the results. Keepalive pings detect a hung member within 17 s.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(20);

/// When a command starts, and how to tell that it succeeded.
#[derive(Clone, Copy, PartialEq)]
enum SuccessCriterion {
    /// Starts during the fault, and prints its result.
    Response,
    /// Starts before the fault, and prints a key that is put during the fault.
    Event,
    /// Starts before the fault, and prints its own key when the previous holder's key is deleted during the fault.
    Acquired,
    /// Starts before the fault, and its lease still exists at the end.
    LeaseAlive,
    /// Starts before the fault and prints a key, which still exists at the end.
    KeyAlive,
}

/// `NAME` is replaced with a name unique to the run, `LEASE` with a lease id, and `FILE` with a new file.
const COMMANDS: [(&str, SuccessCriterion); 14] = [
    ("put NAME value", SuccessCriterion::Response),
    (
        "get NAME --count-only -w fields",
        SuccessCriterion::Response,
    ),
    ("del NAME", SuccessCriterion::Response),
    ("lease grant 60", SuccessCriterion::Response),
    ("member list", SuccessCriterion::Response),
    ("lock NAME echo held", SuccessCriterion::Response),
    ("snapshot save FILE", SuccessCriterion::Response),
    ("watch --prefix NAME", SuccessCriterion::Event),
    ("elect --listen NAME", SuccessCriterion::Event),
    ("lock NAME", SuccessCriterion::Acquired),
    ("elect NAME value", SuccessCriterion::Acquired),
    ("lease keep-alive LEASE", SuccessCriterion::LeaseAlive),
    ("lock --ttl 8 NAME", SuccessCriterion::KeyAlive),
    ("elect NAME leader", SuccessCriterion::KeyAlive),
];

/// Prints a table for each fault, and fails if node-bin's tool does worse than etcd's. `filter` selects layouts, and
/// `seed` picks a single fault in one of them.
pub fn compare_under_faults(
    server: &Path,
    node_bin_etcdctl: &Path,
    etcd: &GoEtcd,
    filter: &str,
    seed: Option<u64>,
) -> Result<()> {
    let setups = Setup::select(filter, None)?;
    let mut regressions = Vec::new();
    let cases = setups
        .iter()
        .flat_map(|setup| FAULTS.map(|fault| (*setup, fault)));
    let mut cases: Vec<_> = cases
        .filter(|(setup, (_, fault))| fault.applies_to(setup.layout))
        .collect();
    if let Some(seed) = seed {
        cases = vec![cases[(seed % cases.len() as u64) as usize]];
    }
    for (setup, (name, fault)) in cases {
        if fault == Fault::Nginx && !workspace::is_installed("nginx") {
            workspace::skip(format!(
                "the first member {name}: `apt install nginx-light` installs it"
            ))?;
            continue;
        }
        println!(
            "== {setup}: the first member {name}; successes in {RUNS} runs: Go's etcdctl, ours"
        );
        let outcomes = fault.run(setup, [server, &etcd.etcd], |fixture| {
            run_commands(fixture, [&etcd.etcdctl, node_bin_etcdctl])
        })?;
        ensure!(
            outcomes.contains(&true),
            "no command works with either tool"
        );
        for ((command, _), runs) in COMMANDS.iter().zip(outcomes.chunks(2 * RUNS)) {
            let count = |runs: &[bool]| runs.iter().filter(|succeeded| **succeeded).count();
            let etcd_successes = count(&runs[..RUNS]);
            let node_bin_successes = count(&runs[RUNS..]);
            println!("{etcd_successes:>3}{node_bin_successes:>3}  {command}");
            if node_bin_successes < etcd_successes {
                regressions.push(format!("`{command}` if the first member {name} ({setup})"));
            }
        }
    }
    ensure!(
        regressions.is_empty(),
        "our etcdctl is worse at {}",
        regressions.join(", ")
    );
    Ok(())
}

/// Runs all commands and returns whether each run succeeded, ordered by command and then by tool.
fn run_commands(fixture: &mut FaultFixture<'_, '_>, tools: [&Path; 2]) -> Result<Vec<bool>> {
    let temp_dir = crate::tempdir()?;
    let healthy_client = fixture.deployment.client(1)?;
    let mut runs = Vec::new();
    for (command, criterion) in COMMANDS {
        for tool in tools.into_iter().flat_map(|tool| [tool; RUNS]) {
            let id = 1 + runs.len() as i64;
            runs.push(Run {
                tool,
                command,
                criterion,
                id,
                process: None,
            });
        }
    }
    let (late_runs, mut early_runs): (Vec<_>, Vec<_>) = runs
        .iter_mut()
        .partition(|run| run.criterion == SuccessCriterion::Response);
    for run in &mut early_runs {
        run.prepare(&healthy_client)?;
        run.start(fixture.deployment, temp_dir.path())?;
    }
    sleep(CONNECT_DELAY);
    fixture.inject_fault()?;
    let deadline = Instant::now() + OBSERVATION_PERIOD;
    for run in late_runs {
        run.start(fixture.deployment, temp_dir.path())?;
    }
    fixture.restart_if_stopped()?;
    early_runs
        .iter()
        .try_for_each(|run| run.trigger(&healthy_client))?;
    sleep(deadline.saturating_duration_since(Instant::now()));
    runs.iter_mut()
        .map(|run| run.has_succeeded(&healthy_client))
        .collect()
}

/// One run of a command.
struct Run<'a> {
    tool: &'a Path,
    command: &'static str,
    criterion: SuccessCriterion,
    /// The run's id, which is also the id of its lease.
    id: i64,
    process: Option<BackgroundProcess>,
}

impl Run<'_> {
    fn name(&self) -> String {
        format!("run-{:03}", self.id)
    }

    /// The key of a competing client under the same name.
    fn contender_key(&self) -> String {
        format!("{}/1", self.name())
    }

    fn prepare(&self, client: &Client) -> Result<()> {
        let id = self.id;
        let ttl = LEASE_TTL_SECS;
        match self.criterion {
            SuccessCriterion::Acquired => {
                block_on(client.put(self.contender_key(), "")).map(drop)?
            }
            SuccessCriterion::LeaseAlive => {
                block_on(client.call(LeaseGrantRequest { id, ttl })).map(drop)?
            }
            _ => {}
        }
        Ok(())
    }

    fn start(&mut self, deployment: &Deployment<'_>, temp_dir: &Path) -> Result<()> {
        let endpoints = &deployment.endpoints;
        // `snapshot save` accepts only one endpoint.
        let count = if self.command.contains("FILE") {
            1
        } else {
            endpoints.len()
        };
        let args = self.command.split(' ').map(|arg| match arg {
            "NAME" => self.name().into(),
            "LEASE" => format!("{:x}", self.id).into(),
            "FILE" => temp_dir.join(self.name()).into_os_string(),
            arg => arg.into(),
        });
        let mut command = workspace::new_command(self.tool);
        command.arg(format!("--endpoints={}", endpoints[..count].join(",")));
        command.args(&deployment.options);
        self.process = Some(BackgroundProcess::start(
            command.args(args).stderr(Stdio::null()),
        )?);
        Ok(())
    }

    /// Makes the change that the command is waiting for.
    fn trigger(&self, client: &Client) -> Result<()> {
        let deletion = request::delete(self.contender_key(), "");
        match self.criterion {
            SuccessCriterion::Event => block_on(client.put(self.contender_key(), "")).map(drop)?,
            SuccessCriterion::Acquired => block_on(client.call(deletion)).map(drop)?,
            _ => {}
        }
        Ok(())
    }

    fn has_succeeded(&mut self, client: &Client) -> Result<bool> {
        let process = self.process.as_mut().context("a command was not started")?;
        let Ok(line) = process.read_line_within(Duration::ZERO) else {
            return Ok(false);
        };
        let lease = LeaseTimeToLiveRequest {
            id: self.id,
            keys: false,
        };
        Ok(match self.criterion {
            SuccessCriterion::Response | SuccessCriterion::Event | SuccessCriterion::Acquired => {
                true
            }
            SuccessCriterion::LeaseAlive => block_on(client.call(lease))?.ttl >= 0,
            SuccessCriterion::KeyAlive => block_on(client.get(&line))?.is_some(),
        })
    }
}
