//! Writes and reads bodies in chunked transfer encoding.

use std::{
    collections::VecDeque,
    io::{IoSlice, Write},
    iter,
};

use bytes::{Buf, Bytes, BytesMut};

use super::{HEAD_BYTES_MAX, HttpError, head::BodyLength};

/// The line ending that follows each chunk's data.
pub const CHUNK_END: &[u8] = b"\r\n";

/// The zero-length chunk that terminates a body.
pub const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// The size line that precedes a chunk's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkHead {
    bytes: [u8; 18],
    length: usize,
}

impl ChunkHead {
    /// Creates the size line for a chunk of `length` bytes. A length of 0 terminates the body.
    pub fn new(length: usize) -> ChunkHead {
        let mut bytes = [0; 18];
        let mut rest = &mut bytes[..];
        // Cannot fail: the buffer has room for 16 hex digits and the line ending.
        let _ = write!(rest, "{length:x}\r\n");
        let length = 18 - rest.len();
        ChunkHead { bytes, length }
    }
}

impl AsRef<[u8]> for ChunkHead {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// Capacity, in buffers, that the output queue of an idle connection retains.
const IDLE_QUEUE_CAPACITY: usize = 16;

/// A connection's pending output: either unframed bytes or one chunk with its framing. The data is not copied.
#[derive(Debug, Default)]
pub struct ChunkBuffer {
    head: ChunkHead,
    /// Number of bytes of the size line that have not been written yet.
    head_remaining: usize,
    buffers: VecDeque<Bytes>,
    end: &'static [u8],
}

impl ChunkBuffer {
    /// Adds bytes that are not part of a chunk, such as the response head.
    pub fn put_plain(&mut self, bytes: Bytes) {
        self.buffers.push_back(bytes);
    }

    /// Adds a chunk made up of `buffers`, whose sizes must add up to `length`. The buffer must be empty.
    pub fn put_chunk(&mut self, length: usize, buffers: impl Iterator<Item = Bytes>) {
        self.head = ChunkHead::new(length);
        self.head_remaining = self.head.as_ref().len();
        self.buffers.extend(buffers);
        debug_assert_eq!(self.buffers.iter().map(Bytes::len).sum::<usize>(), length);
        self.end = CHUNK_END;
        // Release the capacity left over from a large batch.
        if self.buffers.len() == 1 && self.buffers.capacity() > IDLE_QUEUE_CAPACITY {
            self.buffers.shrink_to(IDLE_QUEUE_CAPACITY);
        }
    }

    /// Adds the chunk that terminates the body.
    pub fn put_last_chunk(&mut self) {
        self.put_plain(Bytes::from_static(LAST_CHUNK));
    }

    /// Whether everything has been written.
    pub fn is_empty(&self) -> bool {
        self.head_remaining == 0 && self.buffers.is_empty() && self.end.is_empty()
    }

    /// Fills `slices` with the next bytes to write. Returns the number of slices used.
    pub fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let head = self.head.as_ref();
        let parts = iter::once(&head[head.len() - self.head_remaining..])
            .chain(self.buffers.iter().map(|buffer| &buffer[..]))
            .chain(iter::once(self.end))
            .filter(|part| !part.is_empty());
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        count
    }

    /// Removes the first `written` bytes.
    pub fn advance(&mut self, mut written: usize) {
        let head_written = written.min(self.head_remaining);
        self.head_remaining -= head_written;
        written -= head_written;
        while let Some(buffer) = self.buffers.front_mut() {
            if written < buffer.len() {
                buffer.advance(written);
                return;
            }
            written -= buffer.len();
            self.buffers.pop_front();
        }
        self.end = &self.end[written..];
    }
}

/// The result of reading from a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Body data. It is never empty.
    Data(Bytes),
    /// More input is needed.
    More,
    /// The body has ended.
    End,
}

/// Decodes a body from the bytes received on a connection. Do not use it after an error or after the end of the body.
#[derive(Clone, Copy, Debug)]
pub struct BodyReader {
    next_part: BodyPart,
    /// Total size of the chunk extensions and trailers seen so far.
    ignored_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyPart {
    /// The digits of a chunk size. The flag is true once at least one digit has been read.
    Size(u64, bool),
    /// The rest of the size line.
    Extension(u64),
    SizeEnd(u64),
    /// Chunk data.
    Data(u64),
    DataCr,
    DataLf,
    /// The start of a trailer, or of the empty line that terminates the body.
    Trailer,
    TrailerRest,
    End,
    Exactly(u64),
    UntilClose,
}

impl BodyReader {
    /// Creates a reader for a body that is delimited as `length` specifies.
    pub fn new(length: BodyLength) -> BodyReader {
        let next_part = match length {
            BodyLength::Chunked => BodyPart::Size(0, false),
            BodyLength::Exactly(bytes) => BodyPart::Exactly(bytes),
            BodyLength::UntilClose => BodyPart::UntilClose,
        };
        BodyReader {
            next_part,
            ignored_bytes: 0,
        }
    }

    /// Takes the next part of the body from the front of `buf`, without copying.
    pub fn next(&mut self, buf: &mut BytesMut) -> Result<Next, HttpError> {
        loop {
            match self.next_part {
                BodyPart::Data(remaining) | BodyPart::Exactly(remaining) if remaining > 0 => {
                    if buf.is_empty() {
                        return Ok(Next::More);
                    }
                    let taken = usize::try_from(remaining)
                        .map_or(buf.len(), |remaining| remaining.min(buf.len()));
                    let remaining = remaining - taken as u64;
                    self.next_part = match self.next_part {
                        BodyPart::Exactly(_) => BodyPart::Exactly(remaining),
                        _ if remaining == 0 => BodyPart::DataCr,
                        _ => BodyPart::Data(remaining),
                    };
                    return Ok(Next::Data(buf.split_to(taken).freeze()));
                }
                BodyPart::Exactly(_) | BodyPart::End => return Ok(Next::End),
                BodyPart::UntilClose if buf.is_empty() => return Ok(Next::More),
                BodyPart::UntilClose => return Ok(Next::Data(buf.split().freeze())),
                _ => {}
            }
            let Some(&byte) = buf.first() else {
                return Ok(Next::More);
            };
            buf.advance(1);
            self.next_part = self.parse_framing(byte)?;
        }
    }

    /// Whether the body is complete, so that another response can follow on the connection.
    pub fn is_complete(&self) -> bool {
        matches!(self.next_part, BodyPart::End | BodyPart::Exactly(0))
    }

    /// Call this when the connection closes. It fails if the body is incomplete.
    pub fn finish(&self) -> Result<(), HttpError> {
        match self.next_part {
            BodyPart::UntilClose => Ok(()),
            _ if self.is_complete() => Ok(()),
            _ => Err(HttpError::Truncated),
        }
    }

    /// Processes one byte of the framing between chunks.
    fn parse_framing(&mut self, byte: u8) -> Result<BodyPart, HttpError> {
        let next_part = match (self.next_part, byte) {
            (BodyPart::Size(size, has_digit), _) => match (byte as char).to_digit(16) {
                // A 17th digit would overflow.
                Some(_) if size >> 60 != 0 => return Err(HttpError::Chunk),
                Some(digit) => BodyPart::Size(size << 4 | u64::from(digit), true),
                None if !has_digit => return Err(HttpError::Chunk),
                None => match byte {
                    b'\r' => BodyPart::SizeEnd(size),
                    b';' | b' ' | b'\t' => BodyPart::Extension(size),
                    _ => return Err(HttpError::Chunk),
                },
            },
            (BodyPart::Extension(size), b'\r') => BodyPart::SizeEnd(size),
            (BodyPart::Extension(_), b'\n') => return Err(HttpError::Chunk),
            (BodyPart::Extension(size), _) => self.ignore(BodyPart::Extension(size))?,
            (BodyPart::SizeEnd(0), b'\n') => BodyPart::Trailer,
            (BodyPart::SizeEnd(size), b'\n') => BodyPart::Data(size),
            (BodyPart::DataCr, b'\r') => BodyPart::DataLf,
            (BodyPart::DataLf, b'\n') => BodyPart::Size(0, false),
            (BodyPart::Trailer, b'\r') => BodyPart::End,
            (BodyPart::Trailer | BodyPart::TrailerRest, b'\n') => self.ignore(BodyPart::Trailer)?,
            (BodyPart::Trailer | BodyPart::TrailerRest, _) => self.ignore(BodyPart::TrailerRest)?,
            _ => return Err(HttpError::Chunk),
        };
        Ok(next_part)
    }

    /// Counts a byte of an extension or trailer against the size limit.
    fn ignore(&mut self, next_part: BodyPart) -> Result<BodyPart, HttpError> {
        self.ignored_bytes += 1;
        if self.ignored_bytes <= HEAD_BYTES_MAX {
            Ok(next_part)
        } else {
            Err(HttpError::ChunkLines)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads a chunked body that arrives `step` bytes at a time. Returns its data, and either an error or whether the
    /// body was complete.
    fn read(bytes: &[u8], step: usize) -> (Vec<u8>, Result<bool, HttpError>) {
        let mut reader = BodyReader::new(BodyLength::Chunked);
        let mut buffer = BytesMut::new();
        let mut data = Vec::new();
        for input in bytes.chunks(step) {
            buffer.extend_from_slice(input);
            loop {
                match reader.next(&mut buffer) {
                    Ok(Next::Data(bytes)) => data.extend_from_slice(&bytes),
                    Ok(Next::More) => break,
                    Ok(Next::End) => return (data, Ok(true)),
                    Err(error) => return (data, Err(error)),
                }
            }
        }
        (data, Ok(false))
    }

    #[test]
    fn chunk_heads_are_hexadecimal_without_leading_zeros() {
        for (length, head) in [
            (1, "1\r\n"),
            (0xa, "a\r\n"),
            (0x10, "10\r\n"),
            (0x3_fa07, "3fa07\r\n"),
            (usize::MAX, "ffffffffffffffff\r\n"),
        ] {
            assert_eq!(ChunkHead::new(length).as_ref(), head.as_bytes());
        }
        assert_eq!(ChunkHead::new(0).as_ref(), b"0\r\n");
    }

    #[test]
    fn a_chunk_is_written_completely_by_partial_writes() {
        for step in 1..=24 {
            let mut buffer = ChunkBuffer::default();
            let mut written = Vec::new();
            let buffers = [&b"abcdefg"[..], b"hijklmnop"].map(Bytes::from_static);
            buffer.put_chunk(16, buffers.into_iter());
            while !buffer.is_empty() {
                let mut slices = [IoSlice::new(&[]); 8];
                let count = buffer.slices(&mut slices);
                let offered = slices[..count].iter().flat_map(|slice| slice.iter());
                let taken: Vec<u8> = offered.copied().take(step).collect();
                buffer.advance(taken.len());
                written.extend(taken);
            }
            assert_eq!(written, b"10\r\nabcdefghijklmnop\r\n");
        }
    }

    #[test]
    fn chunks_are_decoded_from_reads_of_any_size() {
        let body = b"3\r\nabc\r\n00A;x=\"y\"\r\n0123456789\r\n1 \r\nz\r\n0\r\nTrailer: t\r\n\r";
        for step in 1..body.len() {
            let (data, outcome) = read(body, step);
            assert_eq!(
                (&data[..], outcome),
                (&b"abc0123456789z"[..], Ok(true)),
                "{step}"
            );
        }
    }

    #[test]
    fn malformed_chunks_are_errors() {
        for malformed in [
            "\r\n",
            "g\r\n",
            "-1\r\n",
            "1\n",
            "1\rx",
            "1\r\nab",
            "1\r\na\n",
            "1\r\na\rx",
            "11111111111111111\r\n",
            "1;x\n",
        ] {
            assert_eq!(
                read(malformed.as_bytes(), 1).1,
                Err(HttpError::Chunk),
                "{malformed:?}"
            );
        }
        let long = format!("1;{}", "x".repeat(HEAD_BYTES_MAX + 1));
        assert_eq!(read(long.as_bytes(), 7).1, Err(HttpError::ChunkLines));
        let long = format!("0\r\n{}", "x: y\r\n".repeat(HEAD_BYTES_MAX));
        assert_eq!(read(long.as_bytes(), 7).1, Err(HttpError::ChunkLines));
    }

    #[test]
    fn reads_fixed_length_and_close_delimited_bodies() {
        let mut reader = BodyReader::new(BodyLength::Exactly(3));
        assert_eq!(reader.finish(), Err(HttpError::Truncated));
        assert!(!reader.is_complete());
        let mut buffer = BytesMut::from("abcdef");
        assert_eq!(reader.next(&mut buffer), Ok(Next::Data("abc".into())));
        assert_eq!(reader.next(&mut buffer), Ok(Next::End));
        assert_eq!((reader.finish(), reader.is_complete()), (Ok(()), true));
        let mut reader = BodyReader::new(BodyLength::UntilClose);
        assert_eq!(reader.next(&mut buffer), Ok(Next::Data("def".into())));
        assert_eq!(reader.next(&mut buffer), Ok(Next::More));
        assert_eq!((reader.finish(), reader.is_complete()), (Ok(()), false));
    }

    proptest! {
        #[test]
        fn chunks_round_trip(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..300), 0..8), step in 1..400_usize) {
            let mut body = Vec::new();
            for chunk in &chunks {
                body.extend_from_slice(ChunkHead::new(chunk.len()).as_ref());
                body.extend_from_slice(chunk);
                body.extend_from_slice(CHUNK_END);
            }
            body.extend_from_slice(LAST_CHUNK);
            prop_assert_eq!(read(&body, step), (chunks.concat(), Ok(true)));
        }

        #[test]
        fn arbitrary_bytes_are_decoded_or_rejected(bytes in prop::collection::vec(prop_oneof![Just(b'\r'), Just(b'\n'), Just(b'1'), any::<u8>()], 0..200), step in 1..50_usize) {
            let (data, _) = read(&bytes, step);
            prop_assert!(data.len() <= bytes.len());
        }
    }
}
