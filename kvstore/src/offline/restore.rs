//! Restores a snapshot file as the database for a member of a new cluster.
//!
//! The keys, leases, users and cluster version are kept. The membership and the raft log position are replaced (etcd:
//! etcdutl/snapshot/v3_snapshot.go, `Restore`).
//!
//! Invariant: a snapshot file is rejected if a store could not be opened on it.

use std::{
    fs::File,
    io::{Read, Write},
    path::Path,
    sync::Arc,
};

use transport_core::raftpb::{Snapshot, SnapshotMetadata};

use super::{
    CACHE_BYTES, CHECKSUM_BYTES, Epoch, OfflineError, backend_error, corrupt_error, io_error,
    save::{RunningChecksum, has_checksum},
};
use crate::{
    apply::check_rows,
    backend::{Backend, BackendError, Batch, Bucket, View, bolt::BoltBackend},
    files::{create_private, retry_on_eintr},
    membership::{Member, Membership},
    mvcc::{
        Revision,
        restore::{SCHEDULED_COMPACT, check_keys, compact_row},
    },
    position::Position,
    v2store,
};

/// Bytes copied at a time.
const COPY_BYTES: usize = 1 << 20;

/// Options for [`restore`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Accept a file whose checksum is wrong or missing, such as one copied from a data directory.
    pub skip_hash_check: bool,
    /// Increase the revision by this amount and mark all earlier revisions as compacted; 0 does neither. This lets
    /// clients that have seen revisions newer than the snapshot notice that the history has changed.
    pub bump_revision: u64,
}

/// Restores the snapshot file `from` as the database `to` for a member of a new cluster, and returns the matching raft
/// snapshot. `members` lists the members of the new cluster, and `metadata` is the position at which its raft log
/// starts.
///
/// # Errors
/// After an error, `to` is incomplete and must not be used.
pub fn restore(
    from: &Path,
    to: &Path,
    members: Vec<Member>,
    metadata: SnapshotMetadata,
    options: RestoreOptions,
) -> Result<Snapshot, OfflineError> {
    let revision = |_, latest: i64| match options.bump_revision {
        0 => Ok(None),
        bump => (latest.checked_add_unsigned(bump).map(Some))
            .ok_or(OfflineError::Revision { latest, bump }),
    };
    restore_at_revision(
        from,
        to,
        members,
        metadata,
        options.skip_hash_check,
        revision,
    )
}

/// Like [`restore`], but `revision` receives the snapshot's epoch and revision, and returns the one to raise it to, if any.
pub fn restore_at_revision(
    from: &Path,
    to: &Path,
    members: Vec<Member>,
    metadata: SnapshotMetadata,
    skip_hash_check: bool,
    revision: impl FnOnce(Epoch, i64) -> Result<Option<i64>, OfflineError>,
) -> Result<Snapshot, OfflineError> {
    copy_database(from, to, skip_hash_check)?;
    let backend = BoltBackend::open_existing(to, CACHE_BYTES).map_err(backend_error(from))?;
    let view = backend.view().map_err(backend_error(from))?;
    check_rows(&*view).map_err(corrupt_error(from))?;
    let latest = check_keys(&*view).map_err(corrupt_error(from))?;
    let mut batch = Batch::default();
    let document = replace_members(&*view, members, &mut batch).map_err(backend_error(from))?;
    let position = Position {
        index: metadata.index,
        term: metadata.term,
        conf_state: metadata.conf_state.clone().map(Arc::new),
    };
    position.write(&mut batch);
    let term = Position::read(&*view).map_or(0, |position| position.term);
    if let Some(revision) = revision(Epoch::of_term(term), latest)? {
        raise_revision(revision, &mut batch);
    }
    drop(view);
    backend.commit(&batch).map_err(backend_error(to))?;
    Ok(Snapshot {
        data: document.into(),
        metadata: Some(metadata),
    })
}

/// Copies the database without the checksum at its end.
fn copy_database(from: &Path, to: &Path, skip_hash_check: bool) -> Result<(), OfflineError> {
    let mut source = File::open(from).map_err(io_error("open", from))?;
    let length = source.metadata().map_err(io_error("read", from))?.len();
    let is_checksummed = has_checksum(length);
    if !is_checksummed && !skip_hash_check {
        return Err(OfflineError::Unsigned(length));
    }
    let mut target = create_private(to).map_err(io_error("create", to))?;
    let mut checksum = RunningChecksum::default();
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        let len = retry_on_eintr(|| source.read(&mut buffer)).map_err(io_error("read", from))?;
        if len == 0 {
            break;
        }
        if !skip_hash_check {
            checksum.add(&buffer[..len]);
        }
        let write_result = target.write_all(&buffer[..len]);
        write_result.map_err(io_error("write", to))?;
    }
    if !skip_hash_check {
        checksum.check()?;
    }
    if is_checksummed {
        let database_len = length - CHECKSUM_BYTES as u64;
        target.set_len(database_len).map_err(io_error("cut", to))?;
    }
    Ok(())
}

/// Replaces the membership. Returns the v2store document for the new members, which etcd up to 3.7 requires.
fn replace_members(
    view: &dyn View,
    members: Vec<Member>,
    batch: &mut Batch,
) -> Result<Vec<u8>, BackendError> {
    let old = Membership::load(view)?;
    // As in etcd, the document has no cluster version: the new cluster decides on one.
    let document = v2store::render(&Membership::new(members.clone(), [], None));
    let new = Membership::new(members, [], old.cluster_version());
    old.write_diff(&new, batch);
    Ok(document)
}

/// Sets the revision, and marks it as compacted.
pub(super) fn raise_revision(main: i64, batch: &mut Batch) {
    batch.put(Bucket::Key, Revision::new(main, 0).row_key().to_vec(), "");
    batch.put(Bucket::Meta, SCHEDULED_COMPACT, compact_row(main));
}
