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
        names::common_len,
        range::{Order, fetch_limit, limit},
        row::value_of,
        view::{KEY_BYTES, ReadView},
    },
    pb::etcdserverpb::{RangeRequest, range_request::SortTarget},
};

/// Total number of value bytes compared in one sorting pass. Each value gets at least `WINDOW_BYTES_MIN` bytes.
const WINDOWS_BYTES: usize = if cfg!(test) { 256 } else { 16 << 20 };
const WINDOW_BYTES_MIN: usize = 8;
/// Memory per record: its list entry, plus a copy while the list grows or is sorted.
const RECORD_BYTES: usize = 2 * size_of::<Ranked>();
/// Maximum encoded size of a record, excluding its key and value.
const HEAD_BYTES: usize = 48;
/// Additional memory per record when sorting by value. It covers the pointer to the record's `Window` and an entry in
/// the list of rows to read, but not the window's contents.
const VALUE_BYTES: usize = 96;

/// A record that is being sorted.
pub(super) struct Ranked {
    /// The sort key.
    rank: i64,
    pub row: RowRef,
    /// The record encoded as a response field. Only set with `keys_only`.
    pub head: Box<[u8]>,
}

/// A section of a value, used as its sort key in one pass.
type Window = Box<[u8]>;

/// The records of a range in sorted order.
pub(super) struct Sorted {
    pub records: Vec<Ranked>,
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
pub(super) fn need(view: &ReadView<'_>, read: &Read) -> Result<SortMemory, ApplyError> {
    let request = &read.request;
    let Some(order) = Order::of(request).filter(|_| !request.count_only) else {
        return Ok(SortMemory::default());
    };
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let mut keys = 0_usize;
    let mut key_bytes = 0;
    let mut longest = 0;
    let mut row_bytes = 0;
    let candidates = fetch_limit(request);
    let mut outcome = Ok(());
    view.index().scan_heads(interval, read.end, |key, head| {
        let len = key.parts().iter().map(|part| part.len()).sum();
        keys = keys + 1;
        key_bytes = key_bytes + len;
        longest = longest.max(len);
        row_bytes += head.shape.bytes as usize;
        if keys.is_multiple_of(BATCH_RECORDS) {
            outcome = view.cancellation().advance(BATCH_RECORDS * KEY_BYTES);
        }
        match outcome.is_ok() && keys < candidates {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    })?;
    outcome?;
    let records = keys.min(records_max(request).saturating_add(BATCH_RECORDS));
    let mut need = SortMemory {
        sorting: records * RECORD_BYTES,
        result: records * size_of::<RowRef>(),
    };
    if request.keys_only {
        need.result = key_bytes.min(records * longest) + records * HEAD_BYTES;
        need.sorting += need.result;
    }
    if order.target == SortTarget::Value {
        need.sorting += records * VALUE_BYTES + row_bytes.min(WINDOWS_BYTES);
    }
    Ok(need)
}

/// Finds and sorts the records of a read. Records that compare equal stay in key order. `field` is the tag used to
/// encode `keys_only` records.
pub(super) fn sort(
    view: &ReadView<'_>,
    read: &Read,
    order: Order,
    field: u8,
) -> Result<Sorted, ApplyError> {
    let request = &read.request;
    let limit = limit(request).unwrap_or(usize::MAX);
    let records_max = records_max(request);
    let mut cursor = Cursor::new(read, fetch_limit(request));
    let mut records = Vec::new();
    let mut seen = 0_usize;
    while !cursor.is_done() {
        let batch = cursor.next(view, BATCH_WORK)?;
        for found in &batch.found {
            let rank = match order.target {
                SortTarget::Key | SortTarget::Value => seen as i64,
                SortTarget::Version => found.generation.version,
                SortTarget::Create => found.generation.create,
                SortTarget::Mod => found.row.revision().main,
            };
            let mut head = Vec::new();
            if request.keys_only {
                head.reserve_exact(batch.sent_len(found));
                batch.write_head(field, found, &mut head);
            }
            let row = found.row;
            let head = head.into();
            records.push(Ranked { rank, row, head });
            seen += 1;
        }
        if cursor.is_done() || records.len() >= records_max {
            match order.target {
                SortTarget::Value => sort_by_value(view, &mut records, order)?,
                _ => records.sort_by(|a, b| order.apply(a.rank.cmp(&b.rank))),
            }
            records.truncate(limit);
        }
    }
    Ok(Sorted {
        records,
        more: seen > limit,
        count: cursor.count_all(view)?,
    })
}

/// Sorts by a fixed-width prefix (window) of each value. Records with equal windows are read again and sorted by the
/// next window. Smaller groups use wider windows, so most values are read only once or twice.
fn sort_by_value(
    view: &ReadView<'_>,
    records: &mut [Ranked],
    order: Order,
) -> Result<(), ApplyError> {
    let mut ties = vec![(0..records.len(), 0)];
    while let Some((places, offset)) = ties.pop() {
        let mut place = places.start;
        let group = &mut records[places];
        if group.len() < 2 {
            continue;
        }
        let width = WINDOW_BYTES_MIN.max(WINDOWS_BYTES / group.len());
        let (windows, common) = read_windows(view, group, offset, width)?;
        (group.iter_mut().zip(0..)).for_each(|(record, window)| record.rank = window);
        let window = |record: &Ranked| &windows[record.rank as usize];
        group.sort_by(|a, b| order.apply(window(a).cmp(window(b))));
        for tied in group.chunk_by(|a, b| window(a) == window(b)) {
            // A window shorter than `width` reaches the end of its value, so the tied values are equal.
            if tied.len() > 1 && window(&tied[0]).len() == width {
                ties.push((place..place + tied.len(), offset + width.max(common)));
            }
            place += tied.len();
        }
    }
    Ok(())
}

/// Reads `width` bytes of each value, starting at `offset`. Also returns the length of the prefix that all values share
/// from that offset.
fn read_windows(
    view: &ReadView<'_>,
    records: &[Ranked],
    offset: usize,
    width: usize,
) -> Result<(Vec<Window>, usize), ApplyError> {
    let mut windows = vec![Box::default(); records.len()];
    let mut common: Option<Vec<u8>> = None;
    let revisions = records.iter().map(|record| record.row.revision());
    view.each_put(revisions, false, &mut |place, row| {
        let rest = value_of(row.as_slice()).get(offset..).unwrap_or_default();
        windows[place] = rest[..width.min(rest.len())].into();
        let common = common.get_or_insert_with(|| rest.to_vec());
        common.truncate(common_len(common, rest));
        Ok(())
    })?;
    Ok((windows, common.map_or(0, |common| common.len())))
}
