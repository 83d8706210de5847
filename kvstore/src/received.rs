//! Validates and prepares a database file that was received with a raft snapshot.
//!
//! Raft cannot roll back once it has recorded a snapshot, so everything that a store reads when it opens is validated
//! here first. The file is only modified if the snapshot has a newer membership (see [`Membership::merge`]) or the
//! stored consistent index lags behind the snapshot's.

use std::{collections::BTreeSet, path::Path};

use transport_core::raftpb::{ConfState, Snapshot};

use crate::{
    apply::check_rows,
    backend::{Backend, BackendError, Batch, bolt::BoltBackend},
    bolt::UncheckedDatabase,
    error::RestoreError,
    membership::Membership,
    mvcc::restore::check_key,
    position::{Position, write_index},
    v2store::{self, V2StoreError},
    version::STORAGE_VERSION_SINCE,
};

/// Size of the page cache. Rows are read in order, so few pages are needed twice.
const CACHE_BYTES: usize = 4 << 20;

/// The reason that a received database was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReceivedError {
    /// The file cannot be read or written.
    #[error("cannot use the received database: {0}")]
    Backend(#[from] BackendError),
    /// A row is malformed.
    #[error("the received database has a corrupt record: {0}")]
    Damaged(String),
    /// The database's consistent index does not match the snapshot.
    #[error("the database is at index {found}, but its Raft snapshot is at index {expected}")]
    IndexMismatch {
        /// Index of the snapshot.
        expected: u64,
        /// Index of the last entry in the database; 0 if there is none.
        found: u64,
    },
    /// The snapshot's v2store document cannot be parsed.
    #[error(transparent)]
    Document(#[from] V2StoreError),
}

/// Validates the database file at `path` and updates its membership from the accompanying `snapshot`. Before cluster
/// version 3.6, the snapshot's membership is authoritative. From 3.8, snapshots no longer include a membership.
///
/// # Errors
/// Returns an error if a store could not be opened on the file.
pub fn prepare_received(path: &Path, snapshot: &Snapshot) -> Result<(), ReceivedError> {
    let document = read_document(&snapshot.data)?;
    let file = UncheckedDatabase::open_existing(path, CACHE_BYTES).map_err(BackendError::from)?;
    let backend = BoltBackend::check(file, |key, value| {
        check_key(key, value).map(drop).map_err(ReceivedError::from)
    })?;
    let view = backend.view()?;
    let position = Position::read(&*view)?;
    let metadata = snapshot.metadata.as_ref();
    let expected = metadata.map_or(0, |metadata| metadata.index);
    check_rows(&*view)?;
    let stored_membership = Membership::load(&*view)?;
    if position.index != expected && !lags_behind(&position, expected, &stored_membership) {
        return Err(ReceivedError::IndexMismatch {
            expected,
            found: position.index,
        });
    }
    let snapshot_conf_state = metadata.and_then(|metadata| metadata.conf_state.as_ref());
    if let (Some(stored_conf_state), Some(snapshot_conf_state)) =
        (&position.conf_state, snapshot_conf_state)
        && !same_members(stored_conf_state, snapshot_conf_state)
    {
        // Both raft and the store use the snapshot's configuration, so this is only a warning.
        tracing::warn!(
            stored = stored_conf_state.summary(),
            sent = snapshot_conf_state.summary(),
            "the database received from the leader and its Raft snapshot list different members"
        );
    }
    let mut corrected_membership = Membership::merge(stored_membership.clone(), document);
    corrected_membership.promote(snapshot_conf_state.unwrap_or(&ConfState::default()));
    let mut batch = Batch::default();
    stored_membership.write_diff(&corrected_membership, &mut batch);
    if position.index < expected {
        write_index(expected, &mut batch);
    }
    Ok(backend.commit(&batch)?)
}

/// Returns whether the database may contain all entries up to `expected` even though its consistent index is lower.
/// etcd 3.5.3 and 3.5.4 do not persist the index of an entry that writes nothing, such as a request to list the alarms.
/// The index only catches up with the next write. No entry is missing in that case, because members apply all of a
/// snapshot's entries before they copy the database.
fn lags_behind(position: &Position, expected: u64, membership: &Membership) -> bool {
    let version = membership.cluster_version();
    (1..expected).contains(&position.index)
        && version.is_some_and(|version| version < STORAGE_VERSION_SINCE)
}

fn same_members(a: &ConfState, b: &ConfState) -> bool {
    let sorted = |ids: &[u64]| -> BTreeSet<u64> { ids.iter().copied().collect() };
    sorted(&a.voters) == sorted(&b.voters) && sorted(&a.learners) == sorted(&b.learners)
}

fn read_document(document: &[u8]) -> Result<Option<Membership>, V2StoreError> {
    if document.is_empty() {
        return Ok(None);
    }
    if v2store::holds_client_keys(document)? {
        tracing::warn!(
            "discarding the v2 API data in the snapshot, because the v2 API is not supported"
        );
    }
    v2store::parse(document).map(Some)
}

impl From<RestoreError> for ReceivedError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Backend(BackendError::Damaged(reason)) => ReceivedError::Damaged(reason),
            RestoreError::Backend(error) => ReceivedError::Backend(error),
            other => ReceivedError::Damaged(other.to_string()),
        }
    }
}
