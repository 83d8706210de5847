//! Reads history in bounded chunks. A [`Chunk`] is one such chunk, filtered to a set of watched intervals.
//!
//! The `follow` and `catch_up` modules both read history this way.
//!
//! Invariant: a chunk ends on a revision boundary, and holds no event of a large revision.

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
};

use super::{interval_index::IntervalIndex, options::Options};
use crate::{
    error::ApplyError,
    mvcc::{Event, EventKind, Revision, RowKey, pending::RowValue, row::RowHead, view::ReadView},
};

/// Limits on the size of a chunk. Reading stops at the first revision boundary after `rows` or `bytes` is reached.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkLimits {
    /// Number of rows read.
    pub rows: usize,
    /// Total size in bytes of the matching events, including their previous records.
    pub bytes: usize,
    /// A revision whose events exceed this size is large. A chunk ends before it, and reading fails if that would leave
    /// no events.
    pub revision_bytes: usize,
}

/// Why a chunk could not be read.
pub(super) enum ReadError {
    Store(ApplyError),
    /// The first revision that has events is this one, and it is large.
    LargeRevision(i64),
}

impl From<ApplyError> for ReadError {
    fn from(error: ApplyError) -> Self {
        ReadError::Store(error)
    }
}

/// Where a read may get its rows from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowSource {
    /// Read only from memory. This takes well under a millisecond and never blocks, so it can run with the registry
    /// locked or on a thread that serves sockets.
    Memory,
    Disk,
}

/// A [`RowSource::Memory`] read gives up on a revision with more rows than this.
const MAX_IN_MEMORY_REVISION_ROWS: usize = 1024;
/// If the watched keys have more changes than this, it is cheaper to scan the history than to look up each change.
const MAX_INDEXED_CHANGES: usize = 256;
/// A lookup that takes this long has probably missed the operating system's page cache.
const COLD_LOOKUP_THRESHOLD: Duration = Duration::from_micros(50);
/// Number of previous records to prefetch after such a lookup. They are scattered over the file, and reading them one at a
/// time would limit watchers to one event per disk round trip.
const PREFETCH_EVENTS: usize = 256;

/// A match between an event and an interval that contains its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hit {
    /// The interval's ID in the index.
    pub interval: u32,
    /// The index into [`Chunk::events`].
    pub event: u32,
}

/// The changes to watched keys within a range of revisions.
pub(super) struct Chunk {
    /// The events, in revision order.
    pub events: Vec<Event>,
    /// The matches between events and watched intervals, in event order.
    pub hits: Vec<Hit>,
    /// The last revision that was read completely.
    pub last_revision: i64,
}

impl Chunk {
    /// Creates a chunk without events, which only takes watchers past `last_revision`.
    pub(super) fn empty(last_revision: i64) -> Chunk {
        Chunk {
            events: Vec::new(),
            hits: Vec::new(),
            last_revision,
        }
    }

    /// Reads from revision `first` up to at most `last`. Looks up an event's previous record if `wants_previous` is
    /// true for any of its intervals. Skips the kinds of events that `filters` excludes. Returns `None` if the rows cannot
    /// be read from `source`.
    pub(super) fn read(
        view: &ReadView<'_>,
        index: &IntervalIndex,
        wants_previous: impl Fn(u32) -> bool,
        filters: Options,
        span: (i64, i64),
        limits: ChunkLimits,
        source: RowSource,
    ) -> Result<Option<Chunk>, ReadError> {
        let Some(mut chunk) = Chunk::read_rows(view, Some(index), filters, span, limits, source)?
        else {
            return Ok(None);
        };
        let missing = chunk.events_missing_previous(wants_previous);
        let is_complete = chunk.add_previous(view, &missing, limits, source)?;
        Ok(is_complete.then_some(chunk))
    }

    /// Reads the events whose keys are in one of the intervals in `index`, without their previous records. If `index`
    /// is `None`, reads all events and leaves `hits` empty.
    pub(super) fn read_rows(
        view: &ReadView<'_>,
        index: Option<&IntervalIndex>,
        filters: Options,
        (first, last): (i64, i64),
        limits: ChunkLimits,
        source: RowSource,
    ) -> Result<Option<Chunk>, ReadError> {
        let is_memory_only = source == RowSource::Memory;
        if is_memory_only && first <= view.read_state().flushed.min(last) {
            return Ok(None);
        }
        let mut events = Vec::<Event>::new();
        let mut hits = Vec::new();
        let mut budget = limits;
        let mut revision = first;
        let mut last_revision = Some(last);
        let mut revision_bytes = 0;
        let mut visit = |row_key: RowKey, row: RowValue<'_>| {
            let main = row_key.revision.main;
            if main != revision {
                if budget.rows == 0 || budget.bytes == 0 {
                    last_revision = Some(main - 1);
                    return Ok(ControlFlow::Break(()));
                }
                revision = main;
                revision_bytes = 0;
            }
            if is_memory_only && row_key.revision.sub as usize >= MAX_IN_MEMORY_REVISION_ROWS {
                last_revision = None;
                return Ok(ControlFlow::Break(()));
            }
            budget.rows = budget.rows.saturating_sub(1);
            let corrupt_error = || view.read_state().corrupt_row_error(row_key.revision);
            let head = RowHead::parse(row.as_slice()).ok_or_else(corrupt_error)?;
            let event = events.len() as u32;
            let previous_hit_count = hits.len();
            let kind = EventKind::of_row(row_key);
            if let Some(index) = index
                && filters.wants(kind)
            {
                index.for_each_containing(head.key, |interval| hits.push(Hit { interval, event }));
            }
            if hits.len() > previous_hit_count || index.is_none() {
                let event = Event::new(kind, row_key.revision, row.to_bytes());
                budget.bytes = budget.bytes.saturating_sub(event.weight());
                revision_bytes += event.weight();
                events.push(event);
                if revision_bytes > limits.revision_bytes {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        };
        // The key index knows when single keys have changed, so their watchers need not read the rest of the history.
        let keys = index
            .filter(|_| !is_memory_only)
            .and_then(IntervalIndex::single_keys);
        let changes = keys.and_then(|keys| {
            view.index()
                .revisions_changing(keys, (first, last), MAX_INDEXED_CHANGES)
        });
        let state = view.read_state();
        if let Some(changes) = changes {
            let mut flow = ControlFlow::Continue(());
            for change in changes {
                state.for_each_row(change, change.main, &mut |row_key, row| {
                    if row_key.revision == change {
                        flow = visit(row_key, row)?;
                    }
                    Ok(ControlFlow::Break(()))
                })?;
                if flow.is_break() {
                    break;
                }
            }
        } else {
            state.for_each_row(Revision::new(first, 0), last, &mut visit)?;
        }
        let Some(last_revision) = last_revision else {
            return Ok(None);
        };
        let mut chunk = Chunk {
            events,
            hits,
            last_revision,
        };
        if revision_bytes > limits.revision_bytes {
            chunk.truncate_before_large(revision)?;
        }
        Ok(Some(chunk))
    }

    /// Recomputes `hits` by matching the events against the intervals in `index`.
    pub(super) fn find_hits(&mut self, index: &IntervalIndex) {
        self.hits.clear();
        for (event, candidate) in (0..).zip(&self.events) {
            index.for_each_containing(candidate.key(), |interval| {
                self.hits.push(Hit { interval, event })
            });
        }
    }

    /// Returns the indexes of the events whose previous record is wanted but has not been looked up, in ascending
    /// order.
    pub(super) fn events_missing_previous(&self, wants_previous: impl Fn(u32) -> bool) -> Vec<u32> {
        let by_event = self.hits.chunk_by(|a, b| a.event == b.event);
        by_event
            .filter(|hits| hits.iter().any(|hit| wants_previous(hit.interval)))
            .map(|hits| hits[0].event)
            .filter(|event| self.events[*event as usize].needs_previous())
            .collect()
    }

    /// Looks up the previous records of the events in `missing`. If those records take the chunk over its size limit,
    /// the chunk is truncated. This can happen because a delete event is small, whereas the deleted record may be
    /// large. Returns `false` if the rows cannot be read from `source`.
    pub(super) fn add_previous(
        &mut self,
        view: &ReadView<'_>,
        missing: &[u32],
        limits: ChunkLimits,
        source: RowSource,
    ) -> Result<bool, ReadError> {
        let mut bytes = 0;
        let mut revision = None;
        let mut prefetched_count = 0;
        let mut revision_bytes = 0;
        for (next, &index) in (1..).zip(missing) {
            let main = self.events[index as usize].revision().main;
            if revision != Some(main) {
                if bytes >= limits.bytes && revision.is_some() {
                    self.truncate_before(main);
                    break;
                }
                revision_bytes = self.revision_weight(index as usize);
            }
            revision = Some(main);
            let started = (source == RowSource::Disk && next > prefetched_count).then(Instant::now);
            let event = &mut self.events[index as usize];
            revision_bytes -= event.weight();
            if !event.find_previous(view, source == RowSource::Disk)? {
                return Ok(false);
            }
            bytes += event.weight();
            revision_bytes += event.weight();
            if revision_bytes > limits.revision_bytes {
                self.truncate_before_large(main)?;
                break;
            }
            if bytes < limits.bytes
                && started.is_some_and(|started| started.elapsed() >= COLD_LOOKUP_THRESHOLD)
            {
                prefetched_count = missing.len().min(next + PREFETCH_EVENTS);
                let events = missing[next..prefetched_count]
                    .iter()
                    .map(|index| &self.events[*index as usize]);
                Event::prefetch_previous(view, events);
            }
        }
        Ok(true)
    }

    /// Returns the total weight of the events that share a revision with the one at this index.
    fn revision_weight(&self, index: usize) -> usize {
        let (before, after) = self.events.split_at(index);
        let has_same_revision = |event: &&Event| event.revision().main == after[0].revision().main;
        let events = before.iter().rev().take_while(has_same_revision);
        let events = events.chain(after.iter().take_while(has_same_revision));
        events.map(Event::weight).sum()
    }

    /// Keeps the events that precede a large revision, so that they are still delivered. Fails if there are none.
    fn truncate_before_large(&mut self, revision: i64) -> Result<(), ReadError> {
        if self.events[0].revision().main == revision {
            return Err(ReadError::LargeRevision(revision));
        }
        self.truncate_before(revision);
        Ok(())
    }

    fn truncate_before(&mut self, main: i64) {
        let retained_len = self
            .events
            .partition_point(|event| event.revision().main < main);
        self.events.truncate(retained_len);
        self.hits.retain(|hit| (hit.event as usize) < retained_len);
        self.last_revision = main - 1;
    }
}
