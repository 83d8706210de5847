//! Block framing for resumable snapshot transfers. This is an extension that upstream etcd does not support.
//!
//! Each block starts with a big-endian header: the block's offset in the database (64 bits), followed by its
//! uncompressed length, its payload length, and a CRC-32C of the preceding fields and the payload (32 bits each). The
//! payload comes next. A payload shorter than the uncompressed length is a single zstd frame.

use bytes::{Buf, BufMut, Bytes};

use super::{FrameError, checked_len, input::Input};

/// Maximum number of database bytes in one block. A larger block fails the transfer.
pub const BLOCK_BYTES_MAX: usize = 256 << 10;

const HEADER_BYTES: usize = 20;
/// Length of the header fields that precede the checksum.
const CHECKSUMMED_BYTES: usize = 16;

/// A contiguous range of a snapshot's database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// Offset of the block in the database.
    pub offset: u64,
    /// Uncompressed length, at most [`BLOCK_BYTES_MAX`].
    pub length: usize,
    /// The block's data, which is shorter than `length` if compressed.
    pub payload: Bytes,
}

impl Block {
    /// Encodes the header that precedes the payload.
    pub fn head(&self) -> Bytes {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.put_u64(self.offset);
        header.put_u32(self.length as u32);
        header.put_u32(self.payload.len() as u32);
        header.put_u32(checksum(&header, &self.payload));
        header.into()
    }

    /// Whether the payload is compressed.
    pub fn is_compressed(&self) -> bool {
        self.payload.len() < self.length
    }
}

fn checksum(header: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[..CHECKSUMMED_BYTES]), payload)
}

/// Decodes the blocks in one request body. It returns only complete blocks that have passed validation.
#[derive(Debug)]
pub struct BlockDecoder {
    input: Input,
    /// Header of the block whose payload is still being received.
    header: Option<Bytes>,
    offset: u64,
    end: u64,
}

impl BlockDecoder {
    /// Creates a decoder that expects the database range from `offset` to `end`, in order and without gaps.
    pub fn new(offset: u64, end: u64) -> Self {
        BlockDecoder {
            input: Input::default(),
            header: None,
            offset,
            end,
        }
    }

    /// Adds a chunk of the body.
    pub fn feed(&mut self, chunk: Bytes) {
        self.input.feed(chunk);
    }

    /// Returns the next block once it has fully arrived. After an error, every further call fails too.
    pub fn next_block(&mut self) -> Result<Option<Block>, FrameError> {
        if self.header.is_none() {
            self.header = self.input.take_bytes(HEADER_BYTES);
        }
        let Some(header) = self.header.clone() else {
            return Ok(None);
        };
        let mut fields = &header[..];
        let offset = fields.get_u64();
        let length = checked_len(fields.get_u32().into(), BLOCK_BYTES_MAX as u64)?;
        let payload_len = fields.get_u32() as usize;
        let is_in_range = offset == self.offset && length as u64 <= self.end.saturating_sub(offset);
        if !is_in_range || !(1..=length).contains(&payload_len) {
            return Err(FrameError::Block(self.offset));
        }
        let Some(payload) = self.input.take_bytes(payload_len) else {
            return Ok(None);
        };
        if checksum(&header, &payload) != fields.get_u32() {
            // Shrink the expected range so that later calls reject this header again.
            self.end = offset;
            return Err(FrameError::Block(offset));
        }
        self.header = None;
        self.offset = offset + length as u64;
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
        let mut decoder = BlockDecoder::new(7, end);
        let mut decoded = Vec::new();
        for chunk in body.chunks(step) {
            decoder.feed(Bytes::copy_from_slice(chunk));
            while let Ok(Some(block)) = decoder.next_block() {
                decoded.push(block);
            }
        }
        (decoded, decoder.next_block().err())
    }

    #[test]
    fn blocks_decode_from_chunks_of_any_size() {
        for step in 1..=body().len() {
            assert_eq!(decode(&body(), step, 112), (blocks().into(), None));
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for bit in 0..body().len() * 8 {
            let mut body = body();
            body[bit / 8] ^= 1 << (bit % 8);
            let intact_blocks = bit / 8 / (HEADER_BYTES + 5);
            assert_eq!(decode(&body, 3, 112).0, blocks()[..intact_blocks], "{bit}");
        }
    }

    #[test]
    fn a_block_beyond_the_end_or_after_a_gap_is_rejected() {
        assert_eq!(decode(&body(), 99, 111).1, Some(FrameError::Block(12)));
        let second = &body()[HEADER_BYTES + 5..];
        assert_eq!(decode(second, 99, 112).1, Some(FrameError::Block(7)));
    }
}
