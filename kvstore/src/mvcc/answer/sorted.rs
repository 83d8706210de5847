//! Orders the records of a deferred range by something else than ascending keys.
//!
//! Invariant: the memory depends on the number of records, or with a limit on that, and never on the size of values.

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

/// Bytes of values that are compared at once, and at least of each value.
const WINDOWS_BYTES: usize = if cfg!(test) { 256 } else { 16 << 20 };
const WINDOW_BYTES_MIN: usize = 8;
/// Memory per record: its place in the list, and a copy while that grows or is sorted.
const RECORD_BYTES: usize = 2 * size_of::<Ranked>();
/// Most bytes of a record without its key and value.
const HEAD_BYTES: usize = 48;
/// More memory per record for the order of values, besides the window: its handle, and the list of rows to read.
const VALUE_BYTES: usize = 96;

/// A record that is being sorted.
pub(super) struct Ranked {
    /// The sort key.
    rank: i64,
    pub row: RowRef,
    /// With `keys_only`: the record as a field of the response.
    pub head: Box<[u8]>,
}

/// A part of a value.
type Window = Box<[u8]>;

/// The records of a range in their order.
pub(super) struct Sorted {
    pub records: Vec<Ranked>,
    /// Whether the limit has left records out.
    pub more: bool,
    /// Keys in the range.
    pub count: usize,
}

/// Once so many records are collected, those beyond the limit are dropped.
fn records_max(request: &RangeRequest) -> usize {
    limit(request).map_or(usize::MAX, |limit| {
        limit.saturating_mul(2).max(BATCH_RECORDS)
    })
}

/// Most bytes that a sorted read needs.
#[derive(Default)]
pub(super) struct SortMemory {
    /// While it is sorted.
    pub sorting: usize,
    /// For its result, until that is sent.
    pub result: usize,
}

/// Finds the need of a read in the index.
pub(super) fn need(view: &ReadView<'_>, read: &Read) -> Result<SortMemory, ApplyError> {
    let request = &read.request;
    let Some(order) = Order::of(request).filter(|_| !request.count_only) else {
        return Ok(SortMemory::default());
    };
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let (mut keys, mut key_bytes, mut longest, mut row_bytes) = (0_usize, 0, 0, 0);
    let (candidates, mut outcome) = (fetch_limit(request), Ok(()));
    view.index().scan_heads(interval, read.end, |key, head| {
        let len = key.parts().iter().map(|part| part.len()).sum();
        (keys, key_bytes, longest) = (keys + 1, key_bytes + len, longest.max(len));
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

/// Finds and sorts the records of a read. Records of equal rank stay in key order. `field` is for their heads.
pub(super) fn sort(
    view: &ReadView<'_>,
    read: &Read,
    order: Order,
    field: u8,
) -> Result<Sorted, ApplyError> {
    let request = &read.request;
    let (limit, records_max) = (limit(request).unwrap_or(usize::MAX), records_max(request));
    let mut cursor = Cursor::new(read, fetch_limit(request));
    let (mut records, mut seen) = (Vec::new(), 0_usize);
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
            let (row, head) = (found.row, head.into());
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

/// Sorts by a window at the beginning of each value. Records whose windows are equal are read again, and sorted by the next
/// window. Fewer records have wider windows, so most values are read once or twice.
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
            // A shorter window is the end of its value.
            if tied.len() > 1 && window(&tied[0]).len() == width {
                ties.push((place..place + tied.len(), offset + width.max(common)));
            }
            place += tied.len();
        }
    }
    Ok(())
}

/// Reads `width` bytes of each value from `offset` on. Also returns how many bytes all values have in common there.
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
