//! Framing for the `message` stream. Each frame is a big-endian 64-bit length followed by the message.
//!
//! etcd: rafthttp/message_codec.go.

use bytes::Bytes;

use super::{
    EncodeError, FRAME_BYTES_MAX, FrameError, checked_len, input::Input, put_full_message,
};
use crate::raftpb::{Message, MessageEntries, SharedEntries, Target};

/// Encodes messages for a stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageEncoder {}

impl MessageEncoder {
    /// Creates an encoder for a new connection.
    pub fn new() -> Self {
        MessageEncoder {}
    }

    /// Appends a frame to `dst`. Returns the message's length without the prefix, which is what etcd's sent-bytes
    /// metric counts.
    pub fn encode(
        &mut self,
        message: &Message,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        put_frame(message, &message.entries[..], dst)
    }

    /// Like [`encode`](Self::encode), but takes the entries from `entries`. The message's own entry list must be empty.
    pub fn encode_shared(
        &mut self,
        message: &Message,
        entries: &SharedEntries,
        dst: &mut impl Target,
    ) -> Result<usize, EncodeError> {
        put_frame(message, entries, dst)
    }
}

fn put_frame<E: MessageEntries + ?Sized>(
    message: &Message,
    entries: &E,
    dst: &mut impl Target,
) -> Result<usize, EncodeError> {
    let header = |length: usize| (length as u64).to_be_bytes();
    put_full_message(message, entries, header, dst)
}

/// Decodes the messages of a stream.
#[derive(Debug)]
pub struct MessageDecoder {
    input: Input,
    /// Length of the current frame, once its prefix has been read.
    length: Option<usize>,
    limit: u64,
    failed: Option<FrameError>,
}

impl MessageDecoder {
    /// Creates a decoder for a new connection. It rejects frames larger than [`FRAME_BYTES_MAX`].
    pub fn new() -> Self {
        MessageDecoder::with_limit(FRAME_BYTES_MAX)
    }

    /// Creates a decoder that rejects frames larger than `limit` bytes.
    pub fn with_limit(limit: u64) -> Self {
        MessageDecoder {
            input: Input::default(),
            length: None,
            limit,
            failed: None,
        }
    }

    /// Adds a chunk of the body. Afterwards, call [`next`](MessageDecoder::next) until it returns `None`.
    pub fn feed(&mut self, chunk: Bytes) {
        if self.failed.is_none() {
            self.input.feed(chunk);
        }
    }

    /// Returns the next message, or `None` if more input is needed. After a failure, every call returns the same error.
    #[allow(clippy::should_implement_trait)] // not an iterator: `None` only means "not yet"
    pub fn next(&mut self) -> Result<Option<Message>, FrameError> {
        Ok(self.next_sized()?.map(|(message, _)| message))
    }

    /// Like [`next`](Self::next), but also returns the message's length, which is what etcd's received-bytes metric
    /// counts.
    #[inline]
    pub fn next_sized(&mut self) -> Result<Option<(Message, usize)>, FrameError> {
        match self.failed {
            Some(error) => Err(error),
            None => self.decode_next().inspect_err(|error| {
                self.failed = Some(*error);
                self.input = Input::default();
            }),
        }
    }

    /// Like [`next_sized`](Self::next_sized), but appends the message to `messages` instead of returning it.
    pub fn next_into(&mut self, messages: &mut Vec<Message>) -> Result<Option<usize>, FrameError> {
        Ok(self.next_sized()?.map(|(message, length)| {
            messages.push(message);
            length
        }))
    }

    /// Call this at the end of the body. It fails if the body ended in the middle of a frame.
    pub fn finish(&self) -> Result<(), FrameError> {
        match self.failed {
            Some(error) => Err(error),
            None if self.length.is_some() || !self.input.is_empty() => Err(FrameError::Truncated),
            None => Ok(()),
        }
    }

    /// Takes the input that follows the last decoded message.
    pub(super) fn take_rest(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.input).into_rest().collect()
    }

    fn decode_next(&mut self) -> Result<Option<(Message, usize)>, FrameError> {
        let length = match self.length {
            Some(length) => length,
            None => {
                let Some(length) = self.input.take_u64() else {
                    return Ok(None);
                };
                *self.length.insert(checked_len(length, self.limit)?)
            }
        };
        let Some(element) = self.input.take(length) else {
            return Ok(None);
        };
        self.length = None;
        Ok(Some((element.decode_message()?, length)))
    }
}

impl Default for MessageDecoder {
    fn default() -> Self {
        MessageDecoder::new()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn a_frame_over_the_limit_fails_the_stream_permanently() {
        let mut decoder = MessageDecoder::with_limit(1000);
        decoder.feed(Bytes::copy_from_slice(&1001u64.to_be_bytes()));
        let error = FrameError::TooLong {
            length: 1001,
            limit: 1000,
        };
        assert_eq!(decoder.next(), Err(error));
        decoder.feed(Bytes::copy_from_slice(&[0; 8]));
        assert_eq!(decoder.next(), Err(error));
        assert_eq!(error.to_string(), "rafthttp: error limit exceeded");
    }

    #[test]
    fn finish_succeeds_only_at_a_frame_boundary() {
        let mut body = BytesMut::new();
        let sent = MessageEncoder::new().encode(&Message::link_heartbeat(), &mut body);
        assert_eq!((sent, body.len()), (Ok(2), 10));
        for cut in 0..=body.len() {
            let mut decoder = MessageDecoder::new();
            decoder.feed(body.clone().freeze().slice(..cut));
            let is_complete = decoder.next().unwrap().is_some();
            assert_eq!(is_complete, cut == 10);
            assert_eq!(decoder.finish().is_ok(), cut == 0 || cut == 10, "{cut}");
        }
    }
}
