//! Checks that the database is consistent with the WAL, and opens the store with the configured settings.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, mpsc},
};

use kvstore::{
    OpenError, Reader, SharedRecorder, Store, StoreConfig, Stored,
    backend::BackendError,
    bolt::{disk::DatabaseFile, salvage::SalvageFile},
    convert_store,
    membership::Member,
    quota::Quota,
    salvage::ApplyRules,
    version::detect_downgrade,
};
use node_config::{Config, features};
use node_host::memory;
use node_lifecycle::StoredMember;
use node_member_core::{
    bootstrap::{boot, dropped_members, history, plan::BootPlan},
    peers::received_databases::ReceivedDatabases,
    request::id::RequestIds,
};
use node_upkeep::tasks::ShutdownReason;
use raft_node::{DurableLog, DurableLogOptions};
use tokio::sync::watch;
use transport_core::raftpb::{Snapshot, SnapshotMetadata};
use transport_http::SnapDir;

use super::{StartError, failure_log, running::report_shutdown};

/// Hashing reads the whole database at every compaction. Above this size, it is only done for `CompactHashCheck`.
const MAX_HASHED_BYTES: u64 = 256 << 20;

/// Opens a store that has passed [`check`], and reconciles it with the WAL and the flags. Blocks, because it reads every
/// row once.
pub(super) fn open(
    config: &Config,
    log: &DurableLog,
    stored: Stored,
    recorder: SharedRecorder,
    shutdown_reason: Arc<watch::Sender<Option<ShutdownReason>>>,
) -> Result<Store, StartError> {
    let mut settings = store_config(config, recorder, shutdown_reason);
    settings.member_id = log.metadata().node_id;
    log_quota(config.quota_backend_bytes);
    // Opening the store is the final check, because it reads the whole file before writing to it.
    let mut store = Store::open(settings)?;
    let id = log.metadata().node_id;
    store.defer_reads(move |request| RequestIds::is_of(id, request));
    if !config.features.in_effect(&features::COMPACT_HASH_CHECK) {
        store.hash_compactions_up_to(MAX_HASHED_BYTES);
    }
    history::note_start(config, &stored).map_err(|source| OpenError::Io {
        doing: format!("writing to {}", config.snap_dir().display()),
        source,
    })?;
    history::record_wal_location(config);
    match config.bootstrap_defrag_threshold_megabytes {
        0 => {}
        megabytes => defragment(&store.reader(), megabytes.saturating_mul(1 << 20)),
    }
    store.correct_membership(log.snapshot(), log.entries())?;
    if let Some(term) = log.term(store.applied().0) {
        store.correct_term(term)?;
    }
    Ok(store)
}

/// Checks the database against the WAL and the flags. Modifies no files, except to convert an earlier release's store.
pub(super) fn check(
    config: &Config,
    log: &DurableLog,
) -> Result<(Stored, StoredMember), StartError> {
    check_exists(config, log.snapshot())?;
    convert_store(&legacy_store_path(config), &config.database_path())
        .map_err(StartError::Conversion)?;
    let stored = Stored::read(&config.database_path())?;
    let consistency = history::check(config, log, &stored);
    if consistency.is_err() && stored.applied().0 < log.snapshot().map_or(0, Snapshot::index) {
        check_meta_pages(config.database_path())?;
    }
    if let Err(error) = &consistency
        && config.force_new_cluster
        && stored.applied().0 > log.last_index()
    {
        failure_log::database_ahead_of_wal(stored.applied().0, log.last_index(), error);
    }
    consistency?;
    let membership = stored.corrected_membership(log.snapshot(), log.entries())?;
    let members: Vec<_> = membership.members().cloned().collect();
    boot::check_owner(config, log.metadata().node_id, &members)?;
    if let Some(target) = membership.downgrade() {
        tracing::info!(
            target_cluster_version = target, current_server_version = %config.server_version,
            "cluster is downgrading to target version"
        );
    }
    detect_downgrade(config.highest_version(), membership.cluster_version())?;
    let (membership, applied) = match database_to_install(config, log, stored.applied().0)? {
        Some((received_path, metadata)) => (
            Stored::read(&received_path)?.membership().clone(),
            metadata.index,
        ),
        None => (membership, stored.applied().0),
    };
    Ok((
        stored,
        StoredMember::replay(membership, applied, log, config.max_learners),
    ))
}

/// Fails if one of the database's two meta pages is invalid. The database would then open at an earlier commit, and the
/// corruption would look like stale data.
fn check_meta_pages(path: PathBuf) -> Result<(), OpenError> {
    let salvage_file = DatabaseFile::open_read_only(&path).and_then(SalvageFile::with_disk);
    if salvage_file.is_ok_and(|file| file.bucket_list_roots().len() == 1) {
        let reason = "a meta page is invalid, and the other one is older than the WAL's snapshot";
        let source = BackendError::Damaged(reason.into());
        return Err(OpenError::Backend { path, source });
    }
    Ok(())
}

/// Validates and returns the database received with a snapshot, if it must replace the current database. `applied` is
/// the current database's applied index.
fn database_to_install(
    config: &Config,
    log: &DurableLog,
    applied: u64,
) -> Result<Option<(PathBuf, SnapshotMetadata)>, raft_node::StartError> {
    let Some(snapshot) = log.snapshot().filter(|snapshot| snapshot.index() > applied) else {
        return Ok(None);
    };
    let database = ReceivedDatabases::new(config.snap_dir())
        .locate_verified(snapshot)
        .map_err(|(error, corruption)| {
            raft_node::StartError::from_snapshot_error(error, corruption)
        })?;
    Ok(Some((
        database,
        snapshot.metadata.clone().unwrap_or_default(),
    )))
}

/// Makes this member the only one of its cluster, whether it is a voter, a learner or a removed member.
/// `final_record` is its record after all entries.
///
/// Uncommitted entries are kept. The leader acknowledges a write before its followers, or its own disk, learn of the commit.
pub(super) fn force_new_cluster(
    config: &Config,
    log: &mut DurableLog,
    store: &mut Store,
    final_record: Option<Member>,
) -> Result<(), StartError> {
    let id = log.metadata().node_id;
    let catch_up = |store: &mut Store, log: &DurableLog| {
        let entries = log.committed_entries(store.applied().0);
        store
            .apply_without_raft(id, entries)
            .map_err(OpenError::from)
    };
    // Repair the log first, because the store must only apply entries that are durable in the log.
    log.repair()?;
    if let Some((database, metadata)) = database_to_install(config, log, store.applied().0)? {
        store.install_prepared(&database, &metadata)?;
    }
    // After an interruption, the store applies the entries of the earlier attempt here.
    let mut is_readmitted = catch_up(store, log)?;
    let others = store.reader().members().into_iter().map(|member| member.id);
    if let Err(error) = dropped_members::record(config, others.filter(|other| *other != id)) {
        tracing::warn!(%error, "failed to record the removed members; do not start them on their old data");
    }
    boot::force_new_cluster(config, log, log.last_index(), final_record.as_ref())?;
    is_readmitted |= catch_up(store, log)?;
    if let Some(snapshot) = store.snapshot().filter(|_| is_readmitted) {
        log.reset_to_snapshot(snapshot)?;
    }
    let cluster_version = store.reader().cluster_version();
    Ok(detect_downgrade(config.highest_version(), cluster_version)?)
}

/// Checks that a database exists for the `snapshot` from which the log starts: either the member's own, or the one
/// received with the snapshot. Otherwise, opening the store would create an empty database.
fn check_exists(config: &Config, snapshot: Option<&Snapshot>) -> Result<(), StartError> {
    let Some(metadata) = snapshot.and_then(|snapshot| snapshot.metadata.as_ref()) else {
        return Ok(());
    };
    let path = config.database_path();
    let received_path = config.snap_dir().join(SnapDir::file_name(metadata.index));
    // A file that cannot be examined is reported when it is opened.
    let exists = |path: &PathBuf| match path.metadata() {
        Ok(file) => file.len() > 0,
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    if [&path, &legacy_store_path(config), &received_path]
        .into_iter()
        .any(exists)
    {
        return Ok(());
    }
    Err(StartError::DatabaseMissing(path))
}

/// Checks that a non-empty database still has its WAL. Without this check, startup would create a new WAL and then fail.
pub(super) fn check_log(
    config: &Config,
    plan: &BootPlan,
    options: &DurableLogOptions,
) -> Result<(), StartError> {
    if DurableLog::exists(options)? {
        return Ok(());
    }
    if let Some(index) = history::index_beyond_planned_log(config, plan)? {
        let wal_dir = config.wal_dir();
        return Err(StartError::LogLost { index, wal_dir });
    }
    Ok(())
}

/// Returns the path of the store file that earlier releases used.
fn legacy_store_path(config: &Config) -> PathBuf {
    config.member_dir().join("store.redb")
}

fn store_config(
    config: &Config,
    recorder: SharedRecorder,
    shutdown_reason: Arc<watch::Sender<Option<ShutdownReason>>>,
) -> StoreConfig {
    let mut store = StoreConfig::new(config.database_path());
    if let Some(bytes) = memory::limit() {
        store.scale_to_memory_limit(bytes);
    }
    store.quota_bytes = config.quota_backend_bytes;
    apply_rules(config).configure(&mut store);
    store.slow_apply = config.warning_apply_duration;
    store.recorder = recorder;
    if let Some(interval) = config.backend_batch_interval {
        store.flush_interval = interval;
    }
    if let Some(limit) = config.backend_batch_limit {
        store.flush_rows = limit;
    }
    store.compaction_batch_rows = config.compaction_batch_limit;
    store.compaction_pause = config.compaction_sleep_interval;
    store.on_fatal = Arc::new(move |error| {
        report_shutdown(&shutdown_reason, ShutdownReason::Fatal(error.to_string()));
    });
    store
}

/// Returns the settings that affect the outcome of applying an entry.
pub(super) fn apply_rules(config: &Config) -> ApplyRules {
    ApplyRules {
        max_learners: config.max_learners,
        min_lease_ttl_s: min_lease_ttl_s(config.election_ticks(), config.heartbeat_ms),
        persist_lease_checkpoints: config
            .features
            .in_effect(&features::LEASE_CHECKPOINT_PERSIST),
    }
}

/// Returns the minimum lease TTL: 1.5 election timeouts in whole ticks, rounded up to seconds. It affects replicated
/// state, so it must match etcd's (etcd: etcdserver/server.go, `minTTL`).
fn min_lease_ttl_s(election_ticks: u64, heartbeat_ms: u64) -> i64 {
    let ms = 3 * election_ticks / 2 * heartbeat_ms;
    i64::try_from(ms.div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Logs `--quota-backend-bytes` with etcd's messages (etcd: storage/quota.go).
fn log_quota(bytes: i64) {
    let limit = Quota::new(bytes).limit();
    let message = match bytes {
        ..0 => "disabled backend quota",
        0 => "enabled backend quota with default value",
        _ => "enabled backend quota",
    };
    tracing::info!(
        quota_size_bytes = limit.map_or(bytes, |limit| limit as i64),
        "{message}"
    );
}

/// Defragments the database if that frees at least `threshold` bytes (etcd: etcdserver/bootstrap.go,
/// `maybeDefragBackend`).
fn defragment(reader: &Reader, threshold: u64) {
    let size = reader.size();
    let in_use = reader.size_in_use();
    if size.saturating_sub(in_use) < threshold {
        tracing::info!(
            current_db_size_bytes = size,
            current_db_size_in_use_bytes = in_use,
            bootstrap_defrag_threshold_bytes = threshold,
            "Skipping defragmentation"
        );
        return;
    }
    let (result_tx, result_rx) = mpsc::channel();
    reader.defragment(move |outcome| {
        // Sending cannot fail, because this function waits on the receiver below.
        let _ = result_tx.send(outcome);
    });
    // A failure is harmless: the database just stays large.
    if let Ok(Err(error)) = result_rx.recv() {
        tracing::warn!(%error, "failed to defragment the database");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The expected values were computed with etcd's formula for the same flags.
    #[test]
    fn min_lease_ttl_matches_etcd() {
        for (election_ticks, heartbeat_ms, seconds) in [
            (10, 100, 2),
            (5, 1000, 7),
            (3, 1000, 4),
            (11, 100, 2),
            (7, 500, 5),
        ] {
            assert_eq!(min_lease_ttl_s(election_ticks, heartbeat_ms), seconds);
        }
    }
}
