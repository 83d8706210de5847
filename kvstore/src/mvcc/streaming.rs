//! Streamed responses. A response is encoded in chunks, but its total length is known before the first chunk.
//!
//! Each row is already an encoded `KeyValue` record, and the index stores its length. The `plan` module can therefore
//! compute the length of a response without reading its rows, and rows are copied directly from database pages into
//! each chunk. The `cursor` module finds records in key order, and `sorted` handles the other sort orders.
//! `events` does the same for a watch response that holds a large revision.
//!
//! Invariant: the concatenated chunks are identical to prost's encoding of the complete response.

mod cursor;
mod events;
mod plan;
mod rows;
mod sorted;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use bytes::{Buf, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

pub(crate) use self::events::EventCursor;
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
use crate::{cancellation::Cancellation, error::ApplyError, fields::field_len};

/// Each jump to a distant row reads another page. A response is scattered if it jumps more often than once in this many
/// bytes, because it then reads several times its own length.
const BYTES_PER_JUMP: u64 = 2048;

/// An encoded response that is read in chunks. Its memory usage is independent of the response size, except that sorted
/// ranges keep a list of their rows, and that the caller may let it buffer. Like the [`Deferred`] that it was created from, it delays compaction.
///
/// ```
/// # use std::sync::Arc;
/// # use kvstore::{Store, StoreConfig, backend::memory::MemoryBackend, pb::etcdserverpb::RangeRequest};
/// # let store = Store::open_on(StoreConfig::new("unused"), Arc::new(MemoryBackend::default()))?;
/// let reader = store.reader();
/// let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
/// let mut response = reader.stream_response(&reader.defer_range(&all)?)?;
/// let length = response.bytes_left();
/// let mut sent = 0;
/// while response.bytes_left() > 0 {
///     let mut chunk = Vec::new();
///     response.read(512 << 10, &mut chunk)?;
///     sent += chunk.len() as u64;
/// }
/// assert_eq!(sent, length);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct StreamedResponse {
    parts: VecDeque<Part>,
    bytes_left: u64,
    record_bytes_max: usize,
    counts: (usize, i64),
    is_scattered: bool,
    pin: Arc<ReadPin>,
}

/// A contiguous section of a response. The `u8` is the protobuf tag of the field that holds the records.
enum Part {
    Encoded(Bytes),
    /// Records in key order.
    Scanned(u8, Box<Cursor>),
    /// Records in an explicit order. The flag says whether there are few enough of them to use the row cache.
    Listed(u8, VecDeque<RowRef>, bool),
    /// Watch events.
    Events(Box<EventCursor>),
}

impl StreamedResponse {
    pub(crate) fn bytes_to_sort(
        deferred: &Deferred,
        cancellation: &Cancellation,
    ) -> Result<usize, ApplyError> {
        deferred.pin.with_view(cancellation, |view| {
            // Ranges are sorted one at a time, so the peak memory for sorting is that of the largest sort.
            let mut peak_sort_bytes = 0;
            let mut result_bytes = 0;
            for read in &deferred.reads {
                let estimate = sorted::estimate_memory(view, read)?;
                peak_sort_bytes = estimate.sorting.max(peak_sort_bytes);
                result_bytes += estimate.result;
            }
            Ok(peak_sort_bytes + result_bytes)
        })
    }

    pub(crate) fn plan(
        deferred: &Deferred,
        cancellation: &Cancellation,
    ) -> Result<StreamedResponse, ApplyError> {
        let (message, record_bytes_max, jumps) = deferred.pin.with_view(cancellation, |view| {
            let mut planner = Planner::new(view, deferred);
            Ok((
                planner.plan_message(&deferred.response)?,
                planner.record_bytes_max,
                planner.jumps,
            ))
        })?;
        Ok(StreamedResponse {
            parts: message.parts,
            bytes_left: message.bytes,
            record_bytes_max,
            counts: message.counts,
            is_scattered: jumps as u64 * BYTES_PER_JUMP > message.bytes,
            pin: deferred.pin.clone(),
        })
    }

    /// Sets the client address, which is logged if a compaction stops waiting for this response.
    #[doc(hidden)]
    pub fn set_client(&self, client: SocketAddr) {
        self.pin.set_client(client);
    }

    /// Returns the number of unread bytes. Before the first read, this is the length of the response.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left
    }

    /// Returns the maximum number of bytes that [`read`](Self::read) can append when asked for `bytes`.
    pub fn max_chunk_bytes(&self, bytes: usize) -> usize {
        (self.bytes_left as usize).min(bytes.saturating_add(self.record_bytes_max))
    }

    /// Returns the memory in bytes that the response retains between chunks.
    pub fn bytes_held(&self) -> usize {
        let part_sizes = self.parts.iter().map(|part| match part {
            Part::Encoded(bytes) => bytes.len(),
            Part::Scanned(..) => size_of::<Cursor>(),
            Part::Events(_) => size_of::<EventCursor>(),
            Part::Listed(_, rows, _) => rows.capacity() * size_of::<RowRef>(),
        });
        part_sizes.sum::<usize>() + self.parts.capacity() * size_of::<Part>()
    }

    /// Returns two counts for logging. The first is the number of records in the response, or the number of results for
    /// a transaction. The second is the number of keys found or deleted, or 0 for a transaction.
    pub fn counts(&self) -> (usize, i64) {
        self.counts
    }

    /// Reads the next chunk from the backend and appends it to `out`. Appends at least one byte if any are left, and at
    /// most `bytes` plus one record. `bytes` also limits the amount read from the store, so a chunk is shorter if the
    /// request omits values or filters out records.
    ///
    /// # Errors
    /// Returns `Compacted` if the response has taken too long to read, or `Backend` if the store is corrupt. The
    /// response cannot be resumed after an error.
    pub fn read(&mut self, bytes: usize, out: &mut Vec<u8>) -> Result<(), ApplyError> {
        self.advance(bytes, out, false).map(drop)
    }

    /// Like [`read`](Self::read), but returns the rows of a long range instead of copying them. The caller must append
    /// them to `out` to complete the chunk.
    #[doc(hidden)]
    pub fn locate(
        &mut self,
        bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<Option<LocatedRows>, ApplyError> {
        self.advance(bytes, out, true)
    }

    /// Whether the next rows are scattered over the database. Longer reads are then much cheaper, because each of them
    /// visits a page once for all of its rows.
    pub fn gains_from_long_reads(&self) -> bool {
        self.is_scattered
            && matches!(
                self.parts.front(),
                Some(Part::Scanned(..) | Part::Listed(..))
            )
    }

    /// Puts back the bytes of the last read, so that the next reads return them again.
    pub fn unread(&mut self, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.bytes_left += bytes.len() as u64;
            self.parts.push_front(Part::Encoded(bytes.into()));
        }
    }

    fn advance(
        &mut self,
        bytes: usize,
        out: &mut Vec<u8>,
        defer_copy: bool,
    ) -> Result<Option<LocatedRows>, ApplyError> {
        let start_len = out.len();
        let bytes = bytes.max(1);
        if self.bytes_left <= bytes as u64 {
            out.reserve_exact(self.bytes_left as usize);
        }
        let located_rows = self.pin.with_view(&Cancellation::default(), |view| {
            let mut budget = bytes;
            while budget > 0
                && let Some(part) = self.parts.front_mut()
            {
                let (work, located_rows) = part.read(view, budget, out)?;
                budget = budget.saturating_sub(work);
                if part.is_done() {
                    self.parts.pop_front();
                }
                match located_rows {
                    Some(rows) if defer_copy => return Ok(Some(rows)),
                    Some(rows) => rows.copy_to(out)?,
                    None => {}
                }
                if out.len() == start_len {
                    budget = bytes;
                }
            }
            Ok(None)
        })?;
        let rows = located_rows
            .iter()
            .flat_map(|located_rows| &located_rows.rows);
        let end = out.len() + rows.map(|row| field_len(row.len())).sum::<usize>();
        let remaining = self.bytes_left.checked_sub((end - start_len) as u64);
        let remaining = remaining.filter(|remaining| (*remaining == 0) == self.parts.is_empty());
        let length_mismatch = || ApplyError::Backend("an answer differs from its length".into());
        self.bytes_left = remaining.ok_or_else(length_mismatch)?;
        Ok(located_rows)
    }
}

impl Part {
    /// Advances by about `budget` bytes, and returns the amount of work done, measured in bytes. The rows of a long range are
    /// returned; everything else is appended to `out`.
    fn read(
        &mut self,
        view: &ReadView<'_>,
        budget: usize,
        out: &mut Vec<u8>,
    ) -> Result<(usize, Option<LocatedRows>), ApplyError> {
        let (field, rows, use_row_cache, work) = match self {
            Part::Encoded(bytes) => {
                let len = budget.min(bytes.len());
                out.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
                return Ok((len, None));
            }
            Part::Events(cursor) => return Ok((cursor.read(view, budget, out)?, None)),
            Part::Scanned(field, cursor) => {
                let batch = cursor.next_batch(view, budget)?;
                if cursor.is_keys_only() {
                    out.reserve(
                        batch
                            .records
                            .iter()
                            .map(|record| batch.encoded_len(record))
                            .sum(),
                    );
                    for record in &batch.records {
                        batch.write_head(*field, record, out);
                    }
                    return Ok((batch.work, None));
                }
                let rows: Vec<RowRef> = batch.records.iter().map(|record| record.row).collect();
                (*field, rows, batch.use_row_cache, batch.work)
            }
            Part::Listed(field, rows, use_row_cache) => {
                let mut batch = Vec::new();
                let mut work = 0;
                while work < budget
                    && let Some(row) = rows.pop_front()
                {
                    work += field_len(row.len());
                    batch.push(row);
                }
                (*field, batch, *use_row_cache, work)
            }
        };
        if use_row_cache || rows.is_empty() {
            let revisions = rows.iter().map(RowRef::revision);
            write_rows(field, &rows, out, |visit| {
                view.for_each_put(revisions, true, visit)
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
            Part::Events(cursor) => cursor.count == 0,
        }
    }
}

/// Encodes the tag and length prefix of a field that holds `len` bytes.
fn field_prefix(field: u8, len: u64) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(1 + encoded_len_varint(len));
    prefix.push(field);
    encode_varint(len, &mut prefix);
    prefix
}
