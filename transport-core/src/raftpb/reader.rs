//! A cursor over encoded protobuf fields.

use bytes::Bytes;

/// The protobuf wire types that Raft messages may use.
pub(super) const VARINT: u64 = 0;
pub(super) const FIXED64: u64 = 1;
pub(super) const BYTES: u64 = 2;
pub(super) const FIXED32: u64 = 5;

/// An error from decoding a Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input ends in the middle of a field, or a length runs past the end of the input.
    #[error("unexpected EOF")]
    Truncated,
    /// A varint exceeds 64 bits.
    #[error("integer overflow")]
    VarintOverflow,
    /// The field number is not valid in protobuf.
    #[error("illegal field number {0} in a protobuf message")]
    FieldNumber(u64),
    /// A known field has the wrong wire type, or a field is a group.
    #[error("wrong wire type {wire_type} for field {number}")]
    WireType {
        /// The field number.
        number: u64,
        /// Its wire type, 0 to 7.
        wire_type: u64,
    },
    /// The message has more than [`ENTRIES_MAX`](super::ENTRIES_MAX) entries, or more than a real message of its size
    /// could hold.
    #[error("too many entries for one message: {count} entries in {bytes} bytes")]
    TooManyEntries {
        /// Number of entries in the message.
        count: usize,
        /// Length of the message.
        bytes: usize,
    },
    /// A member list in a configuration has more than [`CONF_STATE_IDS_MAX`](super::CONF_STATE_IDS_MAX) IDs.
    #[error("too many members in a configuration")]
    TooManyMembers,
    /// A [wrapped](super::Message::is_wrapped) message and its wrapper disagree on the type, sender, recipient or term.
    #[error("malformed Raft message: its header does not match the raft-rs message embedded in it")]
    WrappedMismatch,
}

/// Reads protobuf fields from a range of a shared buffer. It never allocates; payloads are slices of the buffer.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    owner: &'a Bytes,
    /// `owner`, truncated at the end of the range.
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    /// Reads `owner[start..end]`.
    #[inline]
    pub(super) fn new(owner: &'a Bytes, start: usize, end: usize) -> Self {
        debug_assert!(start <= end);
        Reader {
            owner,
            bytes: &owner[..end],
            offset: start,
        }
    }

    #[inline]
    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }

    /// The key of the next field (`number << 3 | wire type`), or `None` at the end.
    #[inline]
    pub(super) fn key(&mut self) -> Result<Option<u64>, DecodeError> {
        if self.offset == self.bytes.len() {
            return Ok(None);
        }
        self.varint().map(Some)
    }

    /// Consumes the next field's key if it equals `key`.
    #[inline]
    pub(super) fn take_key(&mut self, key: u8) -> bool {
        let is_next = self.bytes.get(self.offset) == Some(&key);
        self.offset += usize::from(is_next);
        is_next
    }

    #[inline(always)] // keeps the reader in registers
    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let (value, length) = match self.bytes.get(self.offset) {
            Some(&byte) if byte < 0x80 => (u64::from(byte), 1),
            _ => long_varint(&self.bytes[self.offset..])?,
        };
        self.offset += length;
        Ok(value)
    }

    /// Reads a length, and returns the position at which the field ends.
    #[inline(always)] // keeps the reader in registers
    fn delimited_end(&mut self) -> Result<usize, DecodeError> {
        let length = self.varint()?;
        match usize::try_from(length) {
            Ok(length) if length <= self.remaining() => Ok(self.offset + length),
            _ => Err(DecodeError::Truncated),
        }
    }

    /// Reads a `bytes` field. An empty field does not keep the buffer alive.
    #[inline(always)] // keeps the reader in registers
    pub(super) fn payload(&mut self) -> Result<Bytes, DecodeError> {
        let end = self.delimited_end()?;
        let start = std::mem::replace(&mut self.offset, end);
        Ok(if start == end {
            Bytes::new()
        } else {
            self.owner.slice(start..end)
        })
    }

    /// Returns a reader for a nested message.
    #[inline]
    pub(super) fn nested(&mut self) -> Result<Reader<'a>, DecodeError> {
        let end = self.delimited_end()?;
        let start = std::mem::replace(&mut self.offset, end);
        Ok(Reader {
            owner: self.owner,
            bytes: &self.bytes[..end],
            offset: start,
        })
    }

    /// Skips an unknown field. `max_known_field` is the highest field number that the message type defines. The caller passes a
    /// known field only if its wire type is wrong, so a field number up to `max_known_field` is an error.
    pub(super) fn skip(&mut self, key: u64, max_known_field: u64) -> Result<(), DecodeError> {
        let number = key >> 3;
        if number == 0 || number > 0x1fff_ffff {
            return Err(DecodeError::FieldNumber(number));
        }
        let wire_type = key & 7;
        if number <= max_known_field {
            return Err(DecodeError::WireType { number, wire_type });
        }
        let end = match wire_type {
            VARINT => {
                self.varint()?;
                self.offset
            }
            FIXED64 => self.offset + 8,
            BYTES => self.delimited_end()?,
            FIXED32 => self.offset + 4,
            // Reject groups: Raft messages do not use them, and nested groups could overflow the stack.
            _ => return Err(DecodeError::WireType { number, wire_type }),
        };
        if end > self.bytes.len() {
            return Err(DecodeError::Truncated);
        }
        self.offset = end;
        Ok(())
    }
}

/// Decodes the varint at the start of `bytes`, returning its value and length.
fn long_varint(bytes: &[u8]) -> Result<(u64, usize), DecodeError> {
    let mut value = 0u64;
    for (position, &byte) in bytes.iter().take(10).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * position);
        // The tenth byte contains only the 64th bit.
        if position == 9 && byte > 1 {
            return Err(DecodeError::VarintOverflow);
        }
        if byte < 0x80 {
            return Ok((value, position + 1));
        }
    }
    Err(DecodeError::Truncated)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<u64, DecodeError> {
        let owner = Bytes::copy_from_slice(bytes);
        Reader::new(&owner, 0, bytes.len()).varint()
    }

    #[test]
    fn varints_decode_at_their_boundaries() {
        assert_eq!(read(&[0x7f]), Ok(127));
        assert_eq!(read(&[0xac, 0x02]), Ok(300));
        let mut max = [0xff; 10];
        max[9] = 1;
        assert_eq!(read(&max), Ok(u64::MAX));
        max[9] = 2;
        assert_eq!(read(&max), Err(DecodeError::VarintOverflow));
        assert_eq!(read(&[0xff; 11]), Err(DecodeError::VarintOverflow));
        assert_eq!(read(&[0x80]), Err(DecodeError::Truncated));
        assert_eq!(read(&[]), Err(DecodeError::Truncated));
    }

    #[test]
    fn a_length_beyond_the_end_is_rejected() {
        let owner = Bytes::from_static(&[0x05, 1, 2]);
        assert_eq!(
            Reader::new(&owner, 0, 3).payload(),
            Err(DecodeError::Truncated)
        );
        let huge = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]);
        assert_eq!(
            Reader::new(&huge, 0, 10).payload(),
            Err(DecodeError::Truncated)
        );
    }

    #[test]
    fn payloads_are_slices_of_the_buffer() {
        let owner = Bytes::from_static(&[0x02, 7, 8, 0x00]);
        let mut reader = Reader::new(&owner, 0, 4);
        let payload = reader.payload().unwrap();
        assert_eq!(payload.as_ptr(), owner[1..].as_ptr());
        assert!(reader.payload().unwrap().is_empty());
        assert_eq!(reader.remaining(), 0);
    }
}
