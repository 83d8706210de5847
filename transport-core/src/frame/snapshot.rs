//! Framing for the body of a snapshot request: a big-endian 64-bit length, the Raft message, and then the database.
//!
//! etcd: rafthttp/snapshot_sender.go, `createSnapBody`, and message_codec.go, `decodeLimit`.

use bytes::{BufMut, Bytes, BytesMut};

use super::{FrameError, MessageDecoder};
use crate::raftpb::{Message, encode_message, encoded_len};

/// Maximum size of the message that precedes the database, in bytes. A snapshot with a larger message is rejected. etcd
/// has enforced this limit since 3.6.14 and 3.7.1; older versions allow more.
pub const ENVELOPE_BYTES_MAX: u64 = 64 << 20;

/// Encodes the length-prefixed message that precedes the database.
pub fn encode_envelope(message: &Message) -> Bytes {
    let length = encoded_len(message);
    let mut buf = BytesMut::with_capacity(8 + length);
    buf.put_u64(length as u64);
    encode_message(message, &mut buf);
    buf.freeze()
}

/// Decodes the message that precedes the database.
#[derive(Debug)]
pub struct EnvelopeDecoder {
    decoder: MessageDecoder,
}

/// The decoded message, together with any database bytes that arrived with it.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// The message. Its type has not been checked yet.
    pub message: Message,
    /// Length of the encoded message, in bytes.
    pub message_bytes: u64,
    /// The first chunks of the database.
    pub database: Vec<Bytes>,
}

impl EnvelopeDecoder {
    /// Creates a decoder that rejects messages larger than `limit` bytes. etcd's limit is [`ENVELOPE_BYTES_MAX`].
    pub fn new(limit: u64) -> Self {
        EnvelopeDecoder {
            decoder: MessageDecoder::with_limit(limit),
        }
    }

    /// Adds a chunk of the body, and returns the envelope once the message is complete. All later chunks belong to the
    /// database.
    pub fn feed(&mut self, chunk: Bytes) -> Result<Option<Envelope>, FrameError> {
        self.decoder.feed(chunk);
        let next = self.decoder.next_sized()?;
        Ok(next.map(|(message, length)| Envelope {
            message,
            message_bytes: length as u64,
            database: self.decoder.take_rest(),
        }))
    }

    /// Returns the error to report if the body ends before the message is complete. The error messages match etcd's.
    pub fn finish(self) -> FrameError {
        self.decoder.finish().err().unwrap_or(FrameError::Truncated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raftpb::MessageType;

    #[test]
    fn the_database_starts_where_the_message_ends() {
        let message = Message {
            msg_type: MessageType::Snapshot as i32,
            snapshot: Some(Box::default()),
            ..Message::default()
        };
        let body = [&encode_envelope(&message)[..], b"database"].concat();
        for step in 1..=body.len() {
            let mut decoder = EnvelopeDecoder::new(ENVELOPE_BYTES_MAX);
            let mut chunks = body.chunks(step).map(Bytes::copy_from_slice);
            let envelope = loop {
                if let Some(envelope) = decoder.feed(chunks.next().unwrap()).unwrap() {
                    break envelope;
                }
            };
            assert_eq!(envelope.message, message);
            assert_eq!(envelope.message_bytes, 4);
            let database: Vec<u8> = envelope
                .database
                .into_iter()
                .chain(chunks)
                .flatten()
                .collect();
            assert_eq!(database, b"database");
        }
    }

    #[test]
    fn a_length_over_the_limit_is_rejected_immediately() {
        let mut decoder = EnvelopeDecoder::new(ENVELOPE_BYTES_MAX);
        let length = ENVELOPE_BYTES_MAX + 1;
        let result = decoder.feed(Bytes::copy_from_slice(&length.to_be_bytes()));
        let limit = ENVELOPE_BYTES_MAX;
        assert_eq!(result, Err(FrameError::TooLong { length, limit }));
    }

    #[test]
    fn the_truncated_body_error_matches_etcd() {
        let mut decoder = EnvelopeDecoder::new(ENVELOPE_BYTES_MAX);
        assert_eq!(decoder.feed(Bytes::from_static(b"garbage")), Ok(None));
        assert_eq!(decoder.finish().to_string(), "unexpected EOF");
    }
}
