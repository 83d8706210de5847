//! Runs node-bin's `etcdutl repair` on corrupt etcd data directories. etcd's tool restores each repaired file, and etcd
//! must then have the hash that the original member had at that revision.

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
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    steps::{first_member_hash, put_many, restore},
    workspace,
};

const PAGE_SIZE: u64 = 4096;

/// A corruption: its name, whether it leaves the database unverified and loses the last writes, and the function that
/// applies it to the `member` directory.
type Corruption = (&'static str, bool, fn(&Path) -> io::Result<()>);

const CORRUPTIONS: [Corruption; 7] = [
    ("none", false, |_| Ok(())),
    ("first meta", false, |dir| {
        zero_page(&dir.join("snap/db"), 0)
    }),
    ("second meta", false, |dir| {
        zero_page(&dir.join("snap/db"), 1)
    }),
    ("cut database", false, |dir| {
        truncate(&dir.join("snap/db"), 9)
    }),
    ("no database", false, |dir| {
        fs::remove_file(dir.join("snap/db"))
    }),
    ("hole in the log", false, |dir| {
        zero_page(&first_wal_segment(dir), 2)
    }),
    ("cut log", true, |dir| truncate(&first_wal_segment(dir), 3)),
];

fn first_wal_segment(member_dir: &Path) -> PathBuf {
    member_dir.join(format!("wal/{0:016x}-{0:016x}.wal", 0))
}

fn zero_page(file: &Path, page: u64) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.write_all_at(&[0; PAGE_SIZE as usize], page * PAGE_SIZE)
}

fn truncate(file: &Path, pages: u64) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(file)?;
    file.set_len(pages * PAGE_SIZE + 100)
}

pub(super) fn repair(server: &Path, etcd: &GoEtcd) -> Result<()> {
    // In 3.5, `etcdctl` can still restore snapshots.
    let restorer = if etcd.version.starts_with("3.5") {
        etcd.etcdctl.clone()
    } else {
        GoEtcd::obtain(REFERENCE_RELEASE)?.etcdutl()?
    };
    Cluster::new(&[&etcd.etcd], &["--snapshot-count=200"])?.run(|cluster| {
        let hashes = populate(&cluster.members[0].client_url)?;
        cluster.members[0].kill();
        for (name, may_lose_writes, corrupt) in CORRUPTIONS {
            let dir = crate::tempdir()?;
            let copy = dir.path().join("data");
            let snapshot_path = dir.path().join("saved.db");
            let source = &cluster.members[0].data_dir;
            workspace::run(workspace::command("cp -r").arg(source).arg(&copy))?;
            corrupt(&copy.join("member")).with_context(|| name.to_owned())?;
            let mut tool = workspace::new_command(server);
            tool.args(["etcdutl", "repair", "--data-dir"]).arg(&copy);
            tool.args(may_lose_writes.then_some("--salvage"));
            let report = workspace::output_of(tool.arg("--output").arg(&snapshot_path))?;
            let restored = restore(&etcd.etcd, &restorer, &snapshot_path, &[])?;
            let restored_hash = restored.run(|cluster| first_member_hash(cluster))?;
            let (revision, _) = (hashes.iter().find(|(_, hash)| **hash == restored_hash))
                .with_context(|| {
                    format!("{name}: the member never had {restored_hash:?}\n{report}")
                })?;
            let is_complete = hashes.keys().last() == Some(revision);
            let is_intact = report.contains(&format!("intact up to revision {revision},"));
            if is_intact == may_lose_writes || !(is_complete || may_lose_writes) {
                bail!("{name}: restored revision {revision}\n{report}");
            }
            println!("{name}: Go's server has the data of revision {revision}");
        }
        Ok(())
    })
}

/// Writes a history. Returns the hashes of its last revisions, which the database may not have yet.
fn populate(endpoint: &str) -> Result<BTreeMap<i64, HashKv>> {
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
