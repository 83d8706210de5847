//! Turns a snapshot into the database of a recovered cluster, which keeps its IDs and has a single voter.

use std::{fs::OpenOptions, path::Path, sync::Arc};

use transport_core::{MemberId, raftpb::SnapshotMetadata};

use super::{
    CACHE_BYTES, CHECKSUM_BYTES, OfflineError, backend_error, io_error, restore::raise_revision,
};
use crate::{
    backend::{Backend, Batch, bolt::BoltBackend},
    membership::{Member, Membership},
    position::Position,
    v2store,
};

/// Rewrites the snapshot file at `path` as a database at `revision`, which is marked as compacted. `local` is its only member.
/// Returns the v2store document for the Raft snapshot at `metadata`.
pub fn recover(
    path: &Path,
    local: Member,
    removed: impl IntoIterator<Item = MemberId>,
    metadata: SnapshotMetadata,
    revision: i64,
) -> Result<Vec<u8>, OfflineError> {
    let remove_checksum = || {
        let file = OpenOptions::new().write(true).open(path)?;
        file.set_len(file.metadata()?.len().saturating_sub(CHECKSUM_BYTES as u64))
    };
    remove_checksum().map_err(io_error("cut", path))?;
    let backend = BoltBackend::open_existing(path, CACHE_BYTES).map_err(backend_error(path))?;
    let view = backend.view().map_err(backend_error(path))?;
    let old = Membership::load(&*view).map_err(backend_error(path))?;
    drop(view);
    let new = Membership::new([local], removed, old.cluster_version());
    let mut batch = Batch::default();
    old.write_diff(&new, &mut batch);
    let position = Position {
        index: metadata.index,
        term: metadata.term,
        conf_state: metadata.conf_state.map(Arc::new),
    };
    position.write(&mut batch);
    raise_revision(revision, &mut batch);
    backend.commit(&batch).map_err(backend_error(path))?;
    Ok(v2store::render(&new))
}
