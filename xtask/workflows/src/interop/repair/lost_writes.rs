//! Lost writes in etcd's database: a page retains its content from an earlier commit.
//!
//! The WAL does not start from an empty store, so only the comparison with the WAL can reveal a stale page. Every
//! database that the server wrote must be reported intact, and no corrupt one may be repaired to different data.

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
    bolt::{disk::MemoryDisk, salvage::SalvageFile},
    pb::{
        etcdserverpb::{
            AuthRoleAddRequest, CompactionRequest, LeaseGrantRequest, LeaseLeasesRequest,
            LeaseRevokeRequest, PutRequest, SnapshotRequest, TxnRequest,
            compare::{CompareResult, TargetUnion},
        },
        mvccpb::KeyValue,
    },
};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use testkit::request::{self, put};

use super::first_wal_segment;
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    workspace,
};

const PAGE_SIZE: usize = 4096;
const COMMITS: usize = 120;
/// Number of corrupt databases to repair.
const CORRUPT_DB_COUNT: usize = 80;
/// The WAL entry with this value is corrupted, so the start of the log is lost.
const FIRST_VALUE: &[u8] = b"the first value";

/// The revision, the keys and the leases.
type StoreContents = (i64, Vec<KeyValue>, BTreeSet<i64>);

pub(in crate::interop) fn lost_writes(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let seed = rand::random();
    println!("seed {seed}");
    let rng = &mut SmallRng::seed_from_u64(seed);
    Cluster::new(&[&etcd.etcd], &["--snapshot-count=200"])?.run(|cluster| {
        let member = &mut cluster.members[0];
        let dir = crate::tempdir()?;
        let data_dir = member.data_dir.clone();
        let snapshot_path = dir.path().join("saved.db");
        let db = data_dir.join("member/snap/db");
        let (images, expected) = block_on(populate(&member.client_url, &db, rng))?;
        member.kill();
        corrupt_first_entry(&first_wal_segment(&data_dir.join("member")))?;
        let repair = |image: &[u8]| {
            fs::write(&db, image)?;
            let mut tool = workspace::new_command(server);
            tool.args(["etcdutl", "repair", "--data-dir"])
                .arg(&data_dir);
            let output = tool.arg("--output").arg(&snapshot_path).output()?;
            let report =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            match output.status.code() {
                Some(0) if take_snapshot_contents(&snapshot_path)? == expected => {
                    Ok((true, report))
                }
                // A stale page may yield the state before the first write, which has nothing worth salvaging.
                Some(1) if report.contains("--salvage") || report.contains("restore a backup") => {
                    Ok((false, report))
                }
                _ => bail!("{}, without the right data\n{report}", output.status),
            }
        };
        for (commit, image) in images.iter().enumerate() {
            let (is_intact, report) = repair(image)?;
            // The report must have no warning about `snap/db` either, because an intact older commit could otherwise
            // hide a false positive on the newest one.
            if !is_intact || report.contains("snap/db: ") {
                bail!("the database of commit {commit} is in doubt\n{report}");
            }
        }
        let mut intact_count = 0;
        for (image, name) in images_with_stale_page(&images, rng).take(CORRUPT_DB_COUNT) {
            let (is_intact, _) = repair(&image).with_context(|| name.to_owned())?;
            intact_count += usize::from(is_intact);
            println!("{name}: {}", if is_intact { "whole" } else { "refused" });
        }
        println!("{COMMITS} sound databases are whole, and {intact_count} with an old page");
        Ok(())
    })
}

/// Writes a history. Returns the database after each commit, and the data at the end.
async fn populate(
    endpoint: &str,
    db: &Path,
    rng: &mut SmallRng,
) -> Result<(Vec<Vec<u8>>, StoreContents)> {
    let client = Client::lazy(endpoint)?;
    // The record that follows a hole is lost too.
    for value in [FIRST_VALUE, b"second", b"third"] {
        client.put("first", value).await?;
    }
    // This row proves that all later rows come from the WAL.
    client.put("oldest", "value").await?;
    let mut images = Vec::new();
    let mut leases = Vec::new();
    for commit in 0..COMMITS {
        client.put("first", commit.to_string()).await?;
        for _ in 0..rng.random_range(0..8) {
            apply_random_change(&client, &mut leases, rng).await?;
        }
        if commit % 10 == 9 {
            let revision = client.revision().await? - rng.random_range(0..5);
            let physical = true;
            client
                .call(CompactionRequest { revision, physical })
                .await?;
        }
        // A snapshot request forces a commit. The server then changes nothing until the next request.
        client.call(SnapshotRequest {}).await?;
        images.push(fs::read(db)?);
    }
    let response = client.call(request::all_keys()).await?;
    let leases = client.call(LeaseLeasesRequest {}).await?.leases;
    let leases = leases.iter().map(|lease| lease.id).collect();
    Ok((images, (client.revision().await?, response.kvs, leases)))
}

async fn apply_random_change(
    client: &Client,
    leases: &mut Vec<i64>,
    rng: &mut SmallRng,
) -> Result<()> {
    let key = format!("k{}", rng.random_range(0..60));
    let id = rng.random_range(1..i64::MAX);
    let repetitions = [2, 25, 250][rng.random_range(0..3)];
    let mut request = put(&key, format!("{id} ").repeat(repetitions));
    if rng.random_bool(0.2) {
        request.lease = leases.last().copied().unwrap_or(0);
    }
    match rng.random_range(0..20) {
        0..3 => {
            leases.push(id);
            client.call(LeaseGrantRequest { id, ttl: 100_000 }).await?;
        }
        3 if !leases.is_empty() => {
            let id = leases.remove(rng.random_range(0..leases.len()));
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
        8..14 => _ = client.call(create_txn(request)).await?,
        _ => _ = client.call(request).await?,
    }
    Ok(())
}

/// A transaction that creates a key as Kubernetes does. It fails if the key exists.
fn create_txn(request: PutRequest) -> TxnRequest {
    let zero_revision = TargetUnion::ModRevision(0);
    let key_is_absent = request::compare(&request.key, CompareResult::Equal, zero_revision);
    request::txn_if(key_is_absent, request)
}

fn corrupt_first_entry(segment: &Path) -> Result<()> {
    let mut bytes = fs::read(segment)?;
    let offset = bytes
        .windows(FIRST_VALUE.len())
        .position(|bytes| bytes == FIRST_VALUE);
    bytes[offset.context("the log lacks the first value")?] = 0;
    // Drop the unused rest of the segment, which would only slow down reading.
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + PAGE_SIZE);
    Ok(fs::write(segment, bytes)?)
}

/// A hash of the rows of the newest state, or `None` if its structure is corrupt.
fn hash_rows(image: &[u8]) -> Option<u64> {
    let salvage_file = SalvageFile::with_disk(MemoryDisk::new(image.to_vec())).ok()?;
    let mut walk = salvage_file.walk();
    let mut hasher = DefaultHasher::new();
    walk.visit_rows(
        *salvage_file.bucket_list_roots().first()?,
        &mut |_, key, value| (key, value).hash(&mut hasher),
    );
    (walk.gaps.is_empty() && walk.doubts.is_empty()).then(|| hasher.finish())
}

/// Databases with one stale page that fits into the tree and changes the rows. They have no older state to compare
/// with.
fn images_with_stale_page<'i>(
    images: &'i [Vec<u8>],
    rng: &mut SmallRng,
) -> impl Iterator<Item = (Vec<u8>, String)> + use<'i> {
    let page = |commit: usize, number: usize| images[commit].chunks(PAGE_SIZE).nth(number);
    let mut candidates = Vec::new();
    for number in 2..images[images.len() - 1].len() / PAGE_SIZE {
        // For each earlier content of this page, the last commit that had it.
        let mut earlier_commits = Vec::new();
        for new in 1..images.len() {
            if page(new - 1, number) != page(new, number) {
                earlier_commits.push(new - 1);
            }
            candidates.extend(
                earlier_commits
                    .iter()
                    .rev()
                    .take(3)
                    .map(|old| (new, *old, number)),
            );
        }
    }
    candidates.shuffle(rng);
    candidates
        .into_iter()
        .filter_map(move |(new, old, number)| {
            let mut image = images[new].clone();
            image
                .chunks_mut(PAGE_SIZE)
                .nth(number)?
                .copy_from_slice(page(old, number)?);
            let txid_bytes = |meta: usize| image[meta * PAGE_SIZE + 64..].first_chunk().copied();
            let [first, second] = [0, 1].map(|meta| txid_bytes(meta).map(u64::from_le_bytes));
            image[usize::from(second < first) * PAGE_SIZE..][..PAGE_SIZE].fill(0);
            let name = format!("page {number} of commit {old} in commit {new}");
            (Some(hash_rows(&image)?) != hash_rows(&images[new])).then_some((image, name))
        })
}

/// Reads a snapshot file, and removes it.
fn take_snapshot_contents(file: &Path) -> Result<StoreContents> {
    let disk = MemoryDisk::new(fs::read(file)?);
    fs::remove_file(file)?;
    let backend = Arc::new(BoltBackend::with_disk(disk, 0)?);
    let store = Store::open_on(StoreConfig::new("memory"), backend)?;
    let reader = store.reader();
    let keys = reader.range(&request::all_keys())?.kvs;
    let leases = reader.leases().read().iter().map(|(id, _)| id).collect();
    Ok((reader.revision(), keys, leases))
}
