//! Our `etcdutl repair` on damaged directories of Go's server. Go's tool restores each output, and Go's server must then
//! have the hash that the old member had at that revision.

mod lost_writes;

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, PutRequest};
use testkit::request::{self, put};

pub(super) use self::lost_writes::lost_writes;
use crate::{
    client::{Client, HashKv, block_on},
    cluster::Cluster,
    go_etcd::{COMPARED, GoEtcd},
    steps::{first_hash, put_many, restore},
    workspace,
};

const PAGE: u64 = 4096;

/// The name of a damage, whether it leaves the database unchecked and loses the last writes, and what it does to `member`.
type Damage = (&'static str, bool, fn(&Path) -> io::Result<()>);

const DAMAGES: [Damage; 7] = [
    ("none", false, |_| Ok(())),
    ("first meta", false, |m| zero(&m.join("snap/db"), 0)),
    ("second meta", false, |m| zero(&m.join("snap/db"), 1)),
    ("cut database", false, |m| cut(&m.join("snap/db"), 9)),
    ("no database", false, |m| fs::remove_file(m.join("snap/db"))),
    ("hole in the log", false, |m| zero(&segment(m), 2)),
    ("cut log", true, |m| cut(&segment(m), 3)),
];

fn segment(member: &Path) -> PathBuf {
    member.join(format!("wal/{0:016x}-{0:016x}.wal", 0))
}

fn zero(file: &Path, page: u64) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.write_all_at(&[0; PAGE as usize], page * PAGE)
}

fn cut(file: &Path, pages: u64) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.set_len(pages * PAGE + 100)
}

pub(super) fn repair(server: &Path, go: &GoEtcd) -> Result<()> {
    // `etcdctl` of 3.5 still restores.
    let restorer = match go.version.starts_with("3.5") {
        true => go.etcdctl.clone(),
        false => GoEtcd::obtain(COMPARED)?.etcdutl()?,
    };
    Cluster::new(&[&go.etcd], &["--snapshot-count=200"])?.run(|cluster| {
        let hashes = fill(&cluster.members[0].client_url)?;
        cluster.members[0].kill();
        for (name, may_lose, damage) in DAMAGES {
            let dir = crate::tempdir()?;
            let copy = dir.path().join("data");
            let saved = dir.path().join("saved.db");
            let source = &cluster.members[0].data_dir;
            workspace::run(workspace::command("cp -r").arg(source).arg(&copy))?;
            damage(&copy.join("member")).with_context(|| name.to_owned())?;
            let mut tool = workspace::program(server);
            tool.args(["etcdutl", "repair", "--data-dir"]).arg(&copy);
            tool.args(may_lose.then_some("--salvage"));
            let report = workspace::output_of(tool.arg("--output").arg(&saved))?;
            let restored = restore(&go.etcd, &restorer, &saved, &[])?;
            let found = restored.run(|cluster| first_hash(cluster))?;
            let (revision, _) = (hashes.iter().find(|(_, hash)| **hash == found))
                .with_context(|| format!("{name}: the member never had {found:?}\n{report}"))?;
            let is_complete = hashes.keys().last() == Some(revision);
            let is_whole = report.contains(&format!("intact up to revision {revision},"));
            if is_whole == may_lose || !(is_complete || may_lose) {
                bail!("{name}: restored revision {revision}\n{report}");
            }
            println!("{name}: Go's server has the data of revision {revision}");
        }
        Ok(())
    })
}

/// Writes a history. Returns the hashes of its last revisions, which the database may not have yet.
fn fill(endpoint: &str) -> Result<BTreeMap<i64, HashKv>> {
    put_many(endpoint, "repair", 500)?;
    block_on(async {
        let client = Client::lazy(endpoint)?;
        client.put("long", [b'x'; 30_000]).await?;
        let ttl = 100_000;
        let id = 7;
        client.call(LeaseGrantRequest { ttl, id }).await?;
        client.call(request::physical_compaction(250)).await?;
        let mut hashes = BTreeMap::from([(502, client.hash_kv(502).await?)]);
        for revision in 503..520 {
            let put = put(format!("last/{revision}"), "value");
            client.call(PutRequest { lease: id, ..put }).await?;
            hashes.insert(revision, client.hash_kv(revision).await?);
        }
        Ok(hashes)
    })
}
