//! Describes the prefixes that are filling the quota, for a log message.

use kvstore::{
    ApplyError, Reader,
    pb::{key_text::escaped, nodebinpb::Sizes},
    usage,
};

/// Per-row overhead in a database page: the revision key and the leaf element header.
const ROW_BYTES: u64 = 17 + 16;
/// Number of prefixes named in the log message.
const TOP_PREFIXES: usize = 3;

/// Returns the total size of all live keys, and a description of the prefixes that are largest by `rank`.
pub(super) fn largest_prefixes(
    reader: &Reader,
    rank: fn(&Sizes) -> u64,
) -> Result<(u64, String), ApplyError> {
    let report = usage::report_store_by(reader, b"", TOP_PREFIXES, rank)?;
    let descriptions = report.groups.iter().map(|group| {
        let prefix = escaped(&group.name);
        let sizes = group.sizes.unwrap_or_default();
        let live = go_fmt::bytes(sizes.live_bytes);
        let history = go_fmt::bytes(sizes.history_bytes);
        format!(
            "{prefix} {live} in {} keys and {history} of history",
            sizes.keys
        )
    });
    let total = report.total.unwrap_or_default();
    Ok((
        total.live_bytes + total.keys * ROW_BYTES,
        descriptions.collect::<Vec<_>>().join(", "),
    ))
}
