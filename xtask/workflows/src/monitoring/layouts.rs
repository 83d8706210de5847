//! `monitoring layouts`: in each [layout](crate::layouts), one fault after the other. An operator does what `doctor` says.
//! Then `doctor` must find nothing, and every member must have every acknowledged write.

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
    go_etcd::{COMPARED, GoEtcd},
    http_client,
    layouts::{Deployment, Layout, Setup},
    process::eventually,
    sandbox, workspace,
};

/// The follower that gets the faults.
const FAULTY: usize = 0;
const LEADER: usize = 1;
/// Longest time until `doctor` shows a change. A restart must be a minute ago before another one may follow.
const DEADLINE: Duration = Duration::from_secs(120);
/// Their findings depend on the load of this machine, or on earlier faults.
const SKIPPED: &str = "--skip=disk-log,disk-store,network,one-slow,apply,late,drops,elections";

type Fault = fn(&mut Operator<'_, '_>) -> Result<()>;

const FAULTS: [(&str, Fault); 10] = [
    ("no fault", healthy),
    ("a member ends", ended),
    ("a member is cut off", cut_off),
    ("a member never starts", unstarted),
    ("a peer port is closed", firewall),
    ("an alarm is false", corrupt),
    ("the quota is used up", quota),
    ("a peer certificate ends", certificate),
    ("the followers are apart", apart),
    ("the majority is lost", no_majority),
];

pub fn prove(server: &Path, text: &str, seed: Option<u64>) -> Result<()> {
    let setups = Setup::select(text, seed)?;
    let Some(go) = workspace::or_skip(sandbox::check().and_then(|()| GoEtcd::obtain(COMPARED)))?
    else {
        return Ok(());
    };
    if !sandbox::is_inside() {
        let mut again = sandbox::command()?;
        again
            .args(["monitoring", "layouts", text, "--server"])
            .arg(server);
        return sandbox::run(
            again.args(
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
    run_cases(&cases, ("", 6), |setup| {
        let flags = ["--quota-backend-bytes=16000000"];
        setup.run([server, &go.etcd], (&flags, LEADER), |deployment| {
            deployment.add_users()?;
            let mut operator = Operator {
                deployment,
                tool: server,
                written: Vec::new(),
            };
            for (name, fault) in FAULTS {
                println!("{:<22} {name}", setup.to_string());
                operator
                    .meet(name, fault)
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
    written: Vec<&'static str>,
}

/// The steps of a finding.
struct Advice(String);

impl Advice {
    /// A finding of one of these checks, about this member if there is one. No other member may be blamed.
    fn find(report: &Value, ids: &[&str], name: Option<&str>) -> Option<Advice> {
        let mut findings = report["findings"].as_array()?.iter();
        let fits = |finding: &Value| name.is_none() || finding["member"].as_str() == name;
        let blames_other = |finding: &Value| !finding["member"].is_null() && !fits(finding);
        if findings.clone().any(blames_other) {
            return None;
        }
        let finding = findings.find(|any| fits(any) && ids.iter().any(|id| any["id"] == *id))?;
        let steps = finding["do"].as_array()?.iter().filter_map(Value::as_str);
        Some(Advice(Vec::from_iter(steps).join(" ")))
    }

    /// Fails unless it has these words. The caller then does what they say.
    fn says(&self, words: &str) -> Result<()> {
        let has = self.0.contains(words).then_some(());
        has.with_context(|| format!("the advice lacks `{words}`: {}", self.0))
    }

    /// The arguments of the command of `etcdctl` that begins with these words.
    fn command(&self, words: &str) -> Result<&str> {
        let mut commands = self
            .0
            .split('`')
            .filter_map(|part| part.strip_prefix("etcdctl "));
        let command = commands.find(|command| command.starts_with(words));
        command.with_context(|| format!("the advice lacks `etcdctl {words}`: {}", self.0))
    }
}

impl Operator<'_, '_> {
    fn meet(&mut self, name: &'static str, fault: Fault) -> Result<()> {
        eventually(DEADLINE, || self.lead())?;
        eventually(DEADLINE, || {
            block_on(self.deployment.client(LEADER)?.put(name, ""))
        })?;
        self.written.push(name);
        fault(self)?;
        self.deployment.cluster.wait_healthy()?;
        self.until("--sample=1s", |report| {
            (report["findings"] == Value::Array(Vec::new())).then_some(())
        })?;
        for at in 0..self.deployment.cluster.members.len() {
            if !self.deployment.cluster.members[at].is_running() {
                continue;
            }
            let client = self.deployment.client(at)?;
            for key in &self.written {
                let value = eventually(DEADLINE, || Ok(block_on(client.get(key))?))?;
                value.with_context(|| format!("member {at} has lost the key `{key}`"))?;
            }
        }
        Ok(())
    }

    fn lead(&mut self) -> Result<()> {
        let leader = self.deployment.cluster.leader()?;
        if leader != LEADER {
            let request = MoveLeaderRequest {
                target_id: self.id(LEADER)?,
            };
            block_on(self.deployment.client(leader)?.call(request))?;
        }
        Ok(())
    }

    fn id(&self, at: usize) -> Result<u64> {
        let status = block_on(self.deployment.client(at)?.call(StatusRequest {}))?;
        Ok(status.header.unwrap_or_default().member_id)
    }

    fn name(&self, at: usize) -> String {
        self.deployment.cluster.members[at].name.clone()
    }

    fn is(&self, layout: Layout) -> bool {
        self.deployment.layout == layout
    }

    /// Runs `etcdctl` on the machine of a member, again if it fails.
    fn etcdctl(&self, at: usize, words: &str) -> Result<()> {
        let mut etcdctl = workspace::program(self.tool);
        etcdctl.args([
            "etcdctl",
            "--command-timeout=30s",
            "--endpoints",
            self.deployment.url_at(at),
        ]);
        etcdctl
            .args(&self.deployment.options)
            .args(words.split(' '));
        etcdctl.current_dir(
            self.deployment.cluster.members[at]
                .data_dir
                .with_file_name(""),
        );
        eventually(DEADLINE, || workspace::output_of(&mut etcdctl).map(drop))
    }

    /// The JSON of `doctor`. Under K3s it gets the metrics URLs, unless the options name some.
    fn doctor(&self, options: &str) -> Result<Value> {
        let mut doctor = workspace::program(self.tool);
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
        doctor.args((!options.contains("--restart")).then_some(SKIPPED));
        if self.is(Layout::K3s) && !options.contains("--metrics-urls") {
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

    /// Repeats `doctor` until `found` takes something from its JSON.
    fn until<T>(&self, options: &str, found: impl Fn(&Value) -> Option<T>) -> Result<T> {
        eventually(DEADLINE, || {
            let report = self.doctor(options)?;
            found(&report).with_context(|| format!("doctor {options} says {report}"))
        })
    }

    /// As [`until`](Self::until), while [`LEADER`] leads. On a busy machine, a new partition can cause an election.
    fn until_led<T>(&mut self, options: &str, found: impl Fn(&Value) -> Option<T>) -> Result<T> {
        eventually(DEADLINE, || {
            self.lead()?;
            let report = self.doctor(options)?;
            found(&report).with_context(|| format!("doctor {options} says {report}"))
        })
    }

    /// Waits for [a finding](Advice::find).
    fn advice(&self, ids: &[&str], about: Option<usize>) -> Result<Advice> {
        let name = about.map(|at| self.name(at));
        let found = |report: &Value| Advice::find(report, ids, name.as_deref());
        self.until("--sample=4s", found)
    }

    /// The positions of all members but this one.
    fn others(&self, but: usize) -> Vec<usize> {
        (0..self.deployment.cluster.members.len())
            .filter(|at| *at != but)
            .collect()
    }
}

fn healthy(operator: &mut Operator<'_, '_>) -> Result<()> {
    let says = |verdict: &'static str| {
        move |report: &Value| {
            (report["verdict"] == verdict && report["findings"][0].is_null()).then_some(())
        }
    };
    operator.until(
        "--sample=1s",
        says(if operator.is(Layout::Forwarded) {
            "unknown"
        } else {
            "fine"
        }),
    )?;
    if operator.is(Layout::K3s) {
        operator.until("--sample=1s --metrics-urls=", says("unknown"))?;
    }
    let members = operator.deployment.cluster.members.iter();
    for member in members.filter(|member| member.program == operator.tool) {
        let url = member.page("console/data");
        eventually(DEADLINE, || {
            let data: Value = serde_json::from_str(&http_client::get(&url)?).unwrap_or_default();
            let findings = &data["report"]["findings"];
            let is_wrong =
                |finding: &Value| !SKIPPED.contains(finding["id"].as_str().unwrap_or("?"));
            let all = findings.as_array();
            ensure!(
                all.is_some_and(|all| !all.iter().any(is_wrong)),
                "the console of {} finds {findings}",
                member.name
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn ended(operator: &mut Operator<'_, '_>) -> Result<()> {
    operator.deployment.cluster.members[FAULTY].kill();
    operator
        .advice(&["reach"], Some(FAULTY))?
        .says("its process is running")?;
    operator.deployment.cluster.start(FAULTY)
}

fn cut_off(operator: &mut Operator<'_, '_>) -> Result<()> {
    operator.deployment.partition(&[operator.others(FAULTY)])?;
    // A forwarded port must reach the leader: Go's followers keep a silent link for minutes.
    let name = operator.name(FAULTY);
    let found = |report: &Value| Advice::find(report, &["cut-off", "reach"], Some(&name));
    operator.until_led("--sample=4s", found)?.says("network")?;
    operator.deployment.heal();
    Ok(())
}

fn unstarted(operator: &mut Operator<'_, '_>) -> Result<()> {
    let add = format!(
        "member add typo --peer-urls=http://127.0.0.1:{}",
        xtask::ports::free_port()?
    );
    operator.etcdctl(LEADER, &add)?;
    operator.etcdctl(
        LEADER,
        operator
            .advice(&["unstarted"], None)?
            .command("member remove")?,
    )
}

fn quota(operator: &mut Operator<'_, '_>) -> Result<()> {
    let client = operator.deployment.client(LEADER)?;
    let value = vec![b'v'; 500_000];
    eventually(DEADLINE, || match block_on(client.put("large", &value)) {
        Err(why) if format!("{why:#}").contains("space exceeded") => Ok(()),
        Err(why) => bail!("a put fails for another reason: {why:#}"),
        Ok(_) => bail!("a put succeeds"),
    })?;
    let advice = operator.advice(&["space-alarm"], None)?;
    let revision = block_on(client.revision())?.to_string();
    operator.etcdctl(
        LEADER,
        &advice.command("compact")?.replace("REVISION", &revision),
    )?;
    let by_themselves = advice.says("clear the alarm automatically").is_ok();
    if by_themselves {
        operator.deployment.cluster.wait_healthy()?;
    }
    // Also those of ours: without an alarm of their own, they would take minutes.
    for at in operator.others(LEADER).into_iter().chain([LEADER]) {
        operator.etcdctl(at, advice.command("defrag")?)?;
    }
    if by_themselves {
        return Ok(());
    }
    operator.etcdctl(LEADER, advice.command("alarm disarm")?)?;
    eventually(DEADLINE, || block_on(client.put("large", "")).map(drop))
}

fn certificate(operator: &mut Operator<'_, '_>) -> Result<()> {
    let Some((authority, of_peers)) = &operator.deployment.authority else {
        return Ok(());
    };
    authority.age(&of_peers[FAULTY], 2)?;
    operator
        .advice(&["certificate"], Some(FAULTY))?
        .says("`--peer-cert-file`")?;
    authority.renew(&of_peers[FAULTY])
}

fn apart(operator: &mut Operator<'_, '_>) -> Result<()> {
    let seconds = if operator.is(Layout::Names) { 11 } else { 5 };
    let restart = format!("--sample={seconds}s --restart={}", operator.name(LEADER));
    let answers =
        |answer: &'static str| move |said: &Value| (said["answer"] == answer).then_some(());
    if operator.is(Layout::Forwarded) {
        return operator.until(&restart, answers("unknown"));
    }
    operator.until(&restart, answers("yes"))?;
    let pairs: Vec<_> = operator
        .others(LEADER)
        .into_iter()
        .map(|at| vec![LEADER, at])
        .collect();
    operator.deployment.partition(&pairs)?;
    operator.until_led(&restart, |said| {
        (said["answer"] != "yes" && said["why"].to_string().contains("between")).then_some(())
    })?;
    operator.deployment.heal();
    operator.until(&restart, answers("yes"))?;
    operator.deployment.cluster.members[LEADER].kill();
    eventually(DEADLINE, || {
        block_on(
            operator
                .deployment
                .client(FAULTY)?
                .put("without the leader", ""),
        )
    })?;
    operator.deployment.cluster.start(LEADER)
}

fn corrupt(operator: &mut Operator<'_, '_>) -> Result<()> {
    let alarm = request::alarm(
        AlarmAction::Activate,
        operator.id(FAULTY)?,
        AlarmType::Corrupt,
    );
    block_on(operator.deployment.client(LEADER)?.call(alarm))?;
    operator
        .advice(&["corrupt"], Some(FAULTY))?
        .says("only a member that `doctor --hash` names")?;
    operator.until("--sample=1s --hash", |report| {
        let findings = report["findings"].as_array()?;
        (findings.len() == 1 && !findings[0].to_string().contains("member remove")).then_some(())
    })?;
    operator.etcdctl(LEADER, "alarm disarm")
}

/// Packets to a follower's peer port are lost, but it still gets entries over the connections that it has dialled.
fn firewall(operator: &mut Operator<'_, '_>) -> Result<()> {
    // One of ours goes on by its pipeline, so the leader alone shows nothing.
    if operator.is(Layout::Forwarded) {
        return Ok(());
    }
    operator.deployment.close_peer_port(FAULTY)?;
    operator.until("--sample=4s", |report| {
        let mut findings = report["findings"].as_array()?.iter();
        let name = operator.name(FAULTY);
        findings
            .any(|finding| finding["member"] == *name)
            .then_some(())
    })?;
    operator.deployment.heal();
    Ok(())
}

/// The survivor remains the only member.
fn no_majority(operator: &mut Operator<'_, '_>) -> Result<()> {
    for at in operator.others(LEADER) {
        operator.deployment.cluster.members[at].kill();
    }
    // A login needs a leader, so there is no list of members, and no backup.
    if operator.is(Layout::Users) {
        operator
            .advice(&["leader"], None)?
            .says("`--force-new-cluster`")?;
    } else {
        let advice = operator.advice(&["quorum"], None)?;
        operator.etcdctl(LEADER, advice.command("snapshot save")?)?;
        advice.says(&format!(
            "start {} once with `--force-new-cluster`",
            operator.name(LEADER)
        ))?;
    }
    let survivor = &mut operator.deployment.cluster.members[LEADER];
    survivor.terminate()?;
    survivor.extra.push("--force-new-cluster".into());
    operator.deployment.cluster.start(LEADER)
}
