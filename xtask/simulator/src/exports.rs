//! Reads the continuous backup of each machine after a run, and after a power loss of its disk.
//!
//! With `--backup`, each member sends a backup to a further disk of its machine. That disk shares the delays, hangs and
//! power losses of the data disk. It is never full or wiped. Some plans also have a bucket outage when a machine first
//! starts, or a crash loop. After the run the disk loses power once more, and then:
//!
//! - every history with a base must verify;
//! - the state before a random entry of each is exported, and must have the keys of the model at that revision. A third
//!   of the histories lose their first base before. Their states must still export if no entry is missing between two
//!   bases;
//! - the last state must have every write. That of one member is also restored and served;
//! - after an outage, an initial member must have a base from the start of that outage.
//!
//! S3, encryption and the metric of the coverage are not simulated.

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
use node_backup::{Archive, BackupError, Exported, History, Name, Target};
use tokio::time::{sleep, timeout};
use transport_http::net::TcpConnector;

use crate::{
    channel::channel,
    client::Client,
    cluster::Cluster,
    disk::{BUCKET_MOUNT, Drive, empty_disks},
    history::{Backup, RECOVERY_MAX},
    plan::Volume,
    restore::read_restored,
    scheduler::Clock,
    system::{self, Process},
    work::read_all,
};

/// Longest time until a member has a base: the pause between two, on a slow clock.
const BASE_MAX: Duration = Duration::from_secs(40);
/// A base taken within this time of the first attempt to create its history has not waited for the bucket.
const EARLY_MS: u64 = 1000;
const CACHE_BYTES: usize = 1 << 20;
const RULE: &str = "backup: it cannot be exported";

struct Export {
    path: PathBuf,
    /// The revision that it must reach.
    known: i64,
    keys: Result<RangeResponse, String>,
    /// The name under which the run counts it.
    kind: &'static str,
}

/// Records the exported states. The check of backups compares them with the model.
pub async fn examine(cluster: &Arc<Cluster>) {
    let client = &mut Client::new(cluster.clone(), 0);
    client.member = cluster.leader();
    client.is_unlucky = false;
    // Fails if auth is off. Another check reports a cluster that does not answer.
    let _ = client.log_in().await;
    let _ = client.call(read_all()).await;
    sleep(BASE_MAX).await;
    let mut covers_outage = false;
    for (at, member) in cluster.numbers().into_iter().enumerate() {
        let disks = empty_disks();
        let drive = Drive::new(disks.clone()).with_bucket(cluster.crash_bucket(member));
        let (result, mut ended) = channel();
        let written = client.revision;
        let tool = Process::start(Clock::default(), Arc::new(drive), move || {
            result.send(export_all(written).map_err(|error| error.to_string()));
        });
        let exports = timeout(RECOVERY_MAX, ended.receive()).await;
        tool.kill();
        let (mut exports, has_early_base) = match exports
            .ok()
            .flatten()
            .unwrap_or(Err("the export does not end".into()))
        {
            Ok(exports) => exports,
            Err(why) => return cluster.journal.trouble(RULE, format!("n{member}: {why}")),
        };
        covers_outage |= has_early_base && member < cluster.settings.members;
        // A restore allocates a whole WAL segment, which takes as long as half a run.
        if at == 0 {
            let file = disks[Volume::Data as usize].content(&exports[0].path);
            exports[0].keys = read_restored(&file.unwrap_or_default(), read_all()).await;
        }
        let mut pages = cluster.journal.open();
        for export in exports {
            pages.count(export.kind);
            pages.history.backups.push(Backup {
                member,
                at: system::now(),
                known: export.known,
                restored: export.keys,
            });
        }
    }
    if covers_outage && cluster.settings.bucket_outage_ms.is_some() {
        cluster.journal.open().count("bases from an outage");
    } else if must_cover_outage(cluster) {
        let why = "no initial member has a base from before its bucket was there";
        cluster.journal.trouble(RULE, why.into());
    }
}

/// Whether the run began with a bucket outage, and nothing else kept the first leader from storing its first base.
fn must_cover_outage(cluster: &Cluster) -> bool {
    let numbers = cluster.numbers();
    let all_remain = (0..cluster.settings.members).all(|number| numbers.contains(&number));
    cluster.settings.bucket_outage_ms.is_some_and(|outage_ms| {
        let stored = Duration::from_millis(2 * outage_ms);
        let pages = cluster.journal.open();
        let was_calm = (pages.history.faults.iter()).all(|(time, _)| time.start >= stored);
        all_remain && was_calm && outage_ms > 2 * EARLY_MS
    })
}

/// All keys of a snapshot file.
fn read(path: &Path) -> Result<RangeResponse, Box<dyn Error>> {
    let backend = BoltBackend::on(MemoryDisk::new(fs::read(path)?), CACHE_BYTES)?;
    let store = Store::open_on(StoreConfig::new(path), Arc::new(backend))?;
    Ok(store.reader().range(&read_all())?)
}

/// The last state of all comes first. Also returns whether the first history got its base without delay.
fn export_all(written: i64) -> Result<(Vec<Export>, bool), BackupError> {
    let url = format!("file://{BUCKET_MOUNT}");
    let mut archive = Archive::open(&url, &|_| None, Arc::new(TcpConnector::default()))?;
    archive.scratch = "/".into();
    let export = |history: &History, target, name: &str, kind| {
        let path = PathBuf::from(format!("/{name}.db"));
        let Exported {
            index,
            revision: known,
            ..
        } = archive.export(history, target, &path)?;
        let keys = match target {
            Target::Before(next) if index + 1 != next => Err(format!(
                "the export before entry {next} ends with entry {index}"
            )),
            _ => read(&path).map_err(|error| error.to_string()),
        };
        Ok::<_, BackupError>(Export {
            path,
            known,
            keys,
            kind,
        })
    };
    let histories = archive.histories()?;
    let with_base = histories.iter().filter(|history| !history.bases.is_empty());
    let newest = with_base.clone().max_by_key(|history| history.end().index);
    let newest = newest.ok_or_else(|| BackupError::NoBase("of any name".into()))?;
    let mut exports = vec![export(newest, Target::End, "end", "exports")?];
    exports[0].known = written;
    let mut has_early_base = false;
    for history in with_base {
        archive.verify(history)?;
        let (first, _) = history.bases[0];
        has_early_base |= history.id == histories[0].id
            && first.time_ms < archive.info(history)?.began_ms + EARLY_MS;
        if rand::random_ratio(1, 3) {
            let name = Name::Base(history.id, first);
            // If it stays, the history needs no other one.
            let _ = fs::remove_file(format!("{BUCKET_MOUNT}/{name}"));
        }
    }
    let histories = archive.histories()?;
    let member_of = |history| archive.info(history).map(|info| info.member_id).ok();
    for history in &histories {
        let Some(((first, _), (last, _))) = history.segments.first().zip(history.segments.last())
        else {
            continue;
        };
        // A restart puts the first entries at risk.
        let last = if rand::random() { first } else { last }.last;
        let index = rand::random_range(first.first..=last);
        let member = member_of(history);
        let own = Vec::from_iter(histories.iter().filter(|other| member_of(other) == member));
        let kind = match history.bases.first() {
            Some((base, _)) if base.index < index => "exports",
            _ if is_between_bases(history, &own, index - 1) => "joined exports",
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

/// Whether no entry is missing from a base before `history` to the next base after `index`. `all` are those of its member.
fn is_between_bases(history: &History, all: &[&History], index: u64) -> bool {
    let have = |histories: &[&History], after: u64, until: u64| {
        let segments = histories.iter().flat_map(|history| &history.segments);
        (after + 1..=until).all(|index| {
            (segments.clone()).any(|(name, _)| (name.first..=name.last).contains(&index))
        })
    };
    let begin = history.segments[0].0.first - 1;
    // Only a base after one of its entries proves that the history continues the one before it.
    let is_later = |other: &&History| {
        let after_base = other.bases.first().map(|(base, _)| base.index);
        let after_entry = other.segments.first().map(|(name, _)| name.first - 1);
        after_base.into_iter().chain(after_entry).min() > Some(begin)
    };
    let onward = Vec::from_iter(all.iter().copied().filter(is_later).chain([history]));
    let mut bases = all.iter().flat_map(|history| &history.bases);
    bases.any(|(base, _)| base.index <= begin && have(all, base.index, begin))
        && match history.bases.first() {
            Some((base, _)) => have(&[history], index, base.index),
            None => (onward.iter().filter_map(|later| later.bases.first()))
                .any(|(base, _)| base.index >= index && have(&onward, index, base.index)),
        }
}
