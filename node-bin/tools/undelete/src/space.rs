//! Estimates whether the restored keys fit into the space quota.
//!
//! A deleted key occupies space until it is compacted, so restoring it needs that space a second time. A write that
//! exceeds the quota raises the `NOSPACE` alarm, which stops the writes of all clients.
//!
//! The estimate is what bbolt needs. node-bin usually packs large records more tightly, but a lower estimate would not
//! be safe: node-bin gives up tight packing in a fragmented file, and an etcd member can also raise the alarm.

use std::ops::AddAssign;

use kvstore::{
    pb::{
        etcdserverpb::{StatusRequest, StatusResponse},
        mvccpb::KeyValue,
    },
    quota::DEFAULT_QUOTA_BYTES,
};
use node_cli::{output, progress::note};
use node_client::Client;

const PAGE_BYTES: u64 = 4096;
/// etcd fills the leaves of its `key` bucket to 90 %.
const LEAF_FILL_BYTES: u64 = PAGE_BYTES * 9 / 10;
/// Per-record overhead in addition to the key and value: the leaf element, the revision and the other fields.
const ROW_OVERHEAD_BYTES: u64 = 64;
/// The estimate is increased by `1 / MARGIN_DIVISOR` to cover branch pages and pages that are not yet reusable.
const MARGIN_DIVISOR: u64 = 16;
/// Space reserved for one batch, in bytes. The member's quota check adds the request size to the database file size,
/// even if the file has free pages.
const MAX_REQUEST_BYTES: u64 = 3 << 19;

/// The database space that records need, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    /// The records alone, which is a lower bound.
    lower_bound: u64,
    /// The records and the unused parts of their pages.
    pub estimate: u64,
}

impl Size {
    /// Estimates the space for a record, assuming its neighbors are the same size. A bbolt leaf holds at least two
    /// records and occupies whole pages, which can double the space that a value needs.
    pub(super) fn for_record(record: &KeyValue) -> Size {
        let lower_bound = (record.key.len() + record.value.len()) as u64;
        let row = ROW_OVERHEAD_BYTES + lower_bound;
        let rows = (LEAF_FILL_BYTES / row).max(2);
        let bytes = (rows * row).next_multiple_of(PAGE_BYTES) / rows;
        let estimate = bytes + bytes / MARGIN_DIVISOR;
        Size {
            lower_bound,
            estimate,
        }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.lower_bound += other.lower_bound;
        self.estimate += other.estimate;
    }
}

/// Explains why the writes would exceed the member's quota, or returns `None` if they fit. If the quota is unknown,
/// prints a warning and returns `None`.
pub(super) async fn quota_shortage(client: &Client, needed: Size) -> Option<String> {
    if needed.estimate == 0 {
        return None;
    }
    let warning = match client.call(StatusRequest {}).await {
        // A negative quota is unlimited.
        Ok(status) if status.db_size_quota != 0 => {
            return shortage_for_quota(u64::try_from(status.db_size_quota).ok()?, &status, needed);
        }
        Ok(status) => {
            let shortage = shortage_for_quota(DEFAULT_QUOTA_BYTES, &status, needed)?;
            format!("this member does not report its quota. Assuming the default quota, {shortage}")
        }
        Err(error) => format!("cannot check whether the keys fit into the space quota: {error}"),
    };
    note(&format!("Warning: {warning}"));
    None
}

fn shortage_for_quota(quota: u64, status: &StatusResponse, needed: Size) -> Option<String> {
    let [size, in_use] = [status.db_size, status.db_size_in_use].map(i64::unsigned_abs);
    let bytes = needed.estimate;
    let peak = (in_use + bytes).max(size + bytes.min(MAX_REQUEST_BYTES));
    (peak >= quota).then(|| {
        let [bytes, lower_bound, size, in_use, quota] = [bytes, needed.lower_bound, size, in_use, quota].map(output::bytes);
        format!(
            "the keys need about {bytes} (at least {lower_bound}), which would exceed the space quota of {quota} and stop \
             the writes of all clients: the database has {size}, of which {in_use} are in use. Restore fewer keys, \
             raise --quota-backend-bytes, or free space: save a snapshot, compact and defragment, and then use \
             --from FILE --rev REVISION. If you are sure that the keys fit, add --force"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_pages_count_as_available_unless_the_file_is_at_the_quota() {
        const MB: u64 = 1_000_000;
        for (size, in_use, bytes, fits) in [
            (50, 50, 49, true),
            (50, 50, 50, false),
            (90, 10, 80, true),
            (99, 10, 80, false),
        ] {
            let status = StatusResponse {
                db_size: size * MB as i64,
                db_size_in_use: in_use * MB as i64,
                ..StatusResponse::default()
            };
            let needed = Size {
                lower_bound: 0,
                estimate: bytes * MB,
            };
            let shortage = shortage_for_quota(100 * MB, &status, needed);
            assert_eq!(shortage.is_none(), fits, "{size}, {in_use}, {bytes}");
        }
    }
}
