//! `monitoring alerts`: checks that each node-bin and etcd alert fires when triggered and resolves afterwards, and that
//! each dashboard panel has data.

use std::{collections::BTreeSet, fs, path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{
    prometheus::{Installation, MONITORING_DIR, Prometheus},
    puts, run_cases,
};
use crate::{
    certificates::{Authority, Certificates},
    client::{Client, block_on},
    cluster::{Cluster, free_ports},
    compare::{Fault, delay_syncs},
    process::{Process, eventually},
    steps::move_leader,
    workspace,
};

/// Timeout for alerts to fire, and to resolve. A smoothed round-trip time takes a minute to fall.
const ALERT_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Index of the follower that gets the fault. The load goes to the first member, which is the leader.
const FAULTY_INDEX: usize = 2;
const MEGABYTE: usize = 1_000_000;

/// The flags of a new cluster, the function that injects a fault, and the alerts that it must trigger.
type Case = (&'static str, fn(&mut Fixture) -> Result<()>, &'static str);

#[rustfmt::skip]
const CASES: [(&str, Case); 16] = [
    ("light: paused follower", ("", paused_follower, "etcdMemberCommunicationSlow")),
    ("light: restarts", ("--metrics-prefix=key", restarts, "EtcdReconnecting EtcdNoBackup")),
    ("light: no majority", ("--metrics=extensive", no_quorum,
        "etcdMembersDown etcdInsufficientMembers etcdNoLeader etcdHighNumberOfFailedGRPCRequests \
         etcdHighNumberOfFailedProposals etcdGRPCRequestsSlow")),
    ("light: slow disk", ("", slow_disk, "EtcdOneDiskSlow etcdHighFsyncDurations etcdHighCommitDurations")),
    ("light: elections", ("", elections, "etcdHighNumberOfLeaderChanges")),
    ("light: starved leader", ("", starved_leader, "EtcdHeartbeatsLate EtcdFilesRunOut")),
    ("light: wrong ways", ("", misconfigured_member, "EtcdOneWayLink EtcdCertificates EtcdCertificateEnds")),
    ("light: quota", ("--quota-backend-bytes=16000000 --auto-defrag=false", quota, "etcdDatabaseQuotaLowSpace etcdExcessiveDatabaseGrowth")),
    ("light: wiped member", ("--self-heal", wiped_member, "EtcdHealingWaits EtcdMemberHealed")),
    ("light: absent member", ("", absent_member, "EtcdMembersFileDiffers")),
    ("light: full prefix", ("--quota-prefix=full/=1", full_prefix, "EtcdPrefixFull")),
    ("light: backup away", ("", missing_backup_dir, "EtcdBackupBehind")),
    ("load: hanging disk", ("", hanging_disk, "EtcdMemberUnwell EtcdFollowerBehind")),
    ("load: slow database", ("", slow_database, "EtcdStoreBehind")),
    ("load: full queue", ("--election-timeout=10000 --raft-read-timeout=300s --raft-write-timeout=300s --max-request-bytes=60000000", full_queue, "EtcdMessagesDropped")),
    ("load: free space", ("", free_space, "etcdDatabaseHighFragmentationRatio")),
];

/// A cluster with its Prometheus.
struct Fixture<'a> {
    cluster: &'a mut Cluster,
    installation: &'a Installation,
    prometheus: Prometheus,
    alerts: BTreeSet<String>,
    /// The client URL of the first member.
    first_url: String,
}

pub fn run(server: &Path, filter: &str) -> Result<()> {
    let Some(installation) = workspace::or_skip(
        Fault::Slow
            .check_supported()
            .and_then(|()| Installation::obtain()),
    )?
    else {
        return Ok(());
    };
    installation.check_rules()?;
    let names = |alerts: &str| alerts.split(' ').map(String::from).collect::<BTreeSet<_>>();
    let covered_alerts: BTreeSet<_> = CASES
        .iter()
        .flat_map(|(_, (.., alerts))| names(alerts))
        .collect();
    if let Some(alert) = installation.alerts()?.difference(&covered_alerts).next() {
        bail!("no case provokes {alert}");
    }
    let cases = CASES.map(|(name, case)| (name.to_string(), case));
    run_cases(&cases, filter, 4, |&(flags, trigger, alerts)| {
        let flags: Vec<_> = flags.split_whitespace().collect();
        Cluster::new(&[server; 3], &flags)?.run(|cluster| {
            move_leader(cluster, 0)?;
            let mut fixture = Fixture {
                prometheus: installation.start(cluster)?,
                first_url: cluster.members[0].client_url.clone(),
                installation: &installation,
                alerts: names(alerts),
                cluster,
            };
            fixture.wait_until_resolved()?;
            trigger(&mut fixture)?;
            fixture.wait_until_resolved()?;
            Ok(format!("fired and ended: {alerts}"))
        })
    })
}

impl Fixture<'_> {
    /// Repeats a step until each alert of the case has fired.
    fn repeat_until_fired(
        &mut self,
        mut step: impl FnMut(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        let mut not_yet_fired = self.alerts.clone();
        eventually(ALERT_TIMEOUT, || {
            step(self.cluster)?;
            sleep(POLL_INTERVAL);
            not_yet_fired = &not_yet_fired - &self.prometheus.firing()?;
            ensure!(not_yet_fired.is_empty(), "{not_yet_fired:?} do not fire");
            Ok(())
        })
    }

    fn wait_until_resolved(&self) -> Result<()> {
        eventually(ALERT_TIMEOUT, || {
            sleep(POLL_INTERVAL);
            let firing = &self.prometheus.firing()? & &self.alerts;
            ensure!(firing.is_empty(), "{firing:?} do not end");
            Ok(())
        })
    }

    /// Runs a command of node-bin's `etcdctl` against all members, or against the first.
    fn etcdctl(&self, args: &str) -> Result<()> {
        let mut etcdctl = workspace::new_command(&self.cluster.members[0].binary);
        etcdctl.args([
            "etcdctl",
            "--command-timeout=100s",
            "--endpoints",
            &self.first_url,
        ]);
        etcdctl.current_dir(self.cluster.members[0].log_path.with_file_name(""));
        workspace::output_of(etcdctl.args(args.split(' '))).map(drop)
    }

    fn compact(&self) -> Result<()> {
        let revision = block_on(Client::lazy(&self.first_url)?.revision())?;
        self.etcdctl(&format!("compact --physical {revision}"))
    }

    /// Delays the last member's fsyncs, either all of them or those of one file, until the result is dropped.
    fn slow_down_syncs(&self, delay: &str, file: Option<&str>) -> Result<Process> {
        let member = &self.cluster.members[FAULTY_INDEX];
        let file = file.map(|file| member.data_dir.join(file));
        delay_syncs(
            member.process()?.child.id(),
            delay,
            file.as_deref(),
            &member.log_path.with_extension("syncs"),
        )
    }
}

fn pause(cluster: &Cluster, index: usize, millis: u64) -> Result<()> {
    let process = cluster.members[index].process()?;
    process.signal("STOP")?;
    sleep(Duration::from_millis(millis));
    process.signal("CONT")
}

fn restart(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.members[index].kill();
    cluster.start_all()
}

fn paused_follower(fixture: &mut Fixture) -> Result<()> {
    fixture.repeat_until_fired(|cluster| pause(cluster, FAULTY_INDEX, 2500))
}

/// Also runs the checks that need a cluster that has had load and a failed dial.
fn restarts(fixture: &mut Fixture) -> Result<()> {
    let _load = puts::start_light(&fixture.first_url)?;
    fixture.repeat_until_fired(|cluster| restart(cluster, FAULTY_INDEX))?;
    fixture.installation.check_metrics(&fixture.first_url)?;
    let dashboard = workspace::read(
        &workspace::root()
            .join(MONITORING_DIR)
            .join("dashboard.json"),
    )?;
    let dashboard: Value = serde_json::from_str(&dashboard).context("dashboard.json")?;
    let panels = dashboard["panels"]
        .as_array()
        .context("the dashboard has no panels")?;
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let query = panel["targets"][0]["expr"]
            .as_str()
            .with_context(|| format!("{} has no query", panel["title"]))?;
        let query = query
            .replace("$job", "etcd")
            .replace("$__rate_interval", "30s");
        eventually(ALERT_TIMEOUT, || {
            let has_data = fixture
                .prometheus
                .query(&query)?
                .iter()
                .any(|series| series["value"][1] != "NaN");
            ensure!(has_data, "the panel {} has no data", panel["title"]);
            Ok(())
        })?;
    }
    println!("promtool accepts our metrics, and each panel has data");
    // In this test, the backup alert's window is as short as that of the lost-streams alert.
    eventually(ALERT_TIMEOUT, || {
        fixture.etcdctl("snapshot save backup.db")?;
        sleep(10 * POLL_INTERVAL);
        let firing = &fixture.prometheus.firing()? & &fixture.alerts;
        ensure!(firing.is_empty(), "{firing:?} do not end");
        Ok(())
    })
}

fn no_quorum(fixture: &mut Fixture) -> Result<()> {
    let load = puts::start(&fixture.first_url, 150, 100, 1000)?;
    fixture.cluster.members[1..]
        .iter_mut()
        .for_each(|member| member.kill());
    fixture.repeat_until_fired(|_| Ok(()))?;
    drop(load);
    fixture.cluster.start_all()
}

fn slow_disk(fixture: &mut Fixture) -> Result<()> {
    let _guards = (
        puts::start_light(&fixture.first_url)?,
        fixture.slow_down_syncs("1200ms", None)?,
    );
    fixture.repeat_until_fired(|_| Ok(()))
}

fn elections(fixture: &mut Fixture) -> Result<()> {
    fixture.repeat_until_fired(|cluster| {
        let next = (cluster.leader()? + 1) % cluster.members.len();
        move_leader(cluster, next)
    })
}

fn starved_leader(fixture: &mut Fixture) -> Result<()> {
    let member = &fixture.cluster.members[FAULTY_INDEX];
    let id = member.process()?.child.id();
    let [open_fds, max_fds] =
        ["process_open_fds", "process_max_fds"].map(|name| member.metric(name));
    let (open_fds, max_fds) = open_fds
        .zip(max_fds)
        .context("the member does not show its files")?;
    let set_fd_limit = |files: f64| {
        workspace::run(&mut workspace::command(&format!(
            "prlimit --pid {id} --nofile={files}:"
        )))
    };
    set_fd_limit(open_fds + 4.0)?;
    fixture.repeat_until_fired(|cluster| {
        let leader = cluster.leader()?;
        pause(cluster, leader, 400)
    })?;
    set_fd_limit(max_fds)
}

/// One member listens on a different port than its peers dial, and its certificate expires soon. A client presents a
/// certificate from another CA.
fn misconfigured_member(fixture: &mut Fixture) -> Result<()> {
    let authority = Authority::new(&workspace::target_subdir("monitoring/own")?)?;
    let certificates = authority.issue("member")?;
    authority.renew_expiring_in(&certificates, 2)?;
    let untrusted_certificates = Certificates::new(&workspace::target_subdir("monitoring/other")?)?;
    let ports = free_ports(2)?;
    let member = &mut fixture.cluster.members[FAULTY_INDEX];
    let secure_url = member
        .secure_url
        .insert(format!("https://127.0.0.1:{}", ports[0]))
        .clone();
    member
        .extra_flags
        .extend(certificates.as_flags(["cert-file", "key-file", "trusted-ca-file"]));
    member
        .extra_flags
        .push(format!("--listen-peer-urls=http://127.0.0.1:{}", ports[1]));
    restart(fixture.cluster, FAULTY_INDEX)?;
    fixture.repeat_until_fired(|_| {
        let mut curl = workspace::command("curl --silent --max-time 5 --cacert");
        curl.arg(&certificates.ca_cert)
            .arg("--cert")
            .arg(&untrusted_certificates.certificate)
            .arg("--key")
            .arg(&untrusted_certificates.key);
        match workspace::output_of(curl.arg(format!("{secure_url}/version"))) {
            Ok(_) => bail!("the member accepts a foreign certificate"),
            Err(_) => Ok(()),
        }
    })?;
    authority.renew(&certificates)?;
    fixture.cluster.members[FAULTY_INDEX].extra_flags.pop();
    restart(fixture.cluster, FAULTY_INDEX)
}

fn quota(fixture: &mut Fixture) -> Result<()> {
    let load = puts::start(&fixture.first_url, 1, MEGABYTE / 5, 100)?;
    fixture.repeat_until_fired(|_| Ok(()))?;
    drop(load);
    fixture.compact()?;
    fixture.etcdctl("defrag --cluster")
}

/// The wiped member is a learner for 10 s, which is long enough to fire the alert with this test's shortened durations.
fn wiped_member(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.members[FAULTY_INDEX].kill();
    fixture.cluster.wipe(FAULTY_INDEX)?;
    fixture.cluster.start(FAULTY_INDEX)?;
    fixture.repeat_until_fired(|_| Ok(()))
}

/// Restarts one member with a members file that also lists a member that does not exist.
fn absent_member(fixture: &mut Fixture) -> Result<()> {
    let members = &fixture.cluster.members;
    let entries = members
        .iter()
        .map(|member| format!("{}={}", member.name, member.peer_url));
    let list = entries.collect::<Vec<_>>().join(",");
    let file = members[FAULTY_INDEX].log_path.with_file_name("members");
    let port = free_ports(1)?[0];
    workspace::write(&file, format!("{list},absent=http://127.0.0.1:{port}"))?;
    fixture.cluster.discovery_flags = vec![format!("--members-file={}", file.display())];
    restart(fixture.cluster, FAULTY_INDEX)?;
    fixture.repeat_until_fired(|_| Ok(()))?;
    workspace::write(&file, list)
}

fn full_prefix(fixture: &mut Fixture) -> Result<()> {
    let client = Client::lazy(&fixture.first_url)?;
    block_on(client.put("full/first", ""))?;
    fixture.repeat_until_fired(|_| match block_on(client.put("full/second", "")) {
        Ok(_) => bail!("the prefix has no limit"),
        Err(_) => Ok(()),
    })
}

fn missing_backup_dir(fixture: &mut Fixture) -> Result<()> {
    let member = &mut fixture.cluster.members[FAULTY_INDEX];
    let [backup_dir, moved_dir] =
        ["backup", "away"].map(|name| member.log_path.with_file_name(name));
    let error_context = || format!("cannot change {}", backup_dir.display());
    fs::create_dir(&backup_dir).with_context(error_context)?;
    member.extra_flags.extend([
        format!("--backup-url=file://{}", backup_dir.display()),
        "--backup-recipient=none".into(),
        // Otherwise the next backup history would wait ten minutes for its base snapshot.
        "--unsafe-upkeep-speed=30".into(),
    ]);
    restart(fixture.cluster, FAULTY_INDEX)?;
    let _load = puts::start_light(&fixture.first_url)?;
    let covered_query = "node_bin_backup_covered_timestamp_seconds > 0";
    eventually(ALERT_TIMEOUT, || {
        fixture
            .prometheus
            .query(covered_query)?
            .pop()
            .context("nothing is covered")
    })?;
    fixture.wait_until_resolved()?;
    fs::rename(&backup_dir, &moved_dir).with_context(error_context)?;
    fixture.repeat_until_fired(|_| Ok(()))?;
    fs::rename(&moved_dir, &backup_dir).with_context(error_context)
}

fn hanging_disk(fixture: &mut Fixture) -> Result<()> {
    let _guards = (
        fixture.slow_down_syncs("3600s", None)?,
        puts::start(&fixture.first_url, 50, 10, 50)?,
    );
    fixture.repeat_until_fired(|_| Ok(()))
}

fn slow_database(fixture: &mut Fixture) -> Result<()> {
    let _guards = (
        fixture.slow_down_syncs("4s", Some("member/snap/db"))?,
        puts::start(&fixture.first_url, 2, MEGABYTE, 50)?,
    );
    fixture.repeat_until_fired(|_| Ok(()))
}

/// The long timeouts keep the streams open to a member that reads nothing. Flow control allows 32 MiB in flight plus
/// one more append, so only a huge entry overflows the 64 MiB queue. On busy cores such an entry delays heartbeats for
/// seconds, and an election would reset the window.
fn full_queue(fixture: &mut Fixture) -> Result<()> {
    let client = Client::with_timeout(&fixture.first_url, ALERT_TIMEOUT)?;
    let put = |megabytes| block_on(client.put("large", vec![b'v'; megabytes * MEGABYTE]));
    // The flow control window grows by the number of bytes acknowledged.
    put(32)?;
    block_on(Client::lazy(&fixture.cluster.members[FAULTY_INDEX].client_url)?.get("absent"))?;
    fixture.cluster.members[FAULTY_INDEX]
        .process()?
        .signal("STOP")?;
    // The first put blocks the stream, and the second stays in the queue.
    for megabytes in [15, 15, 55] {
        put(megabytes)?;
    }
    fixture.repeat_until_fired(|_| Ok(()))?;
    fixture.cluster.members[FAULTY_INDEX]
        .process()?
        .signal("CONT")
}

/// The alert requires more than 100 MiB in use, and even more free space.
fn free_space(fixture: &mut Fixture) -> Result<()> {
    let client = Client::lazy(&fixture.first_url)?;
    let value = vec![b'v'; MEGABYTE];
    // The live keys are written last, so that the file cannot simply be truncated.
    for number in (0..130).map(|_| 0).chain(0..110) {
        eventually(ALERT_TIMEOUT, || {
            block_on(client.put(format!("large/{number}"), &value))
        })?;
    }
    fixture.compact()?;
    fixture.repeat_until_fired(|_| Ok(()))?;
    fixture.etcdctl("defrag --cluster")
}
