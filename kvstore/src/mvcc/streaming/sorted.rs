//! Sorts the records of a deferred range in any order other than ascending by key.
//!
//! Invariant: memory usage depends on the number of records, or on the limit if there is one, but never on the size of
//! the values.

use std::ops::ControlFlow;

use super::cursor::{BATCH_RECORDS, BATCH_WORK, Cursor, RowRef};
use crate::{
    error::ApplyError,
    mvcc::{
        deferred::Read,
        interval::KeyInterval,
        packed_keys::common_prefix_len,
        range::{Order, fetch_limit, limit},
        row::extract_value,
        view::{KEY_BYTES, ReadView},
    },
    pb::etcdserverpb::{RangeRequest, range_request::SortTarget},
};

/// Total number of value bytes compared in one sorting pass. Each value gets at least `MIN_WINDOW_BYTES` bytes.
const TOTAL_WINDOW_BYTES: usize = if cfg!(test) { 256 } else { 16 << 20 };
const MIN_WINDOW_BYTES: usize = 8;
/// Memory per record: its list entry, plus a copy while the list grows or is sorted.
const RECORD_BYTES: usize = 2 * size_of::<SortEntry>();
/// Maximum encoded size of a record, excluding its key and value.
const HEAD_BYTES: usize = 48;
/// Additional memory per record when sorting by value. It covers the pointer to the record's `Window` and an entry in
/// the list of rows to read, but not the window's contents.
const VALUE_BYTES: usize = 96;

/// A record that is being sorted.
pub(super) struct SortEntry {
    /// The sort key.
    rank: i64,
    pub row: RowRef,
    /// The record encoded as a response field. Only set with `keys_only`.
    pub head: Box<[u8]>,
}

/// A section of a value, used as its sort key in one pass.
type Window = Box<[u8]>;

/// The records of a range in sorted order.
pub(super) struct SortedRecords {
    pub records: Vec<SortEntry>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Number of keys in the range.
    pub count: usize,
}

/// Returns how many records may accumulate before they are sorted and those beyond the limit are dropped.
fn records_max(request: &RangeRequest) -> usize {
    limit(request).map_or(usize::MAX, |limit| {
        limit.saturating_mul(2).max(BATCH_RECORDS)
    })
}

/// An upper bound on the memory that a sorted read needs, in bytes.
#[derive(Default)]
pub(super) struct SortMemory {
    /// Memory needed while sorting.
    pub sorting: usize,
    /// Memory needed for the result until it has been sent.
    pub result: usize,
}

/// Estimates the memory that a read needs, using only the index.
pub(super) fn estimate_memory(view: &ReadView<'_>, read: &Read) -> Result<SortMemory, ApplyError> {
    let request = &read.request;
    let Some(order) = Order::from_request(request).filter(|_| !request.count_only) else {
        return Ok(SortMemory::default());
    };
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let mut keys = 0_usize;
    let mut key_bytes = 0;
    let mut max_key_len = 0;
    let mut row_bytes = 0;
    let candidates = fetch_limit(request);
    let mut outcome = Ok(());
    view.index().scan_heads(interval, read.end, |key, head| {
        let len = key.parts().iter().map(|part| part.len()).sum();
        keys += 1;
        key_bytes += len;
        max_key_len = max_key_len.max(len);
        row_bytes += head.shape.bytes as usize;
        if keys.is_multiple_of(BATCH_RECORDS) {
            outcome = view.cancellation().advance(BATCH_RECORDS * KEY_BYTES);
        }
        if outcome.is_ok() && keys < candidates {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    outcome?;
    let records = keys.min(records_max(request).saturating_add(BATCH_RECORDS));
    let mut memory = SortMemory {
        sorting: records * RECORD_BYTES,
        result: records * size_of::<RowRef>(),
    };
    if request.keys_only {
        memory.result = key_bytes.min(records * max_key_len) + records * HEAD_BYTES;
        memory.sorting += memory.result;
    }
    if order.target == SortTarget::Value {
        memory.sorting += records * VALUE_BYTES + row_bytes.min(TOTAL_WINDOW_BYTES);
    }
    Ok(memory)
}

/// Finds and sorts the records of a read. Records that compare equal stay in key order. `field` is the tag used to
/// encode `keys_only` records.
pub(super) fn sort(
    view: &ReadView<'_>,
    read: &Read,
    order: Order,
    field: u8,
) -> Result<SortedRecords, ApplyError> {
    let request = &read.request;
    let limit = limit(request).unwrap_or(usize::MAX);
    let records_max = records_max(request);
    let mut cursor = Cursor::new(read, fetch_limit(request));
    let mut records = Vec::new();
    let mut visited = 0_usize;
    while !cursor.is_done() {
        let batch = cursor.next_batch(view, BATCH_WORK)?;
        for record in &batch.records {
            let rank = match order.target {
                SortTarget::Key | SortTarget::Value => visited as i64,
                SortTarget::Version => record.generation.version,
                SortTarget::Create => record.generation.create,
                SortTarget::Mod => record.row.revision().main,
            };
            let mut head = Vec::new();
            if request.keys_only {
                head.reserve_exact(batch.encoded_len(record));
                batch.write_head(field, record, &mut head);
            }
            let row = record.row;
            let head = head.into();
            records.push(SortEntry { rank, row, head });
            visited += 1;
        }
        if cursor.is_done() || records.len() >= records_max {
            match order.target {
                SortTarget::Value => sort_by_value(view, &mut records, order)?,
                _ => records.sort_by(|a, b| order.apply(a.rank.cmp(&b.rank))),
            }
            records.truncate(limit);
        }
    }
    Ok(SortedRecords {
        records,
        more: visited > limit,
        count: cursor.count_all(view)?,
    })
}

/// Sorts by a fixed-width prefix (window) of each value. Records with equal windows are read again and sorted by the
/// next window. Smaller groups use wider windows, so most values are read only once or twice.
fn sort_by_value(
    view: &ReadView<'_>,
    records: &mut [SortEntry],
    order: Order,
) -> Result<(), ApplyError> {
    let mut ties = vec![(0..records.len(), 0)];
    while let Some((tie_range, offset)) = ties.pop() {
        let mut run_start = tie_range.start;
        let group = &mut records[tie_range];
        if group.len() < 2 {
            continue;
        }
        let width = MIN_WINDOW_BYTES.max(TOTAL_WINDOW_BYTES / group.len());
        let (windows, common_prefix_len) = read_windows(view, group, offset, width)?;
        (group.iter_mut().zip(0..)).for_each(|(record, window)| record.rank = window);
        let window = |record: &SortEntry| &windows[record.rank as usize];
        group.sort_by(|a, b| order.apply(window(a).cmp(window(b))));
        for tied in group.chunk_by(|a, b| window(a) == window(b)) {
            // A window shorter than `width` reaches the end of its value, so the tied values are equal.
            if tied.len() > 1 && window(&tied[0]).len() == width {
                ties.push((
                    run_start..run_start + tied.len(),
                    offset + width.max(common_prefix_len),
                ));
            }
            run_start += tied.len();
        }
    }
    Ok(())
}

/// Reads `width` bytes of each value, starting at `offset`. Also returns the length of the prefix that all values share
/// from that offset.
fn read_windows(
    view: &ReadView<'_>,
    records: &[SortEntry],
    offset: usize,
    width: usize,
) -> Result<(Vec<Window>, usize), ApplyError> {
    let mut windows = vec![Box::default(); records.len()];
    let mut common_prefix: Option<Vec<u8>> = None;
    let revisions = records.iter().map(|record| record.row.revision());
    view.for_each_put(revisions, false, &mut |index, row| {
        let rest = extract_value(row.as_slice())
            .get(offset..)
            .unwrap_or_default();
        windows[index] = rest[..width.min(rest.len())].into();
        let common_prefix = common_prefix.get_or_insert_with(|| rest.to_vec());
        common_prefix.truncate(common_prefix_len(common_prefix, rest));
        Ok(())
    })?;
    Ok((
        windows,
        common_prefix.map_or(0, |common_prefix| common_prefix.len()),
    ))
}
