//! Changes the storage version of a database file.

use std::path::Path;

use super::{CACHE_BYTES, OfflineError, about, damaged};
use crate::{
    apply::{STORAGE_VERSION, schema_row, write_schema},
    backend::{Backend, Batch, Bucket, bolt::BoltBackend},
    position::Position,
    version::{UNVERSIONED_STORAGE, Version},
};

/// Changes a database's storage version. `decide` receives the current version and returns the new one. The file stays
/// locked throughout. Returns the previous version.
///
/// etcd: storage/schema/schema.go, `UnsafeDetectSchemaVersion` and `UnsafeMigrate`.
///
/// # Errors
/// Fails if the file is not a valid database or `decide` returns an error. The file is left unchanged in both cases.
pub fn migrate<E: From<OfflineError>>(
    path: &Path,
    decide: impl FnOnce(Version) -> Result<Version, E>,
) -> Result<Version, E> {
    let backend = BoltBackend::open_existing(path, CACHE_BYTES).map_err(about(path))?;
    let view = backend.view().map_err(about(path))?;
    let unknown = |reason: &str| OfflineError::Damaged {
        path: path.into(),
        reason: reason.into(),
    };
    let stored = view.get(Bucket::Meta, STORAGE_VERSION);
    let present = match stored.map_err(about(path))? {
        Some(row) => str::from_utf8(&row)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| unknown("meta/storageVersion"))?,
        None if Position::read(&*view).map_err(damaged(path))?.term > 0 => UNVERSIONED_STORAGE,
        None => return Err(unknown("missing term information").into()),
    };
    drop(view);
    let wanted = decide(present)?;
    if wanted != present {
        let mut batch = Batch::default();
        write_schema(schema_row(Some(wanted)), &mut batch);
        backend.commit(&batch).map_err(about(path))?;
    }
    Ok(present)
}
