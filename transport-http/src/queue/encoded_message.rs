//! Outgoing messages whose log entries are encoded once and shared between peers.
//!
//! A leader sends the same entries to all followers. They are encoded once, on the Raft thread, and every message
//! refers to the same bytes. With a single peer nothing is shared, and the peer's connection encodes the entries.

use std::{mem, vec};

use bytes::BytesMut;
use parking_lot::Mutex;
use transport_core::{
    metrics::Counter,
    priority_queue::{Queued, footprint},
    raftpb::{
        ENTRY_CACHE_BYTES, EntryCache, Message, MessageType, SharedEntries, encode_message,
        encode_message_shared, encoded_len, shared_len,
    },
};

use crate::observe::metrics::Metrics;

/// A message to a peer.
///
/// Invariant: its entries are either in `message` or in `entries`.
#[derive(Debug)]
pub(crate) struct EncodedMessage {
    message: Message,
    entries: Option<SharedEntries>,
}

impl EncodedMessage {
    /// The entries, if they are encoded already.
    #[inline]
    pub(crate) fn entries(&self) -> Option<&SharedEntries> {
        self.entries.as_ref()
    }

    /// Appends the message, without any framing.
    pub(crate) fn encode(&self, buf: &mut BytesMut) {
        match &self.entries {
            None => encode_message(&self.message, buf),
            Some(entries) => encode_message_shared(&self.message, entries, buf),
        }
    }

    /// Length of the encoded message without any framing, in bytes.
    pub(crate) fn encoded_len(&self) -> usize {
        match &self.entries {
            None => encoded_len(&self.message),
            Some(entries) => shared_len(&self.message, entries),
        }
    }

    /// The message, without the entries that are encoded already.
    pub(crate) fn into_message(self) -> Message {
        self.message
    }

    /// Number of log entries in this message that have not been encoded yet. Only appends count, because the entries in
    /// a read request or a proposal do not come from the log.
    pub(crate) fn unencoded_entries(&self) -> u64 {
        if is_append(&self.message) {
            self.message.entries.len() as u64
        } else {
            0
        }
    }
}

impl From<Message> for EncodedMessage {
    fn from(message: Message) -> Self {
        let entries = None;
        EncodedMessage { message, entries }
    }
}

impl AsRef<Message> for EncodedMessage {
    #[inline]
    fn as_ref(&self) -> &Message {
        &self.message
    }
}

impl AsMut<Message> for EncodedMessage {
    #[inline]
    fn as_mut(&mut self) -> &mut Message {
        &mut self.message
    }
}

impl Queued for EncodedMessage {
    /// Shared bytes are charged in full, because any message may hold the last reference to them.
    #[inline]
    fn footprint(&self) -> usize {
        let entries = self.entries.as_ref().map_or(0, SharedEntries::bytes);
        footprint(&self.message) + size_of::<Option<SharedEntries>>() + entries
    }
}

/// The messages passed to one `send` call. They are consumed in order, in groups that share a peer and a channel.
pub(crate) struct EncodedMessages<'a> {
    messages: MessageBatch<'a>,
    /// The encoded entries of each message, in the same order as `messages`. Empty if no entries are shared.
    entries: vec::IntoIter<Option<SharedEntries>>,
}

impl<'a> EncodedMessages<'a> {
    /// Wraps messages without sharing their entries. Each connection encodes its own.
    pub(crate) fn unshared(messages: &'a mut Vec<Message>) -> Self {
        EncodedMessages {
            messages: MessageBatch::from(messages),
            entries: Vec::new().into_iter(),
        }
    }

    /// The next message, without taking it.
    pub(crate) fn first(&self) -> Option<&Message> {
        self.messages.first()
    }

    pub(crate) fn next(&mut self) -> Option<EncodedMessage> {
        self.next_if(|_| true)
    }

    /// Takes the next message if `predicate` returns true for it.
    #[inline]
    pub(crate) fn next_if(
        &mut self,
        predicate: impl FnOnce(&Message) -> bool,
    ) -> Option<EncodedMessage> {
        let message = self.messages.next_if(predicate)?;
        let entries = self.entries.next().flatten();
        Some(EncodedMessage { message, entries })
    }
}

/// A batch of messages, taken from the front in order.
pub(crate) struct MessageBatch<'a>(vec::Drain<'a, Message>);

impl MessageBatch<'_> {
    /// The next message, without taking it.
    pub(crate) fn first(&self) -> Option<&Message> {
        self.0.as_slice().first()
    }

    /// Takes the next message if `predicate` returns true for it.
    #[inline]
    pub(crate) fn next_if(&mut self, predicate: impl FnOnce(&Message) -> bool) -> Option<Message> {
        if self.first().is_some_and(predicate) {
            self.0.next()
        } else {
            None
        }
    }
}

impl<'a> From<&'a mut Vec<Message>> for MessageBatch<'a> {
    fn from(messages: &'a mut Vec<Message>) -> Self {
        MessageBatch(messages.drain(..))
    }
}

/// A cache of encoded entries, for peers that are sent the same entries slightly later.
pub(crate) struct SentEntries {
    state: Mutex<SentState>,
    encodes: Counter,
}

struct SentState {
    cache: EntryCache,
    /// Set by `clear_if_idle`, and cleared whenever an append is sent.
    is_idle: bool,
}

impl SentEntries {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        SentEntries {
            state: Mutex::new(SentState {
                cache: EntryCache::new(ENTRY_CACHE_BYTES),
                is_idle: true,
            }),
            encodes: metrics.entry_encodes.clone(),
        }
    }

    /// Replaces the entries of each append with their encoded form, encoding only those that are not cached yet.
    /// Messages that contain the same entry share its bytes.
    pub(crate) fn share<'a>(&self, messages: &'a mut Vec<Message>) -> EncodedMessages<'a> {
        let mut state = self.state.lock();
        state.is_idle = false;
        let share = |message: &mut Message| {
            if is_append(message) {
                state.cache.share(message)
            } else {
                None
            }
        };
        let entries: Vec<_> = messages.iter_mut().map(share).collect();
        let encoded = state.cache.take_encoded();
        drop(state);
        self.encodes.increment(encoded);
        EncodedMessages {
            messages: MessageBatch::from(messages),
            entries: entries.into_iter(),
        }
    }

    /// Frees the cache if no append was sent since the last call.
    pub(crate) fn clear_if_idle(&self) {
        let mut state = self.state.lock();
        if mem::replace(&mut state.is_idle, true) {
            state.cache.clear();
        }
    }
}

/// Whether any of the messages is an append with entries. Such entries may be sent to other peers too.
pub(crate) fn has_appends(messages: &[Message]) -> bool {
    messages.iter().any(is_append)
}

fn is_append(message: &Message) -> bool {
    message.msg_type == MessageType::Append as i32 && !message.entries.is_empty()
}
