//! Exposes this crate's private parsers to the fuzz targets.

use crate::{list::MemberList, report::Report};

/// Parses a members file, and formats it as a value for `--initial-cluster`.
pub fn canonical_list(text: &str) -> Option<String> {
    Some(MemberList::parse(text).ok()?.to_string())
}

/// Parses a peer's report, and encodes it again.
pub fn canonical_report(json: &[u8]) -> Option<Vec<u8>> {
    Some(serde_json::from_slice::<Report>(json).ok()?.json())
}
