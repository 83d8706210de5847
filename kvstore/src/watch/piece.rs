//! Reads history in bounded chunks. A [`Piece`] is one such chunk, filtered to a set of watched intervals.
//!
//! The `follow` and `catch_up` modules both read history this way.
//!
//! Invariants: a chunk always ends on a revision boundary, and a revision with more than [`LARGE_REVISION_ROWS`] events
//! is always the first of its chunk.

use std::{
    collections::BTreeMap,
    mem,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use super::{interval_index::IntervalIndex, options::Options};
use crate::{
    error::ApplyError,
    mvcc::{Event, EventKind, Revision, row::RowHead, view::ReadView},
};

/// Limits on the size of a chunk. Reading stops at the first revision boundary after `rows` or `bytes` is reached.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceLimits {
    /// Number of rows read.
    pub rows: usize,
    /// Total size in bytes of the matching events, including their previous records.
    pub bytes: usize,
    /// The same size for a single revision, plus its [delivery](Piece::delivery_bytes). A chunk ends before a
    /// revision that exceeds it, and reading fails if that would leave no events.
    pub revision_bytes: usize,
}

/// Why a chunk could not be read.
pub(super) enum ReadError {
    Store(ApplyError),
    Oversized(Oversized),
}

/// A revision whose watched events exceed [`PieceLimits::revision_bytes`], and what had been read by then.
pub(super) struct Oversized {
    pub revision: i64,
    /// Whether the events fit without their previous records.
    pub is_due_to_previous: bool,
    pub events: Vec<Event>,
    pub hits: Vec<Hit>,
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
const BRIEF_REVISION_ROWS: usize = 1024;
/// A revision with more rows than this is only read for known intervals, and its events are not copied for delivery.
pub(super) const LARGE_REVISION_ROWS: usize = 16 << 10;
/// A lookup that takes this long has probably missed the operating system's page cache.
const COLD_LOOKUP: Duration = Duration::from_micros(50);
/// Number of previous records to prefetch after such a lookup. They are scattered over the file, and reading them one at a
/// time would limit watchers to one event per disk round trip.
const PREFETCH_EVENTS: usize = 256;

/// A match between an event and an interval that contains its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hit {
    /// The interval's ID in the index.
    pub interval: u32,
    /// The index into [`Piece::events`].
    pub event: u32,
}

/// The changes to watched keys within a range of revisions.
pub(super) struct Piece {
    /// The events, in revision order.
    pub events: Vec<Event>,
    /// The matches between events and watched intervals, in event order.
    pub hits: Vec<Hit>,
    /// The last revision that was read completely.
    pub reached: i64,
}

impl Piece {
    /// Reads from revision `first` up to at most `last`. Looks up an event's previous record if `wants_previous` is
    /// true for any of its intervals. Skips the kinds of events that `filters` excludes. Returns `None` if the rows cannot
    /// be read from `source`.
    pub(super) fn read(
        view: &ReadView<'_>,
        (index, wants_previous): (&IntervalIndex, impl Fn(u32) -> bool),
        filters: Options,
        span: (i64, i64),
        limits: PieceLimits,
        source: RowSource,
    ) -> Result<Option<Piece>, ReadError> {
        let Some(mut piece) = Piece::read_rows(view, Some(index), filters, span, limits, source)?
        else {
            return Ok(None);
        };
        let lacking = piece.lacking_previous(wants_previous);
        let is_whole = piece.add_previous(view, &lacking, limits, source)?;
        Ok(is_whole.then_some(piece))
    }

    /// Reads the events whose keys are in one of the intervals in `index`, without their previous records. If `index`
    /// is `None`, reads all events and leaves `hits` empty, but returns `None` for a large revision.
    pub(super) fn read_rows(
        view: &ReadView<'_>,
        index: Option<&IntervalIndex>,
        filters: Options,
        (first, last): (i64, i64),
        limits: PieceLimits,
        source: RowSource,
    ) -> Result<Option<Piece>, ReadError> {
        let is_brief = source == RowSource::Memory;
        if is_brief && first <= view.read_state().flushed.min(last) {
            return Ok(None);
        }
        let revision_rows_max = match (source, index) {
            (RowSource::Memory, _) => BRIEF_REVISION_ROWS,
            (RowSource::Disk, None) => LARGE_REVISION_ROWS,
            (RowSource::Disk, Some(_)) => usize::MAX,
        };
        let mut events = Vec::<Event>::new();
        let mut hits = Vec::new();
        let mut left = limits;
        let mut revision = first;
        let mut reached = Some(last);
        let mut revision_bytes = 0;
        let mut is_oversized = false;
        let mut is_too_long = false;
        view.read_state().each_row(first, last, &mut |at, row| {
            let main = at.revision.main;
            if main != revision {
                if left.rows == 0 || left.bytes == 0 {
                    reached = Some(main - 1);
                    return Ok(ControlFlow::Break(()));
                }
                revision = main;
                revision_bytes = 0;
            }
            if at.revision.sub as usize >= revision_rows_max {
                reached = None;
                return Ok(ControlFlow::Break(()));
            }
            left.rows = left.rows.saturating_sub(1);
            let malformed = || view.read_state().damaged(at.revision);
            let head = RowHead::parse(row.as_slice()).ok_or_else(malformed)?;
            let event = events.len() as u32;
            let known = hits.len();
            let kind = event_kind(at.tombstone);
            if let Some(index) = index
                && filters.wants(kind)
            {
                index.each_with(head.key, |interval| hits.push(Hit { interval, event }));
            }
            if hits.len() > known || index.is_none() {
                if events.len() == LARGE_REVISION_ROWS
                    && let Some(index) = index
                {
                    // Otherwise, watchers that start at different earlier revisions could each need a copy of this one.
                    is_too_long = events[0].revision().main != main;
                    if is_too_long {
                        return Ok(ControlFlow::Break(()));
                    }
                    // Growing the list step by step would take up to three times its final size.
                    let remaining = count_events(view, index, filters, at.revision)?
                        .min(limits.revision_bytes / size_of::<Event>());
                    events.reserve_exact(remaining);
                    hits.reserve_exact(remaining);
                }
                let event = Event::new(kind, at.revision, row.to_bytes());
                left.bytes = left.bytes.saturating_sub(event.weight());
                revision_bytes += event.weight();
                events.push(event);
                let is_large = events.len() > LARGE_REVISION_ROWS;
                let hit_bytes = if is_large { size_of_val(&*hits) } else { 0 };
                is_oversized = revision_bytes + hit_bytes > limits.revision_bytes;
                if is_oversized {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let Some(reached) = reached else {
            return Ok(None);
        };
        let mut piece = Piece {
            events,
            hits,
            reached,
        };
        if is_oversized || revision_bytes + piece.delivery_bytes() > limits.revision_bytes {
            piece.end_before_oversized(revision, false)?;
        } else if is_too_long {
            piece.end_before(revision);
        }
        Ok(Some(piece))
    }

    /// Recomputes `hits` by matching the events against the intervals in `index`.
    pub(super) fn find_hits(&mut self, index: &IntervalIndex) {
        self.hits.clear();
        for (event, found) in (0..).zip(&self.events) {
            index.each_with(found.key(), |interval| {
                self.hits.push(Hit { interval, event })
            });
        }
    }

    /// Returns the indexes of the events whose previous record is wanted but has not been looked up, in ascending
    /// order.
    pub(super) fn lacking_previous(&self, wants_previous: impl Fn(u32) -> bool) -> Vec<u32> {
        let by_event = self.hits.chunk_by(|a, b| a.event == b.event);
        by_event
            .filter(|hits| hits.iter().any(|hit| wants_previous(hit.interval)))
            .map(|hits| hits[0].event)
            .filter(|event| self.events[*event as usize].lacks_previous())
            .collect()
    }

    /// Looks up the previous records of the events in `lacking`. If those records take the chunk over its size limit,
    /// the chunk is truncated. This can happen because a delete event is small, whereas the deleted record may be
    /// large. Returns `false` if the rows cannot be read from `source`.
    pub(super) fn add_previous(
        &mut self,
        view: &ReadView<'_>,
        lacking: &[u32],
        limits: PieceLimits,
        source: RowSource,
    ) -> Result<bool, ReadError> {
        let mut bytes = 0;
        let mut revision = None;
        let mut prefetched = 0;
        let mut revision_bytes = 0;
        for (next, &at) in (1..).zip(lacking) {
            let main = self.events[at as usize].revision().main;
            if revision != Some(main) {
                if bytes >= limits.bytes && revision.is_some() {
                    self.end_before(main);
                    break;
                }
                revision_bytes = self.revision_weight(at as usize) + self.delivery_bytes();
            }
            revision = Some(main);
            let started = (source == RowSource::Disk && next > prefetched).then(Instant::now);
            let event = &mut self.events[at as usize];
            revision_bytes -= event.weight();
            if !event.find_previous(view, source == RowSource::Disk)? {
                return Ok(false);
            }
            bytes += event.weight();
            revision_bytes += event.weight();
            if revision_bytes > limits.revision_bytes {
                self.end_before_oversized(main, true)?;
                break;
            }
            if bytes < limits.bytes && started.is_some_and(|at| at.elapsed() >= COLD_LOOKUP) {
                prefetched = lacking.len().min(next + PREFETCH_EVENTS);
                let events = lacking[next..prefetched]
                    .iter()
                    .map(|at| &self.events[*at as usize]);
                Event::prefetch_previous(view, events);
            }
        }
        Ok(true)
    }

    /// Returns the total weight of the events that share a revision with the one at this index.
    fn revision_weight(&self, at: usize) -> usize {
        let (before, after) = self.events.split_at(at);
        let is_same = |event: &&Event| event.revision().main == after[0].revision().main;
        let events = before.iter().rev().take_while(is_same);
        let events = events.chain(after.iter().take_while(is_same));
        events.map(Event::weight).sum()
    }

    /// Returns the additional memory that it takes to deliver a large revision. An interval needs its own list of events,
    /// although not of their keys and values, unless it can [share](super::notification::Events::share) the revision's
    /// list. For a smaller revision, such a copy is about the size of a stream's queue, and is not counted.
    fn delivery_bytes(&self) -> usize {
        let revision = |at: usize| self.events.get(at).map(|event| event.revision().main);
        if revision(LARGE_REVISION_ROWS) != revision(0) {
            return 0;
        }
        let mut spans = BTreeMap::new();
        for hit in &self.hits {
            let event = hit.event as usize;
            let (_, last, count) = spans.entry(hit.interval).or_insert((event, event, 0));
            *last = event;
            *count = *count + 1;
        }
        let copied = spans.into_values().filter_map(|(first, last, count)| {
            let is_shared = first + count == last + 1 && count > self.events.len() / 2;
            (!is_shared).then_some(count)
        });
        copied.sum::<usize>() * size_of::<Event>() + size_of_val(&*self.hits)
    }

    /// Keeps the events that precede an oversized revision, so that they are still delivered. Fails if there are none.
    fn end_before_oversized(
        &mut self,
        revision: i64,
        is_due_to_previous: bool,
    ) -> Result<(), ReadError> {
        if self.events[0].revision().main == revision {
            return Err(ReadError::Oversized(Oversized {
                revision,
                is_due_to_previous,
                events: mem::take(&mut self.events),
                hits: mem::take(&mut self.hits),
            }));
        }
        self.end_before(revision);
        self.events.shrink_to_fit();
        Ok(())
    }

    fn end_before(&mut self, main: i64) {
        let kept = self
            .events
            .partition_point(|event| event.revision().main < main);
        self.events.truncate(kept);
        self.hits.retain(|hit| (hit.event as usize) < kept);
        self.reached = main - 1;
    }
}

fn event_kind(is_tombstone: bool) -> EventKind {
    if is_tombstone {
        EventKind::Delete
    } else {
        EventKind::Put
    }
}

/// Calls `found` with the interval and kind of each change to a watched key in revisions `first..=last`. Unlike reading
/// a chunk, this keeps nothing in memory.
pub(super) fn each_change(
    view: &ReadView<'_>,
    index: &IntervalIndex,
    (first, last): (i64, i64),
    mut found: impl FnMut(u32, EventKind),
) -> Result<(), ApplyError> {
    let state = view.read_state();
    state.each_row(first, last, &mut |at, row| {
        let head = RowHead::parse(row.as_slice()).ok_or_else(|| state.damaged(at.revision))?;
        index.each_with(head.key, |interval| {
            found(interval, event_kind(at.tombstone))
        });
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(())
}

/// Counts the changes to watched keys from `first` to the end of its transaction.
fn count_events(
    view: &ReadView<'_>,
    index: &IntervalIndex,
    filters: Options,
    first: Revision,
) -> Result<usize, ApplyError> {
    let state = view.read_state();
    let mut count = 0;
    state.each_row(first.main, first.main, &mut |at, row| {
        let mut is_watched = false;
        if at.revision >= first
            && filters.wants(event_kind(at.tombstone))
            && let Some(head) = RowHead::parse(row.as_slice())
        {
            index.each_with(head.key, |_| is_watched = true);
        }
        count += usize::from(is_watched);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(count)
}
