//! `soak kubernetes`: a real API server fills the quota, and loses the disks of a cluster that has grown as kubeadm's does.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::{
    add_flags,
    du::du,
    space::{COMPACTING, has_logged},
    undelete::undelete,
};
use crate::{
    certificates::Certificates,
    client::{Client, block_on},
    cluster::{Cluster, Member, free_ports},
    go_etcd::{COMPARED, GoEtcd},
    kubernetes::{ApiServer, obtain},
    process::eventually,
    workspace,
};

const DEADLINE: Duration = Duration::from_secs(120);
/// Our clock runs this much faster, so that Kubernetes' five minutes of history pass in ten seconds.
const SPEED: &str = "--unsafe-upkeep-speed=30";
const FREED_DEADLINE: Duration = Duration::from_secs(10 + 60);

pub(super) fn kubernetes(server: &Path, is_short: bool) -> Result<()> {
    let Some(program) = workspace::or_skip(obtain())? else {
        return Ok(());
    };
    let dir = workspace::folder("kubernetes/run")?;
    du(server, &program, &dir)?;
    undelete(server, &program, &dir)?;
    if is_short {
        return Ok(());
    }
    let Some(go) = workspace::or_skip(GoEtcd::obtain(COMPARED))? else {
        return Ok(());
    };
    let flags = ["--quota-backend-bytes=16777216"];
    Cluster::new(&[go.etcd.as_path(); 3], &flags)?
        .run(|cluster| frees_space(cluster, server, &program, &dir))?;
    heals(server, &program, &dir)
}

/// Go's members raise the alarm, and Kubernetes cannot free itself. Then ours start on their directories.
fn frees_space(cluster: &mut Cluster, server: &Path, program: &Path, dir: &Path) -> Result<()> {
    let flags = [
        format!("--etcd-servers={}", cluster.endpoints().join(",")),
        "--etcd-compaction-interval=20s".into(),
    ];
    let api = ApiServer::start(program, dir, &flags)?;
    let client = Client::lazy(&cluster.members[0].client_url)?;
    eventually(DEADLINE, || {
        block_on(client.get("compact_rev_key"))?.context("no compaction")
    })?;
    let mut updates = (0..).map(|count| api.update(&format!("{count:03} ").repeat(50_000)));
    let refusal = updates.by_ref().take(1000).find_map(Result::err);
    let refusal = refusal.map(|error| format!("{error:#}"));
    if !refusal
        .as_ref()
        .is_some_and(|text| text.contains("database space exceeded"))
    {
        bail!("the quota was not filled: {refusal:?}");
    }
    for member in &mut cluster.members {
        member.kill();
        member.program = server.into();
        add_flags(member, &[SPEED]);
    }
    (0..3).try_for_each(|at| cluster.start(at))?;
    let begun = Instant::now();
    let compacted = |at: usize| has_logged(&cluster.members[at], COMPACTING);
    // Defragmenting Go's files can clear the alarm, so updates go on until one succeeds after a compaction.
    eventually(FREED_DEADLINE, || {
        let compaction = compacted(0).or(compacted(1)).or(compacted(2));
        updates.next().transpose().and(compaction)
    })?;
    println!(
        "a full cluster of Kubernetes takes writes again after {:.0?}",
        begun.elapsed()
    );
    Ok(())
}

/// As with kubeadm, all ports need a certificate, probes go to the metrics URL, and the members join as learners. The flags of
/// each name only itself and those before it.
fn heals(server: &Path, program: &Path, dir: &Path) -> Result<()> {
    let files = Certificates::new(dir)?;
    let [certificate, key, authority] =
        [&files.certificate, &files.key, &files.authority].map(|file| file.display());
    let mut cluster = Cluster::new(&[server; 3], &["--self-heal", "--client-cert-auth"])?;
    let urls: Vec<_> = free_ports(3)?
        .iter()
        .map(|port| format!("https://127.0.0.1:{port}"))
        .collect();
    for (member, url) in cluster.members.iter_mut().zip(&urls) {
        files.give_to(member);
        member.extra.extend([
            format!("--listen-metrics-urls={}", member.client_url),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--cert-file={certificate}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={authority}"),
        ]);
    }
    let flags = [
        format!("--etcd-servers={}", urls.join(",")),
        format!("--etcd-certfile={certificate}"),
        format!("--etcd-keyfile={key}"),
        format!("--etcd-cafile={authority}"),
    ];
    let etcdctl = |words: &str| {
        let mut etcdctl = workspace::program(server);
        etcdctl.args(["etcdctl", "--endpoints", &urls[0]]).args([
            format!("--cert={certificate}"),
            format!("--key={key}"),
            format!("--cacert={authority}"),
        ]);
        etcdctl.args(words.split(' '));
        eventually(DEADLINE, || workspace::output_of(&mut etcdctl))
    };
    let mut listed = Vec::new();
    let later = cluster.members.split_off(1);
    let mut name_those_before = |member: &mut Member| {
        listed.push(format!("{}={}", member.name, member.peer_url));
        (member.extra).push(format!("--initial-cluster={}", listed.join(",")));
    };
    name_those_before(&mut cluster.members[0]);
    cluster.run(|cluster| {
        for mut member in later {
            let name = &member.name;
            let url = &member.peer_url;
            let added = etcdctl(&format!("member add {name} --learner --peer-urls={url}"))?;
            let id = added.split_whitespace().nth(1).unwrap_or_default();
            name_those_before(&mut member);
            cluster.join(member)?;
            etcdctl(&format!("member promote {id}"))?;
            cluster.wait_healthy()?;
        }
        let api = ApiServer::start(program, dir, &flags)?;
        // A rollout takes the next member as soon as this one passes its probe.
        for at in 0..3 {
            let member = &mut cluster.members[at];
            member.kill();
            workspace::remove_dir(&member.data_dir)?;
            cluster.start(at)?;
            let begun = Instant::now();
            eventually(DEADLINE, || api.update(&format!("without n{at}")))?;
            cluster.members[at].wait_healthy(DEADLINE)?;
            println!(
                "the wiped n{at} is ready again after {:.0?}",
                begun.elapsed()
            );
            has_logged(&cluster.members[at], "healing: removed the old member")?;
        }
        // The cluster now needs the last one.
        cluster.members[1].kill();
        eventually(DEADLINE, || api.update("healed"))
    })
}
