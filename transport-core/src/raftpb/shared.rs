//! Encoded entries that can be shared by several messages.

use bytes::Bytes;

use super::{
    Message,
    encode::{
        EntryBuffer, EntryLengths, MessageBuffer, MessageEntries, encode_with_entries, message_len,
    },
    target::Target,
};

/// A message's entries in encoded form, as returned by an [`EntryCache`](super::EntryCache). The message's own entry
/// list is left empty.
///
/// Each entry is prefixed with its length as a big-endian 64-bit integer, which is the layout of a compact frame. When
/// a full message is encoded, these prefixes are replaced with protobuf field headers.
#[derive(Clone, Debug)]
pub struct SharedEntries {
    first_chunk: Bytes,
    /// The buffers that follow `first_chunk`. Usually there are none.
    remaining_chunks: Box<[Bytes]>,
    count: u32,
    /// Size of the entries when encoded in a full message, in bytes.
    nested_bytes: u32,
}

impl SharedEntries {
    /// Assembles the encoded form of `count` entries from a sequence of buffers. A buffer usually holds one or more
    /// entries, and is paired with the size that they would have in a full message. A large payload has its own buffer,
    /// which directly follows the buffer with the rest of its entry.
    pub(super) fn new(chunks: impl Iterator<Item = (Bytes, usize)>, count: usize) -> Option<Self> {
        let mut nested = 0;
        let mut chunks = chunks.map(|(chunk, nested_bytes)| {
            nested += nested_bytes;
            chunk
        });
        Some(SharedEntries {
            first_chunk: chunks.next()?,
            remaining_chunks: chunks.collect(),
            count: count.try_into().ok()?,
            nested_bytes: nested.try_into().ok()?,
        })
    }

    /// Number of entries.
    #[allow(clippy::len_without_is_empty)] // it is never empty
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Size of the encoded entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.chunks().map(Bytes::len).sum()
    }

    fn chunks(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first_chunk).chain(&self.remaining_chunks)
    }
}

impl MessageEntries for SharedEntries {
    fn lengths(&self) -> EntryLengths {
        let mut lengths = EntryLengths {
            count: self.len(),
            nested: self.nested_bytes as usize,
            ..EntryLengths::default()
        };
        for chunk in self.chunks() {
            lengths.prefixed += chunk.len();
            lengths.add_if_referenced(chunk);
        }
        lengths
    }

    fn last_index(&self, message: &Message) -> u64 {
        message.index + u64::from(self.count)
    }

    #[inline]
    fn put_prefixed(&self, dst: &mut impl Target) {
        self.chunks().for_each(|chunk| dst.put_payload(chunk));
    }

    fn put_nested(&self, pending: &mut MessageBuffer, dst: &mut impl Target) {
        pending.flush(dst);
        let mut chunks = self.chunks();
        while let Some(chunk) = chunks.next() {
            let mut remaining = &chunk[..];
            while let Some((length, rest)) = remaining.split_first_chunk() {
                let length = u64::from_be_bytes(*length);
                let mut header = EntryBuffer::new();
                header.varint_field(0x3a, length);
                header.flush(dst);
                let inline_len = length.min(rest.len() as u64) as usize;
                dst.put_slice(&rest[..inline_len]);
                remaining = &rest[inline_len..];
                if (inline_len as u64) < length
                    && let Some(payload) = chunks.next()
                {
                    dst.put_payload(payload);
                }
            }
        }
    }
}

/// Like [`encoded_len`](super::encoded_len), but takes the entries from `entries`. The message's own entry list must be
/// empty.
pub fn shared_len(message: &Message, entries: &SharedEntries) -> usize {
    debug_assert!(
        message.entries.is_empty(),
        "the message has entries of its own"
    );
    message_len(message, entries.nested_bytes as usize)
}

/// Like [`encode_message`](super::encode_message), but takes the entries from `entries`. The message's own entry list
/// must be empty.
pub fn encode_message_shared(message: &Message, entries: &SharedEntries, dst: &mut impl Target) {
    debug_assert!(
        message.entries.is_empty(),
        "the message has entries of its own"
    );
    encode_with_entries(message, entries, dst);
}
