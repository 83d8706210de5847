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
    backend::{Bucket, View, WHOLE},
    cancellation::Pace,
    corruption::Corruption,
    error::ApplyError,
};

/// Returns the hash at `revision` (0 means the current revision), together with the current revision.
pub(crate) fn hash_kv(
    keyspace: &Keyspace,
    revision: i64,
    cancellation: &Pace,
) -> Result<(KeyValueHash, i64), ApplyError> {
    if let Some(stored) = keyspace.hashes.at(revision).filter(|_| revision > 0) {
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
    let keeps_any = revision > FIRST_REVISION && keyspace.index.keeps_any(revision, false)?;
    let hash = hash_rows(
        keyspace,
        &view,
        view.compacted,
        revision,
        keeps_any,
        cancellation,
    )?;
    Ok((hash, view.current))
}

/// Computes the hash of the history that remains after a compaction at `at`. Call this before the compaction removes
/// anything.
pub(crate) fn hash_of_compaction(
    keyspace: &Keyspace,
    previous: i64,
    at: i64,
    cancellation: &Pace,
) -> Result<KeyValueHash, ApplyError> {
    let view = keyspace.view(at);
    let keeps_any = keyspace.index.keeps_any(at, true)?;
    hash_rows(keyspace, &view, previous, at, keeps_any, cancellation)
}

/// Hashes the rows up to `revision`. Rows at or before `compacted` may or may not have been deleted yet, so such a row
/// is only included if a compaction at `revision` would keep it.
///
/// `keeps_any` is `false` if that compaction would keep no rows at all. etcd then hashes all rows that still exist, so
/// this function includes the rows that the compaction at `compacted` keeps.
fn hash_rows(
    keyspace: &Keyspace,
    view: &ReadView<'_>,
    compacted: i64,
    revision: i64,
    keeps_any: bool,
    cancellation: &Pace,
) -> Result<KeyValueHash, ApplyError> {
    let kept_at = if keeps_any { revision } else { compacted };
    let mut hash = crc32c::crc32c(Bucket::Key.name().as_bytes());
    let corruption = &view.read_state().corruption;
    let damaged = |key: &[u8]| corruption.row(format!("row {key:02x?} of bucket key is damaged"));
    let mut add = |key: &[u8], value: &[u8]| -> Result<(), ApplyError> {
        cancellation.advance(key.len() + value.len())?;
        let at = RowKey::parse(key).ok_or_else(|| damaged(key))?;
        if at.revision.main <= compacted {
            // Tombstones up to the compaction revision are never hashed. This store keeps a tombstone at exactly that
            // revision, but older etcd patch releases delete it.
            if at.tombstone {
                return Ok(());
            }
            let row = RowHead::parse(value).ok_or_else(|| damaged(key))?;
            if keyspace.index.lookup(row.key, kept_at)? != Some(at.revision) {
                return Ok(());
            }
        }
        hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        Ok(())
    };
    let end = Revision::new(revision.saturating_add(1).max(0), 0).row_key();
    let rows = (Bound::Unbounded, Bound::Excluded(&end[..]));
    let backend = &view.read_state().view;
    let mut added = Ok(());
    let scanned = backend.scan(Bucket::Key, rows, &mut |key, value| {
        added = add(key, value);
        match added {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    });
    scanned.map_err(|error| corruption.note(error))?;
    added?;
    view.read_state()
        .each_pending(0, revision, &mut |at, row| {
            add(&at.to_vec(), row.as_slice()).map(ControlFlow::Continue)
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
    corruption: &Corruption,
    cancellation: &Pace,
) -> Result<u32, ApplyError> {
    let mut hash = 0;
    let mut advanced = Ok(());
    for bucket in Bucket::ALL {
        hash = crc32c::crc32c_append(hash, bucket.name().as_bytes());
        let scanned = view.scan(bucket, WHOLE, &mut |key, value| {
            if bucket != Bucket::Meta || !LOCAL_META.contains(&key) {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
            }
            advanced = cancellation.advance(key.len() + value.len());
            match advanced {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        scanned.map_err(|error| corruption.note(error))?;
        advanced.clone()?;
    }
    Ok(hash)
}
