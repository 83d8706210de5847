//! Changes the storage version of a database file.

use std::path::Path;

use super::{CACHE_BYTES, OfflineError, backend_error, corrupt_error};
use crate::{
    apply::{STORAGE_VERSION, storage_version_row, write_storage_version},
    backend::{Backend, Batch, Bucket, bolt::BoltBackend},
    position::Position,
    version::{UNVERSIONED_STORAGE, Version},
};

/// Changes a database's storage version. `choose_version` receives the current version and returns the new one. The
/// file stays locked throughout. Returns the previous version.
///
/// etcd: storage/schema/schema.go, `UnsafeDetectSchemaVersion` and `UnsafeMigrate`.
///
/// # Errors
/// Fails if the file is not a valid database or `choose_version` returns an error. The file is left unchanged in both
/// cases.
pub fn migrate<E: From<OfflineError>>(
    path: &Path,
    choose_version: impl FnOnce(Version) -> Result<Version, E>,
) -> Result<Version, E> {
    let backend = BoltBackend::open_existing(path, CACHE_BYTES).map_err(backend_error(path))?;
    let view = backend.view().map_err(backend_error(path))?;
    let unknown_version = |reason: &str| OfflineError::Damaged {
        path: path.into(),
        reason: reason.into(),
    };
    let stored = view.get(Bucket::Meta, STORAGE_VERSION);
    let current = match stored.map_err(backend_error(path))? {
        Some(row) => str::from_utf8(&row)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| unknown_version("meta/storageVersion"))?,
        None if Position::read(&*view).map_err(corrupt_error(path))?.term > 0 => {
            UNVERSIONED_STORAGE
        }
        None => return Err(unknown_version("missing term information").into()),
    };
    drop(view);
    let target = choose_version(current)?;
    if target != current {
        let mut batch = Batch::default();
        write_storage_version(storage_version_row(Some(target)), &mut batch);
        backend.commit(&batch).map_err(backend_error(path))?;
    }
    Ok(current)
}
