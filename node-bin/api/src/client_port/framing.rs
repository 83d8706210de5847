//! Starts a new DATA frame for every gRPC message, as grpc-go does. Some clients decode only one message per frame.
//!
//! Queuing each message in h2 would cost several locks per watch event. Instead, h2 gets batches of messages, and the
//! [`Splitter`] inserts frame headers while it copies h2's output into the connection's write buffer. h2 does not need to
//! know, because flow control counts only the payload.
//!
//! Invariants:
//! - The payload of every stream is unchanged, and so is every frame other than the DATA frames of gRPC streams.
//! - No DATA frame of a registered stream holds parts of two messages.
//! - A message that fits into a frame is divided only if the client's flow-control window requires it.

use std::{io::IoSlice, sync::Arc};

use bytes::BytesMut;
use node_grpc::frames::PREFIX_BYTES;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// The frame payload size that every HTTP/2 peer accepts.
pub(super) const MAX_FRAME_BYTES: usize = 16 << 10;
/// Size of a frame header: a 24-bit payload length, the type, the flags and the stream ID.
const HEADER_BYTES: usize = 9;
const LENGTH_BYTES: usize = 3;
/// The type and flags of a DATA frame that has no padding and does not end its stream.
const PLAIN_DATA: [u8; 2] = [0, 0];
/// Frames are copied in chunks of this size, because glibc 2.36 uses `rep movsb` for longer copies. On AMD processors,
/// that instruction can be 20 times slower if the destination's page offset is a few bytes greater than the source's,
/// which is the case here.
const COPY_CHUNK_BYTES: usize = 2 << 10;

/// The streams of one connection that may carry several gRPC messages.
#[derive(Clone, Default)]
pub(super) struct GrpcStreams(Arc<Mutex<Registry>>);

#[derive(Default)]
struct Registry {
    /// How far the splitter has copied each stream, by stream ID.
    cursors: FxHashMap<u32, Cursor>,
    /// The streams that have ended since h2 last flushed. Their last frames may still be in h2's own buffer.
    closed: Vec<u32>,
}

impl GrpcStreams {
    /// Registers a stream before its first message. Keep the result until h2 has dropped the stream's data.
    pub(super) fn register(&self, id: u32) -> GrpcStream {
        self.0.lock().cursors.insert(id, Cursor::default());
        GrpcStream {
            streams: self.clone(),
            id,
            cursor: Cursor::default(),
        }
    }
}

/// The sending side of a registered stream.
pub(super) struct GrpcStream {
    streams: GrpcStreams,
    id: u32,
    /// How far the stream has been handed to h2.
    cursor: Cursor,
}

impl GrpcStream {
    /// Returns how many of the stream's next `bytes` to hand to h2 separately, or `None` for all of them. h2 would
    /// otherwise end a full frame in the middle of a message.
    pub(super) fn split_point(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut length = self.cursor.advance(bytes);
        while length < bytes.len() {
            let mut cursor = self.cursor;
            let end = length + cursor.advance(&bytes[length..]);
            if end > MAX_FRAME_BYTES {
                return Some(length);
            }
            self.cursor = cursor;
            length = end;
        }
        None
    }
}

impl Drop for GrpcStream {
    fn drop(&mut self) {
        self.streams.0.lock().closed.push(self.id);
    }
}

/// A position in a sequence of length-prefixed gRPC messages.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// How many bytes of the current message's prefix have been passed. It is 0 between messages.
    prefix_bytes: usize,
    /// The number of bytes left in the current message. Within the prefix, it holds the bytes of the length so far.
    remaining: usize,
}

impl Cursor {
    /// Passes those of the next `bytes` that belong to one message, and returns their number.
    #[inline]
    fn advance(&mut self, bytes: &[u8]) -> usize {
        let mut rest = bytes;
        if self.prefix_bytes == 0
            && let Some((&[_, length @ ..], message)) = bytes.split_first_chunk::<PREFIX_BYTES>()
        {
            self.prefix_bytes = PREFIX_BYTES;
            self.remaining = u32::from_be_bytes(length) as usize;
            rest = message;
        }
        while self.prefix_bytes < PREFIX_BYTES {
            let Some(&byte) = rest.split_off_first() else {
                return bytes.len();
            };
            // The first byte is the compression flag.
            if self.prefix_bytes > 0 {
                self.remaining = self.remaining << 8 | usize::from(byte);
            }
            self.prefix_bytes += 1;
        }
        let consumed = self.remaining.min(rest.len());
        self.remaining -= consumed;
        if self.remaining == 0 {
            self.prefix_bytes = 0;
        }
        bytes.len() - rest.len() + consumed
    }

    fn is_between_messages(&self) -> bool {
        self.prefix_bytes == 0
    }
}

/// Copies a server's HTTP/2 frames, dividing the DATA frames of registered streams at message boundaries.
pub(super) struct Splitter {
    streams: GrpcStreams,
    /// The header of h2's current frame, of which `header_bytes` have been read.
    header: [u8; HEADER_BYTES],
    header_bytes: usize,
    /// The number of payload bytes left in h2's current frame.
    remaining: usize,
    /// Whether that frame is being divided, in which case its own header is not copied.
    is_splitting: bool,
}

impl Splitter {
    pub(super) fn new(streams: GrpcStreams) -> Splitter {
        Splitter {
            streams,
            header: [0; HEADER_BYTES],
            header_bytes: 0,
            remaining: 0,
            is_splitting: false,
        }
    }

    /// Appends one write from h2 to `output`.
    pub(super) fn copy(&mut self, slices: &[IoSlice<'_>], output: &mut BytesMut) {
        let cursors = &mut self.streams.0.lock().cursors;
        // The offset of the last header in `output`, if its frame continues in the next slice. It is forgotten after
        // this write, because the header may then be sent.
        let mut open_header_offset = None;
        for slice in slices {
            let mut bytes = &**slice;
            while !bytes.is_empty() {
                if self.remaining == 0 {
                    open_header_offset = None;
                    let count = bytes.len().min(HEADER_BYTES - self.header_bytes);
                    self.header[self.header_bytes..][..count].copy_from_slice(&bytes[..count]);
                    self.header_bytes = (self.header_bytes + count) % HEADER_BYTES;
                    bytes = &bytes[count..];
                    if self.header_bytes == 0 {
                        let [a, b, c, kind, flags, id @ ..] = self.header;
                        self.remaining = u32::from_be_bytes([0, a, b, c]) as usize;
                        self.is_splitting = [kind, flags] == PLAIN_DATA
                            && self.remaining > 0
                            && cursors.contains_key(&u32::from_be_bytes(id));
                        if !self.is_splitting {
                            output.extend_from_slice(&self.header);
                        }
                    }
                    continue;
                }
                let (mut payload, rest) = bytes.split_at(self.remaining.min(bytes.len()));
                self.remaining -= payload.len();
                bytes = rest;
                if !self.is_splitting {
                    append(payload, output);
                    continue;
                }
                let [_, _, _, _, _, id @ ..] = self.header;
                let cursor = cursors.entry(u32::from_be_bytes(id)).or_default();
                while !payload.is_empty() {
                    let (part, rest) = payload.split_at(cursor.advance(payload));
                    let start = open_header_offset.take().unwrap_or_else(|| {
                        output.extend_from_slice(&self.header);
                        output.len() - HEADER_BYTES
                    });
                    append(part, output);
                    let length = (output.len() - start - HEADER_BYTES) as u32;
                    output[start..][..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes()[1..]);
                    open_header_offset = (!cursor.is_between_messages()).then_some(start);
                    payload = rest;
                }
            }
        }
    }

    /// Forgets the streams that have ended. Call this when h2 flushes, which it does only after it has written all the
    /// frames in its buffer.
    pub(super) fn on_flush(&mut self) {
        let Registry { cursors, closed } = &mut *self.streams.0.lock();
        for id in closed.drain(..) {
            cursors.remove(&id);
        }
    }
}

#[inline]
fn append(bytes: &[u8], output: &mut BytesMut) {
    for chunk in bytes.chunks(COPY_CHUNK_BYTES) {
        output.extend_from_slice(chunk);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const HEADERS: [u8; 2] = [1, 4];

    fn message(length: usize) -> Vec<u8> {
        [&[0][..], &(length as u32).to_be_bytes(), &vec![0; length]].concat()
    }

    fn frame(kind: [u8; 2], id: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &kind, &id.to_be_bytes(), payload].concat()
    }

    /// Copies `input` as one write, in slices of `size` bytes.
    fn copy_through(splitter: &mut Splitter, input: &[u8], size: usize) -> Vec<u8> {
        let slices: Vec<_> = input.chunks(size).map(IoSlice::new).collect();
        let mut output = BytesMut::new();
        splitter.copy(&slices, &mut output);
        output.into()
    }

    proptest! {
        #[test]
        fn frames_end_exactly_where_a_message_or_an_original_frame_ends(
            lengths in vec(0..300_usize, 1..20),
            frame_bytes in 1..700_usize,
            slice_bytes in 1..900_usize,
        ) {
            let streams = GrpcStreams::default();
            let _registration = streams.register(1);
            let messages: Vec<_> = lengths.into_iter().map(message).collect();
            let body = messages.concat();
            let mut ends = messages.iter().scan(0, |end, message| {
                *end += message.len();
                Some(*end)
            }).peekable();
            let mut input = Vec::new();
            let mut expected = Vec::new();
            let mut offset = 0;
            for payload in body.chunks(frame_bytes) {
                let other_frames = [frame(PLAIN_DATA, 3, payload), frame(HEADERS, 1, payload), frame(PLAIN_DATA, 1, &[])];
                input.extend(frame(PLAIN_DATA, 1, payload));
                input.extend(other_frames.concat());
                let frame_end = offset + payload.len();
                while offset < frame_end {
                    let end = ends.next_if(|end| *end <= frame_end).unwrap_or(frame_end);
                    expected.extend(frame(PLAIN_DATA, 1, &body[offset..end]));
                    offset = end;
                }
                expected.extend(other_frames.concat());
            }
            prop_assert_eq!(copy_through(&mut Splitter::new(streams), &input, slice_bytes), expected);
        }
    }

    #[test]
    fn a_frame_that_spans_two_writes_becomes_two_complete_frames() {
        let streams = GrpcStreams::default();
        let _registration = streams.register(1);
        let mut splitter = Splitter::new(streams);
        let message = message(10);
        let input = frame(PLAIN_DATA, 1, &message);
        let (first, second) = input.split_at(HEADER_BYTES + 3);
        for (write, payload) in [(first, &message[..3]), (second, &message[3..])] {
            let expected = frame(PLAIN_DATA, 1, payload);
            assert_eq!(copy_through(&mut splitter, write, 100), expected);
        }
    }

    #[test]
    fn frames_of_a_closed_stream_are_still_split_per_message_until_the_next_flush() {
        let streams = GrpcStreams::default();
        let mut splitter = Splitter::new(streams.clone());
        drop(streams.register(1));
        let input = frame(PLAIN_DATA, 1, &message(1).repeat(2));
        let expected = frame(PLAIN_DATA, 1, &message(1)).repeat(2);
        assert_eq!(copy_through(&mut splitter, &input, 100), expected);
        splitter.on_flush();
        let registry = streams.0.lock();
        assert!(registry.cursors.is_empty() && registry.closed.is_empty());
    }

    #[test]
    fn batches_are_cut_between_messages_before_a_frame_is_full() {
        let mut stream = GrpcStreams::default().register(1);
        let mut batch_lengths = |mut bytes: &[u8]| {
            let mut lengths = Vec::new();
            while let Some(length) = stream.split_point(bytes) {
                lengths.push(length);
                bytes = &bytes[length..];
            }
            lengths.push(bytes.len());
            lengths
        };
        assert_eq!(
            batch_lengths(&message(995).repeat(40)),
            [16_000, 16_000, 8000]
        );
        let mixed = [message(5), message(39_995), message(5), message(5)].concat();
        assert_eq!(batch_lengths(&mixed), [10, 40_000, 20]);
        // A large message can arrive in several chunks.
        assert_eq!(batch_lengths(&mixed[..12]), [12]);
        assert_eq!(batch_lengths(&mixed[12..]), [39_998, 20]);
    }
}
