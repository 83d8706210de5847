//! Looks up fields in CBOR (RFC 8949) without decoding the other values.
//!
//! Each function takes bytes that start with one data item, and returns `None` if the item is malformed or has another
//! type. A map of indefinite length counts as malformed, because Kubernetes never writes one.

use minicbor::{Decoder, data::Type};

/// Returns the bytes from the value of a map's field onward, or `Some(None)` if the field is missing or null.
pub(super) fn field<'a>(map: &'a [u8], name: &str) -> Option<Option<&'a [u8]>> {
    let mut decoder = Decoder::new(map);
    for _ in 0..decoder.map().ok()?? {
        // Kubernetes writes field names as byte strings.
        let key = match decoder.datatype().ok()? {
            Type::Bytes => decoder.bytes(),
            _ => decoder.str().map(str::as_bytes),
        };
        if key.ok()? == name.as_bytes() {
            let is_null = decoder.datatype().ok()? == Type::Null;
            return Some((!is_null).then(|| &map[decoder.position()..]));
        }
        decoder.skip().ok()?;
    }
    Some(None)
}

pub(super) fn unsigned(item: &[u8]) -> Option<u64> {
    Decoder::new(item).u64().ok()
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
