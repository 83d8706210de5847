//! The Range operation, including its revision, limit, filters, sort order and choice of fields.
//!
//! etcd: server/etcdserver/txn/range.go (3.6).

use std::cmp::Ordering;

use super::{interval::KeyInterval, view::ReadView};
use crate::{
    error::ApplyError,
    pb::{
        etcdserverpb::{
            RangeRequest, RangeResponse, ResponseHeader,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::KeyValue,
    },
};

/// Returns a response header with only the revision set.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

/// Executes `request` on `view`. The header holds the view's current revision, as in etcd.
pub(crate) fn range(
    view: &ReadView<'_>,
    request: &RangeRequest,
) -> Result<RangeResponse, ApplyError> {
    let revision = view.resolve(request.revision)?;
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let mut response = RangeResponse {
        header: header(view.current),
        ..Default::default()
    };
    if request.count_only {
        response.count = view.revisions(interval, revision, 0)?.1 as i64;
        return Ok(response);
    }
    let read_limit = fetch_limit(request);
    let (mut kvs, count) = if reads_values(request) {
        let (revisions, count) = view.revisions(interval, revision, read_limit)?;
        (view.fetch_all(&revisions)?, count)
    } else {
        view.heads(interval, revision, read_limit)?
    };
    response.count = count as i64;
    if has_filters(request) {
        kvs.retain(|kv| {
            passes_mod_filter(request, kv.mod_revision)
                && passes_create_filter(request, kv.create_revision)
        });
    }
    sort(request, &mut kvs);
    if let Some(limit) = limit(request)
        && kvs.len() > limit
    {
        kvs.truncate(limit);
        response.more = true;
    }
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Default::default());
    }
    response.kvs = kvs;
    Ok(response)
}

/// Returns whether the result or its order depends on values.
fn reads_values(request: &RangeRequest) -> bool {
    !request.keys_only || request.sort_target == SortTarget::Value as i32
}

pub(crate) fn limit(request: &RangeRequest) -> Option<usize> {
    (request.limit > 0).then(|| usize::try_from(request.limit).unwrap_or(usize::MAX))
}

/// Returns how many records must be read. This is usually one more than the limit, which shows whether there are more
/// results. With filters or an explicit sort order, all records must be read, because any of them may be part of the
/// result. As in etcd, sort order NONE with a target other than the key only sorts the records within the limit.
pub(super) fn fetch_limit(request: &RangeRequest) -> usize {
    let by_key = request.sort_order == SortOrder::None as i32
        || (request.sort_order == SortOrder::Ascend as i32
            && request.sort_target == SortTarget::Key as i32);
    match limit(request) {
        Some(limit) if by_key && !has_filters(request) => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

fn has_filters(request: &RangeRequest) -> bool {
    let RangeRequest {
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
        ..
    } = *request;
    min_mod_revision | max_mod_revision | min_create_revision | max_create_revision != 0
}

pub(super) fn passes_mod_filter(request: &RangeRequest, revision: i64) -> bool {
    is_within(revision, request.min_mod_revision, request.max_mod_revision)
}

pub(super) fn passes_create_filter(request: &RangeRequest, revision: i64) -> bool {
    is_within(
        revision,
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// Checks a revision against inclusive bounds, where 0 means unbounded.
fn is_within(revision: i64, min: i64, max: i64) -> bool {
    (min == 0 || revision >= min) && (max == 0 || revision <= max)
}

/// A sort order other than ascending by key.
#[derive(Clone, Copy)]
pub(super) struct Order {
    pub target: SortTarget,
    descending: bool,
}

impl Order {
    /// Returns the request's sort order, or `None` for ascending key order. Unknown orders and targets are ignored.
    /// Older versions did not validate them before proposing, so the raft log may contain such requests.
    pub(super) fn from_request(request: &RangeRequest) -> Option<Order> {
        let target = SortTarget::try_from(request.sort_target).ok()?;
        let descending = SortOrder::try_from(request.sort_order).ok()? == SortOrder::Descend;
        (descending || target != SortTarget::Key).then_some(Order { target, descending })
    }

    /// Converts the result of an ascending comparison to this order.
    pub(super) fn apply(self, ascending: Ordering) -> Ordering {
        if self.descending {
            ascending.reverse()
        } else {
            ascending
        }
    }
}

/// Sorts records that are in key order; the sort is stable.
fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let Some(order) = Order::from_request(request) else {
        return;
    };
    kvs.sort_by(|a, b| {
        order.apply(match order.target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        })
    });
}

/// Returns whether the sort order and target are valid. Check this before proposing a transaction, because etcd before
/// 3.6 panics when it applies a range with an invalid sort option.
pub fn is_valid_sort(request: &RangeRequest) -> bool {
    SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok()
}
