//! Backups exchanged with Go: both tools save from both servers, and both check, restore and defragment the files. Both
//! servers start on the results.
//!
//! The output of the tools must be the same byte for byte. A started member must have the hash of the saved one. Our
//! `undelete` must work on both servers, and with their files.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use testkit::request;

use super::members::PUTS;
use crate::{
    client::{Client, HashKv, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    steps::{self, first_hash, put_many, settled},
    workspace,
};

/// Output formats of both tools.
const FORMATS: [&str; 4] = ["simple", "table", "json", "fields"];
/// Flags for a restore that raises the revision.
const RAISED: [&str; 2] = ["--bump-revision=1000000000", "--mark-compacted"];

/// A server, its tool for saving, and its tool for files. Our server is all three.
struct Kind<'a> {
    name: &'a str,
    server: &'a Path,
    saving: &'a Path,
    files: &'a Path,
}

impl Kind<'_> {
    fn save(&self, endpoint: &str, to: &Path) -> Result<()> {
        let endpoint = format!("--endpoints={endpoint}");
        let mut tool = workspace::program(self.saving);
        workspace::output_of(tool.args(["snapshot", "save", &endpoint]).arg(to)).map(drop)
    }

    /// Runs the tool for files and returns its output.
    fn tell(&self, words: &[&str], file: &Path) -> Result<String> {
        workspace::output_of(workspace::program(self.files).args(words).arg(file))
    }
}

pub(super) fn backup(server: &Path, go: &GoEtcd) -> Result<()> {
    let etcdutl = go.etcdutl()?;
    let kinds = [
        Kind {
            name: "ours",
            server,
            saving: server,
            files: server,
        },
        Kind {
            name: "Go's",
            server: &go.etcd,
            saving: &go.etcdctl,
            files: &etcdutl,
        },
    ];
    let dir = crate::tempdir()?;
    for source in &kinds {
        Cluster::new(&[source.server], &[])?
            .run(|cluster| exchanged(&kinds, source, &dir.path().join("backup.db"), cluster))
            .with_context(|| format!("backups of a member of {}", source.name))?;
    }
    Ok(())
}

/// Saves a member's database to `file` with each tool, then checks, restores and starts it.
fn exchanged(
    kinds: &[Kind<'_>; 2],
    source: &Kind<'_>,
    file: &Path,
    cluster: &mut Cluster,
) -> Result<()> {
    let endpoint = cluster.members[0].client_url.clone();
    fill(&endpoint)?;
    for saver in kinds {
        saver.save(&endpoint, file)?;
        told_alike(kinds, file).with_context(|| format!("saved by {}", saver.name))?;
    }
    println!(
        "both tools print the same about snapshots of {}",
        source.name
    );
    // The lease comes last, because `etcdutl hashkv` panics on a database with a lease.
    let saved = attach_lease(&endpoint)?;
    for saver in kinds {
        saver.save(&endpoint, file)?;
        for restorer in kinds {
            restored(kinds, restorer, file, saved).with_context(|| {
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
    for kind in kinds {
        cluster.members[0].terminate()?;
        kind.tell(&["defrag", "--data-dir"], &cluster.members[0].data_dir)?;
        cluster.start_all()?;
        expect(
            first_hash(cluster)?,
            saved,
            &format!("defragmented by {}", kind.name),
        )?;
    }
    println!("both tools defragment a database of {}", source.name);
    undeleted(kinds[0].saving, &endpoint, file)?;
    println!("undelete works on a member of {}", source.name);
    Ok(())
}

/// Deletes all keys twice. Our `undelete` brings them back with the command that it prints, and then from the file.
fn undeleted(ours: &Path, endpoint: &str, file: &Path) -> Result<()> {
    let client = Client::lazy(endpoint)?;
    let contents = || {
        let records = block_on(client.call(request::all_keys()))?.kvs.into_iter();
        anyhow::Ok(Vec::from_iter(
            records.map(|it| (it.key, it.value, it.lease)),
        ))
    };
    let undelete = || {
        block_on(client.call(request::delete("\0", "\0")))?;
        let mut tool = workspace::program(ours);
        tool.args(["etcdctl", "undelete", "--prefix=", "--endpoints", endpoint]);
        anyhow::Ok(tool)
    };
    let before = contents()?;
    let found = workspace::output_of(&mut undelete()?)?;
    let command = found.lines().rfind(|line| line.ends_with("--yes"));
    let command = command.with_context(|| format!("no command in {found}"))?;
    workspace::output_of(workspace::command("sh -c").arg(command))?;
    ensure!(contents()? == before, "other keys came from the history");
    workspace::output_of(undelete()?.args(["--yes", "--from"]).arg(file))?;
    ensure!(contents()? == before, "other keys came from the file");
    Ok(())
}

/// Writes a history with deleted, compacted and long values.
fn fill(endpoint: &str) -> Result<()> {
    put_many(endpoint, "backup", PUTS)?;
    block_on(async {
        let client = Client::lazy(endpoint)?;
        client.put("long", [b'x'; 300_000]).await?;
        let deleted = request::delete("backup/1", "backup/2");
        client.call(deleted).await?;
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

/// Checks that both tools print the same about a file, in every format.
fn told_alike(kinds: &[Kind<'_>; 2], file: &Path) -> Result<()> {
    let revision = format!("--rev={PUTS}");
    for format in FORMATS {
        let out = format!("--write-out={format}");
        for words in [
            &["snapshot", "status", &out][..],
            &["hashkv", &out],
            &["hashkv", &revision, &out],
        ] {
            let tell = |kind: &Kind<'_>| {
                // Go's `hashkv` writes to the file, and its checksum is then wrong.
                let copy = file.with_extension("copy");
                fs::copy(file, &copy).context("cannot copy it")?;
                kind.tell(words, &copy)
            };
            let ours = tell(&kinds[0])?;
            let theirs = tell(&kinds[1])?;
            if ours != theirs {
                bail!("{words:?} prints\n{ours}and Go's\n{theirs}");
            }
        }
    }
    Ok(())
}

/// Starts a restored member with each server, and then with the other one.
fn restored(kinds: &[Kind<'_>; 2], restorer: &Kind<'_>, file: &Path, saved: HashKv) -> Result<()> {
    let mut raised = Vec::new();
    for (first, second) in [(&kinds[0], &kinds[1]), (&kinds[1], &kinds[0])] {
        let found = restore(first, second, restorer, file, &[])?;
        expect(found, saved, &format!("started by {}", first.name))?;
        raised.push(restore(first, second, restorer, file, &RAISED)?);
    }
    expect(raised[0], raised[1], "with a raised revision")
}

/// Restores a file, starts a server on it, and returns the hash of the keyspace. Another server must find what this one
/// writes.
fn restore(
    server: &Kind<'_>,
    other: &Kind<'_>,
    restorer: &Kind<'_>,
    file: &Path,
    flags: &[&str],
) -> Result<HashKv> {
    steps::restore(server.server, restorer.files, file, flags)?.run(|cluster| {
        let restored = first_hash(cluster)?;
        let client = Client::lazy(&cluster.members[0].client_url)?;
        block_on(client.put("after", "the restore"))?;
        settled(std::slice::from_ref(&client))?;
        let left = first_hash(cluster)?;
        cluster.members[0].terminate()?;
        cluster.members[0].program = other.server.into();
        cluster.start_all()?;
        expect(
            first_hash(cluster)?,
            left,
            &format!("continued by {}", other.name),
        )?;
        Ok(restored)
    })
}

fn expect(found: HashKv, expected: HashKv, what: &str) -> Result<()> {
    ensure!(
        found == expected,
        "{what} it has {found:?}, expected {expected:?}"
    );
    Ok(())
}
