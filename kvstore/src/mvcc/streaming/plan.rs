//! Splits a deferred response into parts and computes its length.
//!
//! Protobuf encodes fields in field number order. A message can therefore be assembled from prost's encoding of the
//! fields before the records, the records themselves, and prost's encoding of the fields after them.

use std::{collections::VecDeque, iter::Peekable, slice};

use prost::Message;

use super::{
    Part,
    cursor::{BATCH_WORK, Cursor, count_jumps},
    field_prefix,
    sorted::sort,
};
use crate::{
    error::ApplyError,
    fields::field_len,
    mvcc::{
        deferred::{Deferred, Read},
        range::{Order, limit},
        view::{CACHED_READ_ROWS, ReadView},
    },
    pb::etcdserverpb::{RangeResponse, TxnResponse, response_op::Response},
};

/// Maximum total size of the `keys_only` records that are kept in memory while the response's length is computed.
/// Keeping them avoids reading a short range twice.
const MAX_BUFFERED_BYTES: usize = if cfg!(test) { 256 } else { 256 << 10 };

/// Returns the tag of a length-delimited field.
const fn field_tag(number: u8) -> u8 {
    number << 3 | 2
}

const RANGE_KVS: u8 = field_tag(2);
const PUT_PREV_KV: u8 = field_tag(2);
const DELETE_PREV_KVS: u8 = field_tag(3);
const TXN_RESPONSES: u8 = field_tag(3);

/// Returns the tag of the `ResponseOp` field that holds this response.
fn response_tag(response: &Response) -> u8 {
    field_tag(match response {
        Response::ResponseRange(_) => 1,
        Response::ResponsePut(_) => 2,
        Response::ResponseDeleteRange(_) => 3,
        Response::ResponseTxn(_) => 4,
    })
}

/// An encoded protobuf message, or some of its fields, as a sequence of parts with a known total length.
#[derive(Default)]
pub(super) struct Layout {
    pub parts: VecDeque<Part>,
    pub bytes: u64,
    /// See [`StreamedResponse::counts`](super::StreamedResponse::counts).
    pub counts: (usize, i64),
}

impl Layout {
    fn from_encoded(encoded: Vec<u8>) -> Layout {
        let bytes = encoded.len();
        Layout::from_part(Part::Encoded(encoded.into()), bytes as u64)
    }

    fn from_part(part: Part, bytes: u64) -> Layout {
        Layout {
            parts: (bytes > 0).then_some(part).into_iter().collect(),
            bytes,
            counts: (0, 0),
        }
    }

    fn append(&mut self, mut next: Layout) {
        self.parts.append(&mut next.parts);
        self.bytes += next.bytes;
    }

    /// Wraps this message as a field of an enclosing message.
    fn into_field(mut self, field: u8) -> Layout {
        let head = field_prefix(field, self.bytes);
        self.bytes += head.len() as u64;
        self.parts.push_front(Part::Encoded(head.into()));
        self
    }
}

/// The records of a read, together with the summary fields of a range response.
#[derive(Default)]
struct Records {
    layout: Layout,
    record_count: usize,
    more: bool,
    count: usize,
}

/// Walks through the results of a response in the order of their operations.
pub(super) struct Planner<'p> {
    view: &'p ReadView<'p>,
    reads: Peekable<slice::Iter<'p, Read>>,
    operation: usize,
    /// How much of the [`MAX_BUFFERED_BYTES`] budget remains.
    buffer_budget: usize,
    /// The same for the larger budget of keys with leases.
    spare_bytes: usize,
    /// The length of the longest record that will be read from the backend.
    pub record_bytes_max: usize,
    /// See [`count_jumps`].
    pub jumps: usize,
}

impl<'p> Planner<'p> {
    pub(super) fn new(view: &'p ReadView<'p>, deferred: &'p Deferred) -> Planner<'p> {
        Planner {
            view,
            reads: deferred.reads.iter().peekable(),
            operation: 0,
            buffer_budget: MAX_BUFFERED_BYTES,
            spare_bytes: deferred.spare_bytes,
            record_bytes_max: 0,
            jumps: 0,
        }
    }

    /// Lays out the result of the current operation. If its read is deferred, `response` has only the fields before the
    /// records.
    pub(super) fn plan_message(&mut self, response: &Response) -> Result<Layout, ApplyError> {
        let (encoded, field, counts) = match response {
            Response::ResponseTxn(txn) => return self.plan_txn(txn),
            Response::ResponseRange(range) => (range.encode_to_vec(), RANGE_KVS, (0, 0)),
            Response::ResponsePut(put) => (put.encode_to_vec(), PUT_PREV_KV, (0, 0)),
            Response::ResponseDeleteRange(delete) => {
                (delete.encode_to_vec(), DELETE_PREV_KVS, (0, delete.deleted))
            }
        };
        let mut layout = Layout::from_encoded(encoded);
        layout.counts = counts;
        let Some(read) = self.reads.next_if(|read| read.operation == self.operation) else {
            return Ok(layout);
        };
        let records = self.plan_records(read, field)?;
        layout.append(records.layout);
        if let Response::ResponseRange(_) = response {
            let rest = RangeResponse {
                more: records.more,
                count: records.count as i64,
                ..Default::default()
            };
            layout.append(Layout::from_encoded(rest.encode_to_vec()));
            layout.counts = (records.record_count, rest.count);
        }
        Ok(layout)
    }

    fn plan_txn(&mut self, txn: &TxnResponse) -> Result<Layout, ApplyError> {
        let head = TxnResponse {
            header: txn.header,
            succeeded: txn.succeeded,
            responses: Vec::new(),
        };
        let mut layout = Layout::from_encoded(head.encode_to_vec());
        layout.counts = (txn.responses.len(), 0);
        for op in &txn.responses {
            self.operation += 1;
            let result = match &op.response {
                Some(response) => self
                    .plan_message(response)?
                    .into_field(response_tag(response)),
                None => Layout::default(),
            };
            layout.append(result.into_field(TXN_RESPONSES));
        }
        Ok(layout)
    }

    fn plan_records(&mut self, read: &Read, field: u8) -> Result<Records, ApplyError> {
        if read.request.count_only {
            return Ok(Records {
                count: Cursor::new(read, 0).count_all(self.view)?,
                ..Records::default()
            });
        }
        match Order::from_request(&read.request) {
            Some(order) => self.plan_sorted(read, order, field),
            None => self.plan_in_key_order(read, field),
        }
    }

    fn plan_in_key_order(&mut self, read: &Read, field: u8) -> Result<Records, ApplyError> {
        let mut cursor = Cursor::new(read, limit(&read.request).unwrap_or(usize::MAX));
        let mut record_count = 0;
        let mut bytes = 0;
        let mut buffered = read.request.keys_only.then(Vec::new);
        let mut buffer_limit = self.buffer_budget;
        while !cursor.is_done() {
            let batch = cursor.next_batch(self.view, BATCH_WORK)?;
            record_count += batch.records.len();
            self.jumps += count_jumps(batch.rows_to_read());
            for length in batch.records.iter().map(|record| batch.encoded_len(record)) {
                bytes += length as u64;
                self.record_bytes_max = self.record_bytes_max.max(length);
            }
            if batch.rows_to_read().next().is_some() {
                buffer_limit = self.spare_bytes.max(self.buffer_budget);
            }
            buffered = buffered.filter(|_| bytes <= buffer_limit as u64);
            if let Some(buffered) = &mut buffered {
                (batch.records.iter()).for_each(|record| batch.write_head(field, record, buffered));
            }
        }
        // Look for one more record to find out whether the limit truncated the result.
        cursor.remaining = 1;
        while !cursor.is_done() {
            cursor.next_batch(self.view, BATCH_WORK)?;
        }
        let part = match buffered {
            Some(buffered) => {
                self.buffer_budget = self.buffer_budget.saturating_sub(buffered.len());
                self.spare_bytes = self.spare_bytes.saturating_sub(buffered.len());
                Part::Encoded(buffered.into_boxed_slice().into())
            }
            None => Part::Scanned(field, Box::new(Cursor::new(read, record_count))),
        };
        Ok(Records {
            layout: Layout::from_part(part, bytes),
            record_count,
            more: cursor.remaining == 0,
            count: cursor.count_all(self.view)?,
        })
    }

    fn plan_sorted(&mut self, read: &Read, order: Order, field: u8) -> Result<Records, ApplyError> {
        let sorted = sort(self.view, read, order, field)?;
        let records = sorted.records.iter();
        let layout = if read.request.keys_only {
            let mut heads =
                Vec::with_capacity(records.clone().map(|record| record.head.len()).sum());
            records.for_each(|record| heads.extend_from_slice(&record.head));
            Layout::from_encoded(heads)
        } else {
            let rows: VecDeque<_> = records.map(|record| record.row).collect();
            self.jumps += count_jumps(rows.iter().copied());
            let lengths = rows.iter().map(|row| field_len(row.len()));
            self.record_bytes_max = lengths.clone().fold(self.record_bytes_max, usize::max);
            let bytes = lengths.map(|length| length as u64).sum();
            let use_row_cache = rows.len() <= CACHED_READ_ROWS;
            Layout::from_part(Part::Listed(field, rows, use_row_cache), bytes)
        };
        Ok(Records {
            layout,
            record_count: sorted.records.len(),
            more: sorted.more,
            count: sorted.count,
        })
    }
}
