//! Snapshot reads at a fixed revision, served from the index, the pending rows, the cache and the backend.
//!
//! Invariant: a view's results for a revision are unaffected by later writes, flushes or compactions. If the revision
//! can no longer be read, the view returns `Compacted`, never a partial result.

use std::{ops::ControlFlow, sync::Arc};

use arc_swap::Guard;
use bytes::{Bytes, BytesMut};

use super::{
    history::{Generation, PutHead},
    index::{BelowFloor, Index, NO_FLOOR, Pin},
    interval::KeyInterval,
    keyspace::Keyspace,
    pending::{ReadState, RowValue, VisitPut, missing_row_error},
    revision::Revision,
    row::RowHead,
};
use crate::{cancellation::Cancellation, error::ApplyError, pb::mvccpb::KeyValue};

impl From<BelowFloor> for ApplyError {
    fn from(_: BelowFloor) -> Self {
        ApplyError::Compacted
    }
}

/// A consistent view of the keys at any revision from `compacted` to `current`.
pub(crate) struct ReadView<'k> {
    keyspace: &'k Keyspace,
    read_state: Guard<Arc<ReadState>>,
    /// The newest revision that can be read.
    pub current: i64,
    /// The oldest revision that can be read.
    pub compacted: i64,
    /// Blocks compaction for the lifetime of the view.
    _pin: Option<Pin>,
    cancellation: Cancellation,
    /// Whether a range counts the keys beyond its limit.
    counts_all: bool,
    /// Whether the view may read the backend and scan many keys.
    may_block: bool,
}

/// Reads of more rows than this bypass the cache, so that they do not evict frequently used rows.
pub(super) const CACHED_READ_ROWS: usize = 64;
/// Number of keys scanned between cancellation checks ([`Cancellation`]). Each scanned key counts as `KEY_BYTES` bytes read.
const KEYS_PER_CANCEL_CHECK: usize = 64;
pub(super) const KEY_BYTES: usize = 64;
/// Number of rows to read at a time when a key's create revision, version or lease is not available from the index.
const ROWS_PER_BATCH: usize = 1024;

impl Keyspace {
    /// Returns a view of the published state. While it exists, compaction cannot pass `revision` (≤ 0 means the current
    /// revision). If that revision has already been compacted, the view does not block compaction.
    pub(crate) fn view(&self, revision: i64) -> ReadView<'_> {
        self.view_with_compacted(revision, || self.compacted())
    }

    /// Like [`Self::view`], but calls `compacted` to get the revision of the last compaction.
    fn view_with_compacted(
        &self,
        revision: i64,
        mut compacted: impl FnMut() -> i64,
    ) -> ReadView<'_> {
        loop {
            let compacted = compacted();
            let mut current = 0;
            let pin = self.index.pin(|| {
                current = self.current();
                if revision > 0 {
                    current.min(revision)
                } else {
                    current
                }
            });
            let mut view = ReadView::new(self, current, compacted);
            view._pin = Some(pin);
            // A compaction that started after `compacted` was read may have removed rows that this view needs. Every
            // compaction is published before it starts, so the next iteration will see it.
            if self.index.floor() <= compacted.max(NO_FLOOR) {
                return view;
            }
        }
    }

    /// Like [`Self::view`], but does not block compaction. Use it for one lookup, which may fail with `Compacted`.
    pub(crate) fn unpinned_view(&self) -> ReadView<'_> {
        let compacted = self.compacted();
        ReadView::new(self, self.current(), compacted)
    }
}

impl<'k> ReadView<'k> {
    /// Creates a view of `keyspace`. Every row up to `current` must already be readable.
    pub(crate) fn new(keyspace: &'k Keyspace, current: i64, compacted: i64) -> Self {
        ReadView {
            keyspace,
            read_state: keyspace.read_states.load(),
            current,
            compacted,
            _pin: None,
            cancellation: Cancellation::default(),
            counts_all: true,
            may_block: true,
        }
    }

    /// Lets `cancellation` interrupt the reads.
    pub(crate) fn with_cancellation(mut self, cancellation: &Cancellation) -> Self {
        self.set_cancellation(cancellation);
        self
    }

    pub(super) fn set_cancellation(&mut self, cancellation: &Cancellation) {
        self.cancellation = cancellation.clone();
    }

    /// Makes ranges stop at their limit, without counting the remaining keys.
    pub(crate) fn stop_at_limit(mut self) -> Self {
        self.counts_all = false;
        self
    }

    /// Makes a read fail with `Interrupted` instead of reading the backend or scanning many keys.
    pub(crate) fn in_memory(mut self) -> Self {
        self.may_block = false;
        self
    }

    fn check_may_block(&self) -> Result<(), ApplyError> {
        self.may_block.ok_or(ApplyError::Interrupted)
    }

    fn check_span(&self, interval: KeyInterval<'_>) -> Result<(), ApplyError> {
        let is_small = || self.index().spans_at_most(interval, CACHED_READ_ROWS);
        let may_scan = self.may_block || is_small();
        may_scan.ok_or(ApplyError::Interrupted)
    }

    pub(crate) fn index(&self) -> &'k Index {
        &self.keyspace.index
    }

    pub(super) fn cancellation(&self) -> &Cancellation {
        &self.cancellation
    }

    pub(crate) fn read_state(&self) -> &ReadState {
        &self.read_state
    }

    pub(super) fn shared_read_state(&self) -> Arc<ReadState> {
        Arc::clone(&self.read_state)
    }

    /// Resolves a requested revision to the revision to read, and checks that it is available.
    pub(crate) fn resolve(&self, revision: i64) -> Result<i64, ApplyError> {
        let at_rev = if revision <= 0 {
            self.current
        } else {
            revision
        };
        if at_rev > self.current {
            return Err(ApplyError::FutureRevision);
        }
        if at_rev < self.compacted {
            return Err(ApplyError::Compacted);
        }
        Ok(at_rev)
    }

    /// Returns the record for `key` at revision `at_rev`.
    pub(crate) fn get(&self, key: &[u8], at_rev: i64) -> Result<Option<KeyValue>, ApplyError> {
        match self.keyspace.index.lookup(key, at_rev)? {
            Some(revision) => self.fetch(revision, true).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the revision of a key's last put before the transaction that made `change`. `row` is the row that
    /// `change` wrote, and identifies the key. Returns `None` if that transaction created the key, or if compaction may
    /// have removed the put.
    pub(super) fn put_before(&self, change: Revision, row: &[u8]) -> Option<Revision> {
        let before = change.main - 1;
        if let Some(pending) = self.read_state.pending_row(change) {
            let replaced = pending.replaced?;
            // This condition is only false if the transaction changed the key twice.
            if replaced.main <= before {
                return (self.index().floor() <= before).then_some(replaced);
            }
        }
        let head = RowHead::parse(row).filter(|head| head.create != change.main)?;
        self.index().lookup(head.key, before).ok()?
    }

    /// Returns the revisions of the first `limit` keys in `interval` as of `at_rev`, in key order, and the key count.
    pub(crate) fn revisions(
        &self,
        interval: KeyInterval<'_>,
        at_rev: i64,
        limit: usize,
    ) -> Result<(Vec<Revision>, usize), ApplyError> {
        if let KeyInterval::One(key) = interval {
            let found = self.keyspace.index.lookup(key, at_rev)?;
            let count = usize::from(found.is_some());
            return Ok((found.into_iter().take(limit).collect(), count));
        }
        self.check_span(interval)?;
        let mut revisions = Vec::new();
        let mut counter = self.counter(limit);
        self.keyspace.index.scan(interval, at_rev, |_, revision| {
            if counter.count < limit {
                revisions.push(revision);
            }
            counter.next()
        })?;
        Ok((revisions, self.total_count(counter, interval, at_rev)?))
    }

    /// Returns the key count to report for a finished scan, which may have stopped at its limit.
    fn total_count(
        &self,
        counter: ScanCounter<'_>,
        interval: KeyInterval<'_>,
        at_rev: i64,
    ) -> Result<usize, ApplyError> {
        counter.outcome?;
        if self.counts_all && counter.count >= counter.limit {
            return self.count(interval, Revision::after(at_rev));
        }
        Ok(counter.count)
    }

    /// Returns the number of keys in `interval` just before the change `end`.
    pub(super) fn count(
        &self,
        interval: KeyInterval<'_>,
        end: Revision,
    ) -> Result<usize, ApplyError> {
        let advance = |visited| self.cancellation.advance(visited * KEY_BYTES);
        self.index().count(interval, end, advance)
    }

    /// Returns a key limit for reading `interval` at revision `at_rev`. This is the number of keys whose rows add up to at
    /// least `bytes`, or `limit` if the first `limit` keys do not reach that size.
    pub(crate) fn keys_within(
        &self,
        interval: KeyInterval<'_>,
        at_rev: i64,
        limit: usize,
        bytes: usize,
    ) -> Result<usize, ApplyError> {
        let mut keys = 0;
        let mut total_bytes = 0;
        self.index()
            .scan_heads(interval, Revision::after(at_rev), |_, head| {
                keys += 1;
                total_bytes += head.shape.bytes as usize;
                if keys < limit && total_bytes < bytes {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
        Ok(if total_bytes < bytes { limit } else { keys })
    }

    /// Visits each key that exists now, with the length of its row. Reads only the index.
    pub(crate) fn for_each_size(
        &self,
        interval: KeyInterval<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), ApplyError> {
        let mut key = Vec::new();
        let mut counter = self.counter(usize::MAX);
        let end = Revision::after(self.current);
        self.index().scan_heads(interval, end, |key_ref, head| {
            key.clear();
            (key_ref.parts().iter()).for_each(|part| key.extend_from_slice(part));
            visit(&key, head.shape.bytes.into());
            counter.next()
        })?;
        counter.outcome
    }

    /// Visits the index entry of each key that exists now, for as long as `visit` returns `true`.
    pub(super) fn for_each_head(
        &self,
        interval: KeyInterval<'_>,
        mut visit: impl FnMut(PutHead) -> bool,
    ) -> Result<(), ApplyError> {
        if !matches!(interval, KeyInterval::One(_)) {
            self.check_span(interval)?;
        }
        let mut counter = self.counter(usize::MAX);
        let end = Revision::after(self.current);
        self.index().scan_heads(interval, end, |_, head| {
            if visit(head) {
                counter.next()
            } else {
                ControlFlow::Break(())
            }
        })?;
        counter.outcome
    }

    fn counter(&self, limit: usize) -> ScanCounter<'_> {
        ScanCounter {
            count: 0,
            limit,
            cancellation: &self.cancellation,
            outcome: Ok(()),
        }
    }

    /// Like [`Self::revisions`], but returns records without their values. The index holds most of the other fields, so
    /// few rows have to be read.
    pub(crate) fn heads(
        &self,
        interval: KeyInterval<'_>,
        at_rev: i64,
        limit: usize,
    ) -> Result<(Vec<KeyValue>, usize), ApplyError> {
        self.check_span(interval)?;
        let mut heads = Vec::new();
        let mut counter = self.counter(limit);
        let mut incomplete = Vec::new();
        let mut keys = Arena::default();
        let end = Revision::after(at_rev);
        self.index().scan_heads(interval, end, |key, head| {
            if counter.count < limit {
                if head.shape.has_lease || head.generation.is_none() {
                    incomplete.push((counter.count, head.revision));
                }
                let Generation { create, version } = head.generation.unwrap_or_default();
                heads.push(KeyValue {
                    key: keys.add(key.parts()),
                    create_revision: create,
                    mod_revision: head.revision.main,
                    version,
                    ..Default::default()
                });
            }
            counter.next()
        })?;
        let count = self.total_count(counter, interval, at_rev)?;
        for chunk in incomplete.chunks(ROWS_PER_BATCH) {
            let revisions: Vec<Revision> = chunk.iter().map(|(_, revision)| *revision).collect();
            for ((index, _), record) in chunk.iter().zip(self.fetch_all(&revisions)?) {
                let head = &mut heads[*index];
                head.create_revision = record.create_revision;
                head.version = record.version;
                head.lease = record.lease;
            }
        }
        Ok((heads, count))
    }

    /// Reads the records of these puts.
    pub(crate) fn fetch_all(&self, revisions: &[Revision]) -> Result<Vec<KeyValue>, ApplyError> {
        if let [revision] = revisions {
            let record = self.fetch(*revision, true)?;
            self.cancellation.advance(KEY_BYTES + record.value.len())?;
            return Ok(vec![record]);
        }
        let use_cache = revisions.len() <= CACHED_READ_ROWS;
        let mut records = vec![KeyValue::default(); revisions.len()];
        let mut arena = Arena::default();
        self.for_each_put(revisions.iter().copied(), use_cache, &mut |index, row| {
            let row = match row {
                RowValue::Shared(row) => row.clone(),
                RowValue::Borrowed(row) => arena.add([row]),
            };
            records[index] = self.read_state.decode(revisions[index], row)?;
            Ok(())
        })?;
        Ok(records)
    }

    /// Reads the row of each put in `revisions`, in arbitrary order. Calls `visit` with the put's index in `revisions`
    /// and its row. `use_cache` controls whether the row cache is read and filled.
    pub(super) fn for_each_put(
        &self,
        revisions: impl Iterator<Item = Revision>,
        use_cache: bool,
        visit: &mut VisitPut<'_>,
    ) -> Result<(), ApplyError> {
        let mut visit = |index, row: RowValue<'_>| {
            self.cancellation
                .advance(KEY_BYTES + row.as_slice().len())?;
            visit(index, row)
        };
        let mut missing = Vec::new();
        for (index, revision) in revisions.enumerate() {
            match use_cache.then(|| self.row_in_memory(revision)).flatten() {
                Some(row) => visit(index, RowValue::Shared(&row))?,
                None => missing.push((revision, index)),
            }
        }
        let is_stored =
            |(revision, _): &(Revision, usize)| revision.main <= self.read_state.flushed;
        if missing.iter().any(is_stored) {
            self.check_may_block()?;
        }
        if !use_cache {
            return self.read_state.for_each_put(missing, &mut visit);
        }
        let puts = missing.iter().map(|(revision, _)| *revision).zip(0..);
        self.read_state
            .for_each_put(puts.collect(), &mut |missing_index, row| {
                let (revision, index) = missing[missing_index];
                let row = row.to_bytes();
                self.keyspace.cache.insert(revision, row.clone());
                visit(index, RowValue::Shared(&row))
            })
    }

    fn fetch(&self, revision: Revision, use_cache: bool) -> Result<KeyValue, ApplyError> {
        self.read_state
            .decode(revision, self.row(revision, use_cache)?)
    }

    pub(super) fn row_in_memory(&self, revision: Revision) -> Option<Bytes> {
        if revision.main > self.read_state.flushed
            && let Some(row) = self.read_state.pending_row(revision)
        {
            return Some(row.value.clone());
        }
        self.keyspace.cache.get(revision)
    }

    pub(super) fn row(&self, revision: Revision, use_cache: bool) -> Result<Bytes, ApplyError> {
        if let Some(row) = self.row_in_memory(revision) {
            return Ok(row);
        }
        self.check_may_block()?;
        let found = self.read_state.read_stored(revision)?;
        let value = Bytes::from(found.ok_or_else(|| missing_row_error(revision))?);
        if use_cache {
            self.keyspace.cache.insert(revision, value.clone());
        }
        Ok(value)
    }
}

/// Counts the keys of a scan, and stops it at the limit or on cancellation.
struct ScanCounter<'v> {
    count: usize,
    limit: usize,
    cancellation: &'v Cancellation,
    outcome: Result<(), ApplyError>,
}

impl ScanCounter<'_> {
    fn next(&mut self) -> ControlFlow<()> {
        self.count += 1;
        if self.count.is_multiple_of(KEYS_PER_CANCEL_CHECK) {
            self.outcome = self.cancellation.advance(KEYS_PER_CANCEL_CHECK * KEY_BYTES);
        }
        if self.outcome.is_ok() && self.count < self.limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }
}

/// Copies keys or rows into a few shared allocations.
#[derive(Default)]
struct Arena {
    buffer: BytesMut,
    bytes: usize,
}

impl Arena {
    /// Each new allocation is as large as everything copied so far, within these bounds.
    const MIN_BYTES: usize = 256;
    const MAX_BYTES: usize = 64 << 10;

    fn add<const N: usize>(&mut self, parts: [&[u8]; N]) -> Bytes {
        let len = parts.iter().map(|part| part.len()).sum();
        if self.buffer.capacity() < len {
            let capacity = self.bytes.clamp(Self::MIN_BYTES, Self::MAX_BYTES);
            self.buffer = BytesMut::with_capacity(capacity.max(len));
        }
        self.bytes += len;
        parts
            .iter()
            .for_each(|part| self.buffer.extend_from_slice(part));
        self.buffer.split().freeze()
    }
}

#[cfg(test)]
mod tests;
