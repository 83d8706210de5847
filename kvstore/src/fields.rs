//! A minimal protobuf reader that iterates over a message's fields without decoding them, and computes encoded field
//! lengths.
//!
//! Invariant: any input yields a sequence of fields and at most one error, in time proportional to its length. Values
//! borrow from the input.

use prost::encoding::{decode_varint, encoded_len_varint};

/// The value of a field.
#[derive(Clone, Copy)]
pub(crate) enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// A fixed-width number. No request type has such a field.
    Fixed,
}

/// A field of a message.
pub(crate) struct Field<'a> {
    pub number: u64,
    pub value: Value<'a>,
    /// The encoded field with its tag.
    pub raw: &'a [u8],
}

/// The bytes are not a protobuf message.
#[derive(Debug)]
pub(crate) struct Malformed;

/// Iterates over the top-level fields of `data`. Stops after the first error.
pub(crate) fn fields(data: &[u8]) -> impl Iterator<Item = Result<Field<'_>, Malformed>> {
    let mut rest = data;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let start = rest;
        let field = next_field(&mut rest).map(|(number, value)| Field {
            number,
            value,
            raw: &start[..start.len() - rest.len()],
        });
        if field.is_none() {
            rest = &[];
        }
        Some(field.ok_or(Malformed))
    })
}

/// Consumes the next field and returns its number and value, or `None` if it is malformed.
#[inline]
pub(crate) fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let tag = decode_varint(rest).ok()?;
    let fixed = |rest: &mut &'a [u8], bytes: usize| {
        *rest = rest.get(bytes..)?;
        Some(Value::Fixed)
    };
    let value = match tag & 7 {
        0 => Value::Number(decode_varint(rest).ok()?),
        1 => fixed(rest, 8)?,
        2 => {
            let len = usize::try_from(decode_varint(rest).ok()?).ok()?;
            let (bytes, remaining) = rest.split_at_checked(len)?;
            *rest = remaining;
            Value::Bytes(bytes)
        }
        5 => fixed(rest, 4)?,
        _ => return None,
    };
    Some((tag >> 3, value))
}

/// Returns the encoded length of a field with a one-byte tag and `len` bytes of payload.
pub(crate) fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}
