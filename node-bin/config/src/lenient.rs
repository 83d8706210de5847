//! Lenient parsing of lists and sizes, for settings that are specific to node-bin.
//!
//! Settings shared with etcd keep etcd's syntax, so that both servers interpret them identically.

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
    size_with_kilo(text, 1000)
}

/// Like [`size`], but a `kB` is `kilo` bytes.
pub(crate) fn size_with_kilo(text: &str, kilo: u64) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let number = &text[..text.len() - unit.len()];
    let unit = unit.trim_start();
    let factor = match unit.trim_suffix('b').as_bytes() {
        // `1.000` means one thousand in many locales, and a byte count cannot be fractional.
        [] if number.contains('.') => return None,
        [] => 1,
        [letter] => kilo.pow(power(*letter)?),
        [letter, b'i'] => 1024u64.pow(power(*letter)?),
        _ => return None,
    };
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{integer}{fraction}").parse().ok()?;
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(factor.into())? / divisor)
        .try_into()
        .ok()
}

fn power(prefix: u8) -> Option<u32> {
    let known = b"kmgt".iter().zip(1..).find(|(known, _)| **known == prefix);
    known.map(|(_, power)| power)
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
            ("18446744073709551615", u64::MAX),
        ] {
            for text in texts.split('|') {
                assert_eq!(size(text), Some(bytes), "{text:?}");
            }
        }
        let invalid = "|MB|.MB|-1|+1|1.000|1,5GB|1.2.3MB|5 0MB|5iB|5MBB|5XB|1e3|5Mé|18446744073709551616|20000000TB";
        for text in invalid.split('|') {
            assert_eq!(size(text), None, "{text:?}");
        }
    }
}
