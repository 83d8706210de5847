//! Streams one watcher's events of a single revision.
//!
//! The events are found twice: once to compute the length of their message, and again for each chunk. Only the second
//! pass reads the previous records, because the index knows their lengths.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use prost::Message;

use super::{Part, StreamedResponse};
use crate::{
    cancellation::Cancellation,
    error::ApplyError,
    fields::field_len,
    mvcc::{
        Event, EventKind, KeyInterval, Revision,
        deferred::ReadPin,
        event::encoded_len,
        pending::RowValue,
        row::RowHead,
        view::{KEY_BYTES, ReadView},
    },
    pb::etcdserverpb::WatchResponse,
};

/// The encoded length of `WatchResponse.fragment`, if it is set.
const FRAGMENT_FLAG_BYTES: usize = 2;

/// A chunk can end within an event, so that a stalled client holds no large value. Each piece reads the event again, which
/// this limits.
const MAX_PIECES_PER_EVENT: usize = 8;

/// A watcher's position within one revision.
#[derive(Clone, Debug)]
pub(crate) struct EventCursor {
    /// The first row that has not been examined.
    pub next: Revision,
    /// Number of bytes of the next event that are in earlier chunks.
    pub offset: usize,
    /// Number of events that remain.
    pub count: usize,
    pub key: Bytes,
    pub range_end: Bytes,
    /// The kind of event that the watcher filters out.
    pub excluded: Option<EventKind>,
    pub prev_kv: bool,
    /// Whether a fragment has been split off before this position.
    pub is_fragmented: bool,
}

/// An event whose previous record has not been read.
struct Found<'a> {
    kind: EventKind,
    revision: Revision,
    key: &'a [u8],
    row: RowValue<'a>,
    previous: Option<Revision>,
    /// The length of the event as a field of its message.
    bytes: usize,
}

impl EventCursor {
    /// Plans the watcher's next message, which has the fields of `head` and as many events as fit below
    /// `fragment_bytes`, but at least one. Moves past these events. Also returns the first key among them.
    pub(crate) fn next_message(
        &mut self,
        pin: &Arc<ReadPin>,
        mut head: WatchResponse,
        fragment_bytes: usize,
        cancellation: &Cancellation,
    ) -> Result<(StreamedResponse, Vec<u8>), ApplyError> {
        let mut events = self.clone();
        let mut bytes = head.encoded_len();
        let mut record_bytes_max = 0;
        let mut first_key = Vec::new();
        let mut count = 0;
        pin.with_view(cancellation, |view| {
            self.advance(view, |found| {
                let is_whole = !events.is_fragmented && count + 1 == events.count;
                let flag_bytes = if is_whole { 0 } else { FRAGMENT_FLAG_BYTES };
                if count == 0 {
                    first_key = found.key.to_vec();
                } else if bytes + found.bytes + flag_bytes >= fragment_bytes {
                    return false;
                }
                count += 1;
                bytes += found.bytes;
                record_bytes_max = record_bytes_max.max(found.bytes.div_ceil(MAX_PIECES_PER_EVENT));
                true
            })
        })?;
        events.count = count;
        self.is_fragmented = true;
        head.fragment = self.count > 0;
        let response = StreamedResponse {
            bytes_left: (bytes + usize::from(head.fragment) * FRAGMENT_FLAG_BYTES) as u64,
            parts: [
                Part::Encoded(head.encode_to_vec().into()),
                Part::Events(Box::new(events)),
            ]
            .into(),
            record_bytes_max,
            counts: (count, 0),
            is_scattered: false,
            pin: pin.clone(),
        };
        Ok((response, first_key))
    }

    /// Appends the next `budget` bytes of events, or more of a large event, and returns their length.
    pub(super) fn read(
        &mut self,
        view: &ReadView<'_>,
        budget: usize,
        out: &mut Vec<u8>,
    ) -> Result<usize, ApplyError> {
        let mut events = Vec::new();
        let mut previous_puts = Vec::new();
        let start = std::mem::take(&mut self.offset);
        let mut bytes = 0;
        let first = self.next;
        let mut last = (first, 0);
        let mut is_resumed = start == 0;
        self.advance(view, |found| {
            if bytes >= start + budget {
                return false;
            }
            is_resumed |= found.revision == first;
            bytes += found.bytes;
            last = (found.revision, found.bytes);
            previous_puts.extend(found.previous.map(|put| (put, events.len())));
            events.push(Event::new(found.kind, found.revision, found.row.to_bytes()));
            true
        })?;
        // A compaction at this very revision removes the earlier of two changes to one key.
        if !is_resumed {
            return Err(ApplyError::Compacted);
        }
        view.read_state()
            .for_each_put(previous_puts, &mut |index, row| {
                events[index].previous = Some(row.to_bytes());
                Ok(())
            })?;
        let (last_revision, last_bytes) = last;
        let end = bytes.min(start + budget.max(last_bytes.div_ceil(MAX_PIECES_PER_EVENT)));
        if end < bytes {
            self.next = last_revision;
            self.offset = last_bytes - (bytes - end);
            self.count += 1;
        }
        out.reserve(end - start);
        let mut position = 0;
        let mut append = |piece: &[u8]| {
            let [from, to] = [start, end].map(|at| at.saturating_sub(position).min(piece.len()));
            out.extend_from_slice(&piece[from..to]);
            position += piece.len();
        };
        let mut framing = Vec::new();
        for event in events {
            event.encode_field_with(true, &mut framing, |framing, row| {
                append(framing);
                framing.clear();
                append(row);
            });
        }
        append(&framing);
        Ok(end - start)
    }

    /// Moves past events for as long as `take` accepts them.
    fn advance(
        &mut self,
        view: &ReadView<'_>,
        mut take: impl FnMut(Found<'_>) -> bool,
    ) -> Result<(), ApplyError> {
        let state = view.read_state();
        let main = self.next.main;
        let interval = KeyInterval::new(&self.key, &self.range_end);
        let mut has_stopped = false;
        state.for_each_row(self.next, main, &mut |row_key, row| {
            let revision = row_key.revision;
            let row_len = row.as_slice().len();
            view.cancellation().advance(KEY_BYTES + row_len)?;
            let corrupt_error = || state.corrupt_row_error(revision);
            let RowHead { key, create, .. } =
                RowHead::parse(row.as_slice()).ok_or_else(corrupt_error)?;
            let kind = EventKind::of_row(row_key);
            if Some(kind) == self.excluded || !interval.contains(key) {
                return Ok(ControlFlow::Continue(()));
            }
            let mut previous = None;
            if self.prev_kv && create != main {
                view.index().scan_heads(
                    KeyInterval::One(key),
                    Revision::new(main, 0),
                    |_, head| {
                        previous = Some(head);
                        ControlFlow::Break(())
                    },
                )?;
            }
            let previous_len = previous.map(|head| head.shape.bytes as usize);
            let is_taken = take(Found {
                kind,
                revision,
                key,
                row,
                previous: previous.map(|head| head.revision),
                bytes: field_len(encoded_len(kind, main, row_len, previous_len)),
            });
            self.next = Revision::new(main, revision.sub + u32::from(is_taken));
            self.count -= usize::from(is_taken);
            has_stopped = !is_taken || self.count == 0;
            Ok(if has_stopped {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        // A compaction at this very revision removes the earlier change of a key that was changed twice.
        has_stopped.ok_or(ApplyError::Compacted)
    }
}
