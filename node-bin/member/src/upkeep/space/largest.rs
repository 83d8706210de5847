//! Sums up the live data by prefix, to say whose data fills the quota.

use std::{cmp::Reverse, collections::BTreeMap};

use kvstore::{ApplyError, KeyInterval, Reader};

/// Most prefixes that are told apart. Beyond it, further ones count only in the total.
const PREFIXES_MAX: usize = 10_000;
/// Longest prefix in bytes.
const PREFIX_BYTES_MAX: usize = 64;
/// What a row takes in its page beside its record: its revision and its element.
const ROW_BYTES: u64 = 17 + 16;
/// Prefixes that the log names.
const NAMED: usize = 3;

/// The bytes of all live keys, and the largest prefixes as text.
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

/// The first two folders of a key. Without a folder, what comes before its first digit.
fn prefix(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let folders = (1..key.len()).filter(|at| key[*at] == b'/').take(2).last();
    let end = folders.map(|slash| slash + 1);
    let end = end.or_else(|| (1..key.len()).find(|at| key[*at].is_ascii_digit()));
    &key[..end.unwrap_or(key.len())]
}

/// A size for the log.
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
