//! Detects v2 API data, which etcd 3.5 and earlier keep in the WAL and in snapshots.
//!
//! Servers from 3.6 on do not preserve this data, so the first snapshot would lose it. Invariant: it is only discarded
//! if `--v2-deprecation` permits that (etcd: server/storage/util.go, `AssertNoV2StoreContent`).

use kvstore::v2store::{V2StoreError, log_holds_client_keys};
use transport_core::raftpb::{Entry, Snapshot};

/// Why a log or a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum V2DataError {
    /// It contains v2 API data.
    #[error(
        "detected disallowed {0} for stage --v2-deprecation=write-only: this server would lose \
         the keys and users of the v2 API; keep this member on etcd 3.5, or, if they are not needed, start with \
         --v2-deprecation=write-only-skip-check"
    )]
    Detected(&'static str),
    /// The snapshot's v2 store document is corrupt.
    #[error(transparent)]
    Document(#[from] V2StoreError),
}

/// Rejects a log that contains v2 API data, unless `is_permitted` allows discarding it.
pub fn check(
    is_permitted: bool,
    snapshot: Option<&Snapshot>,
    entries: &[Entry],
) -> Result<(), V2DataError> {
    // These location names match etcd's error messages.
    let is_in_snapshot = log_holds_client_keys(snapshot, &[])?;
    let location = if is_in_snapshot {
        "custom content in v2store"
    } else if log_holds_client_keys(None, entries)? {
        "v2 WAL"
    } else {
        return Ok(());
    };
    if !is_permitted {
        let error = V2DataError::Detected(location);
        if is_in_snapshot {
            tracing::error!(%error, "illegal v2store content");
        }
        return Err(error);
    }
    if is_in_snapshot {
        tracing::warn!(
            "WARNING: --v2-deprecation=write-only-skip-check is enabled; v2 content detected, but validation check is \
             being bypassed"
        );
    }
    tracing::warn!(
        "--v2-deprecation=write-only-skip-check is enabled; the keys and users of the v2 API will be lost"
    );
    Ok(())
}
