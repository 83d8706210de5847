//! Lenient parsing of lists and sizes, for settings that are specific to node-bin.
//!
//! Settings shared with etcd keep etcd's syntax, so that both servers interpret them identically.

use bytesize::ByteSize;

/// Describes the size syntax in error messages.
pub(crate) const SIZE_SYNTAX: &str = "a size, such as 500MB, 1.5GiB or 500Mi";

/// Splits a list at commas and line breaks, trims each item and skips empty ones.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split([',', '\n']).map(str::trim);
    items.filter(|item| !item.is_empty())
}

/// Parses a size into bytes, rounding down. `k`, `M`, `G` and `T` are powers of 1000, and `Ki` to `Ti` are powers
/// of 1024. Units are case-insensitive, may end in `B`, and may be preceded by spaces.
pub(crate) fn size(text: &str) -> Option<u64> {
    let text = text.replace(char::is_whitespace, " ");
    // `1.000` means one thousand in many locales, and the parser saturates on overflow.
    let has_prefix = text.contains(|letter: char| letter.is_alphabetic() && !"bB".contains(letter));
    let bytes = text.parse::<ByteSize>().ok()?.as_u64();
    (bytes < u64::MAX && (has_prefix || !text.contains('.'))).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_may_have_spaces_line_breaks_and_empty_items() {
        for text in ["a,b c", " a , b c ", "a,b c,", ",a,,b c", "a\r\nb c\n"] {
            assert!(list(text).eq(["a", "b c"]), "{text:?}");
        }
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        for (texts, bytes) in [
            ("0|0MB|0.0001k", 0),
            ("512|512B|512 b|0512|.5Ki", 512),
            ("500MB|500 MB| 500mb |500M|0.5G|500000kB", 500_000_000),
            ("500Mi|500MiB|500 mib", 500 << 20),
            ("1.5GB|1.50 g", 1_500_000_000),
            ("1.5TiB", 3 << 39),
            ("18446744073709551614", u64::MAX - 1),
        ] {
            for text in texts.split('|') {
                assert_eq!(size(text), Some(bytes), "{text:?}");
            }
        }
        let invalid = "|MB|.MB|-1|1.000|1,5GB|1.2.3MB|5 0MB|5iB|5MBB|5XB|1e3|5Mé|18446744073709551616|20000000TB";
        for text in invalid.split('|') {
            assert_eq!(size(text), None, "{text:?}");
        }
    }
}
