//! Sums the live data by key prefix, to report which prefixes are filling the quota.

use std::{cmp::Reverse, collections::BTreeMap};

use kvstore::{ApplyError, KeyInterval, Reader};

/// Maximum number of distinct prefixes. Additional prefixes only count toward the total.
const PREFIXES_MAX: usize = 10_000;
/// Maximum length of a prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 64;
/// Per-row overhead in a database page: the revision key and the leaf element header.
const ROW_BYTES: u64 = 17 + 16;
/// Number of prefixes named in the log message.
const NAMED: usize = 3;

/// Returns the total size of all live keys, and a description of the largest prefixes.
pub(super) fn largest(reader: &Reader) -> Result<(u64, String), ApplyError> {
    let (mut total, mut sums) = (0, BTreeMap::<Vec<u8>, (u64, u64)>::new());
    reader.each_size(KeyInterval::From(&[0]), &mut |key, bytes| {
        let bytes = bytes + ROW_BYTES;
        total += bytes;
        if let Some((sum, keys)) = sums.get_mut(prefix(key)) {
            (*sum, *keys) = (*sum + bytes, *keys + 1);
        } else if sums.len() < PREFIXES_MAX {
            sums.insert(prefix(key).into(), (bytes, 1));
        }
    })?;
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, sum)| Reverse(*sum));
    let named = sums.iter().take(NAMED).map(|(prefix, (bytes, keys))| {
        format!("{} {} in {keys} keys", prefix.escape_ascii(), size(*bytes))
    });
    Ok((total, named.collect::<Vec<_>>().join(", ")))
}

/// Returns the first two path segments of a key or, if it has none, everything before its first digit.
fn prefix(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let folders = (1..key.len()).filter(|at| key[*at] == b'/').take(2).last();
    let end = folders.map(|slash| slash + 1);
    let end = end.or_else(|| (1..key.len()).find(|at| key[*at].is_ascii_digit()));
    &key[..end.unwrap_or(key.len())]
}

/// Formats a size for log messages.
pub(super) fn size(bytes: u64) -> String {
    match bytes as f64 {
        bytes if bytes >= 1e9 => format!("{:.1}GB", bytes / 1e9),
        bytes if bytes >= 1e6 => format!("{:.1}MB", bytes / 1e6),
        bytes => format!("{:.1}kB", bytes / 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_for_its_first_two_folders() {
        for (key, expected) in [
            ("/registry/pods/default/a", "/registry/pods/"),
            ("/jobs/17", "/jobs/"),
            ("a/b/c/d", "a/b/"),
            ("session42", "session"),
            ("7", "7"),
            ("/", "/"),
        ] {
            assert_eq!(prefix(key.as_bytes()), expected.as_bytes());
        }
    }
}
