//! Lost writes in the database of Go's server: pages keep the content that an earlier commit has left.
//!
//! The log does not begin with an empty store, so only the check against the log can show an old page. Each database that
//! the server has written must come out whole, and no damaged one with other data.

use std::{
    collections::BTreeSet,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use kvstore::{
    Store, StoreConfig,
    backend::bolt::BoltBackend,
    bolt::{disk::MemoryDisk, salvage::Remains},
    pb::{
        etcdserverpb::{
            AuthRoleAddRequest, CompactionRequest, LeaseGrantRequest, LeaseLeasesRequest,
            LeaseRevokeRequest, PutRequest, SnapshotRequest, TxnRequest,
            compare::{CompareResult, TargetUnion},
        },
        mvccpb::KeyValue,
    },
};
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use testkit::request::{self, put};

use super::segment;
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    workspace,
};

const PAGE: usize = 4096;
const COMMITS: usize = 120;
/// Damaged databases that are repaired.
const TRIALS: usize = 80;
/// The log loses the entry with this value, and so its beginning.
const FIRST_VALUE: &[u8] = b"the first value";

/// The revision, the keys and the leases.
type Data = (i64, Vec<KeyValue>, BTreeSet<i64>);

pub(in crate::interop) fn lost_writes(server: &Path, go: &GoEtcd) -> Result<()> {
    let seed = rand::random();
    println!("seed {seed}");
    let random = &mut SmallRng::seed_from_u64(seed);
    Cluster::new(&[&go.etcd], &["--snapshot-count=200"])?.run(|cluster| {
        let member = &mut cluster.members[0];
        let dir = crate::tempdir()?;
        let data = member.data_dir.clone();
        let saved = dir.path().join("saved.db");
        let db = data.join("member/snap/db");
        let (images, expected) = block_on(fill(&member.client_url, &db, random))?;
        member.kill();
        lose_first_entry(&segment(&data.join("member")))?;
        let repair = |image: &[u8]| {
            fs::write(&db, image)?;
            let mut tool = workspace::program(server);
            tool.args(["etcdutl", "repair", "--data-dir"]).arg(&data);
            let ran = tool.arg("--output").arg(&saved).output()?;
            let report = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
            match ran.status.code() {
                Some(0) if taken(&saved)? == expected => Ok((true, report)),
                // An old page may give the state before the first write, of which nothing is worth salvaging.
                Some(1) if report.contains("--salvage") || report.contains("restore a backup") => {
                    Ok((false, report))
                }
                _ => bail!("{}, without the right data\n{report}", ran.status),
            }
        };
        for (commit, image) in images.iter().enumerate() {
            let (is_whole, report) = repair(image)?;
            // The older state in the file must not hide a false doubt about the newer one.
            if !is_whole || report.contains("snap/db: ") {
                bail!("the database of commit {commit} is in doubt\n{report}");
            }
        }
        let mut whole = 0;
        for (image, name) in damaged(&images, random).take(TRIALS) {
            let (is_whole, _) = repair(&image).with_context(|| name.to_owned())?;
            whole += usize::from(is_whole);
            println!("{name}: {}", if is_whole { "whole" } else { "refused" });
        }
        println!("{COMMITS} sound databases are whole, and {whole} with an old page");
        Ok(())
    })
}

/// Writes a history. Returns the database after each commit, and the data at the end.
async fn fill(endpoint: &str, db: &Path, random: &mut SmallRng) -> Result<(Vec<Vec<u8>>, Data)> {
    let client = Client::lazy(endpoint)?;
    // The record after a hole is lost with it.
    for value in [FIRST_VALUE, b"second", b"third"] {
        client.put("first", value).await?;
    }
    // This row shows that all later ones come from the log.
    client.put("oldest", "value").await?;
    let mut images = Vec::new();
    let mut leases = Vec::new();
    for commit in 0..COMMITS {
        client.put("first", commit.to_string()).await?;
        for _ in 0..random.random_range(0..8) {
            change(&client, &mut leases, random).await?;
        }
        if commit % 10 == 9 {
            let revision = client.revision().await? - random.random_range(0..5);
            let physical = true;
            client
                .call(CompactionRequest { revision, physical })
                .await?;
        }
        // A backup forces a commit. Until the next request, the server then changes nothing.
        client.call(SnapshotRequest {}).await?;
        images.push(fs::read(db)?);
    }
    let found = client.call(request::all_keys()).await?;
    let leases = client.call(LeaseLeasesRequest {}).await?.leases;
    let leases = leases.iter().map(|lease| lease.id).collect();
    Ok((images, (client.revision().await?, found.kvs, leases)))
}

async fn change(client: &Client, leases: &mut Vec<i64>, random: &mut SmallRng) -> Result<()> {
    let key = format!("k{}", random.random_range(0..60));
    let id = random.random_range(1..i64::MAX);
    let words = [2, 25, 250][random.random_range(0..3)];
    let mut request = put(&key, format!("{id} ").repeat(words));
    if random.random_bool(0.2) {
        request.lease = leases.last().copied().unwrap_or(0);
    }
    match random.random_range(0..20) {
        0..3 => {
            leases.push(id);
            client.call(LeaseGrantRequest { id, ttl: 100_000 }).await?;
        }
        3 if !leases.is_empty() => {
            let id = leases.remove(random.random_range(0..leases.len()));
            client.call(LeaseRevokeRequest { id }).await?;
        }
        4 => {
            let name = format!("role{id}").into();
            client.call(AuthRoleAddRequest { name }).await?;
        }
        5..8 => {
            let delete = request::delete(key, "");
            client.call(delete).await?;
        }
        8..14 => _ = client.call(creation(request)).await?,
        _ => _ = client.call(request).await?,
    }
    Ok(())
}

/// A transaction that creates a key as Kubernetes does. It fails if the key exists.
fn creation(request: PutRequest) -> TxnRequest {
    let never = TargetUnion::ModRevision(0);
    let absent = request::compare(&request.key, CompareResult::Equal, never);
    request::txn_if(absent, request)
}

fn lose_first_entry(segment: &Path) -> Result<()> {
    let mut bytes = fs::read(segment)?;
    let at = bytes
        .windows(FIRST_VALUE.len())
        .position(|bytes| bytes == FIRST_VALUE);
    bytes[at.context("the log lacks the first value")?] = 0;
    // The rest is unused, and only takes time to read.
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + PAGE);
    Ok(fs::write(segment, bytes)?)
}

/// A hash of the rows of the newest state; `None` if its structure shows damage.
fn rows(image: &[u8]) -> Option<u64> {
    let remains = Remains::on(MemoryDisk::new(image.to_vec())).ok()?;
    let mut walk = remains.walk();
    let mut hasher = DefaultHasher::new();
    walk.state(*remains.lists().first()?, &mut |_, key, value| {
        (key, value).hash(&mut hasher)
    });
    (walk.gaps.is_empty() && walk.doubts.is_empty()).then(|| hasher.finish())
}

/// Databases with one old page that fits into its tree and changes the rows. They have no older state to compare with.
fn damaged<'i>(
    images: &'i [Vec<u8>],
    random: &mut SmallRng,
) -> impl Iterator<Item = (Vec<u8>, String)> + use<'i> {
    let page = |commit: usize, number: usize| images[commit].chunks(PAGE).nth(number);
    let mut trials = Vec::new();
    for number in 2..images[images.len() - 1].len() / PAGE {
        // The last commits that have left each content of this page.
        let mut earlier = Vec::new();
        for new in 1..images.len() {
            if page(new - 1, number) != page(new, number) {
                earlier.push(new - 1);
            }
            trials.extend(earlier.iter().rev().take(3).map(|old| (new, *old, number)));
        }
    }
    trials.shuffle(random);
    trials.into_iter().filter_map(move |(new, old, number)| {
        let mut image = images[new].clone();
        image
            .chunks_mut(PAGE)
            .nth(number)?
            .copy_from_slice(page(old, number)?);
        let commit_of = |meta: usize| image[meta * PAGE + 64..].first_chunk().copied();
        let [first, second] = [0, 1].map(|meta| commit_of(meta).map(u64::from_le_bytes));
        image[usize::from(second < first) * PAGE..][..PAGE].fill(0);
        let name = format!("page {number} of commit {old} in commit {new}");
        (Some(rows(&image)?) != rows(&images[new])).then_some((image, name))
    })
}

/// Reads a snapshot file, and removes it.
fn taken(file: &Path) -> Result<Data> {
    let disk = MemoryDisk::new(fs::read(file)?);
    fs::remove_file(file)?;
    let backend = Arc::new(BoltBackend::on(disk, 0)?);
    let store = Store::open_on(StoreConfig::new("memory"), backend)?;
    let reader = store.reader();
    let keys = reader.range(&request::all_keys())?.kvs;
    let leases = reader.leases().read().iter().map(|(id, _)| id).collect();
    Ok((reader.revision(), keys, leases))
}
