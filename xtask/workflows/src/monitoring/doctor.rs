//! `monitoring doctor`: checks that `doctor` identifies each fault of `compare faults` and the affected member, on both
//! node-bin and etcd. Following its advice must fix the fault without data loss. It must report nothing for a healthy
//! cluster.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::{puts, run_cases};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    compare::{Fault, FaultyCluster, HEALTHY, Role},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    process::eventually,
    sandbox,
    steps::check_equal_hashes,
    workspace,
};

/// The name of the member with the fault.
const FAULTY_MEMBER: &str = "n0";
/// Time for the other members to elect a leader, and for the load to reach it.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// Timeout for a repaired fault to disappear from the findings.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const PRE_FAULT_KEY: &str = "before the fault";
const HEALTHY_RUNS: usize = 20;

pub fn run(server: &Path, filter: &str) -> Result<()> {
    let prerequisites = sandbox::check().and_then(|()| Fault::Slow.check_supported());
    let Some(etcd) =
        workspace::or_skip(prerequisites.and_then(|()| GoEtcd::obtain(REFERENCE_RELEASE)))?
    else {
        return Ok(());
    };
    if !sandbox::is_inside() {
        let mut rerun = sandbox::command()?;
        return sandbox::run(
            rerun
                .args(["monitoring", "doctor", filter, "--server"])
                .arg(server),
        );
    }
    sandbox::set_up()?;
    let mut cases = Vec::new();
    for (kind, binary) in [("ours", server), ("go", &*etcd.etcd)] {
        cases.push((format!("healthy {kind}"), (binary, None)));
        for role in [Role::Leader, Role::Follower] {
            for fault in Fault::ALL {
                let name = format!("fault {fault:?} {role:?} {kind}").to_lowercase();
                cases.push((name, (binary, Some((fault, role)))));
            }
        }
    }
    run_cases(&cases, filter, 4, |&(binary, fault)| match fault {
        Some((fault, role)) => check_faulty_cluster(server, binary, fault, role),
        None => check_healthy_cluster(server, binary),
    })
}

/// The IDs of the checks that may report a fault.
fn expected_check_ids(fault: Fault, is_node_bin: bool) -> &'static [&'static str] {
    match fault {
        Fault::Full | Fault::Hang | Fault::Stall if is_node_bin => &["unwell"],
        Fault::Slow => &["disk-log"],
        // A hung commit also blocks the member's status response.
        Fault::Hang | Fault::Stall => &["behind", "reach"],
        // etcd exits on a full disk.
        Fault::Full | Fault::Pause => &["reach"],
        Fault::Cut => &["cut-off"],
        // node-bin stays down. etcd usually exits, or bootstraps a new cluster.
        Fault::Wipe => &["reach", "split"],
    }
}

/// Phrases of the advice that recommend what [`FaultyCluster::heal`] does. One of them must appear.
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

/// Repairs the fault. Afterwards no problem may remain, and each member must have the key that was written before the
/// fault.
fn follow_advice(server: &Path, cluster: &mut FaultyCluster) -> Result<()> {
    cluster.heal()?;
    cluster.recover()?;
    let endpoints = cluster.endpoints();
    eventually(RECOVERY_TIMEOUT, || {
        let mut findings = run_doctor(server, &endpoints)?.into_iter();
        // Round trips are smoothed, and stay high for minutes.
        let problem =
            findings.find(|finding| finding["level"] == "problem" && finding["id"] != "network");
        problem.map_or(Ok(()), |problem| bail!("after the advice: {problem}"))
    })?;
    clients(&endpoints)?.iter().try_for_each(|client| {
        let value = block_on(client.get(PRE_FAULT_KEY))?.map(drop);
        value.with_context(|| format!("{} has lost a key", client.endpoint))
    })
}

fn run_doctor(server: &Path, endpoints: &[String]) -> Result<Vec<Value>> {
    let mut doctor = workspace::new_command(server);
    doctor.args(["doctor", "-w", "json", "--fail-on=never", "--endpoints"]);
    let output = workspace::output_of(doctor.arg(endpoints.join(",")))?;
    let json: Value = serde_json::from_str(&output).unwrap_or_default();
    json["findings"]
        .as_array()
        .cloned()
        .with_context(|| format!("the doctor prints {output}"))
}

fn check_faulty_cluster(server: &Path, binary: &Path, fault: Fault, role: Role) -> Result<String> {
    let is_node_bin = binary == server;
    let logs = format!(
        "monitoring/{fault:?}-{role:?}-{}",
        if is_node_bin { "ours" } else { "go" }
    );
    let mut cluster = FaultyCluster::start(
        binary,
        fault,
        role,
        &workspace::target_subdir(&logs.to_lowercase())?,
    )?;
    let endpoints = cluster.endpoints();
    block_on(clients(&endpoints)?[HEALTHY].put(PRE_FAULT_KEY, ""))?;
    cluster.inject_fault()?;
    // A disk fault shows only under writes. Use several clients, because an election blocks one.
    let _load = puts::start(&endpoints[HEALTHY], 2, 100, 50)?;
    sleep(SETTLE_TIME);
    let findings = run_doctor(server, &endpoints)?;
    if fault == Fault::Wipe && !is_node_bin && findings.is_empty() {
        // A new leader can be fast enough to send the etcd member the whole log.
        let clients = clients(&endpoints)?;
        check_equal_hashes(&clients, block_on(clients[0].revision())?)?;
        return Ok("no finding, because n0 has got all data back".into());
    }
    let messages: Vec<_> = findings
        .iter()
        .filter_map(|finding| finding["says"].as_str())
        .collect();
    let is_expected = |finding: &Value| {
        // A hint describes a past event.
        finding["level"] != "hint"
            && finding["member"] == FAULTY_MEMBER
            && remedies(fault)
                .iter()
                .any(|phrase| finding["do"].to_string().contains(phrase))
            && expected_check_ids(fault, is_node_bin)
                .iter()
                .any(|id| finding["id"] == *id)
    };
    let blames_another_member = |finding: &Value| {
        finding["member"]
            .as_str()
            .is_some_and(|name| name != FAULTY_MEMBER)
    };
    if findings.iter().any(is_expected) && !findings.iter().any(blames_another_member) {
        follow_advice(server, &mut cluster).map(|()| messages.join("; "))
    } else {
        bail!("the findings are {}", Value::from(findings))
    }
}

fn check_healthy_cluster(server: &Path, binary: &Path) -> Result<String> {
    Cluster::new(&[binary; 3], &[])?.run(|cluster| {
        let endpoints = cluster.endpoints();
        let load = endpoints
            .iter()
            .map(|endpoint| puts::start(endpoint, 4, 1000, 40));
        let _load = load.collect::<Result<Vec<_>>>()?;
        for run in 1..=HEALTHY_RUNS {
            let findings = run_doctor(server, &endpoints[..1])?;
            if !findings.is_empty() {
                bail!("run {run} finds {}", Value::from(findings));
            }
        }
        Ok(format!("no finding in {HEALTHY_RUNS} runs"))
    })
}
