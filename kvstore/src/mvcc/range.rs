//! The Range operation: revision, limit, filters, order and the fields to return.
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

/// The header of a response, as far as the store knows it.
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
    let at = view.resolve(request.revision)?;
    let interval = KeyInterval::new(&request.key, &request.range_end);
    let mut response = RangeResponse {
        header: header(view.current),
        ..Default::default()
    };
    if request.count_only {
        response.count = view.revisions(interval, at, 0)?.1 as i64;
        return Ok(response);
    }
    let limit_read = fetch_limit(request);
    let (mut kvs, count) = if reads_values(request) {
        let (revisions, count) = view.revisions(interval, at, limit_read)?;
        (view.fetch_all(&revisions)?, count)
    } else {
        view.heads(interval, at, limit_read)?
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

/// Whether the result or its order depends on values.
fn reads_values(request: &RangeRequest) -> bool {
    !request.keys_only || request.sort_target == SortTarget::Value as i32
}

pub(crate) fn limit(request: &RangeRequest) -> Option<usize> {
    (request.limit > 0).then(|| usize::try_from(request.limit).unwrap_or(usize::MAX))
}

/// How many records must be read. One more than the limit shows whether there are more. With filters or an explicit
/// order, any record may be part of the result. Order NONE with another target than the key sorts only the records
/// within the limit, as etcd does.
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

/// A bound of 0 is none.
fn is_within(revision: i64, min: i64, max: i64) -> bool {
    (min == 0 || revision >= min) && (max == 0 || revision <= max)
}

/// An order other than that of ascending keys.
#[derive(Clone, Copy)]
pub(super) struct Order {
    pub target: SortTarget,
    descending: bool,
}

impl Order {
    /// `None` for the order of the keys. Unknown orders and targets change nothing: an old proposer did not check them,
    /// so the log may hold such a request.
    pub(super) fn of(request: &RangeRequest) -> Option<Order> {
        let target = SortTarget::try_from(request.sort_target).ok()?;
        let descending = SortOrder::try_from(request.sort_order).ok()? == SortOrder::Descend;
        (descending || target != SortTarget::Key).then_some(Order { target, descending })
    }

    /// Turns the ascending order of two records into this one.
    pub(super) fn apply(self, ascending: Ordering) -> Ordering {
        match self.descending {
            true => ascending.reverse(),
            false => ascending,
        }
    }
}

/// Sorts records that are in key order; the sort is stable.
fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let Some(order) = Order::of(request) else {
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

/// Whether the sort order and target exist. Check this before you propose a transaction: members before 3.6 panic when
/// they apply such a range.
pub fn is_valid_sort(request: &RangeRequest) -> bool {
    SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok()
}
