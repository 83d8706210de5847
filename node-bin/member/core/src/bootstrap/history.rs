//! Checks that the WAL and the database belong together. With `--wal-dir`, either one can be replaced without the
//! other.
//!
//! Invariant: the checks do not modify any file.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use kvstore::{OpenError, Stored};
use node_config::Config;
use raft_node::{
    DurableLog, DurableLogError,
    disk::{Disk, RealDisk},
};
use transport_core::{
    MemberId,
    raftpb::{EntryType, Snapshot, decode_conf_change},
};
use transport_http::SnapDir;

use super::plan::BootPlan;

/// Builds the error for a WAL that does not match the database.
pub fn mismatch_error(config: &Config, reason: String) -> DurableLogError {
    DurableLogError::Unrelated {
        dir: config.wal_dir(),
        reason,
    }
}

/// Returns the database's applied index if it is beyond the end of the log that `plan` would create. A newly
/// bootstrapped log has one entry per member, as does the log of a restored database.
pub fn index_beyond_planned_log(
    config: &Config,
    plan: &BootPlan,
) -> Result<Option<u64>, OpenError> {
    let (index, _) = Stored::read(&config.database_path())?.applied();
    let members = match plan {
        BootPlan::FromFlags => config.initial_cluster.split(',').count() as u64,
        // Treat any applied entry as existing data, because a member that has data must not tell the other initial
        // members that it is empty.
        _ => 0,
    };
    Ok(Some(index).filter(|index| *index > members))
}

/// Checks that the WAL continues from the database's applied index, or that a database received with a snapshot is
/// available to replace the current one.
pub fn check(
    config: &Config,
    log: &DurableLog,
    stored_state: &Stored,
) -> Result<(), DurableLogError> {
    find_mismatch(config, log, stored_state)
        .map_or(Ok(()), |reason| Err(mismatch_error(config, reason)))
}

fn find_mismatch(config: &Config, log: &DurableLog, stored_state: &Stored) -> Option<String> {
    let (index, term) = stored_state.applied();
    let snapshot_index = log.snapshot().map_or(0, Snapshot::index);
    let last_index = log.last_index();
    if index < snapshot_index {
        let received_path = config.snap_dir().join(SnapDir::file_name(snapshot_index));
        // The message starts with etcd's wording. If the file cannot be examined, the error is reported when it is
        // opened.
        return (!RealDisk.exists(&received_path).unwrap_or(true)).then(|| {
            format!(
                "failed to find database snapshot file (snap: snapshot file doesn't exist): {}, and the database ends \
                 at index {index}, before the WAL's snapshot at index {snapshot_index}",
                received_path.display()
            )
        });
    }
    if index > last_index {
        return Some(format!(
            "the WAL ends at index {last_index}, but the database has applied index {index}, so the WAL may be truncated \
             or an older copy"
        ));
    }
    // A restore writes both a WAL that starts with a snapshot in term 1 and a database at that snapshot's index.
    let is_restored_together = index == snapshot_index && log.term(index) == Some(1);
    // Only reject a database whose term is higher than the WAL's. A lower term is corrected later, because etcd 3.4
    // does not update the term in the database. Right after a restore, any term is accepted and corrected later.
    if let Some(wal_term) = log
        .term(index)
        .filter(|wal_term| *wal_term < term && !is_restored_together)
    {
        return Some(format!(
            "entry {index} has term {wal_term} in the WAL, but term {term} in the database"
        ));
    }
    if stored_state.is_restored() {
        let record_path = started_path(config);
        let is_known = match record(config) {
            Some(record) => record == Record::Started,
            // etcd does not write the record file. Without it, a WAL inside the data directory is taken to have been
            // restored together with the database.
            None => is_restored_together && config.wal_dir().starts_with(config.member_dir()),
        };
        return (stored_state.has_unapplied_requests(log.entries()) && !is_known).then(|| {
            format!(
                "the database was restored from a backup, but the WAL has requests up to index {last_index} that may \
                 predate the restore (to confirm that they were made after it, create {} as an empty file)",
                record_path.display()
            )
        });
    }
    let membership = stored_state.membership();
    let is_known = |id: &MemberId| membership.member(*id).is_some() || membership.is_removed(*id);
    let wal_members = members_in_wal(log, index);
    let is_other_cluster = !wal_members.is_empty()
        && membership.members().len() > 0
        && !wal_members.iter().any(is_known);
    is_other_cluster.then(|| {
        let cluster = log.metadata().cluster_id;
        format!("the WAL belongs to cluster {cluster}, but the database contains none of that cluster's members")
    })
}

/// Returns the members that appear in the WAL up to `index`.
fn members_in_wal(log: &DurableLog, index: u64) -> Vec<MemberId> {
    let state = log
        .snapshot()
        .and_then(|snapshot| snapshot.metadata.as_ref()?.conf_state.as_ref());
    let snapshot_voters = state.into_iter().flat_map(|state| &state.voters).copied();
    let conf_change_ids = log
        .entries()
        .iter()
        .filter(|entry| entry.index <= index && entry.kind() == Some(EntryType::ConfChange))
        .filter_map(|entry| Some(decode_conf_change(entry.data.clone()).ok()?.node_id));
    snapshot_voters
        .chain(conf_change_ids)
        .map(MemberId)
        .collect()
}

/// The path of the file that stores the [`Record`] of a restored database.
///
/// The WAL from before a restore has the same IDs and initial entries as the WAL that the restore creates. Only this
/// file distinguishes such a leftover WAL from a restored WAL that is ahead of the database after a crash.
fn started_path(config: &Config) -> PathBuf {
    config.snap_dir().join("db.started")
}

/// The state of the most recently restored database in this directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// The database was started with this WAL. The record file is empty.
    Started,
    /// The restored database has since stored later entries. If a freshly restored database is found in this directory,
    /// it must therefore come from a different restore. The file holds a revision that is at least the restored one, by
    /// which `etcdutl recover` tells later writes from restored data.
    MovedOn(Option<i64>),
}

/// Reads the record file. Returns `None` if no restored database was ever started in this directory.
pub fn record(config: &Config) -> Option<Record> {
    let path = started_path(config);
    let revision = || fs::read_to_string(&path).ok()?.trim().parse().ok();
    Some(match fs::metadata(&path).ok()?.len() {
        0 => Record::Started,
        _ => Record::MovedOn(revision()),
    })
}

/// Overwrites the record file with `record`.
pub fn set_record(config: &Config, record: Record) -> io::Result<()> {
    let file = RealDisk.create(&started_path(config))?;
    if let Record::MovedOn(revision) = record {
        file.write_at(format!("{}\n", revision.unwrap_or(i64::MAX)).as_bytes(), 0)?;
    }
    file.sync_data()?;
    RealDisk.sync_dir(&config.snap_dir())
}

/// Records that a restored database has passed [`check`].
pub fn note_start(config: &Config, stored_state: &Stored) -> io::Result<()> {
    if stored_state.is_restored() {
        set_record(config, Record::Started)
    } else {
        Ok(())
    }
}

/// Returns the path of an empty marker file. If the file exists, the member last ran with its WAL in `wal_dir`, inside
/// the member directory.
fn wal_marker_path(wal_dir: &Path) -> PathBuf {
    wal_dir.with_extension("inside")
}

/// Records in a marker file whether the WAL is inside the member directory. A failure, such as a full disk, does not
/// prevent startup. The only consequence of a missing marker is that a missing WAL is not treated as proof of data
/// loss.
pub fn record_wal_location(config: &Config) {
    let default_wal_dir = config.member_dir().join("wal");
    let path = wal_marker_path(&default_wal_dir);
    // A symlink or mount point may lead to another volume, which could be mounted late.
    let location = |dir: &Path| {
        dir.symlink_metadata()
            .ok()
            .map(|dir| (dir.dev(), dir.is_dir()))
    };
    let is_on_other_volume = |dir: &Path| location(dir) != location(&config.member_dir());
    let is_inside = config.wal_dir() == default_wal_dir
        && !is_on_other_volume(&default_wal_dir)
        && !is_on_other_volume(&config.snap_dir());
    let update_result = match (is_inside, path.exists()) {
        (true, false) => RealDisk.create(&path).map(drop),
        (false, true) => RealDisk.remove(&path),
        _ => Ok(()),
    };
    // If `--force-new-cluster` has removed the lost-data marker file, this sync also makes that removal durable.
    if let Err(error) = RealDisk.sync_dir(&config.member_dir()).and(update_result) {
        tracing::warn!(path = %path.display(), %error, "failed to record the location of the WAL directory");
    }
}

/// Whether the member last ran with its WAL in `wal_dir`, on the same volume as the database. If not, a missing WAL may
/// still be intact elsewhere: `--wal-dir` may be omitted or wrong, or the WAL's volume may not be mounted yet.
pub fn had_wal_in(wal_dir: &Path) -> bool {
    wal_marker_path(wal_dir).exists()
}
