//! Output targets for the encoders: a plain buffer, or an [`Output`], which avoids copying large payloads.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

/// Payloads of at least this size are referenced rather than copied. For smaller ones, copying is cheaper than writing
/// an additional buffer.
pub const REFERENCE_BYTES_MIN: usize = 4 << 10;

/// A destination for encoded bytes.
pub trait Target {
    /// Reserves room for bytes that will be copied.
    fn reserve(&mut self, bytes: usize);

    /// Appends a copy of the bytes.
    fn put_slice(&mut self, bytes: &[u8]);

    /// Appends a payload. A large one may be referenced instead of copied.
    fn put_payload(&mut self, payload: &Bytes);
}

impl Target for BytesMut {
    #[inline]
    fn reserve(&mut self, bytes: usize) {
        BytesMut::reserve(self, bytes);
    }

    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn put_payload(&mut self, payload: &Bytes) {
        self.extend_from_slice(payload);
    }
}

/// Encoded output, stored as a sequence of buffers. A payload of [`REFERENCE_BYTES_MIN`] bytes or more becomes a
/// separate buffer that references the payload's memory. Everything else is copied and coalesced.
#[derive(Debug, Default)]
pub struct Output {
    chunks: VecDeque<Bytes>,
    chunk_bytes: usize,
    /// The bytes that follow `chunks`.
    tail: BytesMut,
}

impl Output {
    /// Creates an empty output without allocating.
    pub fn new() -> Self {
        Output::default()
    }

    /// Size in bytes.
    pub fn len(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    /// Whether the output is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes and returns the next buffer.
    pub fn pop(&mut self) -> Option<Bytes> {
        if let Some(chunk) = self.chunks.pop_front() {
            self.chunk_bytes -= chunk.len();
            return Some(chunk);
        }
        (!self.tail.is_empty()).then(|| self.tail.split().freeze())
    }

    /// If the output is empty, frees any internal allocation larger than `bytes_max`.
    pub fn shrink(&mut self, bytes_max: usize) {
        if !self.is_empty() {
            return;
        }
        if self.tail.capacity() > bytes_max {
            self.tail = BytesMut::new();
        }
        if self.chunks.capacity() * size_of::<Bytes>() > bytes_max {
            self.chunks = VecDeque::new();
        }
    }

    fn push(&mut self, chunk: Bytes) {
        self.chunk_bytes += chunk.len();
        self.chunks.push_back(chunk);
    }
}

impl Target for Output {
    #[inline]
    fn reserve(&mut self, bytes: usize) {
        self.tail.reserve(bytes);
    }

    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
    }

    #[inline]
    fn put_payload(&mut self, payload: &Bytes) {
        if payload.len() < REFERENCE_BYTES_MIN {
            self.tail.extend_from_slice(payload);
            return;
        }
        if !self.tail.is_empty() {
            let before = self.tail.split().freeze();
            self.push(before);
        }
        self.push(payload.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrink_frees_the_output_buffer_only_when_it_is_empty() {
        let payload = Bytes::from_static(&[7; REFERENCE_BYTES_MIN]);
        let mut output = Output::new();
        for _ in 0..100 {
            output.put_slice(b"head");
            output.put_payload(&payload);
        }
        output.shrink(0);
        assert_eq!(output.len(), 100 * (4 + REFERENCE_BYTES_MIN));
        let chunks = std::iter::from_fn(|| output.pop()).count();
        assert_eq!(chunks, 200);
        output.shrink(1 << 10);
        assert_eq!(output.chunks.capacity(), 0);
        output.put_slice(b"x");
        assert_eq!(output.pop().unwrap(), &b"x"[..]);
    }
}
