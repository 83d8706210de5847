//! Reads the continuous backup of each machine after a run, and after a power loss of its disk.
//!
//! With `--backup`, each member sends a backup to an extra disk on its machine. That disk shares the delays, hangs and
//! power losses of the data disk, but is never full or wiped. Some plans also have a bucket outage when a machine first
//! starts, or a crash loop. After the run, the disk loses power once more, and then:
//!
//! - every history with a base must verify;
//! - the state before a random entry of each is exported, and must have the keys of the model at that revision. A third
//!   of the histories lose their first base before. Their states must still export if no entry is missing between two
//!   bases;
//! - the last state must have every write. That of one member is also restored and served;
//! - after an outage, an initial member must have a base from the start of that outage.
//!
//! S3, encryption and the coverage metric are not simulated.

use std::{
    error::Error,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kvstore::{
    Store, StoreConfig, backend::bolt::BoltBackend, bolt::disk::MemoryDisk,
    pb::etcdserverpb::RangeResponse,
};
use node_backup::{Archive, BackupError, ExportedSnapshot, History, Name, Target};
use tokio::time::{sleep, timeout};
use transport_http::net::TcpConnector;

use crate::{
    channel::channel,
    client::Client,
    cluster::Cluster,
    disk::{BUCKET_MOUNT, Drive, empty_disks},
    history::{Backup, RECOVERY_TIMEOUT},
    plan::Volume,
    restore::read_restored,
    scheduler::Clock,
    system::{self, Process},
    work::read_all,
};

/// Maximum time until a member has a base: the interval between two bases, on a slow clock.
const BASE_TIMEOUT: Duration = Duration::from_secs(40);
/// A base taken within this time of the first attempt to create its history has not waited for the bucket.
const EARLY_BASE_MS: u64 = 1000;
const CACHE_BYTES: usize = 1 << 20;
const RULE: &str = "backup: it cannot be exported";

struct Export {
    path: PathBuf,
    /// The revision that the export must reach.
    min_revision: i64,
    keys: Result<RangeResponse, String>,
    /// The name of the counter that records this export.
    kind: &'static str,
}

/// Records the exported states. The backup check later compares them with the model.
pub async fn record_exports(cluster: &Arc<Cluster>) {
    let client = &mut Client::new(cluster.clone(), 0);
    client.member = cluster.leader();
    client.is_flaky = false;
    // Fails if auth is disabled. A separate check reports an unresponsive cluster.
    let _ = client.log_in().await;
    let _ = client.call(read_all()).await;
    sleep(BASE_TIMEOUT).await;
    let mut covers_outage = false;
    for (position, member) in cluster.machine_ids().into_iter().enumerate() {
        let disks = empty_disks();
        let drive = Drive::new(disks.clone()).with_bucket(cluster.crash_bucket(member));
        let (result_tx, mut result_rx) = channel();
        let written_revision = client.revision;
        let tool = Process::start(Clock::default(), Arc::new(drive), move || {
            result_tx.send(export_all(written_revision).map_err(|error| error.to_string()));
        });
        let exports = timeout(RECOVERY_TIMEOUT, result_rx.receive()).await;
        tool.kill();
        let (mut exports, has_early_base) = match exports
            .ok()
            .flatten()
            .unwrap_or(Err("the export does not end".into()))
        {
            Ok(exports) => exports,
            Err(reason) => {
                return cluster
                    .journal
                    .record_violation(RULE, format!("n{member}: {reason}"));
            }
        };
        covers_outage |= has_early_base && member < cluster.settings.members;
        // Only the first is restored, because preallocating a WAL segment takes half as long as a whole simulation run.
        if position == 0 {
            let file = disks[Volume::Data as usize].content(&exports[0].path);
            exports[0].keys = read_restored(&file.unwrap_or_default(), read_all()).await;
        }
        let mut journal = cluster.journal.lock();
        for export in exports {
            journal.count(export.kind);
            journal.history.backups.push(Backup {
                member,
                at: system::now(),
                min_revision: export.min_revision,
                restored: export.keys,
            });
        }
    }
    if covers_outage && cluster.settings.bucket_outage_ms.is_some() {
        cluster.journal.lock().count("bases from an outage");
    } else if must_cover_outage(cluster) {
        let reason = "no initial member has a base from before its bucket was there";
        cluster.journal.record_violation(RULE, reason.into());
    }
}

/// Whether the run started with a bucket outage, and nothing else prevented the first leader from storing its first
/// base.
fn must_cover_outage(cluster: &Cluster) -> bool {
    let machine_ids = cluster.machine_ids();
    let has_all_initial_members = (0..cluster.settings.members).all(|id| machine_ids.contains(&id));
    cluster.settings.bucket_outage_ms.is_some_and(|outage_ms| {
        let store_deadline = Duration::from_millis(2 * outage_ms);
        let journal = cluster.journal.lock();
        let was_fault_free =
            (journal.history.faults.iter()).all(|(period, _)| period.start >= store_deadline);
        has_all_initial_members && was_fault_free && outage_ms > 2 * EARLY_BASE_MS
    })
}

/// Reads all keys from a snapshot file.
fn read_snapshot_keys(path: &Path) -> Result<RangeResponse, Box<dyn Error>> {
    let backend = BoltBackend::with_disk(MemoryDisk::new(fs::read(path)?), CACHE_BYTES)?;
    let store = Store::open_on(StoreConfig::new(path), Arc::new(backend))?;
    Ok(store.reader().range(&read_all())?)
}

/// Exports snapshots from the backup archive, starting with the latest state. Also returns whether the first base
/// snapshot of the first history was taken within `EARLY_BASE_MS` of that history's start.
fn export_all(written_revision: i64) -> Result<(Vec<Export>, bool), BackupError> {
    let url = format!("file://{BUCKET_MOUNT}");
    let mut archive = Archive::open(&url, &|_| None, Arc::new(TcpConnector::default()))?;
    archive.scratch_dir = "/".into();
    let export = |history: &History, target, name: &str, kind| {
        let path = PathBuf::from(format!("/{name}.db"));
        let ExportedSnapshot {
            index,
            revision: min_revision,
            ..
        } = archive.export(history, target, &path)?;
        let keys = match target {
            Target::Before(next) if index + 1 != next => Err(format!(
                "the export before entry {next} ends with entry {index}"
            )),
            _ => read_snapshot_keys(&path).map_err(|error| error.to_string()),
        };
        Ok::<_, BackupError>(Export {
            path,
            min_revision,
            keys,
            kind,
        })
    };
    let histories = archive.histories()?;
    let histories_with_base = histories.iter().filter(|history| !history.bases.is_empty());
    let newest = histories_with_base
        .clone()
        .max_by_key(|history| history.end().index);
    let newest = newest.ok_or_else(|| BackupError::NoBase("of any name".into()))?;
    let mut exports = vec![export(newest, Target::End, "end", "exports")?];
    exports[0].min_revision = written_revision;
    let mut has_early_base = false;
    for history in histories_with_base {
        archive.verify(history)?;
        let (first, _) = history.bases[0];
        has_early_base |= history.id == histories[0].id
            && first.time_ms < archive.info(history)?.began_ms + EARLY_BASE_MS;
        if rand::random_ratio(1, 3) {
            let name = Name::Base(history.id, first);
            // If the removal fails, the history simply does not need another base.
            let _ = fs::remove_file(format!("{BUCKET_MOUNT}/{name}"));
        }
    }
    let histories = archive.histories()?;
    let member_id_for = |history| archive.info(history).map(|info| info.member_id).ok();
    for history in &histories {
        let Some(((first, _), (last, _))) = history.segments.first().zip(history.segments.last())
        else {
            continue;
        };
        // The first entries of a history are the most likely to be lost in a restart, so they are chosen more often.
        let last = if rand::random() { first } else { last }.last;
        let index = rand::random_range(first.first..=last);
        let member = member_id_for(history);
        let member_histories = Vec::from_iter(
            histories
                .iter()
                .filter(|other| member_id_for(other) == member),
        );
        let kind = match history.bases.first() {
            Some((base, _)) if base.index < index => "exports",
            _ if is_between_bases(history, &member_histories, index - 1) => "joined exports",
            _ => continue,
        };
        exports.push(export(
            history,
            Target::Before(index),
            &history.id.to_string(),
            kind,
        )?);
    }
    Ok((exports, has_early_base))
}

/// Whether all entries are present from a base before `history` to the next base after `index`. `histories` holds all
/// histories of the same member.
fn is_between_bases(history: &History, histories: &[&History], index: u64) -> bool {
    let has_entries = |candidates: &[&History], after: u64, until: u64| {
        let segments = candidates.iter().flat_map(|history| &history.segments);
        (after + 1..=until).all(|index| {
            (segments.clone()).any(|(name, _)| (name.first..=name.last).contains(&index))
        })
    };
    let start_index = history.segments[0].0.first - 1;
    // Only a base after one of its entries proves that the history continues the one before it.
    let is_later = |other: &&History| {
        let first_base_index = other.bases.first().map(|(base, _)| base.index);
        let first_prev_index = other.segments.first().map(|(name, _)| name.first - 1);
        first_base_index.into_iter().chain(first_prev_index).min() > Some(start_index)
    };
    let later_histories =
        Vec::from_iter(histories.iter().copied().filter(is_later).chain([history]));
    let mut bases = histories.iter().flat_map(|history| &history.bases);
    bases.any(|(base, _)| {
        base.index <= start_index && has_entries(histories, base.index, start_index)
    }) && match history.bases.first() {
        Some((base, _)) => has_entries(&[history], index, base.index),
        None => (later_histories
            .iter()
            .filter_map(|later| later.bases.first()))
        .any(|(base, _)| base.index >= index && has_entries(&later_histories, index, base.index)),
    }
}
