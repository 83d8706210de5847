//! Streamed responses. A response is encoded in chunks, but its total length is known before the first chunk.
//!
//! Each row is already an encoded `KeyValue` record, and the index stores its length. The `plan` module can therefore
//! compute the length of a response without reading its rows, and rows are copied directly from database pages into
//! each chunk. The `cursor` module finds records in key order, and `sorted` handles the other sort orders.
//!
//! Invariant: the concatenated chunks are identical to prost's encoding of the complete response.

mod cursor;
mod plan;
mod rows;
mod sorted;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use bytes::{Buf, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

pub use self::rows::LocatedRows;
use self::{
    cursor::{Cursor, RowRef},
    plan::Planner,
    rows::write_rows,
};
use super::{
    deferred::{Deferred, ReadPin},
    view::ReadView,
};
use crate::{cancellation::Pace, error::ApplyError, fields::field_len};

/// An encoded response that is read in chunks (called *pieces* in method names). Its memory usage is independent of the
/// response size, except that sorted ranges keep a list of their rows. Like the [`Deferred`] that it was created from,
/// it delays compaction.
///
/// ```
/// # use std::sync::Arc;
/// # use kvstore::{Store, StoreConfig, backend::memory::MemoryBackend, pb::etcdserverpb::RangeRequest};
/// # let store = Store::open_on(StoreConfig::new("unused"), Arc::new(MemoryBackend::default()))?;
/// let reader = store.reader();
/// let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
/// let mut answer = reader.answer(&reader.defer_range(&all)?)?;
/// let (length, mut sent) = (answer.bytes_left(), 0);
/// while answer.bytes_left() > 0 {
///     let mut piece = Vec::new();
///     answer.read(512 << 10, &mut piece)?;
///     sent += piece.len() as u64;
/// }
/// assert_eq!(sent, length);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Answer {
    parts: VecDeque<Part>,
    bytes_left: u64,
    record_bytes_max: usize,
    counts: (usize, i64),
    hold: Arc<ReadPin>,
}

/// A contiguous section of a response. The `u8` is the protobuf tag of the field that holds the records.
enum Part {
    Encoded(Bytes),
    /// Records in key order.
    Scanned(u8, Box<Cursor>),
    /// Records in an explicit order. The flag says whether there are few enough of them to use the row cache.
    Listed(u8, VecDeque<RowRef>, bool),
}

impl Answer {
    pub(crate) fn bytes_to_sort(
        deferred: &Deferred,
        cancellation: &Pace,
    ) -> Result<usize, ApplyError> {
        deferred.hold.with_view(cancellation, |view| {
            // Ranges are sorted one at a time, so the peak memory for sorting is that of the largest sort.
            let mut sorting = 0;
            let mut results = 0;
            for read in &deferred.reads {
                let need = sorted::need(view, read)?;
                sorting = need.sorting.max(sorting);
                results = results + need.result;
            }
            Ok(sorting + results)
        })
    }

    pub(crate) fn plan(deferred: &Deferred, cancellation: &Pace) -> Result<Answer, ApplyError> {
        let (message, record_bytes_max) = deferred.hold.with_view(cancellation, |view| {
            let mut planner = Planner::new(view, deferred);
            Ok((
                planner.message(&deferred.response)?,
                planner.record_bytes_max,
            ))
        })?;
        Ok(Answer {
            parts: message.parts,
            bytes_left: message.bytes,
            record_bytes_max,
            counts: message.counts,
            hold: deferred.hold.clone(),
        })
    }

    /// Sets the client address, which is logged if a compaction stops waiting for this response.
    #[doc(hidden)]
    pub fn set_client(&self, client: SocketAddr) {
        self.hold.set_client(client);
    }

    /// Returns the number of unread bytes. Before the first read, this is the length of the response.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    /// Returns the maximum number of bytes that [`read`](Self::read) can append when asked for `bytes`.
    pub fn piece_bytes_max(&self, bytes: usize) -> usize {
        (self.bytes_left as usize).min(bytes.saturating_add(self.record_bytes_max))
    }

    /// Returns the memory in bytes that the response retains between chunks.
    pub fn bytes_held(&self) -> usize {
        let held = self.parts.iter().map(|part| match part {
            Part::Encoded(bytes) => bytes.len(),
            Part::Scanned(..) => size_of::<Cursor>(),
            Part::Listed(_, rows, _) => rows.capacity() * size_of::<RowRef>(),
        });
        held.sum::<usize>() + self.parts.capacity() * size_of::<Part>()
    }

    /// Returns two counts for logging. The first is the number of records in the response, or the number of results for
    /// a transaction. The second is the number of keys found or deleted, or 0 for a transaction.
    pub fn counts(&self) -> (usize, i64) {
        self.counts
    }

    /// Reads the next chunk from the backend and appends it to `to`. Appends at least one byte if any are left, and at
    /// most `bytes` plus one record. `bytes` also limits the amount read from the store, so a chunk is shorter if the
    /// request omits values or filters out records.
    ///
    /// # Errors
    /// Returns `Compacted` if the response has taken too long to read, or `Backend` if the store is corrupt. The
    /// response cannot be resumed after an error.
    pub fn read(&mut self, bytes: usize, to: &mut Vec<u8>) -> Result<(), ApplyError> {
        self.advance(bytes, to, false).map(drop)
    }

    /// Like [`read`](Self::read), but returns the rows of a long range instead of copying them. The caller must append
    /// them to `to` to complete the chunk.
    #[doc(hidden)]
    pub fn locate(
        &mut self,
        bytes: usize,
        to: &mut Vec<u8>,
    ) -> Result<Option<LocatedRows>, ApplyError> {
        self.advance(bytes, to, true)
    }

    fn advance(
        &mut self,
        bytes: usize,
        to: &mut Vec<u8>,
        defers: bool,
    ) -> Result<Option<LocatedRows>, ApplyError> {
        let begin = to.len();
        let bytes = bytes.max(1);
        if self.bytes_left <= bytes as u64 {
            to.reserve_exact(self.bytes_left as usize);
        }
        let located = self.hold.with_view(&Pace::default(), |view| {
            let mut room = bytes;
            while room > 0
                && let Some(part) = self.parts.front_mut()
            {
                let (work, located) = part.read(view, room, to)?;
                room = room.saturating_sub(work);
                if part.is_done() {
                    self.parts.pop_front();
                }
                match located {
                    Some(rows) if defers => return Ok(Some(rows)),
                    Some(rows) => rows.copy(to)?,
                    None => {}
                }
                if to.len() == begin {
                    room = bytes;
                }
            }
            Ok(None)
        })?;
        let rows = located.iter().flat_map(|located| &located.rows);
        let end = to.len() + rows.map(|row| field_len(row.len())).sum::<usize>();
        let left = self.bytes_left.checked_sub((end - begin) as u64);
        let left = left.filter(|left| (*left == 0) == self.parts.is_empty());
        let changed = || ApplyError::Backend("an answer differs from its length".into());
        self.bytes_left = left.ok_or_else(changed)?;
        Ok(located)
    }
}

impl Part {
    /// Advances by about `room` bytes, and returns the amount of work done, measured in bytes. The rows of a long range are
    /// returned; everything else is appended to `to`.
    fn read(
        &mut self,
        view: &ReadView<'_>,
        room: usize,
        to: &mut Vec<u8>,
    ) -> Result<(usize, Option<LocatedRows>), ApplyError> {
        let (field, rows, is_few, work) = match self {
            Part::Encoded(bytes) => {
                let len = room.min(bytes.len());
                to.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
                return Ok((len, None));
            }
            Part::Scanned(field, cursor) => {
                let batch = cursor.next(view, room)?;
                if cursor.is_keys_only() {
                    to.reserve(batch.found.iter().map(|found| batch.sent_len(found)).sum());
                    for found in &batch.found {
                        batch.write_head(*field, found, to);
                    }
                    return Ok((batch.work, None));
                }
                let rows: Vec<RowRef> = batch.found.iter().map(|found| found.row).collect();
                (*field, rows, batch.is_few, batch.work)
            }
            Part::Listed(field, rows, is_few) => {
                let mut batch = Vec::new();
                let mut work = 0;
                while work < room
                    && let Some(row) = rows.pop_front()
                {
                    work += field_len(row.len());
                    batch.push(row);
                }
                (*field, batch, *is_few, work)
            }
        };
        if is_few || rows.is_empty() {
            let revisions = rows.iter().map(RowRef::revision);
            write_rows(field, &rows, to, |visit| {
                view.each_put(revisions, true, visit)
            })?;
            return Ok((work, None));
        }
        let state = view.shared_read_state();
        Ok((work, Some(LocatedRows { state, field, rows })))
    }

    fn is_done(&self) -> bool {
        match self {
            Part::Encoded(bytes) => bytes.is_empty(),
            Part::Scanned(_, cursor) => cursor.is_done(),
            Part::Listed(_, rows, _) => rows.is_empty(),
        }
    }
}

/// Encodes the tag and length prefix of a field that holds `len` bytes.
fn field_head(field: u8, len: u64) -> Vec<u8> {
    let mut head = Vec::with_capacity(1 + encoded_len_varint(len));
    head.push(field);
    encode_varint(len, &mut head);
    head
}
