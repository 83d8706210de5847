//! Encodes a large watch message incrementally, so that a stream with a stalled client does not hold a full copy of it.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::encode_varint;

use super::{EVENTS, WatchMessage, encode_events};
use crate::{fields::field_len, mvcc::Event};

/// An incremental encoder for a [`WatchMessage`]. A chunk may end in the middle of a row.
pub struct MessageCursor<'a> {
    /// The bytes that have yet to be written for the message's leading fields or for the current event. Rows are shared
    /// with the event batch rather than copied.
    begun: VecDeque<Bytes>,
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
            begun: [head.freeze()].into(),
            events: message.events,
            prev_kv: message.prev_kv(),
        }
    }

    /// Appends the next `bytes` bytes of the message, or the remainder if it is shorter.
    pub fn read(&mut self, bytes: usize, to: &mut BytesMut) {
        let end = to.len() + bytes;
        while let room @ 1.. = end - to.len() {
            if let Some(part) = self.begun.front_mut() {
                to.put(part.take(room));
                self.begun.pop_front_if(|part| part.is_empty());
                continue;
            }
            let Some(next @ [event]) = self.events.split_off(..1) else {
                return;
            };
            let length = event.encoded_len(self.prev_kv);
            if field_len(length) <= room {
                encode_events(next, self.prev_kv, to);
                continue;
            }
            let mut between = BytesMut::from(&[EVENTS][..]);
            encode_varint(length as u64, &mut between);
            event.encode_with(self.prev_kv, &mut between, |between, row| {
                self.begun.extend([between.split().freeze(), row.clone()]);
            });
            self.begun.push_back(between.freeze());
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
    fn pieces_of_any_size_add_up_to_the_message() {
        let notification = events(&[0, 300, 5, 70_000, 1], false);
        let messages = notification.messages(&HEADER, usize::MAX);
        let message = messages.iter().next().unwrap();
        let mut whole = BytesMut::new();
        message.encode(&mut whole);
        for bytes in [1, 7, 333, 1 << 16, 1 << 20] {
            let mut cursor = MessageCursor::new(&message);
            let mut read = BytesMut::new();
            for pieces in 1..=whole.len() / bytes + 2 {
                cursor.read(bytes, &mut read);
                assert_eq!(read.len(), whole.len().min(pieces * bytes));
            }
            assert!(read == whole, "in pieces of {bytes}");
        }
    }
}
