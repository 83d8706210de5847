//! Checks that WAL and database belong to one history. With `--wal-dir`, either can be replaced without the other.
//!
//! Invariant: the checks change no file.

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

/// The error for a log that does not fit the database.
pub fn unrelated(config: &Config, reason: String) -> DurableLogError {
    DurableLogError::Unrelated {
        dir: config.wal_dir(),
        reason,
    }
}

/// The last entry in the database, if a new log would not reach it. A new log begins with an entry for each member, as
/// that of a restored database.
pub fn beyond_new_log(config: &Config) -> Result<Option<u64>, OpenError> {
    let (index, _) = Stored::read(&config.database_path())?.applied();
    let members = match config.starts_by_flags() {
        // A member with data must not tell the other founders that it is empty.
        false => 0,
        true => config.initial_cluster.split(',').count() as u64,
    };
    Ok(Some(index).filter(|index| *index > members))
}

/// Checks that the log continues the database, or has a received database that replaces it.
pub fn check(config: &Config, log: &DurableLog, stored: &Stored) -> Result<(), DurableLogError> {
    difference(config, log, stored).map_or(Ok(()), |reason| Err(unrelated(config, reason)))
}

fn difference(config: &Config, log: &DurableLog, stored: &Stored) -> Option<String> {
    let (index, term) = stored.applied();
    let (first, last) = (log.snapshot().map_or(0, Snapshot::index), log.last_index());
    if index < first {
        let received = config.snap_dir().join(SnapDir::file_name(first));
        // The first words are etcd's.
        // A file that cannot be examined is reported when it is opened.
        return (!RealDisk.exists(&received).unwrap_or(true)).then(|| {
            format!(
                "failed to find database snapshot file (snap: snapshot file doesn't exist): {}, and the database ends \
                 at index {index}, before the log's snapshot at index {first}",
                received.display()
            )
        });
    }
    if index > last {
        return Some(format!(
            "the log ends at index {last}, but the database has applied index {index}"
        ));
    }
    // A restore writes both: a log that begins with a snapshot in term 1, and a database at that index.
    let begin_together = index == first && log.term(index) == Some(1);
    // A lower term is corrected, and so is any after a restore: etcd 3.4 does not update it.
    if let Some(logged) = log
        .term(index)
        .filter(|logged| *logged < term && !begin_together)
    {
        return Some(format!(
            "entry {index} has term {logged} in the log, but term {term} in the database"
        ));
    }
    if stored.is_restored() {
        let started = started_path(config);
        let is_known = match record(config) {
            Some(record) => record == Record::Started,
            // Go's server leaves no record. But a log in the data directory was restored with it.
            None => begin_together && config.wal_dir().starts_with(config.member_dir()),
        };
        return (stored.lacks_requests(log.entries()) && !is_known).then(|| {
            format!(
                "the database was restored from a backup, but the log has requests up to index {last}, which would be \
                 applied to it (if they were made after the restore, make {} an empty file)",
                started.display()
            )
        });
    }
    let membership = stored.membership();
    let is_known = |id: &MemberId| membership.member(*id).is_some() || membership.is_removed(*id);
    let logged = logged_members(log, index);
    let are_strangers =
        !logged.is_empty() && membership.members().len() > 0 && !logged.iter().any(is_known);
    are_strangers.then(|| {
        let cluster = log.metadata().cluster_id;
        format!("the database knows no member of the log's cluster {cluster}")
    })
}

/// The members that the log names up to `index`.
fn logged_members(log: &DurableLog, index: u64) -> Vec<MemberId> {
    let state = log
        .snapshot()
        .and_then(|snapshot| snapshot.metadata.as_ref()?.conf_state.as_ref());
    let first = state.into_iter().flat_map(|state| &state.voters).copied();
    let changed = log
        .entries()
        .iter()
        .filter(|entry| entry.index <= index && entry.kind() == Some(EntryType::ConfChange))
        .filter_map(|entry| Some(decode_conf_change(entry.data.clone()).ok()?.node_id));
    first.chain(changed).map(MemberId).collect()
}

/// This file has the [`Record`] of a restored database. The old log of a cluster has the same ids and the same first entries
/// as the new one. So nothing else tells it from a new log that is ahead after a crash.
fn started_path(config: &Config) -> PathBuf {
    config.snap_dir().join("db.started")
}

/// What has become of the last restored database in this directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// It was started with the log. The file is empty.
    Started,
    /// It has stored later entries. So a database that is as a restore has left it is another one.
    MovedOn,
}

/// The record of this directory, if a restored database was ever started in it.
pub fn record(config: &Config) -> Option<Record> {
    Some(match fs::metadata(started_path(config)).ok()?.len() {
        0 => Record::Started,
        _ => Record::MovedOn,
    })
}

/// Replaces the record.
pub fn set_record(config: &Config, record: Record) -> io::Result<()> {
    let file = RealDisk.create(&started_path(config))?;
    if record == Record::MovedOn {
        file.write_at(b"The restored database has stored later entries.\n", 0)?;
    }
    file.sync_data()?;
    RealDisk.sync_dir(&config.snap_dir())
}

/// Records that a restored database has passed [`check`].
pub fn note_start(config: &Config, stored: &Stored) -> io::Result<()> {
    match stored.is_restored() {
        true => set_record(config, Record::Started),
        false => Ok(()),
    }
}

/// This empty file shows that the last start had its log in `wal_dir`, within the member's directory.
fn inside_path(wal_dir: &Path) -> PathBuf {
    wal_dir.with_extension("inside")
}

/// Records whether the log is within the member's directory. Without the record, a missing log only proves less. So a
/// full disk does not stop the start.
#[doc(hidden)]
pub fn note_place_of_log(config: &Config) {
    let usual = config.member_dir().join("wal");
    let path = inside_path(&usual);
    // A link or a mount point may be another volume, which can be late.
    let place = |dir: &Path| {
        dir.symlink_metadata()
            .ok()
            .map(|dir| (dir.dev(), dir.is_dir()))
    };
    let is_apart = |dir: &Path| place(dir) != place(&config.member_dir());
    let is_inside = config.wal_dir() == usual && !is_apart(&usual) && !is_apart(&config.snap_dir());
    let changed = match (is_inside, path.exists()) {
        (true, false) => RealDisk.create(&path).map(drop),
        (false, true) => RealDisk.remove(&path),
        _ => Ok(()),
    };
    // The sync also covers a note of lost data that `--force-new-cluster` has removed.
    if let Err(error) = RealDisk.sync_dir(&config.member_dir()).and(changed) {
        tracing::warn!(path = %path.display(), %error, "failed to record where the WAL is");
    }
}

/// Whether the last start had its log in `wal_dir`, on the volume of the database. If not, a log that is not there may
/// be whole: `--wal-dir` may be forgotten or wrong, or its volume late.
#[doc(hidden)]
pub fn had_log_in(wal_dir: &Path) -> bool {
    inside_path(wal_dir).exists()
}
