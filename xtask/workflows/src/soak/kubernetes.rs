//! `soak kubernetes`: a real API server fills the quota. It then runs on a cluster that was grown the way kubeadm does
//! it, and whose members lose their disks.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use super::{
    add_flags,
    du::du,
    space::{COMPACTING_MESSAGE, check_logged},
    undelete::undelete,
};
use crate::{
    certificates::Certificates,
    client::{Client, block_on},
    cluster::{Cluster, Member, free_ports},
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    kubernetes::{ApiServer, obtain},
    process::eventually,
    workspace,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Speeds up node-bin's clock, so that Kubernetes' five minutes of history pass in ten seconds.
const SPEEDUP_FLAG: &str = "--unsafe-upkeep-speed=30";
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(10 + 60);

pub(super) fn kubernetes(server: &Path, is_short: bool) -> Result<()> {
    let Some(api_server) = workspace::or_skip(obtain())? else {
        return Ok(());
    };
    let dir = workspace::target_subdir("kubernetes/run")?;
    du(server, &api_server, &dir)?;
    undelete(server, &api_server, &dir)?;
    if is_short {
        return Ok(());
    }
    let Some(etcd) = workspace::or_skip(GoEtcd::obtain(REFERENCE_RELEASE))? else {
        return Ok(());
    };
    let flags = ["--quota-backend-bytes=16777216"];
    Cluster::new(&[etcd.etcd.as_path(); 3], &flags)?
        .run(|cluster| check_space_is_freed(cluster, server, &api_server, &dir))?;
    check_self_healing(server, &api_server, &dir)
}

/// The etcd members raise the NOSPACE alarm, and Kubernetes cannot recover by itself. Then node-bin starts on their
/// directories.
fn check_space_is_freed(
    cluster: &mut Cluster,
    server: &Path,
    api_server: &Path,
    dir: &Path,
) -> Result<()> {
    let flags = [
        format!("--etcd-servers={}", cluster.endpoints().join(",")),
        "--etcd-compaction-interval=20s".into(),
    ];
    let api = ApiServer::start(api_server, dir, &flags)?;
    let client = Client::lazy(&cluster.members[0].client_url)?;
    eventually(WAIT_TIMEOUT, || {
        block_on(client.get("compact_rev_key"))?.context("no compaction")
    })?;
    let mut updates = (0..).map(|count| api.update(&format!("{count:03} ").repeat(50_000)));
    let rejection = updates.by_ref().take(1000).find_map(Result::err);
    let rejection = rejection.map(|error| format!("{error:#}"));
    if !rejection
        .as_ref()
        .is_some_and(|text| text.contains("database space exceeded"))
    {
        bail!("the quota was not filled: {rejection:?}");
    }
    for member in &mut cluster.members {
        member.kill();
        member.binary = server.into();
        add_flags(member, &[SPEEDUP_FLAG]);
    }
    (0..3).try_for_each(|index| cluster.start(index))?;
    let started = Instant::now();
    let check_compacted = |index: usize| check_logged(&cluster.members[index], COMPACTING_MESSAGE);
    // Defragmenting etcd's files can clear the alarm, so updates continue until one succeeds after a compaction.
    eventually(FREE_SPACE_TIMEOUT, || {
        let compaction = check_compacted(0)
            .or(check_compacted(1))
            .or(check_compacted(2));
        updates.next().transpose().and(compaction)
    })?;
    println!(
        "a full cluster of Kubernetes takes writes again after {:.0?}",
        started.elapsed()
    );
    Ok(())
}

/// As with kubeadm, all ports require a certificate, probes go to the metrics URL, and the members join as learners.
/// Each member's `--initial-cluster` lists only itself and the members that joined before it.
fn check_self_healing(server: &Path, api_server: &Path, dir: &Path) -> Result<()> {
    let files = Certificates::new(dir)?;
    let [certificate, key, authority] =
        [&files.certificate, &files.key, &files.ca_cert].map(|file| file.display());
    let mut cluster = Cluster::new(&[server; 3], &["--self-heal", "--client-cert-auth"])?;
    let urls: Vec<_> = free_ports(3)?
        .iter()
        .map(|port| format!("https://127.0.0.1:{port}"))
        .collect();
    for (member, url) in cluster.members.iter_mut().zip(&urls) {
        files.enable_peer_tls(member);
        member.extra_flags.extend([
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
    let etcdctl = |args: &str| {
        let mut etcdctl = workspace::new_command(server);
        etcdctl.args(["etcdctl", "--endpoints", &urls[0]]).args([
            format!("--cert={certificate}"),
            format!("--key={key}"),
            format!("--cacert={authority}"),
        ]);
        etcdctl.args(args.split(' '));
        eventually(WAIT_TIMEOUT, || workspace::output_of(&mut etcdctl))
    };
    let mut initial_cluster = Vec::new();
    let joining_members = cluster.members.split_off(1);
    let mut set_initial_cluster = |member: &mut Member| {
        initial_cluster.push(format!("{}={}", member.name, member.peer_url));
        (member.extra_flags).push(format!("--initial-cluster={}", initial_cluster.join(",")));
    };
    set_initial_cluster(&mut cluster.members[0]);
    cluster.run(|cluster| {
        for mut member in joining_members {
            let name = &member.name;
            let url = &member.peer_url;
            let output = etcdctl(&format!("member add {name} --learner --peer-urls={url}"))?;
            let id = output.split_whitespace().nth(1).unwrap_or_default();
            set_initial_cluster(&mut member);
            cluster.join(member)?;
            etcdctl(&format!("member promote {id}"))?;
            cluster.wait_healthy()?;
        }
        let api = ApiServer::start(api_server, dir, &flags)?;
        // A rollout moves on to the next member as soon as this one passes its probe.
        for index in 0..3 {
            let member = &mut cluster.members[index];
            member.kill();
            workspace::remove_dir(&member.data_dir)?;
            cluster.start(index)?;
            let started = Instant::now();
            eventually(WAIT_TIMEOUT, || api.update(&format!("without n{index}")))?;
            cluster.members[index].wait_healthy(WAIT_TIMEOUT)?;
            println!(
                "the wiped n{index} is ready again after {:.0?}",
                started.elapsed()
            );
            check_logged(&cluster.members[index], "healing: removed the old member")?;
        }
        // The cluster now needs the last healed member for its quorum.
        cluster.members[1].kill();
        eventually(WAIT_TIMEOUT, || api.update("healed"))
    })
}
