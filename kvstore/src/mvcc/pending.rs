//! The write buffer, which holds rows that have not been committed to the backend yet, and the [`ReadState`] that
//! readers use.
//!
//! The apply thread appends rows to the buffer, which is a list of chunks. A reader that holds a [`ReadState`] sees all
//! rows appended so far, without taking a lock. Once a batch has been committed, the flush thread publishes a new
//! `ReadState`. Its backend view contains the batch, so it omits the chunks whose rows are all in that view. Readers of
//! the old `ReadState` keep the old chunks alive.
//!
//! Invariant: once a revision has been published, every `ReadState` loaded afterwards contains that revision's rows,
//! either in its backend view or in a chunk.

use std::{
    ops::{Bound, ControlFlow},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::*},
    },
};

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;

use super::{
    revision::{Revision, RowKey},
    row,
    tombstones::Tombstones,
};
use crate::{
    backend::{Bucket, View},
    corruption::CorruptionFlag,
    error::ApplyError,
    pb::mvccpb::KeyValue,
};

/// Maximum number of rows per chunk. Flushed rows are freed one chunk at a time.
const CHUNK_ROWS: usize = 512;
/// A chunk that holds this many bytes is full.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// A row that may not be in the backend yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingRow {
    pub key: RowKey,
    pub value: Bytes,
    /// The put that this change replaces or deletes. It is recorded during apply, so that watches and the cache do not
    /// have to look it up again.
    pub replaced: Option<Revision>,
}

/// An append-only run of rows, with one writer and any number of readers.
struct Chunk {
    first: Revision,
    /// The row slots, which are filled in order.
    rows: Box<[OnceLock<PendingRow>]>,
    /// Part of a large delete. A chunk that holds these has no row slots.
    tombstones: Option<Arc<Tombstones>>,
    /// Set when the chunk is full.
    sealed: AtomicBool,
}

impl Chunk {
    fn rows(&self) -> impl Iterator<Item = &PendingRow> {
        self.rows.iter().map_while(OnceLock::get)
    }

    fn find(&self, revision: Revision) -> Option<&PendingRow> {
        let index = self.rows.binary_search_by(|row| match row.get() {
            Some(row) => row.key.revision.cmp(&revision),
            None => std::cmp::Ordering::Greater,
        });
        self.rows[index.ok()?].get()
    }

    fn is_covered(&self, flushed: i64) -> bool {
        self.sealed.load(Acquire)
            && self.first.main <= flushed
            && self
                .rows()
                .last()
                .is_none_or(|row| row.key.revision.main <= flushed)
    }
}

/// The callback of [`ReadState::for_each_put`].
pub(super) type VisitPut<'a> = dyn FnMut(usize, RowValue<'_>) -> Result<(), ApplyError> + 'a;

pub(super) fn missing_row_error(revision: Revision) -> ApplyError {
    ApplyError::Backend(format!(
        "row {revision} is in the index, but not in the store"
    ))
}

/// A backend view together with the rows that are newer than the view.
pub(crate) struct ReadState {
    pub view: Arc<dyn View>,
    /// The view holds every row up to this main revision.
    pub flushed: i64,
    pub corruption: CorruptionFlag,
    chunks: Vec<Arc<Chunk>>,
}

impl ReadState {
    /// Returns the row at `revision` if it is still in the write buffer, unless it is a packed tombstone.
    pub(crate) fn pending_row(&self, revision: Revision) -> Option<&PendingRow> {
        let index = self.chunks.partition_point(|chunk| chunk.first <= revision);
        self.chunks[index.checked_sub(1)?].find(revision)
    }

    /// Reads the row at `revision` from the backend view.
    pub(crate) fn read_stored(&self, revision: Revision) -> Result<Option<Vec<u8>>, ApplyError> {
        let found = self.view.get(Bucket::Key, &revision.row_key());
        Ok(found.map_err(|error| self.corruption.observe_error(error))?)
    }

    /// Reads the row at each of these revisions, and calls `visit` with the number that accompanies it. The rows are
    /// visited in backend order, so that each page is read only once.
    pub(super) fn for_each_put(
        &self,
        mut puts: Vec<(Revision, usize)>,
        visit: &mut VisitPut<'_>,
    ) -> Result<(), ApplyError> {
        puts.sort_unstable();
        let (stored, pending) =
            puts.split_at(puts.partition_point(|(revision, _)| revision.main <= self.flushed));
        if !stored.is_empty() {
            self.for_each_stored(stored, visit)?;
        }
        pending.iter().try_for_each(|&(revision, index)| {
            let row = self
                .pending_row(revision)
                .ok_or_else(|| missing_row_error(revision))?;
            visit(index, RowValue::Shared(&row.value))
        })
    }

    /// Hints that the rows of these puts will be read soon.
    pub(super) fn prefetch(&self, puts: impl Iterator<Item = Revision>) {
        let stored = puts.filter(|put| put.main <= self.flushed);
        let keys: Vec<_> = stored.map(|put| put.row_key()).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        self.view.prefetch(Bucket::Key, &keys);
    }

    fn for_each_stored(
        &self,
        puts: &[(Revision, usize)],
        visit: &mut VisitPut<'_>,
    ) -> Result<(), ApplyError> {
        let keys: Vec<_> = puts
            .iter()
            .map(|(revision, _)| revision.row_key())
            .collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let mut next = 0;
        let mut outcome = Ok(());
        let read_result = self.view.get_each(Bucket::Key, &keys, &mut |index, value| {
            if index != next {
                return ControlFlow::Break(());
            }
            next += 1;
            outcome = visit(puts[index].1, RowValue::Borrowed(value));
            match outcome {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        read_result.map_err(|error| self.corruption.observe_error(error))?;
        outcome?;
        let Some((revision, _)) = puts.get(next) else {
            return Ok(());
        };
        // A row is missing. If that is because its key is corrupt, a scan reports the corruption.
        let ignore = &mut |_, _: RowValue<'_>| Ok(ControlFlow::Continue(()));
        self.for_each_row(Revision::new(revision.main - 1, 0), revision.main, ignore)?;
        Err(missing_row_error(*revision))
    }

    /// Decodes the `KeyValue` in the row at `revision`.
    pub(crate) fn decode(&self, revision: Revision, row: Bytes) -> Result<KeyValue, ApplyError> {
        let describe = |error| format!("row {revision} is damaged: {error}");
        row::decode(row).map_err(|error| self.corruption.corrupt_row(describe(error)))
    }

    /// Sets the corruption flag and returns the error for an unparsable row at `revision`.
    pub(crate) fn corrupt_row_error(&self, revision: Revision) -> ApplyError {
        self.corruption
            .corrupt_row(format!("row {revision} is damaged"))
    }

    /// Returns the rows that are newer than the view, in ascending order, up to main revision `last`. Omits packed
    /// tombstones.
    pub(crate) fn unpacked_rows(&self, last: i64) -> impl Iterator<Item = &PendingRow> {
        let rows = self.chunks.iter().flat_map(|chunk| chunk.rows());
        rows.skip_while(move |row| row.key.revision.main <= self.flushed)
            .take_while(move |row| row.key.revision.main <= last)
    }

    /// Like [`Self::for_each_row`], but only visits the rows that are newer than the view.
    pub(crate) fn for_each_pending(
        &self,
        start: Revision,
        last: i64,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), ApplyError> {
        let start = start.max(Revision::after(self.flushed));
        // Begin one chunk earlier, because it may contain `start`.
        let starts_before = |chunk: &Arc<Chunk>| chunk.first < start;
        let skipped = self.chunks.partition_point(starts_before).saturating_sub(1);
        for chunk in &self.chunks[skipped..] {
            for row in chunk.rows().skip_while(|row| row.key.revision < start) {
                if row.key.revision.main > last
                    || visit(row.key, RowValue::Shared(&row.value))?.is_break()
                {
                    return Ok(());
                }
            }
            if let Some(run) = &chunk.tombstones
                && (start.main..=last).contains(&chunk.first.main)
            {
                for (row_key, row) in run.rows(start) {
                    if visit(row_key, RowValue::Borrowed(&row.value))?.is_break() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Visits the rows from `start` to the end of main revision `last` in ascending order until `visit` breaks. Rows
    /// deleted by compaction are silently absent, so the caller must either prevent compaction or tolerate the gaps.
    pub(crate) fn for_each_row(
        &self,
        start: Revision,
        last: i64,
        visit: &mut VisitRow<'_>,
    ) -> Result<(), ApplyError> {
        let end = Revision::after(last.min(self.flushed));
        if start < end {
            let from = start.row_key();
            let to = end.row_key();
            let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
            let mut outcome = Ok(ControlFlow::Continue(()));
            let scan_result = self.view.scan(Bucket::Key, range, &mut |key, value| {
                outcome = match RowKey::parse(key) {
                    Some(key) => visit(key, RowValue::Borrowed(value)),
                    None => Err(self
                        .corruption
                        .corrupt_row(format!("{key:02x?} is not a revision"))),
                };
                *outcome.as_ref().unwrap_or(&ControlFlow::Break(()))
            });
            scan_result.map_err(|error| self.corruption.observe_error(error))?;
            if outcome?.is_break() {
                return Ok(());
            }
        }
        self.for_each_pending(start, last, visit)
    }
}

/// The callback of [`ReadState::for_each_row`].
type VisitRow<'a> = dyn FnMut(RowKey, RowValue<'_>) -> Result<ControlFlow<()>, ApplyError> + 'a;

/// The value of a row.
#[derive(Clone, Copy)]
pub(crate) enum RowValue<'a> {
    /// The row is in memory and can be cloned cheaply.
    Shared(&'a Bytes),
    /// The row is borrowed from a backend page or a temporary buffer, and is only valid during the visit.
    Borrowed(&'a [u8]),
}

impl RowValue<'_> {
    pub(crate) fn as_slice(&self) -> &[u8] {
        match self {
            RowValue::Shared(row) => row,
            RowValue::Borrowed(row) => row,
        }
    }

    /// Returns the bytes as an owned value.
    pub(crate) fn to_bytes(self) -> Bytes {
        match self {
            RowValue::Shared(row) => row.clone(),
            RowValue::Borrowed(row) => Bytes::copy_from_slice(row),
        }
    }
}

/// Publishes the current [`ReadState`].
pub(crate) struct ReadStatePublisher {
    current: ArcSwap<ReadState>,
}

impl ReadStatePublisher {
    /// Starts with a view that holds every row up to `flushed`.
    pub(crate) fn new(view: Arc<dyn View>, flushed: i64) -> Self {
        ReadStatePublisher {
            current: ArcSwap::from_pointee(ReadState {
                view,
                flushed,
                corruption: CorruptionFlag::default(),
                chunks: Vec::new(),
            }),
        }
    }

    /// Returns the current state.
    pub(crate) fn load(&self) -> Guard<Arc<ReadState>> {
        self.current.load()
    }

    /// Publishes a view that holds every row up to main revision `flushed`.
    pub(crate) fn publish_flushed(&self, view: Arc<dyn View>, flushed: i64) {
        let is_needed = |chunk: &&Arc<Chunk>| !chunk.is_covered(flushed);
        // If the apply thread adds a chunk concurrently, `rcu` runs the closure again.
        self.current.rcu(|current| ReadState {
            view: view.clone(),
            flushed: current.flushed.max(flushed),
            corruption: current.corruption.clone(),
            chunks: current.chunks.iter().filter(is_needed).cloned().collect(),
        });
    }

    fn add_chunk(&self, chunk: Arc<Chunk>) {
        self.current.rcu(|current| {
            let mut chunks = Vec::with_capacity(current.chunks.len() + 1);
            chunks.extend(current.chunks.iter().cloned());
            chunks.push(chunk.clone());
            ReadState {
                view: current.view.clone(),
                flushed: current.flushed,
                corruption: current.corruption.clone(),
                chunks,
            }
        });
    }
}

/// Appends rows to the chunks. Owned by the apply thread.
#[derive(Default)]
pub(crate) struct Appender {
    chunk: Option<Arc<Chunk>>,
    len: usize,
    bytes: usize,
}

impl Appender {
    /// Appends a row. Rows must be appended in ascending revision order.
    pub(crate) fn push(&mut self, read_states: &ReadStatePublisher, row: PendingRow) {
        let is_open = |chunk: &Arc<Chunk>| !chunk.sealed.load(Relaxed);
        let chunk = match self.chunk.take().filter(is_open) {
            Some(chunk) => chunk,
            None => self.start_chunk(read_states, row.key.revision),
        };
        self.bytes += row.value.len();
        let vacant = chunk.rows[self.len].set(row).is_ok();
        debug_assert!(vacant, "one writer fills each slot once");
        self.len += 1;
        if self.len == CHUNK_ROWS || self.bytes >= MAX_CHUNK_BYTES {
            chunk.sealed.store(true, Release);
        }
        self.chunk = Some(chunk);
    }

    /// Appends a run of tombstones as a chunk of its own.
    pub(crate) fn push_tombstones(
        &mut self,
        read_states: &ReadStatePublisher,
        run: Arc<Tombstones>,
    ) {
        if let Some(chunk) = self.chunk.take() {
            chunk.sealed.store(true, Release);
        }
        read_states.add_chunk(Arc::new(Chunk {
            first: run.revision(0),
            rows: Box::default(),
            tombstones: Some(run),
            sealed: AtomicBool::new(true),
        }));
    }

    fn start_chunk(&mut self, read_states: &ReadStatePublisher, first: Revision) -> Arc<Chunk> {
        let chunk = Arc::new(Chunk {
            first,
            rows: (0..CHUNK_ROWS).map(|_| OnceLock::new()).collect(),
            tombstones: None,
            sealed: AtomicBool::new(false),
        });
        read_states.add_chunk(chunk.clone());
        self.len = 0;
        self.bytes = 0;
        chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::{Backend, memory::MemoryBackend};

    fn view() -> Arc<dyn View> {
        MemoryBackend::default().view().unwrap()
    }

    fn key(main: i64) -> RowKey {
        RowKey {
            revision: Revision::new(main, 0),
            tombstone: false,
        }
    }

    fn row(main: i64, bytes: usize) -> PendingRow {
        PendingRow {
            key: key(main),
            value: vec![0; bytes].into(),
            replaced: None,
        }
    }

    fn is_buffered(read_state: &ReadState, main: i64) -> bool {
        read_state
            .pending_row(Revision::new(main, 0))
            .is_some_and(|row| row.key == key(main))
    }

    #[test]
    fn rows_are_released_once_the_published_view_contains_them() {
        let read_states = ReadStatePublisher::new(view(), 1);
        let mut appender = Appender::default();
        let last = 2 + 3 * CHUNK_ROWS as i64 + 7;
        for main in 2..=last {
            appender.push(&read_states, row(main, 3));
        }
        let old = read_states.load();
        assert!((2..=last).all(|main| is_buffered(&old, main)));
        assert!(!is_buffered(&old, 1) && !is_buffered(&old, last + 1));
        // Flushing up to a revision in the middle of the second chunk releases only the first chunk.
        let flushed = 2 + CHUNK_ROWS as i64 + 5;
        read_states.publish_flushed(view(), flushed);
        let new = read_states.load();
        assert!(!is_buffered(&new, 2));
        assert!((flushed + 1..=last).all(|main| is_buffered(&new, main)));
        let rows: Vec<i64> = new
            .unpacked_rows(last - 1)
            .map(|row| row.key.revision.main)
            .collect();
        assert_eq!(rows, (flushed + 1..last).collect::<Vec<_>>());
        assert!(
            (2..=last).all(|main| is_buffered(&old, main)),
            "a reader of the old state keeps its rows"
        );
        // All rows are flushed. The chunk that is being filled stays.
        read_states.publish_flushed(view(), last);
        appender.push(&read_states, row(last + 1, 0));
        let new = read_states.load();
        assert_eq!(new.unpacked_rows(i64::MAX).count(), 1);
        assert!(is_buffered(&new, last + 1));
        assert_eq!(new.chunks.len(), 1);
    }

    #[test]
    fn each_large_row_fills_a_write_buffer_chunk_that_is_freed_on_flush() {
        let read_states = ReadStatePublisher::new(view(), 1);
        let mut appender = Appender::default();
        for main in 2..6 {
            appender.push(&read_states, row(main, MAX_CHUNK_BYTES));
        }
        assert_eq!(read_states.load().chunks.len(), 4);
        read_states.publish_flushed(view(), 5);
        assert!(
            read_states.load().chunks.is_empty(),
            "full chunks leave at once"
        );
    }
}
