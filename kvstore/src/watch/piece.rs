//! A piece of history, read for a set of watched intervals.
//!
//! Both `follow` and `catch_up` read pieces; they differ only in the limits.

use std::ops::ControlFlow;

use super::interval_index::IntervalIndex;
use crate::{
    error::ApplyError,
    mvcc::{Event, EventKind, row::RowHead, view::ReadView},
};

/// Reading stops at the first end of a revision where one of these is reached.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceLimits {
    /// Rows read.
    pub rows: usize,
    /// Bytes of events found, without the previous records.
    pub bytes: usize,
}

/// An event and one interval that holds its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hit {
    /// The interval's number in the index.
    pub interval: u32,
    /// The index into [`Piece::events`].
    pub event: u32,
}

/// The changes of watched keys within some revisions.
pub(super) struct Piece {
    /// By revision.
    pub events: Vec<Event>,
    /// By event.
    pub hits: Vec<Hit>,
    /// The last revision that was read completely.
    pub reached: i64,
}

impl Piece {
    /// Reads from revision `first` at most to `last`. Looks up the previous record of an event if `wants_previous`
    /// holds for one of its intervals.
    pub(super) fn read(
        view: &ReadView<'_>,
        index: &IntervalIndex,
        wants_previous: impl Fn(u32) -> bool,
        (first, last): (i64, i64),
        limits: PieceLimits,
    ) -> Result<Piece, ApplyError> {
        let (mut events, mut hits) = (Vec::new(), Vec::new());
        let (mut left, mut revision, mut reached) = (limits, first, last);
        view.read_state().each_row(first, last, &mut |at, row| {
            let main = at.revision.main;
            if main != revision {
                if left.rows == 0 || left.bytes == 0 {
                    reached = main - 1;
                    return Ok(ControlFlow::Break(()));
                }
                revision = main;
            }
            left.rows = left.rows.saturating_sub(1);
            let malformed = || ApplyError::Backend(format!("row {} is malformed", at.revision));
            let head = RowHead::parse(row.as_slice()).ok_or_else(malformed)?;
            let (event, known) = (events.len() as u32, hits.len());
            index.each_with(head.key, |interval| hits.push(Hit { interval, event }));
            if hits.len() > known {
                let kind = match at.tombstone {
                    true => EventKind::Delete,
                    false => EventKind::Put,
                };
                let event = Event::new(kind, at.revision, row.to_bytes());
                left.bytes = left.bytes.saturating_sub(event.weight());
                events.push(event);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for hits in hits.chunk_by(|a, b| a.event == b.event) {
            if hits.iter().any(|hit| wants_previous(hit.interval)) {
                events[hits[0].event as usize].find_previous(view)?;
            }
        }
        Ok(Piece {
            events,
            hits,
            reached,
        })
    }
}
