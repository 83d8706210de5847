//! Key ranges for prefix queries.

use bytes::Bytes;

/// As a range end, this means "no upper bound". As a range start, it is the smallest possible key.
pub const OPEN_END: &[u8] = b"\0";

/// Returns the start and end of the range that contains all keys with this prefix.
pub fn prefix(prefix: &[u8]) -> (Bytes, Bytes) {
    let start = if prefix.is_empty() { OPEN_END } else { prefix };
    (Bytes::copy_from_slice(start), prefix_end(prefix))
}

/// Returns the exclusive end of the range that contains all keys with this prefix.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|byte| *byte < 0xff);
    last.map_or(OPEN_END.into(), |last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        end.into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_the_first_key_without_the_prefix() {
        assert_eq!(prefix(b"a/"), ("a/".into(), "a0".into()));
        assert_eq!(prefix(b""), ("\0".into(), "\0".into()));
        assert_eq!(prefix_end(b"a\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), OPEN_END);
    }
}
