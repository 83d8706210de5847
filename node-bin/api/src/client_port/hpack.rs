//! Finds and replaces the value of `:authority` in an HPACK header block (RFC 7541).
//!
//! Invariant: the replacement has the same length as the original, both encoded and decoded. As a result, no length
//! field changes, and the client's and server's dynamic tables stay in sync.

use std::ops::Range;

use http::uri::Authority;

/// Index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
/// Maximum number of continuation bytes in an integer. Four are enough for any length within a frame.
const MAX_INTEGER_BYTES: u32 = 4;
/// ASCII characters, grouped by the length of their Huffman codes. The code is canonical: codes are assigned
/// consecutively, ordered by length and then by character.
const HUFFMAN_CODES: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Replaces the value of `:authority` if it is invalid. Returns whether it was replaced.
pub(super) fn replace_invalid_authority(headers: &mut [u8]) -> bool {
    let Some(literal) = find_authority(headers) else {
        return false;
    };
    match literal.read(headers) {
        Some(value) if !value.is_empty() && Authority::try_from(&*value).is_err() => {
            literal.replace(headers, value.len())
        }
        _ => false,
    }
}

/// Locates the value of `:authority`. Returns `None` if it is missing or is an index into the header table.
fn find_authority(headers: &[u8]) -> Option<StringLiteral> {
    let mut fields = HeaderFields { headers, offset: 0 };
    while let Some(first_byte) = headers.get(fields.offset) {
        let name = match first_byte {
            0x80.. => {
                fields.integer(7)?;
                continue;
            }
            0x40.. => fields.integer(6)?,
            0x20.. => {
                fields.integer(5)?;
                continue;
            }
            _ => fields.integer(4)?,
        };
        let is_authority = match name {
            0 => fields.string_literal()?.read(headers)? == b":authority",
            _ => name == AUTHORITY_INDEX,
        };
        let value = fields.string_literal()?;
        if is_authority {
            return Some(value);
        }
    }
    None
}

struct HeaderFields<'a> {
    headers: &'a [u8],
    offset: usize,
}

impl HeaderFields<'_> {
    /// Reads an HPACK integer whose prefix is the low `bits` bits of the current byte.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let prefix_max = (1 << bits) - 1;
        let mut value = usize::from(*self.headers.get(self.offset)?) & prefix_max;
        self.offset += 1;
        if value < prefix_max {
            return Some(value);
        }
        for i in 0..MAX_INTEGER_BYTES {
            let byte = usize::from(*self.headers.get(self.offset)?);
            self.offset += 1;
            value += (byte & 0x7f) << (7 * i);
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn string_literal(&mut self) -> Option<StringLiteral> {
        let is_huffman = self.headers.get(self.offset)? & 0x80 != 0;
        let length = self.integer(7)?;
        let range = self.offset..self.offset + length;
        self.headers.get(range.clone())?;
        self.offset = range.end;
        Some(StringLiteral { is_huffman, range })
    }
}

/// The location of a header name or value.
struct StringLiteral {
    is_huffman: bool,
    range: Range<usize>,
}

impl StringLiteral {
    fn read(&self, headers: &[u8]) -> Option<Vec<u8>> {
        let bytes = &headers[self.range.clone()];
        if self.is_huffman {
            decode(bytes)
        } else {
            Some(bytes.to_vec())
        }
    }

    /// Overwrites the value with a valid one of the same length. Returns false if that is not possible.
    fn replace(&self, headers: &mut [u8], length: usize) -> bool {
        let bytes = &mut headers[self.range.clone()];
        if !self.is_huffman {
            bytes.fill(b'a');
            return true;
        }
        // Mix `a` (a 5-bit code) with `$` (13 bits) so that at most 7 bits are left for padding.
        let dollars = (bytes.len() * 8 - length * 5) / 8;
        if dollars > length {
            return false;
        }
        bytes.fill(0xff);
        let mut start = 0;
        for i in 0..length {
            // `$` is 1111111111001, and `a` is 00011.
            let (bits, zeros) = if i < dollars { (13, 10..12) } else { (5, 0..3) };
            for zero in zeros {
                let bit = start + zero;
                bytes[bit / 8] &= !(0x80 >> (bit % 8));
            }
            start += bits;
        }
        true
    }
}

/// Decodes a Huffman-coded ASCII string.
fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    // These track the character being decoded: the bits read so far, their count, and the first Huffman code of that
    // length.
    let mut code = 0;
    let mut length = 0;
    let mut first_code = 0;
    let bits = bytes.iter().flat_map(|byte| {
        (0..8)
            .rev()
            .map(move |shift| usize::from(byte >> shift & 1))
    });
    for bit in bits {
        code = code << 1 | bit;
        length += 1;
        first_code <<= 1;
        let Some((_, characters)) = HUFFMAN_CODES.iter().find(|(bits, _)| *bits == length) else {
            if length > 15 {
                return None;
            }
            continue;
        };
        match characters.get(code - first_code) {
            Some(character) => {
                text.push(*character);
                code = 0;
                length = 0;
                first_code = 0;
            }
            None => first_code += characters.len(),
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Huffman-encodes a string, using only the code table.
    fn encode(text: &[u8]) -> Vec<u8> {
        let mut bits = String::new();
        for character in text {
            let mut code = 0;
            for length in 5..=15 {
                let characters = HUFFMAN_CODES.iter().find(|(bits, _)| *bits == length);
                let characters = characters.map_or(&b""[..], |(_, characters)| characters);
                if let Some(index) = characters
                    .iter()
                    .position(|candidate| candidate == character)
                {
                    bits += &format!("{:0width$b}", code + index, width = length as usize);
                    break;
                }
                code = (code + characters.len()) << 1;
            }
        }
        while !bits.len().is_multiple_of(8) {
            bits.push('1');
        }
        let bytes = bits.as_bytes().chunks(8);
        bytes
            .map(|byte| u8::from_str_radix(std::str::from_utf8(byte).unwrap(), 2).unwrap())
            .collect()
    }

    /// A header block with a method, a path, `:authority` and another header.
    fn headers(authority: &[u8], is_huffman: bool, name: &[u8]) -> Vec<u8> {
        let value = if is_huffman {
            encode(authority)
        } else {
            authority.to_vec()
        };
        let flag = if is_huffman { 0x80 } else { 0 };
        let mut headers = b"\x83\x45\x02/a".to_vec();
        headers.extend(name);
        match value.len().checked_sub(127) {
            None => headers.push(flag | value.len() as u8),
            Some(excess) => headers.extend([flag | 127, excess as u8 | 0x80, (excess >> 7) as u8]),
        }
        headers.extend(value);
        headers.extend(b"\x40\x01b\x01c");
        headers
    }

    #[test]
    fn the_huffman_code_matches_rfc_7541() {
        // RFC 7541, C.4.1 and C.6.1.
        let example = [
            0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
        ];
        assert_eq!(encode(b"www.example.com"), example);
        assert_eq!(decode(&example).unwrap(), b"www.example.com");
        assert_eq!(decode(&[0x64, 0x02]).unwrap(), b"302");
    }

    #[test]
    fn valid_headers_are_unchanged() {
        for headers in [
            headers(b"127.0.0.1:2379", true, &[0x41]),
            headers(b"[::1]:2379", false, &[0x41]),
            headers(b"", false, &[0x41]),
            b"\x83\x45\x02/a".to_vec(),
            b"\x83\xc0\xbf".to_vec(),
            vec![],
        ] {
            let mut after = headers.clone();
            assert!(!replace_invalid_authority(&mut after));
            assert_eq!(after, headers);
        }
    }

    proptest! {
        #[test]
        fn an_invalid_authority_is_replaced_by_a_valid_one_of_the_same_length(
            text in r"(http://|#|/)[ -\[\]-~]{0,300}",
            is_huffman: bool,
            has_name: bool,
        ) {
            let name = if has_name { &b"\x40\x0a:authority"[..] } else { &[0x41] };
            let before = headers(text.as_bytes(), is_huffman, name);
            let mut after = before.clone();
            let was_replaced = replace_invalid_authority(&mut after);
            // A string with many of the longest codes may have no replacement.
            let has_long_codes = text.contains(['^', '}', '<', '`', '{']);
            prop_assert!(was_replaced || has_long_codes);
            prop_assert_eq!(after.len(), before.len());
            let value = find_authority(&after).unwrap().read(&after).unwrap();
            prop_assert!(!was_replaced || Authority::try_from(&*value).is_ok());
            prop_assert!(!was_replaced || value.len() == text.len());
            let range = find_authority(&after).unwrap().range;
            prop_assert_eq!(&after[..range.start], &before[..range.start]);
            prop_assert_eq!(&after[range.end..], &before[range.end..]);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(mut headers in proptest::collection::vec(any::<u8>(), 0..200)) {
            let length = headers.len();
            replace_invalid_authority(&mut headers);
            prop_assert_eq!(headers.len(), length);
        }
    }
}
