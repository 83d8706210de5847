//! A node-bin member continuously backs up a cluster while its two etcd members are upgraded release by release.
//!
//! After each step, that release's `etcdutl` restores an export. The restored etcd server must have the same hash as
//! the cluster.

use std::{path::Path, time::Duration};

use anyhow::{Result, bail, ensure};
use kvstore::pb::etcdserverpb::LeaseGrantRequest;
use testkit::request;

use super::MIXED_RELEASES;
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    http_client,
    process::eventually,
    steps::{check_members_consistent, first_member_hash, put_many, restore, wait_backed_up},
    workspace,
};

const PUTS: usize = 200;
const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn continuous_backup(server: &Path, first_release: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let url = format!("file://{}", dir.path().display());
    // etcd 3.7 panics on v2 requests written by 3.5, so a snapshot must replace them in its log.
    let mut cluster = Cluster::new(
        &[server, &first_release.etcd, &first_release.etcd],
        &["--snapshot-count=100"],
    )?;
    let flags = [&format!("--backup-url={url}"), "--backup-recipient=none"];
    cluster.members[0]
        .extra_flags
        .extend(flags.map(String::from));
    cluster.run(|cluster| {
        wait_backed_up(cluster)?;
        for (release, id) in MIXED_RELEASES.iter().zip(1..) {
            let Some(etcd) = workspace::or_skip(GoEtcd::obtain(release))? else {
                break;
            };
            for index in [1, 2] {
                cluster.members[index].terminate()?;
                cluster.members[index].binary = etcd.etcd.clone();
                cluster.start_all()?;
                put_many(&cluster.members[index].client_url, release, PUTS)?;
            }
            let client = Client::lazy(&cluster.members[1].client_url)?;
            block_on(client.call(LeaseGrantRequest { id, ttl: 100_000 }))?;
            block_on(client.call(request::leased_put("leased", "value", id)))?;
            check_members_consistent(cluster)?;
            let expected = block_on(client.hash_kv(0))?;
            // The node-bin member announces 3.6, so the cluster version stays at 3.6.
            let version = if id == 1 { "3.5" } else { "3.6" };
            eventually(VERSION_TIMEOUT, || {
                let response =
                    http_client::get(&format!("{}/version", cluster.members[0].client_url))?;
                ensure!(
                    response.contains(&format!("\"etcdcluster\":\"{version}")),
                    response
                );
                Ok(())
            })?;
            wait_backed_up(cluster)?;
            let file = dir.path().join(format!("{release}.db"));
            export(server, &url, &file)?;
            let restored = restore(&etcd.etcd, &etcd.etcdutl()?, &file, &[])?;
            let actual = restored.run(|cluster| first_member_hash(cluster))?;
            ensure!(
                actual == expected,
                "restored by {release}, it has {actual:?} instead of {expected:?}"
            );
            println!("etcd {release} restores the export of a cluster at version {version}");
        }
        Ok(())
    })
}

/// Exports the latest state of the backup, which must contain exactly one history.
fn export(server: &Path, url: &str, file: &Path) -> Result<()> {
    let table = workspace::output_of(workspace::new_command(server).args(["backup", "list", url]))?;
    let rows: Vec<&str> = table.lines().filter(|row| row.contains(" to ")).collect();
    let [row] = rows[..] else {
        bail!("expected one history:\n{table}");
    };
    let history = row.split_whitespace().nth(1).unwrap_or_default();
    let mut tool = workspace::new_command(server);
    workspace::output_of(
        tool.args(["backup", "export", url, history, "--end"])
            .arg(file),
    )
    .map(drop)
}
