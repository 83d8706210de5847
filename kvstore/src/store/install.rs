//! Installs a received snapshot by replacing the store's database with the snapshot's.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Release},
};

use transport_core::{failpoint, raftpb::SnapshotMetadata};

use super::{
    Store,
    load::{IndexedBackend, load, open_error},
};
use crate::{
    backend::{Backend, Batch},
    bolt::UncheckedDatabase,
    config::StoreConfig,
    error::OpenError,
    files::sync_parent,
    mvcc::deferred::RetiredKeyspace,
    own_file::OwnFile,
    position::Position,
};

impl Store {
    /// Replaces the entire state with a snapshot's database file, `received`, which is renamed over the store's file.
    /// Call [`prepare_received`](crate::prepare_received) on it first. Existing readers switch to the new state, but an
    /// [`Answer`](crate::Answer) that is already in progress keeps reading the old one.
    ///
    /// # Errors
    /// After an error, the old state is still in place, unless the error occurred while loading the new state.
    pub fn install(
        &mut self,
        received: &Path,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        let file = UncheckedDatabase::open_existing(received, self.config.backend_cache_bytes);
        let indexed = IndexedBackend::of_file(&self.config, file)?;
        failpoint!("applyAfterOpenSnapshot");
        check_index(&self.config, &*indexed.backend, metadata.index)?;
        // Discard the pending changes, because the snapshot already contains them.
        drop(self.threads.stop(true));
        put_in_place(&self.shared.file, received, &self.config.path)?;
        self.switch_to(indexed, metadata)
    }

    /// Like [`Store::install`], but takes an already opened backend.
    pub fn install_on(
        &mut self,
        backend: Arc<dyn Backend>,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        check_index(&self.config, &*backend, metadata.index)?;
        drop(self.threads.stop(true));
        self.switch_to(IndexedBackend::new(&self.config, backend)?, metadata)
    }

    /// Replaces the state. The background threads must have been stopped.
    fn switch_to(
        &mut self,
        backend: IndexedBackend,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        let (machine, threads, _) =
            load(&self.config, backend, &self.shared.metrics, &self.durable)?;
        self.replaced = Some(RetiredKeyspace::new(&self.machine.state.answered));
        (self.machine, self.threads) = (machine, threads);
        self.staged = Batch::default();
        self.steps.clear();
        self.pending_bytes = 0;
        // A database from etcd 3.4 has no term or configuration. The first batch writes the ones from the snapshot.
        self.position = Position {
            index: metadata.index,
            term: metadata.term,
            conf_state: Some(metadata.conf_state.clone().unwrap_or_default().into()),
        };
        self.handed_over = 0;
        self.durable.store(metadata.index, Release);
        Ok(self.publish()?)
    }
}

fn check_index(
    config: &StoreConfig,
    backend: &dyn Backend,
    expected: u64,
) -> Result<(), OpenError> {
    let view = backend.view();
    let view = view.map_err(|error| open_error(&config.path, error.into()))?;
    let found = Position::read(&*view).map_or(0, |position| position.index);
    if found != expected {
        return Err(OpenError::IndexMismatch { expected, found });
    }
    Ok(())
}

/// Renames the received file to the store's path and makes the new name durable.
fn put_in_place(own: &OwnFile, received: &Path, path: &Path) -> Result<(), OpenError> {
    let io = |doing: &str, source| OpenError::Io {
        doing: format!("{doing} {}", path.display()),
        source,
    };
    own.replace(received, path)
        .map_err(|error| io("renaming the received database to", error))?;
    sync_parent(path).map_err(|error| io("syncing the directory of", error))
}
