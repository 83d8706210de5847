//! `monitoring doctor`: the doctor names each fault of `compare faults` with its member, at ours and at Go's. Its advice
//! ends the fault and loses nothing. It finds nothing in a healthy cluster.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::{puts, run_cases};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    compare::{Fault, FaultyCluster, Role, WELL},
    go_etcd::{COMPARED, GoEtcd},
    process::eventually,
    sandbox,
    steps::equal_hashes,
    workspace,
};

/// The name of the member with the fault.
const FAULTY: &str = "n0";
/// Time in which the others elect a leader, and the load reaches it.
const SETTLING: Duration = Duration::from_secs(8);
/// Longest time until a fault that has ended is no finding.
const RECOVERY: Duration = Duration::from_secs(60);
const KEPT: &str = "before the fault";
const HEALTHY_RUNS: usize = 20;

pub fn prove(server: &Path, text: &str) -> Result<()> {
    let needed = sandbox::check().and_then(|()| Fault::Slow.check());
    let Some(go) = workspace::or_skip(needed.and_then(|()| GoEtcd::obtain(COMPARED)))? else {
        return Ok(());
    };
    if !sandbox::is_inside() {
        let mut again = sandbox::command()?;
        return sandbox::run(
            again
                .args(["monitoring", "doctor", text, "--server"])
                .arg(server),
        );
    }
    sandbox::set_up()?;
    let mut cases = Vec::new();
    for (kind, program) in [("ours", server), ("go", &*go.etcd)] {
        cases.push((format!("healthy {kind}"), (program, None)));
        for role in [Role::Leader, Role::Follower] {
            for fault in Fault::ALL {
                let name = format!("fault {fault:?} {role:?} {kind}").to_lowercase();
                cases.push((name, (program, Some((fault, role)))));
            }
        }
    }
    run_cases(&cases, (text, 4), |&(program, fault)| match fault {
        Some((fault, role)) => faulty(server, program, fault, role),
        None => healthy(server, program),
    })
}

/// The ids of the checks that name a fault.
fn expected(fault: Fault, is_ours: bool) -> &'static [&'static str] {
    match fault {
        Fault::Full | Fault::Hang | Fault::Stall if is_ours => &["unwell"],
        Fault::Slow => &["disk-log"],
        // A commit that hangs also blocks its status.
        Fault::Hang | Fault::Stall => &["behind", "reach"],
        // Go's server ends on a full disk.
        Fault::Full | Fault::Pause => &["reach"],
        Fault::Cut => &["cut-off"],
        // Ours stays down. Go's usually ends, or founds a cluster.
        Fault::Wipe => &["reach", "split"],
    }
}

/// Words of the advice that asks for what [`FaultyCluster::heal`] does. One of them must be there.
fn remedies(fault: Fault) -> &'static [&'static str] {
    match fault {
        Fault::Full => &["Free space", "its disk may be full"],
        Fault::Slow => &["other processes using its disk"],
        Fault::Hang | Fault::Stall => &["disk errors"],
        Fault::Pause => &["is not paused"],
        Fault::Cut => &["Check the network"],
        Fault::Wipe => &["member remove", "its data lost"],
    }
}

/// Ends the fault. Then no problem may be left, and each member must have the key that was put before.
fn follow_advice(server: &Path, cluster: &mut FaultyCluster) -> Result<()> {
    cluster.heal()?;
    cluster.recover()?;
    let endpoints = cluster.endpoints();
    eventually(RECOVERY, || {
        let mut found = findings(server, &endpoints)?.into_iter();
        // Round trips are smoothed, and stay high for minutes.
        let problem = found.find(|any| any["level"] == "problem" && any["id"] != "network");
        problem.map_or(Ok(()), |problem| bail!("after the advice: {problem}"))
    })?;
    clients(&endpoints)?.iter().try_for_each(|client| {
        let kept = block_on(client.get(KEPT))?.map(drop);
        kept.with_context(|| format!("{} has lost a key", client.endpoint))
    })
}

fn findings(server: &Path, endpoints: &[String]) -> Result<Vec<Value>> {
    let mut doctor = workspace::program(server);
    doctor.args(["doctor", "-w", "json", "--fail-on=never", "--endpoints"]);
    let output = workspace::output_of(doctor.arg(endpoints.join(",")))?;
    let json: Value = serde_json::from_str(&output).unwrap_or_default();
    json["findings"]
        .as_array()
        .cloned()
        .with_context(|| format!("the doctor prints {output}"))
}

fn faulty(server: &Path, program: &Path, fault: Fault, role: Role) -> Result<String> {
    let is_ours = program == server;
    let logs = format!(
        "monitoring/{fault:?}-{role:?}-{}",
        if is_ours { "ours" } else { "go" }
    );
    let mut cluster = FaultyCluster::start(
        program,
        fault,
        role,
        &workspace::folder(&logs.to_lowercase())?,
    )?;
    let endpoints = cluster.endpoints();
    block_on(clients(&endpoints)?[WELL].put(KEPT, ""))?;
    cluster.make_fault()?;
    // A disk shows its fault only under writes. An election blocks a client, so there are several.
    let _load = puts::start(&endpoints[WELL], 2, 100, 50)?;
    sleep(SETTLING);
    let found = findings(server, &endpoints)?;
    if fault == Fault::Wipe && !is_ours && found.is_empty() {
        // A new leader can be fast enough to send Go's member the whole log.
        let clients = clients(&endpoints)?;
        equal_hashes(&clients, block_on(clients[0].revision())?)?;
        return Ok("no finding, because n0 has got all data back".into());
    }
    let says: Vec<_> = found
        .iter()
        .filter_map(|finding| finding["says"].as_str())
        .collect();
    let is_expected = |finding: &Value| {
        // A hint is about the past.
        finding["level"] != "hint"
            && finding["member"] == FAULTY
            && remedies(fault)
                .iter()
                .any(|words| finding["do"].to_string().contains(words))
            && expected(fault, is_ours)
                .iter()
                .any(|id| finding["id"] == *id)
    };
    let blames_another = |finding: &Value| {
        finding["member"]
            .as_str()
            .is_some_and(|name| name != FAULTY)
    };
    match found.iter().any(is_expected) && !found.iter().any(blames_another) {
        true => follow_advice(server, &mut cluster).map(|()| says.join("; ")),
        false => bail!("the findings are {}", Value::from(found)),
    }
}

fn healthy(server: &Path, program: &Path) -> Result<String> {
    Cluster::new(&[program; 3], &[])?.run(|cluster| {
        let endpoints = cluster.endpoints();
        let load = endpoints
            .iter()
            .map(|endpoint| puts::start(endpoint, 4, 1000, 40));
        let _load = load.collect::<Result<Vec<_>>>()?;
        for run in 1..=HEALTHY_RUNS {
            let found = findings(server, &endpoints[..1])?;
            if !found.is_empty() {
                bail!("run {run} finds {}", Value::from(found));
            }
        }
        Ok(format!("no finding in {HEALTHY_RUNS} runs"))
    })
}
