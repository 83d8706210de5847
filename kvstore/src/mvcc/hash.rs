//! HashKV, a checksum of the history up to a revision, and Hash, a checksum of the whole backend.
//!
//! Members compare their HashKV results and raise a corruption alarm if they differ (etcd:
//! server/storage/mvcc/hash.go). The hash must therefore not depend on how many rows compaction has physically deleted
//! so far. A request either returns the exact hash or fails.

use std::ops::{Bound, ControlFlow};

use super::{
    keyspace::{FIRST_REVISION, Keyspace},
    revision::{Revision, RowKey},
    row::RowHead,
    stored_hashes::KeyValueHash,
    view::ReadView,
};
use crate::{
    backend::{ALL_ROWS, Bucket, View},
    cancellation::Cancellation,
    corruption::CorruptionFlag,
    error::ApplyError,
};

/// Returns the hash at `revision` (0 means the current revision), together with the current revision.
pub(crate) fn hash_kv(
    keyspace: &Keyspace,
    revision: i64,
    cancellation: &Cancellation,
) -> Result<(KeyValueHash, i64), ApplyError> {
    if let Some(stored) = keyspace
        .hashes
        .at_revision(revision)
        .filter(|_| revision > 0)
    {
        return Ok((stored, keyspace.current()));
    }
    // Pin the compaction revision, because compacted rows may have to be looked up in the index at that revision.
    let view = keyspace.view(keyspace.compacted().max(FIRST_REVISION));
    if revision > 0 && revision < view.compacted {
        return Err(ApplyError::Compacted);
    }
    if revision > view.current {
        return Err(ApplyError::FutureRevision);
    }
    let revision = if revision == 0 {
        view.current
    } else {
        revision
    };
    // As in etcd, the history up to the first revision is empty.
    let retains_any = revision > FIRST_REVISION && keyspace.index.retains_any(revision, false)?;
    let hash = hash_rows(
        keyspace,
        &view,
        view.compacted,
        revision,
        retains_any,
        cancellation,
    )?;
    Ok((hash, view.current))
}

/// Computes the hash of the history that remains after a compaction at `revision`. Call this before the compaction removes
/// anything.
pub(crate) fn compaction_hash(
    keyspace: &Keyspace,
    previous: i64,
    revision: i64,
    cancellation: &Cancellation,
) -> Result<KeyValueHash, ApplyError> {
    let view = keyspace.view(revision);
    let retains_any = keyspace.index.retains_any(revision, true)?;
    hash_rows(
        keyspace,
        &view,
        previous,
        revision,
        retains_any,
        cancellation,
    )
}

/// Hashes the rows up to `revision`. Rows at or before `compacted` may or may not have been deleted yet, so such a row
/// is only included if a compaction at `revision` would keep it.
///
/// `retains_any` is `false` if that compaction would keep no rows at all. etcd then hashes all rows that still exist, so
/// this function includes the rows that the compaction at `compacted` keeps.
fn hash_rows(
    keyspace: &Keyspace,
    view: &ReadView<'_>,
    compacted: i64,
    revision: i64,
    retains_any: bool,
    cancellation: &Cancellation,
) -> Result<KeyValueHash, ApplyError> {
    let lookup_revision = if retains_any { revision } else { compacted };
    let mut hash = crc32c::crc32c(Bucket::Key.name().as_bytes());
    let corruption = &view.read_state().corruption;
    let corrupt_error =
        |key: &[u8]| corruption.corrupt_row(format!("row {key:02x?} of bucket key is damaged"));
    let mut add = |key: &[u8], value: &[u8]| -> Result<(), ApplyError> {
        cancellation.advance(key.len() + value.len())?;
        let row_key = RowKey::parse(key).ok_or_else(|| corrupt_error(key))?;
        if row_key.revision.main <= compacted {
            // Tombstones up to the compaction revision are never hashed. This store keeps a tombstone at exactly that
            // revision, but older etcd patch releases delete it.
            if row_key.tombstone {
                return Ok(());
            }
            let row = RowHead::parse(value).ok_or_else(|| corrupt_error(key))?;
            if keyspace.index.lookup(row.key, lookup_revision)? != Some(row_key.revision) {
                return Ok(());
            }
        }
        hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        Ok(())
    };
    let end = Revision::new(revision.saturating_add(1).max(0), 0).row_key();
    let rows = (Bound::Unbounded, Bound::Excluded(&end[..]));
    let backend = &view.read_state().view;
    let mut add_result = Ok(());
    let scan_result = backend.scan(Bucket::Key, rows, &mut |key, value| {
        add_result = add(key, value);
        match add_result {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    });
    scan_result.map_err(|error| corruption.observe_error(error))?;
    add_result?;
    view.read_state()
        .for_each_pending(Revision::new(0, 0), revision, &mut |row_key, row| {
            add(&row_key.to_vec(), row.as_slice()).map(ControlFlow::Continue)
        })?;
    Ok(KeyValueHash {
        hash,
        compact_revision: compacted,
        revision,
    })
}

/// Rows of the `meta` bucket that can differ between members with identical data.
const LOCAL_META: [&[u8]; 3] = [b"term", b"consistent_index", b"storageVersion"];

/// Computes a CRC-32C over all buckets of a backend view.
pub(crate) fn hash_backend(
    view: &dyn View,
    corruption: &CorruptionFlag,
    cancellation: &Cancellation,
) -> Result<u32, ApplyError> {
    let mut hash = 0;
    let mut cancel_check = Ok(());
    for bucket in Bucket::ALL {
        hash = crc32c::crc32c_append(hash, bucket.name().as_bytes());
        let scan_result = view.scan(bucket, ALL_ROWS, &mut |key, value| {
            if bucket != Bucket::Meta || !LOCAL_META.contains(&key) {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
            }
            cancel_check = cancellation.advance(key.len() + value.len());
            match cancel_check {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        scan_result.map_err(|error| corruption.observe_error(error))?;
        cancel_check.clone()?;
    }
    Ok(hash)
}
