//! Encodes a large watch message incrementally, so that a stream with a stalled client does not hold a full copy of it.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{WatchMessage, encode_events};
use crate::{fields::field_len, mvcc::Event};

/// An incremental encoder for a [`WatchMessage`]. A chunk may end in the middle of a row.
pub struct MessageCursor<'a> {
    /// The bytes that have yet to be written for the message's leading fields or for the current event. Rows are shared
    /// with the event batch rather than copied.
    pending: VecDeque<Bytes>,
    events: &'a [Event],
    prev_kv: bool,
}

impl<'a> MessageCursor<'a> {
    /// Creates a cursor at the start of the message.
    pub fn new(message: &WatchMessage<'a>) -> Self {
        let mut head = BytesMut::new();
        let without_events = WatchMessage {
            events: &[],
            encoded_events: &[],
            ..*message
        };
        without_events.encode(&mut head);
        MessageCursor {
            pending: [head.freeze()].into(),
            events: message.events,
            prev_kv: message.prev_kv(),
        }
    }

    /// Appends the next `bytes` bytes of the message, or the remainder if it is shorter.
    pub fn read(&mut self, bytes: usize, buf: &mut BytesMut) {
        let end = buf.len() + bytes;
        while let remaining @ 1.. = end - buf.len() {
            if let Some(part) = self.pending.front_mut() {
                buf.put(part.take(remaining));
                self.pending.pop_front_if(|part| part.is_empty());
                continue;
            }
            let Some(next @ [event]) = self.events.split_off(..1) else {
                return;
            };
            let length = event.encoded_len(self.prev_kv);
            if field_len(length) <= remaining {
                encode_events(next, self.prev_kv, buf);
                continue;
            }
            let mut framing = BytesMut::new();
            event.encode_field_with(self.prev_kv, &mut framing, |framing, row| {
                self.pending.extend([framing.split().freeze(), row.clone()]);
            });
            self.pending.push_back(framing.freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{HEADER, events},
        *,
    };

    #[test]
    fn chunks_of_any_size_concatenate_to_the_full_message() {
        let notification = events(&[0, 300, 5, 70_000, 1], false);
        let messages = notification.messages(&HEADER, usize::MAX);
        let message = messages.iter().next().unwrap();
        let mut expected = BytesMut::new();
        message.encode(&mut expected);
        for bytes in [1, 7, 333, 1 << 16, 1 << 20] {
            let mut cursor = MessageCursor::new(&message);
            let mut actual = BytesMut::new();
            for chunks in 1..=expected.len() / bytes + 2 {
                cursor.read(bytes, &mut actual);
                assert_eq!(actual.len(), expected.len().min(chunks * bytes));
            }
            assert!(actual == expected, "in pieces of {bytes}");
        }
    }
}
