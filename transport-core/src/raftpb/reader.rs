//! A cursor over encoded protobuf fields.

use bytes::Bytes;

/// Wire types of protobuf that raft messages may use.
pub(super) const VARINT: u64 = 0;
pub(super) const FIXED64: u64 = 1;
pub(super) const BYTES: u64 = 2;
pub(super) const FIXED32: u64 = 5;

/// Why bytes are not a valid raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input ends inside a field, or a length exceeds the input.
    #[error("unexpected EOF")]
    Truncated,
    /// A varint of more than 64 bits.
    #[error("integer overflow")]
    VarintOverflow,
    /// The field number is not valid in protobuf.
    #[error("illegal field number {0}")]
    FieldNumber(u64),
    /// A known field has the wrong wire type, or a field is a group.
    #[error("wrong wire type {wire_type} for field {number}")]
    WireType {
        /// Number of the field.
        number: u64,
        /// Its wire type, 0 to 7.
        wire_type: u64,
    },
    /// The message has more than [`ENTRIES_MAX`](super::ENTRIES_MAX) entries, or more than a real message of its
    /// length.
    #[error("{count} entries in {bytes} bytes")]
    TooManyEntries {
        /// Entries of the message.
        count: usize,
        /// Length of the message.
        bytes: usize,
    },
    /// A list of a configuration has more than [`CONF_STATE_IDS_MAX`](super::CONF_STATE_IDS_MAX) ids.
    #[error("too many members in a configuration")]
    TooManyMembers,
    /// The content of a [wrapped](super::Message::is_wrapped) message has another type, member or term than its outside.
    #[error("a wrapped message does not match its content")]
    WrappedMismatch,
}

/// Reads protobuf fields from a part of a shared buffer. It allocates nothing, and payloads are slices of the buffer.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    owner: &'a Bytes,
    /// `owner` up to the end of the part.
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// Reads `owner[start..end]`.
    #[inline]
    pub(super) fn new(owner: &'a Bytes, start: usize, end: usize) -> Self {
        debug_assert!(start <= end);
        Reader {
            owner,
            bytes: &owner[..end],
            at: start,
        }
    }

    #[inline]
    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// The key of the next field (`number << 3 | wire type`), or `None` at the end.
    #[inline]
    pub(super) fn key(&mut self) -> Result<Option<u64>, DecodeError> {
        if self.at == self.bytes.len() {
            return Ok(None);
        }
        self.varint().map(Some)
    }

    /// Takes the key of the next field if it is `key`.
    #[inline]
    pub(super) fn take_key(&mut self, key: u8) -> bool {
        let is_next = self.bytes.get(self.at) == Some(&key);
        self.at += usize::from(is_next);
        is_next
    }

    #[inline(always)] // keeps the reader in registers
    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let (value, length) = match self.bytes.get(self.at) {
            Some(&byte) if byte < 0x80 => (u64::from(byte), 1),
            _ => long_varint(&self.bytes[self.at..])?,
        };
        self.at += length;
        Ok(value)
    }

    /// Reads a length, and returns the position at which the field ends.
    #[inline(always)] // keeps the reader in registers
    fn delimited(&mut self) -> Result<usize, DecodeError> {
        let length = self.varint()?;
        match usize::try_from(length) {
            Ok(length) if length <= self.remaining() => Ok(self.at + length),
            _ => Err(DecodeError::Truncated),
        }
    }

    /// A `bytes` field. An empty one does not refer to the buffer.
    #[inline(always)] // keeps the reader in registers
    pub(super) fn payload(&mut self) -> Result<Bytes, DecodeError> {
        let end = self.delimited()?;
        let start = std::mem::replace(&mut self.at, end);
        Ok(if start == end {
            Bytes::new()
        } else {
            self.owner.slice(start..end)
        })
    }

    /// A nested message.
    #[inline]
    pub(super) fn nested(&mut self) -> Result<Reader<'a>, DecodeError> {
        let end = self.delimited()?;
        let start = std::mem::replace(&mut self.at, end);
        Ok(Reader {
            owner: self.owner,
            bytes: &self.bytes[..end],
            at: start,
        })
    }

    /// Skips an unknown field. `known` is the highest known field number of the message: a field up to it has the wrong
    /// wire type.
    pub(super) fn skip(&mut self, key: u64, known: u64) -> Result<(), DecodeError> {
        let number = key >> 3;
        if number == 0 || number > 0x1fff_ffff {
            return Err(DecodeError::FieldNumber(number));
        }
        let wire_type = key & 7;
        if number <= known {
            return Err(DecodeError::WireType { number, wire_type });
        }
        let end = match wire_type {
            VARINT => {
                self.varint()?;
                self.at
            }
            FIXED64 => self.at + 8,
            BYTES => self.delimited()?,
            FIXED32 => self.at + 4,
            // Groups: raft messages have none, and nested ones could overflow the stack.
            _ => return Err(DecodeError::WireType { number, wire_type }),
        };
        if end > self.bytes.len() {
            return Err(DecodeError::Truncated);
        }
        self.at = end;
        Ok(())
    }
}

/// The varint at the start of `bytes`, and its length.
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
    fn varints_at_their_edges() {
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
    fn a_length_beyond_the_end_is_refused() {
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
