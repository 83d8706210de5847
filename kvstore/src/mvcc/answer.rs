//! A response that is encoded in pieces, and whose length is known before the first one.
//!
//! A row is the encoded record, and the index has its length. So `plan` measures a response without reading its rows, and
//! each piece copies its rows straight from their pages. `cursor` finds records in key order, `sorted` in other orders.
//!
//! Invariant: the pieces together are the bytes that prost encodes for the whole response.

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

/// An encoded response that is read piece by piece. Its memory does not depend on its length, except for the lists of
/// sorted ranges. It holds compaction back as its [`Deferred`] does.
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

/// A run of bytes of a response. The `u8` is the key of the field that holds the records.
enum Part {
    Encoded(Bytes),
    /// Records in key order.
    Scanned(u8, Box<Cursor>),
    /// Records in the order of the list, and whether they are few enough for the cache.
    Listed(u8, VecDeque<RowRef>, bool),
}

impl Answer {
    pub(crate) fn bytes_to_sort(
        deferred: &Deferred,
        cancellation: &Pace,
    ) -> Result<usize, ApplyError> {
        deferred.hold.with_view(cancellation, |view| {
            // One range is sorted at a time.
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

    /// Names the client for the log line that says when a compaction stops waiting for it.
    #[doc(hidden)]
    pub fn set_client(&self, client: SocketAddr) {
        self.hold.set_client(client);
    }

    /// Bytes that are not read yet; at first the length of the response.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    /// The most that [`read`](Self::read) appends if it is asked for `bytes`.
    pub fn piece_bytes_max(&self, bytes: usize) -> usize {
        (self.bytes_left as usize).min(bytes.saturating_add(self.record_bytes_max))
    }

    /// Bytes of memory that the answer holds between two pieces.
    pub fn bytes_held(&self) -> usize {
        let held = self.parts.iter().map(|part| match part {
            Part::Encoded(bytes) => bytes.len(),
            Part::Scanned(..) => size_of::<Cursor>(),
            Part::Listed(_, rows, _) => rows.capacity() * size_of::<RowRef>(),
        });
        held.sum::<usize>() + self.parts.capacity() * size_of::<Part>()
    }

    /// For logs: the records of a range or the results of a transaction, and the keys that were found or deleted.
    pub fn counts(&self) -> (usize, i64) {
        self.counts
    }

    /// Appends the next piece: at least one byte if any is left, and at most `bytes` and one record. It reads about as
    /// much of the store, so a piece is shorter if values or records are left out. Reads the backend.
    ///
    /// # Errors
    /// `Compacted` if the answer has taken too long; `Backend` if the store is damaged. The answer cannot go on then.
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
    /// Appends about `room` bytes, and returns the work that it took, in bytes.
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

/// Appends rows as fields. They are read in the order of the backend, each into its final place.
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
                // Leaves a gap for the rows before it that are read later. Keys that were written in order leave none.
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

/// The key and the length of a field that holds `len` bytes.
fn field_head(field: u8, len: u64) -> Vec<u8> {
    let mut head = Vec::with_capacity(1 + encoded_len_varint(len));
    head.push(field);
    encode_varint(len, &mut head);
    head
}
