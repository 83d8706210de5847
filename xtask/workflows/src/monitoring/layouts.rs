//! `monitoring layouts`: injects one fault after another in each [layout](crate::layouts). A simulated operator follows
//! the advice of `doctor`. Afterwards `doctor` must report nothing, and every member must have every acknowledged
//! write.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use kvstore::pb::etcdserverpb::{
    AlarmType, MoveLeaderRequest, StatusRequest, alarm_request::AlarmAction,
};
use serde_json::Value;
use testkit::request;

use super::run_cases;
use crate::{
    client::block_on,
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    http_client,
    layouts::{Deployment, Layout, Setup},
    process::eventually,
    sandbox, workspace,
};

/// The follower that gets the faults.
const FAULTY_INDEX: usize = 0;
const LEADER: usize = 1;
/// Timeout for `doctor` to show a change. A minute must pass after a restart before another one is allowed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Skips the checks whose findings depend on this machine's load, or on earlier faults.
const SKIP_FLAG: &str = "--skip=disk-log,disk-store,network,one-slow,apply,late,drops,elections";

type Fault = fn(&mut Operator<'_, '_>) -> Result<()>;

const FAULTS: [(&str, Fault); 10] = [
    ("no fault", healthy),
    ("a member ends", member_exited),
    ("a member is cut off", cut_off),
    ("a member never starts", unstarted_member),
    ("a peer port is closed", firewall),
    ("an alarm is false", false_corrupt_alarm),
    ("the quota is used up", quota),
    ("a peer certificate ends", expiring_certificate),
    ("the followers are apart", followers_partitioned),
    ("the majority is lost", quorum_lost),
];

pub fn run(server: &Path, filter: &str, seed: Option<u64>) -> Result<()> {
    let setups = Setup::select(filter, seed)?;
    let Some(etcd) =
        workspace::or_skip(sandbox::check().and_then(|()| GoEtcd::obtain(REFERENCE_RELEASE)))?
    else {
        return Ok(());
    };
    if !sandbox::is_inside() {
        let mut rerun = sandbox::command()?;
        rerun
            .args(["monitoring", "layouts", filter, "--server"])
            .arg(server);
        return sandbox::run(
            rerun.args(
                seed.iter()
                    .flat_map(|seed| ["--sample".into(), seed.to_string()]),
            ),
        );
    }
    sandbox::set_up()?;
    let cases: Vec<_> = setups
        .into_iter()
        .map(|setup| (setup.to_string(), setup))
        .collect();
    run_cases(&cases, "", 6, |setup| {
        let flags = ["--quota-backend-bytes=16000000"];
        setup.run([server, &etcd.etcd], &flags, LEADER, |deployment| {
            deployment.add_users()?;
            let mut operator = Operator {
                deployment,
                tool: server,
                written_keys: Vec::new(),
            };
            for (name, fault) in FAULTS {
                println!("{:<22} {name}", setup.to_string());
                operator
                    .handle_fault(name, fault)
                    .with_context(|| name.to_owned())?;
            }
            Ok("the advice has helped each time".into())
        })
    })
}

struct Operator<'a, 'd> {
    deployment: &'a mut Deployment<'d>,
    tool: &'a Path,
    /// The keys that were acknowledged.
    written_keys: Vec<&'static str>,
}

/// The steps that a finding recommends.
struct Advice(String);

impl Advice {
    /// Finds a finding from one of these checks, about the named member if a name is given. No other member may be
    /// blamed.
    fn find(report: &Value, ids: &[&str], name: Option<&str>) -> Option<Advice> {
        let mut findings = report["findings"].as_array()?.iter();
        let is_about_member =
            |finding: &Value| name.is_none() || finding["member"].as_str() == name;
        let blames_another_member =
            |finding: &Value| !finding["member"].is_null() && !is_about_member(finding);
        if findings.clone().any(blames_another_member) {
            return None;
        }
        let finding = findings.find(|finding| {
            is_about_member(finding) && ids.iter().any(|id| finding["id"] == *id)
        })?;
        let steps = finding["do"].as_array()?.iter().filter_map(Value::as_str);
        Some(Advice(Vec::from_iter(steps).join(" ")))
    }

    /// Fails unless the advice contains `phrase`. The caller then follows that advice.
    fn expect_contains(&self, phrase: &str) -> Result<()> {
        let matched = self.0.contains(phrase).then_some(());
        matched.with_context(|| format!("the advice lacks `{phrase}`: {}", self.0))
    }

    /// The arguments of the recommended `etcdctl` command that starts with `prefix`.
    fn command(&self, prefix: &str) -> Result<&str> {
        let mut commands = self
            .0
            .split('`')
            .filter_map(|part| part.strip_prefix("etcdctl "));
        let command = commands.find(|command| command.starts_with(prefix));
        command.with_context(|| format!("the advice lacks `etcdctl {prefix}`: {}", self.0))
    }
}

impl Operator<'_, '_> {
    fn handle_fault(&mut self, name: &'static str, fault: Fault) -> Result<()> {
        eventually(WAIT_TIMEOUT, || self.restore_leader())?;
        eventually(WAIT_TIMEOUT, || {
            block_on(self.deployment.client(LEADER)?.put(name, ""))
        })?;
        self.written_keys.push(name);
        fault(self)?;
        self.deployment.cluster.wait_healthy()?;
        self.poll_doctor("--sample=1s", |report| {
            (report["findings"] == Value::Array(Vec::new())).then_some(())
        })?;
        for index in 0..self.deployment.cluster.members.len() {
            if !self.deployment.cluster.members[index].is_running() {
                continue;
            }
            let client = self.deployment.client(index)?;
            for key in &self.written_keys {
                let value = eventually(WAIT_TIMEOUT, || Ok(block_on(client.get(key))?))?;
                value.with_context(|| format!("member {index} has lost the key `{key}`"))?;
            }
        }
        Ok(())
    }

    fn restore_leader(&mut self) -> Result<()> {
        let leader = self.deployment.cluster.leader()?;
        if leader != LEADER {
            let request = MoveLeaderRequest {
                target_id: self.member_id(LEADER)?,
            };
            block_on(self.deployment.client(leader)?.call(request))?;
        }
        Ok(())
    }

    fn member_id(&self, index: usize) -> Result<u64> {
        let status = block_on(self.deployment.client(index)?.call(StatusRequest {}))?;
        Ok(status.header.unwrap_or_default().member_id)
    }

    fn member_name(&self, index: usize) -> String {
        self.deployment.cluster.members[index].name.clone()
    }

    fn has_layout(&self, layout: Layout) -> bool {
        self.deployment.layout == layout
    }

    /// Runs `etcdctl` as if on a member's machine, and retries if it fails.
    fn etcdctl(&self, index: usize, args: &str) -> Result<()> {
        let mut etcdctl = workspace::new_command(self.tool);
        etcdctl.args([
            "etcdctl",
            "--command-timeout=30s",
            "--endpoints",
            self.deployment.local_url(index),
        ]);
        etcdctl.args(&self.deployment.options).args(args.split(' '));
        etcdctl.current_dir(
            self.deployment.cluster.members[index]
                .data_dir
                .with_file_name(""),
        );
        eventually(WAIT_TIMEOUT, || {
            workspace::output_of(&mut etcdctl).map(drop)
        })
    }

    /// Runs `doctor` and returns its JSON report. Under K3s it passes the metrics URLs, unless the options name some.
    fn doctor(&self, options: &str) -> Result<Value> {
        let mut doctor = workspace::new_command(self.tool);
        doctor.args([
            "etcdctl",
            "doctor",
            "-w",
            "json",
            "--endpoints",
            &self.deployment.endpoints.join(","),
        ]);
        doctor
            .args(&self.deployment.options)
            .args(options.split(' '));
        doctor.arg("--command-timeout=5s");
        doctor.args((!options.contains("--restart")).then_some(SKIP_FLAG));
        if self.has_layout(Layout::K3s) && !options.contains("--metrics-urls") {
            let members = self.deployment.cluster.members.iter();
            let urls: Vec<_> = members
                .filter_map(|member| member.http_url.clone())
                .collect();
            doctor.args(["--metrics-urls", &urls.join(",")]);
        }
        let output = doctor.stdin(Stdio::null()).output();
        let output = output.context("cannot run doctor")?;
        serde_json::from_slice(&output.stdout)
            .ok()
            .with_context(|| format!("doctor prints {output:?}"))
    }

    /// Repeats `doctor` until `extract` returns a value from its report.
    fn poll_doctor<T>(&self, options: &str, extract: impl Fn(&Value) -> Option<T>) -> Result<T> {
        eventually(WAIT_TIMEOUT, || {
            let report = self.doctor(options)?;
            extract(&report).with_context(|| format!("doctor {options} says {report}"))
        })
    }

    /// Like [`poll_doctor`](Self::poll_doctor), but keeps [`LEADER`] the leader. On a busy machine, a new partition can
    /// cause an election.
    fn poll_doctor_with_leader<T>(
        &mut self,
        options: &str,
        extract: impl Fn(&Value) -> Option<T>,
    ) -> Result<T> {
        eventually(WAIT_TIMEOUT, || {
            self.restore_leader()?;
            let report = self.doctor(options)?;
            extract(&report).with_context(|| format!("doctor {options} says {report}"))
        })
    }

    /// Waits for [a finding](Advice::find).
    fn wait_for_advice(&self, ids: &[&str], member_index: Option<usize>) -> Result<Advice> {
        let name = member_index.map(|index| self.member_name(index));
        let extract = |report: &Value| Advice::find(report, ids, name.as_deref());
        self.poll_doctor("--sample=4s", extract)
    }

    /// The indexes of all members except `excluded`.
    fn other_members(&self, excluded: usize) -> Vec<usize> {
        (0..self.deployment.cluster.members.len())
            .filter(|index| *index != excluded)
            .collect()
    }
}

fn healthy(operator: &mut Operator<'_, '_>) -> Result<()> {
    let has_verdict = |verdict: &'static str| {
        move |report: &Value| {
            (report["verdict"] == verdict && report["findings"][0].is_null()).then_some(())
        }
    };
    operator.poll_doctor(
        "--sample=1s",
        has_verdict(if operator.has_layout(Layout::Forwarded) {
            "unknown"
        } else {
            "fine"
        }),
    )?;
    if operator.has_layout(Layout::K3s) {
        operator.poll_doctor("--sample=1s --metrics-urls=", has_verdict("unknown"))?;
    }
    let members = operator.deployment.cluster.members.iter();
    for member in members.filter(|member| member.binary == operator.tool) {
        let url = member.endpoint_url("console/data");
        eventually(WAIT_TIMEOUT, || {
            let data: Value = serde_json::from_str(&http_client::get(&url)?).unwrap_or_default();
            let findings = &data["report"]["findings"];
            let is_unexpected =
                |finding: &Value| !SKIP_FLAG.contains(finding["id"].as_str().unwrap_or("?"));
            let finding_list = findings.as_array();
            ensure!(
                finding_list.is_some_and(|finding_list| !finding_list.iter().any(is_unexpected)),
                "the console of {} finds {findings}",
                member.name
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn member_exited(operator: &mut Operator<'_, '_>) -> Result<()> {
    operator.deployment.cluster.members[FAULTY_INDEX].kill();
    operator
        .wait_for_advice(&["reach"], Some(FAULTY_INDEX))?
        .expect_contains("its process is running")?;
    operator.deployment.cluster.start(FAULTY_INDEX)
}

fn cut_off(operator: &mut Operator<'_, '_>) -> Result<()> {
    operator
        .deployment
        .partition(&[operator.other_members(FAULTY_INDEX)])?;
    // A forwarded port must reach the leader: etcd followers keep a silent link open for minutes.
    let name = operator.member_name(FAULTY_INDEX);
    let extract = |report: &Value| Advice::find(report, &["cut-off", "reach"], Some(&name));
    operator
        .poll_doctor_with_leader("--sample=4s", extract)?
        .expect_contains("network")?;
    operator.deployment.heal();
    Ok(())
}

fn unstarted_member(operator: &mut Operator<'_, '_>) -> Result<()> {
    let add_command = format!(
        "member add typo --peer-urls=http://127.0.0.1:{}",
        xtask::ports::free_port()?
    );
    operator.etcdctl(LEADER, &add_command)?;
    operator.etcdctl(
        LEADER,
        operator
            .wait_for_advice(&["unstarted"], None)?
            .command("member remove")?,
    )
}

fn quota(operator: &mut Operator<'_, '_>) -> Result<()> {
    let client = operator.deployment.client(LEADER)?;
    let value = vec![b'v'; 500_000];
    eventually(WAIT_TIMEOUT, || {
        match block_on(client.put("large", &value)) {
            Err(error) if format!("{error:#}").contains("space exceeded") => Ok(()),
            Err(error) => bail!("a put fails for another reason: {error:#}"),
            Ok(_) => bail!("a put succeeds"),
        }
    })?;
    let advice = operator.wait_for_advice(&["space-alarm"], None)?;
    let revision = block_on(client.revision())?.to_string();
    operator.etcdctl(
        LEADER,
        &advice.command("compact")?.replace("REVISION", &revision),
    )?;
    let clears_automatically = advice
        .expect_contains("clear the alarm automatically")
        .is_ok();
    if clears_automatically {
        operator.deployment.cluster.wait_healthy()?;
    }
    // Defragment the node-bin members too: without an alarm of their own, they would take minutes to do so.
    for index in operator.other_members(LEADER).into_iter().chain([LEADER]) {
        operator.etcdctl(index, advice.command("defrag")?)?;
    }
    if clears_automatically {
        return Ok(());
    }
    operator.etcdctl(LEADER, advice.command("alarm disarm")?)?;
    eventually(WAIT_TIMEOUT, || block_on(client.put("large", "")).map(drop))
}

fn expiring_certificate(operator: &mut Operator<'_, '_>) -> Result<()> {
    let Some((authority, peer_certificates)) = &operator.deployment.authority else {
        return Ok(());
    };
    authority.renew_expiring_in(&peer_certificates[FAULTY_INDEX], 2)?;
    operator
        .wait_for_advice(&["certificate"], Some(FAULTY_INDEX))?
        .expect_contains("`--peer-cert-file`")?;
    authority.renew(&peer_certificates[FAULTY_INDEX])
}

fn followers_partitioned(operator: &mut Operator<'_, '_>) -> Result<()> {
    let seconds = if operator.has_layout(Layout::Names) {
        11
    } else {
        5
    };
    let restart_options = format!(
        "--sample={seconds}s --restart={}",
        operator.member_name(LEADER)
    );
    let has_restart_verdict =
        |expected: &'static str| move |report: &Value| (report["answer"] == expected).then_some(());
    if operator.has_layout(Layout::Forwarded) {
        return operator.poll_doctor(&restart_options, has_restart_verdict("unknown"));
    }
    operator.poll_doctor(&restart_options, has_restart_verdict("yes"))?;
    let pairs: Vec<_> = operator
        .other_members(LEADER)
        .into_iter()
        .map(|index| vec![LEADER, index])
        .collect();
    operator.deployment.partition(&pairs)?;
    operator.poll_doctor_with_leader(&restart_options, |report| {
        (report["answer"] != "yes" && report["why"].to_string().contains("between")).then_some(())
    })?;
    operator.deployment.heal();
    operator.poll_doctor(&restart_options, has_restart_verdict("yes"))?;
    operator.deployment.cluster.members[LEADER].kill();
    eventually(WAIT_TIMEOUT, || {
        block_on(
            operator
                .deployment
                .client(FAULTY_INDEX)?
                .put("without the leader", ""),
        )
    })?;
    operator.deployment.cluster.start(LEADER)
}

fn false_corrupt_alarm(operator: &mut Operator<'_, '_>) -> Result<()> {
    let alarm = request::alarm(
        AlarmAction::Activate,
        operator.member_id(FAULTY_INDEX)?,
        AlarmType::Corrupt,
    );
    block_on(operator.deployment.client(LEADER)?.call(alarm))?;
    operator
        .wait_for_advice(&["corrupt"], Some(FAULTY_INDEX))?
        .expect_contains("only a member that `etcdctl doctor --hash` names")?;
    operator.poll_doctor("--sample=1s --hash", |report| {
        let findings = report["findings"].as_array()?;
        (findings.len() == 1 && !findings[0].to_string().contains("member remove")).then_some(())
    })?;
    operator.etcdctl(LEADER, "alarm disarm")
}

/// Packets to a follower's peer port are lost, but it still gets entries over the connections that it has dialed.
fn firewall(operator: &mut Operator<'_, '_>) -> Result<()> {
    // A node-bin member keeps working through its pipeline, so the fault is not visible from the leader alone.
    if operator.has_layout(Layout::Forwarded) {
        return Ok(());
    }
    operator.deployment.close_peer_port(FAULTY_INDEX)?;
    operator.poll_doctor("--sample=4s", |report| {
        let mut findings = report["findings"].as_array()?.iter();
        let name = operator.member_name(FAULTY_INDEX);
        findings
            .any(|finding| finding["member"] == *name)
            .then_some(())
    })?;
    operator.deployment.heal();
    Ok(())
}

/// Kills all members but the leader, which then restarts as a single-member cluster.
fn quorum_lost(operator: &mut Operator<'_, '_>) -> Result<()> {
    for index in operator.other_members(LEADER) {
        operator.deployment.cluster.members[index].kill();
    }
    // A login needs a leader, so there is no list of members.
    if operator.has_layout(Layout::Users) {
        operator
            .wait_for_advice(&["leader"], None)?
            .expect_contains("`etcdutl recover`")?;
    } else {
        let advice = operator.wait_for_advice(&["quorum"], None)?;
        advice.expect_contains(&format!(
            "run `etcdutl recover --data-dir DIR` on {}",
            operator.member_name(LEADER)
        ))?;
    }
    let survivor = &mut operator.deployment.cluster.members[LEADER];
    survivor.terminate()?;
    // Unlike a staged recovery, this also works in the layouts whose survivor runs etcd.
    survivor.extra_flags.push("--force-new-cluster".into());
    operator.deployment.cluster.start(LEADER)
}
