//! One member of ours backs up a cluster with two of Go, while those are upgraded release by release.
//!
//! After each step, Go's `etcdutl` of that release restores an export. Go's server must then have the hash that the
//! cluster had.

use std::{path::Path, time::Duration};

use anyhow::{Result, bail, ensure};
use kvstore::pb::etcdserverpb::LeaseGrantRequest;
use testkit::request;

use super::MIXED;
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    http_client,
    process::eventually,
    steps::{first_hash, put_many, restore, same_everywhere, wait_backed_up},
    workspace,
};

const PUTS: usize = 200;
const DEADLINE: Duration = Duration::from_secs(60);

pub(super) fn continuous(server: &Path, first: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let url = format!("file://{}", dir.path().display());
    // Go's 3.7 panics on the v2 requests of 3.5, so a snapshot must replace them in its log.
    let mut cluster = Cluster::new(
        &[server, &first.etcd, &first.etcd],
        &["--snapshot-count=100"],
    )?;
    let flags = [&format!("--backup-url={url}"), "--backup-recipient=none"];
    cluster.members[0].extra.extend(flags.map(String::from));
    cluster.run(|cluster| {
        wait_backed_up(cluster)?;
        for (release, id) in MIXED.iter().zip(1..) {
            let Some(go) = workspace::or_skip(GoEtcd::obtain(release))? else {
                break;
            };
            for at in [1, 2] {
                cluster.members[at].terminate()?;
                cluster.members[at].program = go.etcd.clone();
                cluster.start_all()?;
                put_many(&cluster.members[at].client_url, release, PUTS)?;
            }
            let client = Client::lazy(&cluster.members[1].client_url)?;
            block_on(client.call(LeaseGrantRequest { id, ttl: 100_000 }))?;
            block_on(client.call(request::leased_put("leased", "value", id)))?;
            same_everywhere(cluster)?;
            let expected = block_on(client.hash_kv(0))?;
            // Our member announces 3.6, so the cluster stays there.
            let version = if id == 1 { "3.5" } else { "3.6" };
            eventually(DEADLINE, || {
                let found =
                    http_client::get(&format!("{}/version", cluster.members[0].client_url))?;
                ensure!(
                    found.contains(&format!("\"etcdcluster\":\"{version}")),
                    found
                );
                Ok(())
            })?;
            wait_backed_up(cluster)?;
            let file = dir.path().join(format!("{release}.db"));
            export(server, &url, &file)?;
            let restored = restore(&go.etcd, &go.etcdutl()?, &file, &[])?;
            let found = restored.run(|cluster| first_hash(cluster))?;
            ensure!(
                found == expected,
                "restored by {release}, it has {found:?} instead of {expected:?}"
            );
            println!("etcd {release} restores the export of a cluster at version {version}");
        }
        Ok(())
    })
}

/// Exports the end of the only history.
fn export(server: &Path, url: &str, file: &Path) -> Result<()> {
    let table = workspace::output_of(workspace::program(server).args(["backup", "list", url]))?;
    let rows: Vec<&str> = table.lines().filter(|row| row.contains(" to ")).collect();
    let [row] = rows[..] else {
        bail!("expected one history:\n{table}");
    };
    let history = row.split_whitespace().nth(1).unwrap_or_default();
    let mut tool = workspace::program(server);
    workspace::output_of(
        tool.args(["backup", "export", url, history, "--end"])
            .arg(file),
    )
    .map(drop)
}
