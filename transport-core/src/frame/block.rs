//! The blocks of a snapshot's database in a transfer that can resume. Only members of ours exchange them.
//!
//! A block is its offset in the database (64 bits), its length there, the length of its payload, and a CRC-32C of all
//! this and the payload (32 bits each), in big-endian. The payload follows. If it is shorter than the block, it is one
//! zstd frame.

use bytes::{Buf, BufMut, Bytes};

use super::{FrameError, checked_len, input::Input};

/// Most bytes of the database in one block. Beyond it, the transfer fails.
pub const BLOCK_BYTES_MAX: usize = 256 << 10;

const HEAD_BYTES: usize = 20;
/// The part of the head before the checksum.
const CHECKED_BYTES: usize = 16;

/// A part of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// Where it begins in the database.
    pub offset: u64,
    /// Its length in the database, up to [`BLOCK_BYTES_MAX`].
    pub length: usize,
    /// These bytes, or fewer if they are compressed.
    pub payload: Bytes,
}

impl Block {
    /// The bytes that are sent before the payload.
    pub fn head(&self) -> Bytes {
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.put_u64(self.offset);
        head.put_u32(self.length as u32);
        head.put_u32(self.payload.len() as u32);
        head.put_u32(checksum(&head, &self.payload));
        head.into()
    }

    /// Whether the payload is compressed.
    pub fn is_compressed(&self) -> bool {
        self.payload.len() < self.length
    }
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&head[..CHECKED_BYTES]), payload)
}

/// Decodes the blocks of one request. It returns only whole blocks that have passed their checks.
#[derive(Debug)]
pub struct BlockDecoder {
    input: Input,
    /// The head of the block whose payload is incomplete.
    head: Option<Bytes>,
    offset: u64,
    end: u64,
}

impl BlockDecoder {
    /// A decoder for the bytes from `offset` to `end` of a database, in order and without gaps.
    pub fn new(offset: u64, end: u64) -> Self {
        BlockDecoder {
            input: Input::default(),
            head: None,
            offset,
            end,
        }
    }

    /// Adds a piece of the body.
    pub fn feed(&mut self, piece: Bytes) {
        self.input.feed(piece);
    }

    /// The next block, if all of it has arrived. An error is returned again by each further call.
    pub fn next_block(&mut self) -> Result<Option<Block>, FrameError> {
        if self.head.is_none() {
            self.head = self.input.take_bytes(HEAD_BYTES);
        }
        let Some(head) = self.head.clone() else {
            return Ok(None);
        };
        let mut fields = &head[..];
        let offset = fields.get_u64();
        let length = checked_len(fields.get_u32().into(), BLOCK_BYTES_MAX as u64)?;
        let stored = fields.get_u32() as usize;
        let fits = offset == self.offset && length as u64 <= self.end.saturating_sub(offset);
        if !fits || !(1..=length).contains(&stored) {
            return Err(FrameError::Block(self.offset));
        }
        let Some(payload) = self.input.take_bytes(stored) else {
            return Ok(None);
        };
        if checksum(&head, &payload) != fields.get_u32() {
            // The same head is refused from now on.
            self.end = offset;
            return Err(FrameError::Block(offset));
        }
        (self.head, self.offset) = (None, offset + length as u64);
        Ok(Some(Block {
            offset,
            length,
            payload,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks() -> [Block; 2] {
        [(7, 5, "plain"), (12, 100, "short")].map(|(offset, length, payload)| Block {
            offset,
            length,
            payload: payload.into(),
        })
    }

    fn body() -> Vec<u8> {
        let parts = blocks().map(|block| [block.head(), block.payload].concat());
        parts.concat()
    }

    fn decode(body: &[u8], step: usize, end: u64) -> (Vec<Block>, Option<FrameError>) {
        let (mut decoder, mut found) = (BlockDecoder::new(7, end), Vec::new());
        for piece in body.chunks(step) {
            decoder.feed(Bytes::copy_from_slice(piece));
            while let Ok(Some(block)) = decoder.next_block() {
                found.push(block);
            }
        }
        (found, decoder.next_block().err())
    }

    #[test]
    fn blocks_are_found_however_the_body_is_cut() {
        for step in 1..=body().len() {
            assert_eq!(decode(&body(), step, 112), (blocks().into(), None));
        }
    }

    #[test]
    fn no_changed_bit_passes() {
        for bit in 0..body().len() * 8 {
            let mut body = body();
            body[bit / 8] ^= 1 << (bit % 8);
            let whole = bit / 8 / (HEAD_BYTES + 5);
            assert_eq!(decode(&body, 3, 112).0, blocks()[..whole], "{bit}");
        }
    }

    #[test]
    fn a_block_beyond_the_end_or_after_a_gap_is_refused() {
        assert_eq!(decode(&body(), 99, 111).1, Some(FrameError::Block(12)));
        let second = &body()[HEAD_BYTES + 5..];
        assert_eq!(decode(second, 99, 112).1, Some(FrameError::Block(7)));
    }
}
