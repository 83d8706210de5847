//! A member's data directory: the log in `wal`, snapshots in `snap`, and a marker file if the member must not restart.
//!
//! All functions block. Invariant: if [`open`] or [`load`] rejects a directory, it does so before modifying anything.

use std::{io, path::Path};

use prost::Message;
use raft_node::{
    ClusterId, Corruption, DurableLog, DurableLogError, DurableLogOptions, Snapshot,
    disk::Access,
    disk::DiskFile,
    wal::{Metadata, WalError},
};
use raft_node_runtime::marker::{Marker, MarkerKind};

use crate::{
    bookmark::Bookmark, error::StartError, machine::SnapshotState, membership::BootstrapRecord,
    settings::Settings, snapshots::Snapshots, state::Application,
};

/// Maximum number of bytes read from a `.beginning` file.
const MAX_BOOTSTRAP_RECORD_BYTES: usize = 1024;

/// Opens this member's log, if it has one. `has_state` indicates that the application's storage holds a bookmark.
pub(crate) fn open(
    settings: &Settings,
    options: &DurableLogOptions,
    has_state: bool,
) -> Result<Option<DurableLog>, StartError> {
    let disk = &settings.disk;
    let dir = settings.dir.display();
    let id = settings.id.0;
    let read_error = || StartError::io(format!("read {dir}"));
    check_marker(settings, MarkerKind::Lost)?;
    check_marker(settings, MarkerKind::Replaced)?;
    let names = match disk.list(&options.snap_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        names => Some(names.map_err(read_error())?),
    };
    if !DurableLog::exists(options).map_err(|error| log_start_error(settings, error))? {
        return if has_state || names.iter().flatten().any(|name| name.contains(".snap")) {
            Err(missing_log_error(settings))
        } else {
            Ok(None)
        };
    } else if names.is_none() {
        return Err(StartError::Damaged(format!(
            "{} is missing",
            options.snap_dir.display()
        )));
    }
    let log =
        DurableLog::open_from_record(options).map_err(|error| log_start_error(settings, error))?;
    match log.metadata().node_id.0 {
        owner_id if owner_id == id => Ok(Some(log)),
        owner_id => Err(StartError::Mismatch(format!(
            "{dir} belongs to member {owner_id}, not to member {id}; give each member its own directory"
        ))),
    }
}

pub(crate) fn missing_log_error(settings: &Settings) -> StartError {
    StartError::Damaged(format!(
        "member {} has a saved state, but no Raft log in {} (to bootstrap a new cluster with an `OnDisk` state, see \
         `adopt_state`)",
        settings.id.0,
        settings.dir.display()
    ))
}

/// Creates an empty log.
pub(crate) fn create(
    settings: &Settings,
    options: &DurableLogOptions,
    metadata: Metadata,
) -> Result<DurableLog, StartError> {
    let action = format!("create {}", options.snap_dir.display());
    settings
        .disk
        .create_dir(&options.snap_dir)
        .map_err(StartError::io(action))?;
    DurableLog::create(options, metadata).map_err(|error| log_start_error(settings, error))
}

/// Converts a log error into a startup error.
pub(crate) fn log_start_error(settings: &Settings, error: DurableLogError) -> StartError {
    match error {
        DurableLogError::Wal(WalError::Locked { .. }) => StartError::InUse(settings.dir.clone()),
        other => classify_error(other.corruption(), other),
    }
}

/// Converts an error into `StartError::Damaged` if `corruption` is set, and into `StartError::Failed` otherwise.
pub(crate) fn classify_error(corruption: Option<Corruption>, error: impl ToString) -> StartError {
    match corruption {
        Some(_) => StartError::Damaged(without_advice(error)),
        None => StartError::failed(error),
    }
}

/// Returns an error's message without the recovery advice from `raft-node`, which is specific to etcd.
pub(crate) fn without_advice(error: impl ToString) -> String {
    let advice = format!("; {}", raft_node::wal::RECOVERY_ADVICE);
    error.to_string().replace(&advice, "")
}

/// Reads the bookmark from the application's storage.
pub(crate) fn read_bookmark<S: Application>(state: &S) -> Result<Option<Bookmark>, StartError> {
    let bytes = state
        .stored_bookmark()
        .map_err(StartError::io("read the state machine's `Bookmark`"))?;
    let bookmark = bytes.map(|bytes| Bookmark::from_bytes(&bytes)).transpose();
    bookmark.map_err(|error| {
        StartError::Damaged(format!("the state machine's storage is corrupt: {error}"))
    })
}

/// Returns the index of the last command that the application made durable itself, without a commit from the replica.
pub(crate) fn applied_index<S: Application>(state: &S) -> Result<u64, StartError> {
    state
        .stored_index()
        .map_err(StartError::io("read the state machine's applied index"))
}

/// Restores the state from the snapshot that the log starts from, unless the application's storage is already at or
/// past that snapshot's index.
pub(crate) fn load<S: Application>(
    snapshots: &Snapshots,
    log: &DurableLog,
    state: Box<S>,
    stored: Option<Bookmark>,
) -> Result<(Box<S>, Bookmark, SnapshotState), StartError> {
    let cluster = snapshots.cluster.0;
    let bookmark = stored.unwrap_or_else(|| Bookmark {
        cluster,
        ..Bookmark::default()
    });
    if bookmark.cluster != cluster {
        return Err(StartError::Mismatch(format!(
            "the state machine's storage belongs to cluster {:x}, but the Raft log belongs to cluster {cluster:x}",
            bookmark.cluster
        )));
    }
    let mut snapshot_state = SnapshotState::new(snapshots.clone(), bookmark.index);
    let is_newer = |snapshot: &&Snapshot| snapshot.index() > bookmark.index;
    let Some(snapshot) = log.snapshot().filter(is_newer) else {
        return Ok((state, bookmark, snapshot_state));
    };
    let index = snapshot.index();
    let path = snapshots.path(snapshot.index());
    let opened = snapshots.open(snapshot).map_err(|error| {
        let reason = match error.kind() {
            io::ErrorKind::NotFound if S::HAS_DISK => format!(
                "the state machine's storage ends at index {}, but the Raft log only has the entries after index \
                 {index}",
                bookmark.index
            ),
            _ => format!("the snapshot {} cannot be used: {error}", path.display()),
        };
        classify_error(Corruption::from_read_error(&error), reason)
    })?;
    let restore_error = |error| {
        StartError::Failed(format!(
            "the application cannot restore {}: {error}",
            path.display()
        ))
    };
    let (state, bookmark) = snapshot_state
        .restore(state, opened)
        .map_err(restore_error)?;
    Ok((state, bookmark, snapshot_state))
}

fn marker(settings: &Settings, kind: MarkerKind) -> Marker<'_> {
    Marker::new(&*settings.disk, &settings.dir, settings.id, kind)
}

/// Writes a marker file that prevents this member from restarting.
pub(crate) fn prevent_restart(settings: &Settings, kind: MarkerKind, reason: &str) {
    if let Err(error) = marker(settings, kind).write(reason) {
        tracing::error!(%error, dir = %settings.dir.display(), reason, "failed to mark a directory as outdated; do not start a member from it again");
    }
}

/// Saves the bootstrap record ([`BootstrapRecord`]) of a restored or recovered cluster to a file, or reloads it from that
/// file. The file is needed because snapshots sent by earlier releases do not include the record.
pub(crate) fn sync_bootstrap_record(
    settings: &Settings,
    cluster: ClusterId,
    record: &mut BootstrapRecord,
) -> io::Result<()> {
    let path = settings.dir.join(format!("{cluster}.beginning"));
    let read = |file: Box<dyn DiskFile>| {
        let mut bytes = [0; MAX_BOOTSTRAP_RECORD_BYTES];
        let length = file.read_at(&mut bytes, 0).ok()?;
        BootstrapRecord::decode(&bytes[..length]).ok()
    };
    let stored = settings.disk.open(&path, Access::Read).ok().and_then(read);
    match stored {
        Some(stored) if !record.has_inherited_state => *record = stored,
        _ if !record.has_inherited_state || stored.as_ref() == Some(record) => {}
        _ => {
            let file = settings.disk.create(&path)?;
            file.write_at(&record.encode_to_vec(), 0)?;
            file.sync_data()?;
            settings.disk.sync_dir(&settings.dir)?;
        }
    }
    Ok(())
}

/// If the old directory that this member was recovered from still exists, writes a marker file to it so that it cannot
/// be started again.
pub(crate) fn retire(settings: &Settings, old_dir: &Path) {
    let old_settings = Settings {
        dir: old_dir.into(),
        ..settings.clone()
    };
    let has_log = old_settings
        .disk
        .exists(&old_dir.join("wal"))
        .unwrap_or(false);
    if has_log
        && !marker(&old_settings, MarkerKind::Replaced)
            .exists()
            .unwrap_or(false)
    {
        let reason = format!(
            "it was recovered as a new cluster in {}",
            settings.dir.display()
        );
        prevent_restart(&old_settings, MarkerKind::Replaced, &reason);
    }
}

fn check_marker(settings: &Settings, kind: MarkerKind) -> Result<(), StartError> {
    let marker = marker(settings, kind);
    let read_error = StartError::io(format!("read {}", settings.dir.display()));
    let Some(reason) = marker.read().map_err(read_error)? else {
        return Ok(());
    };
    let id = settings.id.0;
    let path = marker.path().display();
    let message = format!("member {id} will not start while {path} exists ({reason})");
    Err(match kind {
        MarkerKind::Replaced => StartError::Replaced(format!(
            "{message}. Delete that file only if you have permanently abandoned the new cluster"
        )),
        _ => StartError::LostData(message),
    })
}
