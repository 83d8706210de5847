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
    backend::{Backend, BackendError, Batch, View, bolt::BoltBackend},
    bolt::UncheckedDatabase,
    error::{OpenError, RestoreError},
    file_identity::FileIdentity,
    files::sync_parent,
    mvcc::{deferred::RetiredKeyspace, restore::check_key},
    position::Position,
};

impl Store {
    /// Replaces the entire state with the snapshot's database file at `received_path`, which is renamed over the
    /// store's file. Call [`prepare_received`](crate::prepare_received) on it first. Existing readers switch to the new
    /// state, but a [`StreamedResponse`](crate::StreamedResponse) that is already in progress keeps reading the old
    /// one.
    ///
    /// # Errors
    /// After an error, the old state is still in place, unless the error occurred while loading the new state.
    pub fn install(
        &mut self,
        received_path: &Path,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        // The caller may not have prepared the file, and a corrupt one must not replace the database.
        let file = self.open_received(received_path)?;
        BoltBackend::check(file, |key, value| check_key(key, value).map(drop))
            .map_err(|error| open_error(&self.config.path, error))?;
        self.install_prepared(received_path, metadata)
    }

    /// Like [`Store::install`], but reads the file once instead of twice. The file must have passed
    /// [`prepare_received`](crate::prepare_received), because corruption is only detected after the old file has been
    /// replaced.
    #[doc(hidden)]
    pub fn install_prepared(
        &mut self,
        received_path: &Path,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        let file = self.open_received(received_path)?;
        failpoint!("applyAfterOpenSnapshot");
        file.peek(|view| check_index(view, metadata.index))
            .map_err(|error| self.backend_error(error))??;
        // Discard the pending changes, because the snapshot already contains them.
        drop(self.threads.stop(true));
        // Rename before indexing. If two indexes do not fit into memory, the next start then only builds the new one.
        replace_database_file(&self.shared.file, received_path, &self.config.path)?;
        self.switch_to(IndexedBackend::from_file(&self.config, Ok(file))?, metadata)
    }

    fn open_received(&self, received_path: &Path) -> Result<UncheckedDatabase, OpenError> {
        UncheckedDatabase::open_existing(received_path, self.config.backend_cache_bytes)
            .map_err(|error| self.backend_error(error))
    }

    fn backend_error(&self, error: impl Into<BackendError>) -> OpenError {
        open_error(&self.config.path, RestoreError::from(error.into()))
    }

    /// Like [`Store::install`], but takes an already opened backend.
    pub fn install_on(
        &mut self,
        backend: Arc<dyn Backend>,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        let view = backend.view().map_err(|error| self.backend_error(error));
        check_index(&*view?, metadata.index)?;
        drop(self.threads.stop(true));
        self.switch_to(IndexedBackend::new(&self.config, backend)?, metadata)
    }

    /// Replaces the state. The background threads must have been stopped.
    fn switch_to(
        &mut self,
        backend: IndexedBackend,
        metadata: &SnapshotMetadata,
    ) -> Result<(), OpenError> {
        let (machine, threads, _) = load(
            &self.config,
            backend,
            &self.shared.metrics,
            &self.durable_index,
        )?;
        self.retired_keyspace = Some(RetiredKeyspace::new(&self.machine.state.response_keyspace));
        self.machine = machine;
        self.threads = threads;
        self.staged_rows = Batch::default();
        self.intermediate_states.clear();
        self.pending_bytes = 0;
        // A database from etcd 3.4 has no term or configuration. The first batch writes the ones from the snapshot.
        self.position = Position {
            index: metadata.index,
            term: metadata.term,
            conf_state: Some(metadata.conf_state.clone().unwrap_or_default().into()),
        };
        self.submitted_index = 0;
        self.durable_index.store(metadata.index, Release);
        Ok(self.publish()?)
    }
}

fn check_index(view: &dyn View, expected: u64) -> Result<(), OpenError> {
    let found = Position::read(view).map_or(0, |position| position.index);
    if found != expected {
        return Err(OpenError::IndexMismatch { expected, found });
    }
    Ok(())
}

/// Renames the received file to the store's path and makes the new name durable.
fn replace_database_file(
    file: &FileIdentity,
    received_path: &Path,
    path: &Path,
) -> Result<(), OpenError> {
    let io_error = |action: &str, source| OpenError::Io {
        doing: format!("{action} {}", path.display()),
        source,
    };
    file.replace(received_path, path)
        .map_err(|error| io_error("renaming the received database to", error))?;
    sync_parent(path).map_err(|error| io_error("syncing the directory of", error))
}
