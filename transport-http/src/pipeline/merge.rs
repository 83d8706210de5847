//! Encodes consecutive appends as one message.
//!
//! Concatenated protobuf messages decode as one message: repeated fields are joined, and the last value of a scalar
//! field wins.

use std::iter::Peekable;

use bytes::{Bytes, BytesMut};
use transport_core::raftpb::{Message, MessageType};

use crate::queue::encoded_message::EncodedMessage;

/// Maximum size of a merged message, in bytes. This matches etcd's maximum message size and nginx's default request
/// body limit. Remaining appends go in the next POST.
pub(super) const MAX_MERGED_BYTES: usize = 1 << 20;

/// The body of one POST.
pub(super) struct MergedBody {
    pub(super) body: Bytes,
    pub(super) messages: usize,
    /// Number of log entries that had to be encoded for this body because they were not encoded already.
    pub(super) encoded_entries: u64,
}

/// Encodes `first`, merging in the contiguous appends that follow it in `rest`.
pub(super) fn encode(
    first: &EncodedMessage,
    rest: &mut Peekable<impl Iterator<Item = EncodedMessage>>,
) -> MergedBody {
    let mut body = BytesMut::with_capacity(first.encoded_len());
    first.encode(&mut body);
    let mut messages = 1;
    let mut encoded_entries = first.unencoded_entries();
    let mut prev_index = last_index(first);
    while let Some(mut next) = rest.next_if(|next| {
        is_from_same_log(first.as_ref(), next.as_ref())
            && next.as_ref().index == prev_index
            && body.len() + next.encoded_len() <= MAX_MERGED_BYTES
    }) {
        prev_index = last_index(&next);
        messages += 1;
        encoded_entries += next.unencoded_entries();
        // Zero values are not encoded, so the merged message keeps the index and log term of the first append.
        next.as_mut().index = 0;
        next.as_mut().log_term = 0;
        next.encode(&mut body);
    }
    MergedBody {
        body: body.freeze(),
        messages,
        encoded_entries,
    }
}

/// Whether both messages are appends from the same leader and term, and therefore from the same log.
fn is_from_same_log(first: &Message, second: &Message) -> bool {
    let origin = |message: &Message| (message.msg_type, message.from, message.term);
    first.kind() == Some(MessageType::Append) && origin(first) == origin(second)
}

fn last_index(append: &EncodedMessage) -> u64 {
    let shared_count = append.entries().map_or(0, |entries| entries.len());
    let append = append.as_ref();
    append
        .index
        .wrapping_add((shared_count + append.entries.len()) as u64)
}
