//! Streamed responses. A response is encoded in chunks, but its total length is known before the first chunk.
//!
//! Each row is already an encoded `KeyValue` record, and the index stores its length. The `plan` module can therefore
//! compute the length of a response without reading its rows, and rows are copied directly from database pages into
//! each chunk. The `cursor` module finds records in key order, and `sorted` handles the other sort orders.
//!
//! Invariant: the concatenated chunks are identical to prost's encoding of the complete response.

mod cursor;
mod plan;
mod sorted;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

use self::{
    cursor::{Cursor, RowRef},
    plan::Planner,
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
            let (mut sorting, mut results) = (0, 0);
            for read in &deferred.reads {
                let need = sorted::need(view, read)?;
                (sorting, results) = (need.sorting.max(sorting), results + need.result);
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
        let (begin, bytes) = (to.len(), bytes.max(1));
        if self.bytes_left <= bytes as u64 {
            to.reserve_exact(self.bytes_left as usize);
        }
        self.hold.with_view(&Pace::default(), |view| {
            let mut room = bytes;
            while room > 0
                && let Some(part) = self.parts.front_mut()
            {
                room = room.saturating_sub(part.read(view, room, to)?);
                if part.is_done() {
                    self.parts.pop_front();
                }
                if to.len() == begin {
                    room = bytes;
                }
            }
            Ok(())
        })?;
        let left = self.bytes_left.checked_sub((to.len() - begin) as u64);
        let left = left.filter(|left| (*left == 0) == self.parts.is_empty());
        let changed = || ApplyError::Backend("an answer differs from its length".into());
        self.bytes_left = left.ok_or_else(changed)?;
        Ok(())
    }
}

impl Part {
    /// Appends about `room` bytes, and returns the amount of work done, measured in bytes.
    fn read(
        &mut self,
        view: &ReadView<'_>,
        room: usize,
        to: &mut Vec<u8>,
    ) -> Result<usize, ApplyError> {
        match self {
            Part::Encoded(bytes) => {
                let len = room.min(bytes.len());
                to.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
                Ok(len)
            }
            Part::Scanned(field, cursor) => {
                let batch = cursor.next(view, room)?;
                if cursor.is_keys_only() {
                    to.reserve(batch.found.iter().map(|found| batch.sent_len(found)).sum());
                    for found in &batch.found {
                        batch.write_head(*field, found, to);
                    }
                } else {
                    let rows: Vec<RowRef> = batch.found.iter().map(|found| found.row).collect();
                    write_rows(view, *field, &rows, batch.is_few, to)?;
                }
                Ok(batch.work)
            }
            Part::Listed(field, rows, is_few) => {
                let (mut batch, mut work) = (Vec::new(), 0);
                while work < room
                    && let Some(row) = rows.pop_front()
                {
                    work += field_len(row.len());
                    batch.push(row);
                }
                write_rows(view, *field, &batch, *is_few, to)?;
                Ok(work)
            }
        }
    }

    fn is_done(&self) -> bool {
        match self {
            Part::Encoded(bytes) => bytes.is_empty(),
            Part::Scanned(_, cursor) => cursor.is_done(),
            Part::Listed(_, rows, _) => rows.is_empty(),
        }
    }
}

/// Appends rows as protobuf fields. Rows are read in backend order, and each is written directly to its final offset.
fn write_rows(
    view: &ReadView<'_>,
    field: u8,
    rows: &[RowRef],
    cached: bool,
    to: &mut Vec<u8>,
) -> Result<(), ApplyError> {
    let (mut begins, mut end) = (Vec::with_capacity(rows.len()), to.len());
    for row in rows {
        begins.push(end);
        end += field_len(row.len());
    }
    to.reserve(end - to.len());
    let revisions = rows.iter().map(RowRef::revision);
    view.each_put(revisions, cached, &mut |place, found| {
        let (row, found) = (rows[place], found.as_slice());
        if found.len() != row.len() {
            let revision = row.revision();
            let text = format!("row {revision} has another length than the index says");
            return Err(ApplyError::Backend(text));
        }
        match to.get_mut(begins[place]..).filter(|gap| !gap.is_empty()) {
            Some(mut gap) => write_field(field, found, &mut gap),
            None => {
                // Leave a gap for rows that come earlier in the response but have not been read yet. There are no such
                // rows if the keys were written in ascending order.
                to.resize(begins[place], 0);
                write_field(field, found, to);
            }
        }
        Ok(())
    })
}

fn write_field(field: u8, bytes: &[u8], to: &mut impl BufMut) {
    to.put_u8(field);
    encode_varint(bytes.len() as u64, to);
    to.put_slice(bytes);
}

/// Encodes the tag and length prefix of a field that holds `len` bytes.
fn field_head(field: u8, len: u64) -> Vec<u8> {
    let mut head = Vec::with_capacity(1 + encoded_len_varint(len));
    head.push(field);
    encode_varint(len, &mut head);
    head
}
