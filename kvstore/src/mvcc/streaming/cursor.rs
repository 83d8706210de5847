//! Iterates over the records of a deferred range in key order, one batch at a time.
//!
//! Invariant: a cursor's position is just the key at which it resumes. Two cursors for the same read find the same
//! records, regardless of their batch boundaries.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use prost::encoding::encode_varint;

use crate::{
    error::ApplyError,
    fields::field_len,
    mvcc::{
        deferred::Read,
        history::Generation,
        interval::KeyInterval,
        range::{passes_create_filter, passes_mod_filter},
        revision::Revision,
        row::{Put, RowHead},
        view::{CACHED_READ_ROWS, KEY_BYTES, ReadView},
    },
    pb::etcdserverpb::{RangeRequest, range_request::SortTarget},
};

/// Maximum work per batch, measured in bytes, when records are only being measured or sorted rather than sent.
pub(super) const BATCH_WORK: usize = if cfg!(test) { 512 } else { 256 << 10 };
/// Maximum number of records in a batch that is limited by `BATCH_WORK`.
pub(super) const BATCH_RECORDS: usize = BATCH_WORK / KEY_BYTES;

/// A compact, 16-byte reference to a put's row: its revision and length.
#[derive(Clone, Copy)]
pub(super) struct RowRef {
    main: i64,
    sub: u32,
    bytes: u32,
}

impl RowRef {
    pub(super) fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub)
    }

    pub(super) fn len(&self) -> usize {
        self.bytes as usize
    }
}

/// Counts the rows that were written far from the one before them.
pub(super) fn count_jumps(rows: impl Iterator<Item = RowRef> + Clone) -> usize {
    /// The rows of this many revisions share a few pages, unless they are large.
    const NEAR_REVISIONS: u64 = 16;
    let pairs = rows.clone().zip(rows.skip(1));
    pairs
        .filter(|(a, b)| a.main.abs_diff(b.main) > NEAR_REVISIONS)
        .count()
}

/// A key-value record that passes the request's revision filters.
pub(super) struct Record {
    pub row: RowRef,
    /// The key's create revision and version. Only valid if the request uses `keys_only`, or filters or sorts by one of
    /// these two fields.
    pub generation: Generation,
    /// The lease ID, and the key's position in the batch's key buffer. Only valid with `keys_only`.
    lease: i64,
    key: Range<usize>,
}

/// A batch of consecutive records.
#[derive(Default)]
pub(super) struct Batch {
    pub records: Vec<Record>,
    /// The number of bytes that must be read to return these records, plus a fixed cost per visited key.
    pub work: usize,
    /// Whether the entire range has few enough records to use the row cache.
    pub use_row_cache: bool,
    is_keys_only: bool,
    keys: Vec<u8>,
}

impl Batch {
    fn head(&self, record: &Record) -> Put<'_> {
        Put {
            key: &self.keys[record.key.clone()],
            value: &[],
            create: record.generation.create,
            version: record.generation.version,
            lease: record.lease,
        }
    }

    /// Returns the rows that must be read to return the records.
    pub(super) fn rows_to_read(&self) -> impl Iterator<Item = RowRef> + Clone {
        let records = self.records.iter();
        records
            .filter(|record| !self.is_keys_only || record.lease != 0)
            .map(|record| record.row)
    }

    /// Returns the encoded length of a record as a field of the response.
    pub(super) fn encoded_len(&self, record: &Record) -> usize {
        field_len(if self.is_keys_only {
            self.head(record).len(record.row.main)
        } else {
            record.row.len()
        })
    }

    /// Appends a record without its value as a protobuf field. Only valid with `keys_only`.
    pub(super) fn write_head(&self, field: u8, record: &Record, out: &mut Vec<u8>) {
        let head = self.head(record);
        out.push(field);
        encode_varint(head.len(record.row.main) as u64, out);
        head.write(record.row.main, out);
    }
}

/// A position in a range.
pub(super) struct Cursor {
    /// The remaining range. Its `key` is the first key that has not been visited yet.
    request: RangeRequest,
    end: Revision,
    /// Number of records that the cursor has yet to return.
    pub remaining: usize,
    visited: usize,
    is_at_end: bool,
}

impl Cursor {
    /// Creates a cursor over the first `remaining` records.
    pub(super) fn new(read: &Read, remaining: usize) -> Cursor {
        Cursor {
            request: read.request.clone(),
            end: read.end,
            remaining,
            visited: 0,
            is_at_end: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_at_end || self.remaining == 0
    }

    pub(super) fn is_keys_only(&self) -> bool {
        self.request.keys_only
    }

    fn interval(&self) -> KeyInterval<'_> {
        KeyInterval::new(&self.request.key, &self.request.range_end)
    }

    /// Returns the number of keys in the entire range, ignoring filters and the limit.
    pub(super) fn count_all(&self, view: &ReadView<'_>) -> Result<usize, ApplyError> {
        Ok(if self.is_at_end {
            self.visited
        } else {
            self.visited + view.count(self.interval(), self.end)?
        })
    }

    /// Returns the next batch, visiting keys until the byte budget `work` is used up. `work` must not be 0. The batch
    /// may be empty if the filters exclude every key.
    pub(super) fn next_batch(
        &mut self,
        view: &ReadView<'_>,
        work: usize,
    ) -> Result<Batch, ApplyError> {
        let request = &self.request;
        let mut batch = Batch {
            is_keys_only: request.keys_only,
            ..Batch::default()
        };
        let needs_generation = needs_generation(request);
        let mut incomplete = Vec::new();
        let mut visited = 0;
        let mut resume_key = None;
        let index = view.index();
        index.scan_heads(self.interval(), self.end, |key, head| {
            if batch.work >= work || batch.records.len() == self.remaining {
                resume_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            visited += 1;
            batch.work += KEY_BYTES;
            let Revision { main, sub } = head.revision;
            if !passes_mod_filter(request, main) {
                return ControlFlow::Continue(());
            }
            let needs_row = (request.keys_only && head.shape.has_lease)
                || (needs_generation && head.generation.is_none());
            if needs_row {
                incomplete.push(batch.records.len());
            }
            let bytes = head.shape.bytes;
            let key_start = batch.keys.len();
            if request.keys_only {
                let parts = key.parts().into_iter();
                parts.for_each(|part| batch.keys.extend_from_slice(part));
            }
            batch.work += if request.keys_only && !needs_row {
                batch.keys.len() - key_start
            } else {
                bytes as usize
            };
            batch.records.push(Record {
                row: RowRef { main, sub, bytes },
                generation: head.generation.unwrap_or_default(),
                lease: 0,
                key: key_start..batch.keys.len(),
            });
            ControlFlow::Continue(())
        })?;
        view.cancellation().advance(visited * KEY_BYTES)?;
        let records_max = match resume_key {
            Some(_) => self.visited.saturating_add(self.remaining),
            None => self.visited + visited,
        };
        batch.use_row_cache = records_max <= CACHED_READ_ROWS;
        fill_from_rows(view, &mut batch, &incomplete)?;
        let passes = |record: &Record| passes_create_filter(request, record.generation.create);
        batch.records.retain(passes);
        self.remaining -= batch.records.len();
        self.visited += visited;
        match resume_key {
            Some(key) => self.request.key = Bytes::from(key),
            None => self.is_at_end = true,
        }
        Ok(batch)
    }
}

fn needs_generation(request: &RangeRequest) -> bool {
    let by_generation = [SortTarget::Create as i32, SortTarget::Version as i32];
    request.keys_only
        || request.min_create_revision | request.max_create_revision != 0
        || by_generation.contains(&request.sort_target)
}

/// Reads the rows of the records at the given indexes, to fill in the fields that the key index does not store.
fn fill_from_rows(
    view: &ReadView<'_>,
    batch: &mut Batch,
    indexes: &[usize],
) -> Result<(), ApplyError> {
    let revision = |index: &usize| batch.records[*index].row.revision();
    let revisions: Vec<Revision> = indexes.iter().map(revision).collect();
    view.for_each_put(
        revisions.iter().copied(),
        batch.use_row_cache,
        &mut |position, row| {
            let corrupt_error = || view.read_state().corrupt_row_error(revisions[position]);
            let head = RowHead::parse(row.as_slice()).ok_or_else(corrupt_error)?;
            let record = &mut batch.records[indexes[position]];
            record.lease = head.lease;
            record.generation = Generation {
                create: head.create,
                version: head.version,
            };
            Ok(())
        },
    )
}
