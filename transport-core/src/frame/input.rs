//! A decoder's input buffer. It reassembles elements, such as a length prefix or an entry, from the chunks of an HTTP
//! body.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use super::FrameError;
use crate::raftpb::{self, Entry, Message};

/// Initial size of the buffer for an element that spans chunks.
const MIN_PARTIAL_BYTES: usize = 512;

/// Buffered input. An element contained in a single chunk is read in place. One that spans chunks is copied into a
/// buffer that grows as bytes arrive, regardless of the declared length.
#[derive(Debug, Default)]
pub(super) struct Input {
    front: Bytes,
    /// Number of bytes already consumed from `front`.
    offset: usize,
    rest: VecDeque<Bytes>,
    /// The bytes received so far of an element that spans chunks.
    partial: BytesMut,
    /// The most recently reassembled element.
    reassembled: Bytes,
}

/// A range of a shared buffer.
pub(super) struct Element<'a> {
    buffer: &'a Bytes,
    start: usize,
    end: usize,
}

impl Element<'_> {
    pub(super) fn decode_message(self) -> Result<Message, FrameError> {
        Ok(raftpb::decode_message_range(
            self.buffer,
            self.start,
            self.end,
        )?)
    }

    /// Strips the first `before` and the last `after` bytes from the element.
    #[inline]
    pub(super) fn trimmed(mut self, before: usize, after: usize) -> Self {
        self.start += before;
        self.end -= after;
        self
    }

    /// Decodes the element into `entry`, which must be empty.
    #[inline]
    pub(super) fn decode_entry(self, entry: &mut Entry) -> Result<(), FrameError> {
        Ok(raftpb::decode_entry_into(
            entry,
            self.buffer,
            self.start,
            self.end,
        )?)
    }
}

impl Input {
    pub(super) fn feed(&mut self, chunk: Bytes) {
        if chunk.is_empty() {
        } else if self.offset == self.front.len() {
            // Other chunks may already be queued, so this one has to go to the back.
            self.rest.push_back(chunk);
            self.advance();
        } else {
            self.rest.push_back(chunk);
        }
    }

    /// Takes the next `length` bytes, if all of them have arrived.
    #[inline]
    pub(super) fn take(&mut self, length: usize) -> Option<Element<'_>> {
        if self.partial.is_empty() && self.front.len() - self.offset >= length {
            let start = self.offset;
            self.offset += length;
            return Some(Element {
                buffer: &self.front,
                start,
                end: self.offset,
            });
        }
        self.reassemble(length)
    }

    pub(super) fn take_bytes(&mut self, length: usize) -> Option<Bytes> {
        let element = self.take(length)?;
        Some(element.buffer.slice(element.start..element.end))
    }

    #[inline]
    pub(super) fn take_u64(&mut self) -> Option<u64> {
        let element = self.take(8)?;
        let mut bytes = &element.buffer[element.start..element.end];
        Some(bytes.get_u64())
    }

    #[inline]
    pub(super) fn take_u8(&mut self) -> Option<u8> {
        let element = self.take(1)?;
        Some(element.buffer[element.start])
    }

    /// The unread bytes of the current chunk.
    #[inline]
    pub(super) fn current(&self) -> &[u8] {
        &self.front[self.offset..]
    }

    /// Number of unread bytes in the current chunk.
    pub(super) fn available(&self) -> usize {
        self.front.len() - self.offset
    }

    /// Whether all input has been consumed.
    pub(super) fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.available() == 0 && self.rest.is_empty()
    }

    /// The remaining bytes, in order.
    pub(super) fn into_rest(mut self) -> impl Iterator<Item = Bytes> {
        let partial = self.partial.freeze();
        self.front.advance(self.offset);
        let chunks = [partial, self.front].into_iter().chain(self.rest);
        chunks.filter(|chunk| !chunk.is_empty())
    }

    /// Reassembles an element that spans chunks.
    #[cold]
    fn reassemble(&mut self, length: usize) -> Option<Element<'_>> {
        while self.partial.len() < length {
            if self.available() == 0 && !self.advance() {
                return None;
            }
            let missing = length - self.partial.len();
            if self.partial.is_empty() && self.available() >= missing {
                return self.take(length);
            }
            let taken = missing.min(self.available());
            self.reserve(taken, length);
            let chunk = &self.front[self.offset..self.offset + taken];
            self.partial.extend_from_slice(chunk);
            self.offset += taken;
        }
        self.reassembled = std::mem::take(&mut self.partial).freeze();
        Some(Element {
            buffer: &self.reassembled,
            start: 0,
            end: length,
        })
    }

    /// Reserves space for `additional` bytes. When the buffer grows it at least doubles, capped at the element's
    /// length.
    fn reserve(&mut self, additional: usize, element_len: usize) {
        let length = self.partial.len();
        if self.partial.capacity() - length < additional {
            let new_capacity = (2 * length).max(MIN_PARTIAL_BYTES).min(element_len);
            self.partial
                .reserve(new_capacity.max(length + additional) - length);
        }
    }

    /// Drops the current chunk and moves to the next one. Returns false if there is none.
    fn advance(&mut self) -> bool {
        self.offset = 0;
        self.front = self.rest.pop_front().unwrap_or_default();
        !self.front.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn element_bytes(element: Option<Element<'_>>) -> Option<Vec<u8>> {
        element.map(|e| e.buffer[e.start..e.end].to_vec())
    }

    #[test]
    fn elements_are_reassembled_from_chunks_of_any_size() {
        for step in 1..=11 {
            let mut input = Input::default();
            let mut chunks = b"abcdefghijk".chunks(step);
            let mut take = |length| {
                loop {
                    if let Some(found) = element_bytes(input.take(length)) {
                        return found;
                    }
                    input.feed(Bytes::copy_from_slice(chunks.next().unwrap()));
                }
            };
            assert_eq!(take(3), b"abc");
            assert_eq!(take(0), b"");
            assert_eq!(take(7), b"defghij");
            assert_eq!(take(1), b"k");
            assert!(input.is_empty());
        }
    }

    #[test]
    fn an_element_within_one_chunk_is_not_copied() {
        let chunk = Bytes::from_static(b"abcdef");
        let mut input = Input::default();
        input.feed(chunk.clone());
        input.take(2);
        let element = input.take(3).unwrap();
        assert_eq!(element.buffer.as_ptr(), chunk.as_ptr());
        assert_eq!((element.start, element.end), (2, 5));
    }

    /// etcd has no equivalent test, because it allocates the length that a frame declares.
    #[test]
    fn a_declared_frame_length_is_not_preallocated() {
        let mut input = Input::default();
        input.feed(Bytes::from_static(b"ab"));
        assert!(input.take(1 << 40).is_none());
        assert!(input.partial.capacity() <= MIN_PARTIAL_BYTES);
        let rest: Vec<Bytes> = input.into_rest().collect();
        assert_eq!(rest.concat(), b"ab");
    }

    #[test]
    fn an_exhausted_chunk_is_dropped() {
        let mut input = Input::default();
        input.feed(Bytes::from(vec![1, 2]));
        input.take(2);
        assert!(input.take(1).is_none());
        assert_eq!(input.front.len(), 0);
        input.feed(Bytes::from(vec![3]));
        input.feed(Bytes::from(vec![4]));
        assert_eq!(element_bytes(input.take(2)), Some(vec![3, 4]));
    }
}
