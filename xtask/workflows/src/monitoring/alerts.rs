//! `monitoring alerts`: each of our alerts and of etcd's fires when it is provoked, and ends afterwards. Each panel of the
//! dashboard has data.

use std::{collections::BTreeSet, fs, path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{
    prometheus::{FILES, Installation, Prometheus},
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

/// Longest time until alerts fire, and until they end. A smoothed round trip time takes a minute to fall.
const DEADLINE: Duration = Duration::from_secs(150);
const STEP: Duration = Duration::from_millis(300);
/// The member that gets a fault; it is no leader. The load goes to the first one, which leads.
const LAST: usize = 2;
const MEGABYTE: usize = 1_000_000;

/// A new cluster with these flags, what is done to it, and the alerts that this provokes.
type Case = (&'static str, fn(&mut Stage) -> Result<()>, &'static str);

#[rustfmt::skip]
const CASES: [(&str, Case); 16] = [
    ("light: paused follower", ("", paused_follower, "etcdMemberCommunicationSlow")),
    ("light: restarts", ("--metrics-prefix=key", restarts, "EtcdReconnecting EtcdNoBackup")),
    ("light: no majority", ("--metrics=extensive", no_majority,
        "etcdMembersDown etcdInsufficientMembers etcdNoLeader etcdHighNumberOfFailedGRPCRequests \
         etcdHighNumberOfFailedProposals etcdGRPCRequestsSlow")),
    ("light: slow disk", ("", slow_disk, "EtcdOneDiskSlow etcdHighFsyncDurations etcdHighCommitDurations")),
    ("light: elections", ("", elections, "etcdHighNumberOfLeaderChanges")),
    ("light: starved leader", ("", starved_leader, "EtcdHeartbeatsLate EtcdFilesRunOut")),
    ("light: wrong ways", ("", wrong_ways, "EtcdOneWayLink EtcdCertificates EtcdCertificateEnds")),
    ("light: quota", ("--quota-backend-bytes=16000000 --auto-defrag=false", quota, "etcdDatabaseQuotaLowSpace etcdExcessiveDatabaseGrowth")),
    ("light: wiped member", ("--self-heal", wiped_member, "EtcdHealingWaits EtcdMemberHealed")),
    ("light: absent member", ("", absent_member, "EtcdMembersFileDiffers")),
    ("light: full prefix", ("--quota-prefix=full/=1", full_prefix, "EtcdPrefixFull")),
    ("light: backup away", ("", backup_away, "EtcdBackupBehind")),
    ("load: hanging disk", ("", hanging_disk, "EtcdMemberUnwell EtcdFollowerBehind")),
    ("load: slow database", ("", slow_database, "EtcdStoreBehind")),
    ("load: full queue", ("--election-timeout=10000 --raft-read-timeout=300s --raft-write-timeout=300s --max-request-bytes=60000000", full_queue, "EtcdMessagesDropped")),
    ("load: free space", ("", free_space, "etcdDatabaseHighFragmentationRatio")),
];

/// A cluster with its Prometheus.
struct Stage<'a> {
    cluster: &'a mut Cluster,
    installation: &'a Installation,
    prometheus: Prometheus,
    alerts: BTreeSet<String>,
    /// The client URL of the first member.
    first: String,
}

pub fn prove(server: &Path, text: &str) -> Result<()> {
    let Some(installation) =
        workspace::or_skip(Fault::Slow.check().and_then(|()| Installation::obtain()))?
    else {
        return Ok(());
    };
    installation.check_rules()?;
    let names = |alerts: &str| alerts.split(' ').map(String::from).collect::<BTreeSet<_>>();
    let provoked: BTreeSet<_> = CASES
        .iter()
        .flat_map(|(_, (.., alerts))| names(alerts))
        .collect();
    if let Some(alert) = installation.alerts()?.difference(&provoked).next() {
        bail!("no case provokes {alert}");
    }
    let cases = CASES.map(|(name, case)| (name.to_string(), case));
    run_cases(&cases, (text, 4), |&(flags, provoke, alerts)| {
        let flags: Vec<_> = flags.split_whitespace().collect();
        Cluster::new(&[server; 3], &flags)?.run(|cluster| {
            move_leader(cluster, 0)?;
            let mut stage = Stage {
                prometheus: installation.start(cluster)?,
                first: cluster.members[0].client_url.clone(),
                installation: &installation,
                alerts: names(alerts),
                cluster,
            };
            stage.until_quiet()?;
            provoke(&mut stage)?;
            stage.until_quiet()?;
            Ok(format!("fired and ended: {alerts}"))
        })
    })
}

impl Stage<'_> {
    /// Repeats a step until each alert of the case has fired.
    fn until_fired(&mut self, mut step: impl FnMut(&mut Cluster) -> Result<()>) -> Result<()> {
        let mut silent = self.alerts.clone();
        eventually(DEADLINE, || {
            step(self.cluster)?;
            sleep(STEP);
            silent = &silent - &self.prometheus.firing()?;
            ensure!(silent.is_empty(), "{silent:?} do not fire");
            Ok(())
        })
    }

    fn until_quiet(&self) -> Result<()> {
        eventually(DEADLINE, || {
            sleep(STEP);
            let firing = &self.prometheus.firing()? & &self.alerts;
            ensure!(firing.is_empty(), "{firing:?} do not end");
            Ok(())
        })
    }

    /// Runs a command of our `etcdctl` at all members, or at the first.
    fn etcdctl(&self, words: &str) -> Result<()> {
        let mut etcdctl = workspace::program(&self.cluster.members[0].program);
        etcdctl.args([
            "etcdctl",
            "--command-timeout=100s",
            "--endpoints",
            &self.first,
        ]);
        etcdctl.current_dir(self.cluster.members[0].log.with_file_name(""));
        workspace::output_of(etcdctl.args(words.split(' '))).map(drop)
    }

    fn compact(&self) -> Result<()> {
        let revision = block_on(Client::lazy(&self.first)?.revision())?;
        self.etcdctl(&format!("compact --physical {revision}"))
    }

    /// Delays the syncs of the last member until the result is dropped: all, or those of one file.
    fn delay(&self, delay: &str, file: Option<&str>) -> Result<Process> {
        let member = &self.cluster.members[LAST];
        let file = file.map(|file| member.data_dir.join(file));
        delay_syncs(
            member.process()?.child.id(),
            delay,
            file.as_deref(),
            &member.log.with_extension("syncs"),
        )
    }
}

fn pause(cluster: &Cluster, at: usize, millis: u64) -> Result<()> {
    let process = cluster.members[at].process()?;
    process.signal("STOP")?;
    sleep(Duration::from_millis(millis));
    process.signal("CONT")
}

fn restart(cluster: &mut Cluster, at: usize) -> Result<()> {
    cluster.members[at].kill();
    cluster.start_all()
}

fn paused_follower(stage: &mut Stage) -> Result<()> {
    stage.until_fired(|cluster| pause(cluster, LAST, 2500))
}

/// Also checks what needs a cluster that has had load and a failed dial.
fn restarts(stage: &mut Stage) -> Result<()> {
    let _load = puts::light(&stage.first)?;
    stage.until_fired(|cluster| restart(cluster, LAST))?;
    stage.installation.check_text(&stage.first)?;
    let dashboard = workspace::read(&workspace::root().join(FILES).join("dashboard.json"))?;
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
        eventually(DEADLINE, || {
            let has_data = stage
                .prometheus
                .query(&query)?
                .iter()
                .any(|series| series["value"][1] != "NaN");
            ensure!(has_data, "the panel {} has no data", panel["title"]);
            Ok(())
        })?;
    }
    println!("promtool accepts our metrics, and each panel has data");
    // The window of a backup is as short here as that of the lost streams.
    eventually(DEADLINE, || {
        stage.etcdctl("snapshot save backup.db")?;
        sleep(10 * STEP);
        let firing = &stage.prometheus.firing()? & &stage.alerts;
        ensure!(firing.is_empty(), "{firing:?} do not end");
        Ok(())
    })
}

fn no_majority(stage: &mut Stage) -> Result<()> {
    let load = puts::start(&stage.first, 150, 100, 1000)?;
    stage.cluster.members[1..]
        .iter_mut()
        .for_each(|member| member.kill());
    stage.until_fired(|_| Ok(()))?;
    drop(load);
    stage.cluster.start_all()
}

fn slow_disk(stage: &mut Stage) -> Result<()> {
    let _held = (puts::light(&stage.first)?, stage.delay("1200ms", None)?);
    stage.until_fired(|_| Ok(()))
}

fn elections(stage: &mut Stage) -> Result<()> {
    stage.until_fired(|cluster| {
        let next = (cluster.leader()? + 1) % cluster.members.len();
        move_leader(cluster, next)
    })
}

fn starved_leader(stage: &mut Stage) -> Result<()> {
    let member = &stage.cluster.members[LAST];
    let id = member.process()?.child.id();
    let [open, most] = ["process_open_fds", "process_max_fds"].map(|name| member.metric(name));
    let (open, most) = open
        .zip(most)
        .context("the member does not show its files")?;
    let limit = |files: f64| {
        workspace::run(&mut workspace::command(&format!(
            "prlimit --pid {id} --nofile={files}:"
        )))
    };
    limit(open + 4.0)?;
    stage.until_fired(|cluster| {
        let leader = cluster.leader()?;
        pause(cluster, leader, 400)
    })?;
    limit(most)
}

/// One member listens at another port than its peers dial, and its certificate ends soon. A client has one of another
/// authority.
fn wrong_ways(stage: &mut Stage) -> Result<()> {
    let authority = Authority::new(&workspace::folder("monitoring/own")?)?;
    let own = authority.issue("member")?;
    authority.age(&own, 2)?;
    let other = Certificates::new(&workspace::folder("monitoring/other")?)?;
    let ports = free_ports(2)?;
    let member = &mut stage.cluster.members[LAST];
    let secure = member
        .secure_url
        .insert(format!("https://127.0.0.1:{}", ports[0]))
        .clone();
    member
        .extra
        .extend(own.as_flags(["cert-file", "key-file", "trusted-ca-file"]));
    member
        .extra
        .push(format!("--listen-peer-urls=http://127.0.0.1:{}", ports[1]));
    restart(stage.cluster, LAST)?;
    stage.until_fired(|_| {
        let mut curl = workspace::command("curl --silent --max-time 5 --cacert");
        curl.arg(&own.authority)
            .arg("--cert")
            .arg(&other.certificate)
            .arg("--key")
            .arg(&other.key);
        match workspace::output_of(curl.arg(format!("{secure}/version"))) {
            Ok(_) => bail!("the member accepts a foreign certificate"),
            Err(_) => Ok(()),
        }
    })?;
    authority.renew(&own)?;
    stage.cluster.members[LAST].extra.pop();
    restart(stage.cluster, LAST)
}

fn quota(stage: &mut Stage) -> Result<()> {
    let load = puts::start(&stage.first, 1, MEGABYTE / 5, 100)?;
    stage.until_fired(|_| Ok(()))?;
    drop(load);
    stage.compact()?;
    stage.etcdctl("defrag --cluster")
}

/// It is a learner for 10 s, which is long here.
fn wiped_member(stage: &mut Stage) -> Result<()> {
    stage.cluster.members[LAST].kill();
    stage.cluster.wipe(LAST)?;
    stage.cluster.start(LAST)?;
    stage.until_fired(|_| Ok(()))
}

/// Restarts one member with a members file that also lists a member that does not exist.
fn absent_member(stage: &mut Stage) -> Result<()> {
    let members = &stage.cluster.members;
    let entries = members
        .iter()
        .map(|member| format!("{}={}", member.name, member.peer_url));
    let list = entries.collect::<Vec<_>>().join(",");
    let file = members[LAST].log.with_file_name("members");
    let port = free_ports(1)?[0];
    workspace::write(&file, format!("{list},absent=http://127.0.0.1:{port}"))?;
    stage.cluster.discovery = vec![format!("--members-file={}", file.display())];
    restart(stage.cluster, LAST)?;
    stage.until_fired(|_| Ok(()))?;
    workspace::write(&file, list)
}

fn full_prefix(stage: &mut Stage) -> Result<()> {
    let client = Client::lazy(&stage.first)?;
    block_on(client.put("full/first", ""))?;
    stage.until_fired(|_| match block_on(client.put("full/second", "")) {
        Ok(_) => bail!("the prefix has no limit"),
        Err(_) => Ok(()),
    })
}

fn backup_away(stage: &mut Stage) -> Result<()> {
    let member = &mut stage.cluster.members[LAST];
    let [folder, away] = ["backup", "away"].map(|name| member.log.with_file_name(name));
    let failed = || format!("cannot change {}", folder.display());
    fs::create_dir(&folder).with_context(failed)?;
    member.extra.extend([
        format!("--backup-url=file://{}", folder.display()),
        "--backup-recipient=none".into(),
        // The next history would wait ten minutes for its base.
        "--unsafe-upkeep-speed=30".into(),
    ]);
    restart(stage.cluster, LAST)?;
    let _load = puts::light(&stage.first)?;
    let covered = "node_bin_backup_covered_timestamp_seconds > 0";
    eventually(DEADLINE, || {
        stage
            .prometheus
            .query(covered)?
            .pop()
            .context("nothing is covered")
    })?;
    stage.until_quiet()?;
    fs::rename(&folder, &away).with_context(failed)?;
    stage.until_fired(|_| Ok(()))?;
    fs::rename(&away, &folder).with_context(failed)
}

fn hanging_disk(stage: &mut Stage) -> Result<()> {
    let _held = (
        stage.delay("3600s", None)?,
        puts::start(&stage.first, 50, 10, 50)?,
    );
    stage.until_fired(|_| Ok(()))
}

fn slow_database(stage: &mut Stage) -> Result<()> {
    let _held = (
        stage.delay("4s", Some("member/snap/db"))?,
        puts::start(&stage.first, 2, MEGABYTE, 50)?,
    );
    stage.until_fired(|_| Ok(()))
}

/// The long timeouts keep the streams to a member that reads nothing. Flow control allows 32 MiB in flight and one more
/// append, so only a huge entry overflows the queue of 64 MiB. On busy cores such an entry delays heartbeats for seconds,
/// and an election would reset the window.
fn full_queue(stage: &mut Stage) -> Result<()> {
    let client = Client::with_timeout(&stage.first, DEADLINE)?;
    let put = |megabytes| block_on(client.put("large", vec![b'v'; megabytes * MEGABYTE]));
    // The window grows by what is acknowledged.
    put(32)?;
    block_on(Client::lazy(&stage.cluster.members[LAST].client_url)?.get("absent"))?;
    stage.cluster.members[LAST].process()?.signal("STOP")?;
    // The first blocks the stream, and the second stays in the queue.
    for megabytes in [15, 15, 55] {
        put(megabytes)?;
    }
    stage.until_fired(|_| Ok(()))?;
    stage.cluster.members[LAST].process()?.signal("CONT")
}

/// The alert wants more than 100 MiB in use, and more than that free.
fn free_space(stage: &mut Stage) -> Result<()> {
    let client = Client::lazy(&stage.first)?;
    let value = vec![b'v'; MEGABYTE];
    // The keys that stay are written last, so that the file cannot just shrink.
    for number in (0..130).map(|_| 0).chain(0..110) {
        eventually(DEADLINE, || {
            block_on(client.put(format!("large/{number}"), &value))
        })?;
    }
    stage.compact()?;
    stage.until_fired(|_| Ok(()))?;
    stage.etcdctl("defrag --cluster")
}
