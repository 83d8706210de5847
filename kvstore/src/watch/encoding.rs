//! Encodes a notification as `WatchResponse` messages, in fragments if the client accepts them.
//!
//! The messages for a notification's watchers differ only in the watch ID, so the header and events are encoded only
//! once.
//!
//! Invariant: the output is identical to prost's encoding of the same `WatchResponse`.

mod cursor;

use bytes::BufMut;
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

pub use self::cursor::MessageCursor;
use super::notification::{Content, NO_WATCHER, Notification};
use crate::{
    fields::field_len,
    mvcc::Event,
    pb::etcdserverpb::{ResponseHeader, WatchResponse},
};

impl Notification {
    /// Returns the messages to send. `header` identifies the responding member, and its revision is filled in from the
    /// notification. If the client accepts fragments, events are split into messages smaller than `fragment_bytes`.
    /// The message for a [`Content::LargeRevision`] lacks its events.
    pub fn messages(&self, header: &ResponseHeader, fragment_bytes: usize) -> Messages<'_> {
        Messages {
            notification: self,
            header: HeaderField::new(ResponseHeader {
                revision: self.revision,
                ..*header
            }),
            shared_events: match &self.content {
                Content::Events { batch, prev_kv, .. } if !self.others.is_empty() => {
                    events_to_vec(batch.events(), *prev_kv)
                }
                _ => Vec::new(),
            },
            fragment_bytes,
        }
    }
}

/// The messages of a notification.
pub struct Messages<'a> {
    notification: &'a Notification,
    header: HeaderField,
    /// The encoded events, shared by all messages. Empty if there is only one watcher.
    shared_events: Vec<u8>,
    fragment_bytes: usize,
}

impl Messages<'_> {
    /// Iterates over the messages. There is one per watcher, or several if the events are fragmented.
    pub fn iter(&self) -> impl Iterator<Item = WatchMessage<'_>> {
        let content = &self.notification.content;
        let unfragmented = WatchMessage {
            watch_id: self.notification.watch_id,
            content,
            header: &self.header,
            events: match content {
                Content::Events { batch, .. } => batch.events(),
                _ => &[],
            },
            encoded_events: &self.shared_events,
            has_more: false,
        };
        let is_split = matches!(content, Content::Events { fragment: true, .. })
            && unfragmented.encoded_len() >= self.fragment_bytes;
        let mut others = self.notification.others.iter();
        let mut next = Some(unfragmented);
        std::iter::from_fn(move || {
            let (message, rest) = match next.take()? {
                message if is_split => message.split_fragment(self.fragment_bytes),
                message => (message, None),
            };
            next = rest.or_else(|| {
                let watch_id = *others.next()?;
                Some(WatchMessage {
                    watch_id,
                    ..unfragmented
                })
            });
            Some(message)
        })
    }
}

/// A response header together with its encoded bytes.
#[derive(Debug)]
struct HeaderField {
    header: ResponseHeader,
    encoded: [u8; MAX_HEADER_BYTES],
    length: u8,
}

/// Maximum size of the encoded header field: its tag and length, plus four tagged varints of up to ten bytes each.
const MAX_HEADER_BYTES: usize = 2 + 4 * 11;

impl HeaderField {
    fn new(header: ResponseHeader) -> HeaderField {
        let mut encoded = [0; MAX_HEADER_BYTES];
        let mut rest = &mut encoded[..];
        rest.put_u8(HEADER);
        encode_varint(header.encoded_len() as u64, &mut rest);
        header.encode_raw(&mut rest);
        let length = MAX_HEADER_BYTES - rest.len();
        HeaderField {
            header,
            encoded,
            length: length as u8,
        }
    }

    fn encoded(&self) -> &[u8] {
        &self.encoded[..usize::from(self.length)]
    }
}

/// A `WatchResponse` that has not been encoded yet.
#[derive(Clone, Copy, Debug)]
pub struct WatchMessage<'a> {
    watch_id: i64,
    content: &'a Content,
    header: &'a HeaderField,
    events: &'a [Event],
    /// The pre-encoded `events`, or empty if they still have to be encoded.
    encoded_events: &'a [u8],
    /// Whether further events of the same notification follow.
    has_more: bool,
}

/// Protobuf tags (field number and wire type) of `WatchResponse`.
const HEADER: u8 = 1 << 3 | 2;
const WATCH_ID: u8 = 2 << 3;
const FRAGMENT: u8 = 7 << 3;

impl<'a> WatchMessage<'a> {
    /// Splits off a fragment that is smaller than `bytes` but has at least one event. Returns the fragment, and a
    /// message with the remaining events if there are any.
    fn split_fragment(mut self, bytes: usize) -> (WatchMessage<'a>, Option<WatchMessage<'a>>) {
        let prev_kv = self.prev_kv();
        self.encoded_events = &[];
        self.has_more = true;
        let mut len = WatchMessage {
            events: &[],
            ..self
        }
        .encoded_len();
        let fitting_events = self.events.iter().take_while(|event| {
            len += field_len(event.encoded_len(prev_kv));
            len < bytes
        });
        let (first, remaining) = self.events.split_at(fitting_events.count().max(1));
        let rest = (!remaining.is_empty()).then_some(WatchMessage {
            events: remaining,
            has_more: false,
            ..self
        });
        let first = WatchMessage {
            events: first,
            has_more: rest.is_some(),
            ..self
        };
        (first, rest)
    }

    fn prev_kv(&self) -> bool {
        matches!(self.content, Content::Events { prev_kv: true, .. })
    }

    /// Returns the message as a `WatchResponse`.
    pub fn to_pb(&self) -> WatchResponse {
        let mut response = WatchResponse {
            header: Some(self.header.header),
            watch_id: self.watch_id,
            fragment: self.has_more,
            ..Default::default()
        };
        match self.content {
            Content::Created => response.created = true,
            Content::Refused(reason) => {
                response.created = response.watch_id == NO_WATCHER;
                response.canceled = true;
                response.cancel_reason = reason.clone();
            }
            Content::Canceled => response.canceled = true,
            Content::Compacted(revision) => {
                response.canceled = true;
                response.compact_revision = *revision;
            }
            Content::Progress | Content::LargeRevision(_) => {}
            Content::Events { prev_kv, .. } => {
                response.events = self.events.iter().map(|e| e.to_pb(*prev_kv)).collect();
            }
        }
        response
    }

    /// Returns the number of bytes that [`Self::encode`] writes.
    pub fn encoded_len(&self) -> usize {
        let Content::Events { prev_kv, .. } = *self.content else {
            return self.to_pb().encoded_len();
        };
        let id_len = match self.watch_id {
            0 => 0,
            id => 1 + encoded_len_varint(id as u64),
        };
        let events = match self.encoded_events {
            [] => events_len(self.events, prev_kv),
            encoded => encoded.len(),
        };
        self.header.encoded().len() + id_len + usize::from(self.has_more) * 2 + events
    }

    /// Appends the encoded message.
    pub fn encode(&self, buf: &mut impl BufMut) {
        let Content::Events { prev_kv, .. } = *self.content else {
            self.to_pb().encode_raw(buf);
            return;
        };
        buf.put_slice(self.header.encoded());
        if self.watch_id != 0 {
            buf.put_u8(WATCH_ID);
            encode_varint(self.watch_id as u64, buf);
        }
        if self.has_more {
            buf.put_slice(&[FRAGMENT, 1]);
        }
        match self.encoded_events {
            [] => encode_events(self.events, prev_kv, buf),
            encoded => buf.put_slice(encoded),
        }
    }
}

/// Encodes the `events` field.
fn events_to_vec(events: &[Event], prev_kv: bool) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(events_len(events, prev_kv));
    encode_events(events, prev_kv, &mut encoded);
    encoded
}

fn events_len(events: &[Event], prev_kv: bool) -> usize {
    let lengths = events.iter().map(|event| event.encoded_len(prev_kv));
    lengths.map(field_len).sum()
}

fn encode_events(events: &[Event], prev_kv: bool, buf: &mut impl BufMut) {
    for event in events {
        event.encode_field(prev_kv, buf);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        mvcc::{
            EventKind, Revision,
            revision::RowKey,
            row::{Put, Row},
        },
        watch::notification::{BatchedBytes, EventBatch, NO_WATCHER},
    };

    pub(super) const HEADER: ResponseHeader = ResponseHeader {
        cluster_id: 1 << 60,
        member_id: 2,
        revision: 0,
        raft_term: 3,
    };

    fn event(main: i64, size: usize) -> Event {
        let revision = Revision::new(main, 0);
        let put = Put {
            key: b"k",
            value: &vec![b'v'; size],
            create: 2,
            version: 1,
            lease: 0,
        };
        let row = Row::put(
            RowKey {
                revision,
                tombstone: false,
            },
            &put,
        );
        Event::new(EventKind::Put, revision, row.value)
    }

    pub(super) fn events(sizes: &[usize], fragment: bool) -> Notification {
        let events: Vec<Event> = sizes
            .iter()
            .zip(5..)
            .map(|(size, revision)| event(revision, *size))
            .collect();
        let content = Content::Events {
            batch: Arc::new(EventBatch::new(events, &BatchedBytes::default())),
            prev_kv: false,
            fragment,
        };
        Notification::new(7, 9, content)
    }

    #[test]
    fn a_shared_notification_yields_separate_messages_per_watcher() {
        let shared = |fragment| Notification {
            others: vec![0, -5, 300],
            ..events(&[400, 700], fragment)
        };
        for (fragment, event_counts) in [(false, vec![2]), (true, vec![1, 1])] {
            let notification = shared(fragment);
            let mut actual = Vec::new();
            for message in notification.messages(&HEADER, 1000).iter() {
                let mut encoded = Vec::new();
                message.encode(&mut encoded);
                assert_eq!(encoded.len(), message.encoded_len());
                let response = WatchResponse::decode(&encoded[..]).unwrap();
                assert_eq!(response, message.to_pb());
                actual.push((response.watch_id, response.events.len()));
            }
            let expected = [7, 0, -5, 300].into_iter();
            let expected =
                expected.flat_map(|id| event_counts.iter().map(move |events| (id, *events)));
            assert_eq!(actual, expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn every_notification_encodes_identically_to_prost() {
        let without_events = |watch_id, content| Notification::new(watch_id, 9, content);
        let cases = [
            events(&[3, 300], false),
            events(&[10, 10, 10], true),
            without_events(0, Content::Created),
            without_events(NO_WATCHER, Content::Refused("because".into())),
            without_events(3, Content::Canceled),
            without_events(3, Content::Compacted(12)),
            without_events(NO_WATCHER, Content::Progress),
        ];
        for notification in cases {
            for message in notification.messages(&HEADER, 60).iter() {
                let mut encoded = Vec::new();
                message.encode(&mut encoded);
                assert_eq!(encoded, message.to_pb().encode_to_vec());
                assert_eq!(encoded.len(), message.encoded_len());
                assert_eq!(message.to_pb().header.unwrap().revision, 9);
            }
        }
    }

    /// The value sizes in each message, and its `fragment` flag.
    fn fragments(sizes: &[usize], fragment: bool, bytes: usize) -> Vec<(Vec<usize>, bool)> {
        let notification = events(sizes, fragment);
        let messages = notification.messages(&HEADER, bytes);
        let messages = messages.iter().map(|message| {
            assert!(message.events.len() == 1 || message.encoded_len() < bytes || !fragment);
            let response = message.to_pb();
            let values = response
                .events
                .iter()
                .map(|event| event.kv.as_ref().unwrap().value.len());
            (values.collect(), response.fragment)
        });
        messages.collect()
    }

    #[test]
    fn events_are_split_below_the_limit_and_all_fragments_but_the_last_are_marked() {
        let sizes = [400, 400, 400, 2000, 10];
        assert_eq!(
            fragments(&sizes, true, 1000),
            [
                (vec![400, 400], true),
                (vec![400], true),
                (vec![2000], true),
                (vec![10], false)
            ]
        );
        assert_eq!(fragments(&sizes, false, 1000), [(sizes.to_vec(), false)]);
        assert_eq!(fragments(&sizes, true, 10_000), [(sizes.to_vec(), false)]);
        assert_eq!(fragments(&[2000], true, 1000), [(vec![2000], false)]);
    }
}
