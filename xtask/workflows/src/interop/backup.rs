//! Backup compatibility with etcd: both sets of tools save snapshots from both servers, and both inspect, restore and
//! defragment the files. Both servers start from the results.
//!
//! The tools' output must be identical byte for byte. A restored member must have the same hash as the saved one.
//! node-bin's `undelete` must work against both servers and with their snapshot files.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use testkit::request;

use super::members::PUTS;
use crate::{
    client::{Client, HashKv, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    steps::{self, first_member_hash, put_many, wait_for_same_revision},
    workspace,
};

/// Output formats of both tools.
const FORMATS: [&str; 4] = ["simple", "table", "json", "fields"];
/// Flags for a restore that bumps the revision.
const BUMP_REVISION_FLAGS: [&str; 2] = ["--bump-revision=1000000000", "--mark-compacted"];

/// A server binary with its `etcdctl` and `etcdutl`. node-bin is all three in one binary.
struct Toolset<'a> {
    name: &'a str,
    server: &'a Path,
    etcdctl: &'a Path,
    etcdutl: &'a Path,
}

impl Toolset<'_> {
    fn save(&self, endpoint: &str, path: &Path) -> Result<()> {
        let endpoint = format!("--endpoints={endpoint}");
        let mut tool = workspace::new_command(self.etcdctl);
        workspace::output_of(tool.args(["snapshot", "save", &endpoint]).arg(path)).map(drop)
    }

    /// Runs `etcdutl` on a file and returns its output.
    fn run_etcdutl(&self, args: &[&str], file: &Path) -> Result<String> {
        workspace::output_of(workspace::new_command(self.etcdutl).args(args).arg(file))
    }
}

pub(super) fn backup(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let etcdutl = etcd.etcdutl()?;
    let toolsets = [
        Toolset {
            name: "ours",
            server,
            etcdctl: server,
            etcdutl: server,
        },
        Toolset {
            name: "Go's",
            server: &etcd.etcd,
            etcdctl: &etcd.etcdctl,
            etcdutl: &etcdutl,
        },
    ];
    let dir = crate::tempdir()?;
    for source in &toolsets {
        Cluster::new(&[source.server], &[])?
            .run(|cluster| {
                check_backup_exchange(&toolsets, source, &dir.path().join("backup.db"), cluster)
            })
            .with_context(|| format!("backups of a member of {}", source.name))?;
    }
    Ok(())
}

/// Saves a member's database to `file` with each tool, then checks, restores and starts it.
fn check_backup_exchange(
    toolsets: &[Toolset<'_>; 2],
    source: &Toolset<'_>,
    file: &Path,
    cluster: &mut Cluster,
) -> Result<()> {
    let endpoint = cluster.members[0].client_url.clone();
    populate(&endpoint)?;
    for saver in toolsets {
        saver.save(&endpoint, file)?;
        check_same_output(toolsets, file).with_context(|| format!("saved by {}", saver.name))?;
    }
    println!(
        "both tools print the same about snapshots of {}",
        source.name
    );
    // The lease comes last, because `etcdutl hashkv` panics on a database with a lease.
    let saved_hash = attach_lease(&endpoint)?;
    for saver in toolsets {
        saver.save(&endpoint, file)?;
        for restorer in toolsets {
            check_restore(toolsets, restorer, file, saved_hash).with_context(|| {
                let saver = saver.name;
                let restorer = restorer.name;
                format!("saved by {saver}, restored by {restorer}")
            })?;
        }
    }
    println!(
        "both tools restore snapshots of {}, and both servers start on them",
        source.name
    );
    // The hash must not change.
    for toolset in toolsets {
        cluster.members[0].terminate()?;
        toolset.run_etcdutl(&["defrag", "--data-dir"], &cluster.members[0].data_dir)?;
        cluster.start_all()?;
        expect_hash(
            first_member_hash(cluster)?,
            saved_hash,
            &format!("defragmented by {}", toolset.name),
        )?;
    }
    println!("both tools defragment a database of {}", source.name);
    check_undelete(toolsets[0].etcdctl, &endpoint, file)?;
    println!("undelete works on a member of {}", source.name);
    Ok(())
}

/// Deletes all keys twice. node-bin's `undelete` restores them, first with the command that it prints and then from the
/// snapshot file.
fn check_undelete(node_bin: &Path, endpoint: &str, file: &Path) -> Result<()> {
    let client = Client::lazy(endpoint)?;
    let contents = || {
        let records = block_on(client.call(request::all_keys()))?.kvs.into_iter();
        anyhow::Ok(Vec::from_iter(
            records.map(|kv| (kv.key, kv.value, kv.lease)),
        ))
    };
    let undelete = || {
        block_on(client.call(request::delete("\0", "\0")))?;
        let mut tool = workspace::new_command(node_bin);
        tool.args(["etcdctl", "undelete", "--prefix=", "--endpoints", endpoint]);
        anyhow::Ok(tool)
    };
    let before = contents()?;
    let output = workspace::output_of(&mut undelete()?)?;
    let command = output.lines().rfind(|line| line.ends_with("--yes"));
    let command = command.with_context(|| format!("no command in {output}"))?;
    workspace::output_of(workspace::command("sh -c").arg(command))?;
    ensure!(contents()? == before, "other keys came from the history");
    workspace::output_of(undelete()?.args(["--yes", "--from"]).arg(file))?;
    ensure!(contents()? == before, "other keys came from the file");
    Ok(())
}

/// Writes a history with deleted, compacted and long values.
fn populate(endpoint: &str) -> Result<()> {
    put_many(endpoint, "backup", PUTS)?;
    block_on(async {
        let client = Client::lazy(endpoint)?;
        client.put("long", [b'x'; 300_000]).await?;
        let delete = request::delete("backup/1", "backup/2");
        client.call(delete).await?;
        let revision = PUTS as i64 / 2;
        client.call(request::physical_compaction(revision)).await?;
        anyhow::Ok(())
    })?;
    put_many(endpoint, "backup", PUTS / 2)
}

/// Puts a key with a lease, and returns the hash of the keyspace.
fn attach_lease(endpoint: &str) -> Result<HashKv> {
    let client = Client::lazy(endpoint)?;
    block_on(client.call(request::grant_lease(7, 100_000)))?;
    block_on(client.call(request::leased_put("leased", "value", 7)))?;
    block_on(client.hash_kv(0))
}

/// Checks that both tools print the same output for a file, in every format.
fn check_same_output(toolsets: &[Toolset<'_>; 2], file: &Path) -> Result<()> {
    let revision = format!("--rev={PUTS}");
    for format in FORMATS {
        let format_flag = format!("--write-out={format}");
        for args in [
            &["snapshot", "status", &format_flag][..],
            &["hashkv", &format_flag],
            &["hashkv", &revision, &format_flag],
        ] {
            let run_on_copy = |toolset: &Toolset<'_>| {
                // etcd's `hashkv` writes to the file, which invalidates its checksum.
                let copy = file.with_extension("copy");
                fs::copy(file, &copy).context("cannot copy it")?;
                toolset.run_etcdutl(args, &copy)
            };
            let node_bin_output = run_on_copy(&toolsets[0])?;
            let etcd_output = run_on_copy(&toolsets[1])?;
            if node_bin_output != etcd_output {
                bail!("{args:?} prints\n{node_bin_output}and Go's\n{etcd_output}");
            }
        }
    }
    Ok(())
}

/// Starts a restored member with each server, and then with the other one.
fn check_restore(
    toolsets: &[Toolset<'_>; 2],
    restorer: &Toolset<'_>,
    file: &Path,
    saved_hash: HashKv,
) -> Result<()> {
    let mut bumped_hashes = Vec::new();
    for (first_server, second_server) in
        [(&toolsets[0], &toolsets[1]), (&toolsets[1], &toolsets[0])]
    {
        let hash = restore(first_server, second_server, restorer, file, &[])?;
        expect_hash(
            hash,
            saved_hash,
            &format!("started by {}", first_server.name),
        )?;
        bumped_hashes.push(restore(
            first_server,
            second_server,
            restorer,
            file,
            &BUMP_REVISION_FLAGS,
        )?);
    }
    expect_hash(bumped_hashes[0], bumped_hashes[1], "with a raised revision")
}

/// Restores a file, starts `server` on it, and returns the hash of the keyspace. The `other` server must then be able
/// to read what `server` wrote.
fn restore(
    server: &Toolset<'_>,
    other: &Toolset<'_>,
    restorer: &Toolset<'_>,
    file: &Path,
    flags: &[&str],
) -> Result<HashKv> {
    steps::restore(server.server, restorer.etcdutl, file, flags)?.run(|cluster| {
        let restored_hash = first_member_hash(cluster)?;
        let client = Client::lazy(&cluster.members[0].client_url)?;
        block_on(client.put("after", "the restore"))?;
        wait_for_same_revision(std::slice::from_ref(&client))?;
        let hash_before_swap = first_member_hash(cluster)?;
        cluster.members[0].terminate()?;
        cluster.members[0].binary = other.server.into();
        cluster.start_all()?;
        expect_hash(
            first_member_hash(cluster)?,
            hash_before_swap,
            &format!("continued by {}", other.name),
        )?;
        Ok(restored_hash)
    })
}

fn expect_hash(actual: HashKv, expected: HashKv, context: &str) -> Result<()> {
    ensure!(
        actual == expected,
        "{context} it has {actual:?}, expected {expected:?}"
    );
    Ok(())
}
