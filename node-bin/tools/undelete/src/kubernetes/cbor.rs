//! Looks up fields in CBOR (RFC 8949) without decoding the other values.
//!
//! Each function takes bytes that start with one data item, and returns `None` if the item is malformed or has another
//! type. Indefinite lengths count as malformed, because Kubernetes never writes them.

const UNSIGNED: u8 = 0;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;
const NULL: u8 = 0xf6;

/// Returns the bytes from the value of a map's field onward, or `Some(None)` if the field is missing or null.
pub(super) fn field<'a>(mut map: &'a [u8], name: &str) -> Option<Option<&'a [u8]>> {
    let (MAP, pairs) = head(&mut map)? else {
        return None;
    };
    for _ in 0..pairs {
        // Kubernetes writes field names as byte strings.
        let (BYTES | TEXT, length) = head(&mut map)? else {
            return None;
        };
        if take(&mut map, length)? == name.as_bytes() {
            return Some((*map.first()? != NULL).then_some(map));
        }
        skip(&mut map)?;
    }
    Some(None)
}

pub(super) fn unsigned(mut item: &[u8]) -> Option<u64> {
    let (kind, value) = head(&mut item)?;
    (kind == UNSIGNED).then_some(value)
}

/// Consumes one item. It counts nested items instead of recursing, so deep nesting cannot overflow the stack.
fn skip(input: &mut &[u8]) -> Option<()> {
    let mut items: u64 = 1;
    while items > 0 {
        let nested = match head(input)? {
            (BYTES | TEXT, length) => take(input, length).map(|_| 0)?,
            (ARRAY, length) => length,
            (MAP, pairs) => pairs.checked_mul(2)?,
            (TAG, _) => 1,
            _ => 0,
        };
        items = (items - 1).checked_add(nested)?;
    }
    Some(())
}

/// Consumes the head of an item, and returns its major type and its argument.
fn head(input: &mut &[u8]) -> Option<(u8, u64)> {
    let first = *input.split_off_first()?;
    let argument = match first & 0x1f {
        small @ ..24 => small.into(),
        size @ 24..28 => {
            let bytes = take(input, 1 << (size - 24))?.iter();
            bytes.fold(0, |value, byte| (value << 8) | u64::from(*byte))
        }
        _ => return None,
    };
    Some((first >> 5, argument))
}

fn take<'a>(input: &mut &'a [u8], length: u64) -> Option<&'a [u8]> {
    input.split_off(..usize::try_from(length).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `{"a": [1.5, -300, 22(h'ff'), {"n": 1}], h'6e': 1000, "z": null}`
    const SAMPLE: &[u8] =
        b"\xa3\x61a\x84\xf9\x3e\0\x39\x01\x2b\xd6\x41\xff\xa1\x61n\x01\x41n\x19\x03\xe8\x61z\xf6";

    #[test]
    fn only_fields_of_the_outer_map_are_found() {
        assert_eq!(field(SAMPLE, "n").flatten().and_then(unsigned), Some(1000));
        assert_eq!(field(SAMPLE, "z"), Some(None));
        assert_eq!(field(SAMPLE, "missing"), Some(None));
    }

    #[test]
    fn malformed_input_is_not_mistaken_for_a_missing_field() {
        for end in 0..SAMPLE.len() {
            assert_eq!(field(&SAMPLE[..end], "missing"), None, "{end}");
        }
        for first in 0..=u8::MAX {
            let huge = [&b"\xa2\x61a"[..], &[first], &[0xff; 9]].concat();
            assert_eq!(field(&huge, "missing"), None, "{first}");
        }
    }
}
