//! Tunnels raft-rs messages that etcd's message format cannot express.
//!
//! raft-rs has fields that etcd does not: an entry context, a priority, a snapshot request, and whatever a fork adds. A
//! message that uses any of them is *wrapped*: its encoded bytes become the context of a [`Message`] whose type lies in
//! a reserved range. Code that is unaware of wrapping therefore sees an unknown message type, never a message with
//! fields missing.
//!
//! Invariant: a message is wrapped only if conversion to etcd's format would lose a field. `sync_log` does not count
//! because it is only a hint, and neither does `commit_term`, which fits in an ordinary vote.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{
    DecodeError, Message, MessageType,
    commit_term::{self, CommitTermField},
    decode_message, encode_message, encoded_len,
    reader::Reader,
};

/// Offset that is added to a message's routing type to form the type of its wrapper.
const WRAPPED_TYPE_OFFSET: i32 = 0x2000;
/// Message types up to and including this one have the same meaning in etcd and raft-rs.
const LAST_COMMON_TYPE: i32 = MessageType::RequestPreVoteResponse as i32;

impl Message {
    /// Converts an encoded raft-rs `eraftpb::Message`, produced by any codec, version or fork.
    ///
    /// If it has a field or type that etcd does not have, the result [is wrapped](Self::is_wrapped). Otherwise the
    /// result is the message that etcd would send, without the `sync_log` hint. A vote's `commit_term` is stored in its
    /// otherwise unused `reject_hint`, from which [`into_raft_rs_bytes`](Self::into_raft_rs_bytes) restores it.
    pub fn from_raft_rs_bytes(bytes: impl Into<Bytes>) -> Result<Message, DecodeError> {
        let bytes = bytes.into();
        let mut etcd_fields = decode_message(bytes.clone())?;
        let is_lossless = (0..=LAST_COMMON_TYPE).contains(&etcd_fields.msg_type)
            && Part::Message.has_only_common_fields(Reader::new(&bytes, 0, bytes.len()))?;
        if !is_lossless {
            return Ok(wrap(&etcd_fields, bytes));
        }
        if commit_term::is_vote(&etcd_fields)
            && let Ok(field) = CommitTermField::decode(bytes)
        {
            commit_term::store(&mut etcd_fields, field.term);
        }
        Ok(etcd_fields)
    }

    /// Encodes the message as a raft-rs `eraftpb::Message`. Fails if the message is wrapped and its content is
    /// malformed.
    pub fn into_raft_rs_bytes(mut self) -> Result<Bytes, DecodeError> {
        if self.is_wrapped() {
            return common_fields(&self).map(|_| self.context);
        }
        let term = commit_term::take(&mut self);
        let mut bytes = BytesMut::with_capacity(encoded_len(&self));
        encode_message(&self, &mut bytes);
        if term != 0 {
            bytes.extend_from_slice(&CommitTermField { term }.encode_to_vec());
        }
        Ok(bytes.freeze())
    }

    /// Whether this message is a wrapper around an encoded raft-rs message. Messages are wrapped if they use a field
    /// that etcd does not have. In a wrapper, only `to`, `from` and `term` have their usual meaning, and
    /// [`kind`](Self::kind) returns `None`.
    ///
    /// Send wrapped messages only to members that have opted in to them.
    #[inline]
    pub fn is_wrapped(&self) -> bool {
        (WRAPPED_TYPE_OFFSET..=WRAPPED_TYPE_OFFSET + LAST_COMMON_TYPE).contains(&self.msg_type)
    }

    /// The type used to select the message's channel and queue. Unlike [`kind`](Self::kind), it also works for wrapped
    /// messages.
    #[inline]
    pub fn route_kind(&self) -> Option<MessageType> {
        match self.kind() {
            None if self.is_wrapped() => {
                MessageType::try_from(self.msg_type - WRAPPED_TYPE_OFFSET).ok()
            }
            kind => kind,
        }
    }
}

/// Wraps `encoded`, taking the type, sender, recipient and term from `etcd_fields`.
pub(super) fn wrap(etcd_fields: &Message, encoded: Bytes) -> Message {
    let route = match etcd_fields.msg_type {
        known @ 0..=LAST_COMMON_TYPE => known,
        // A message type that only a fork of raft-rs defines is routed like an append, because it may be large.
        _ => MessageType::Append as i32,
    };
    Message {
        msg_type: WRAPPED_TYPE_OFFSET + route,
        to: etcd_fields.to,
        from: etcd_fields.from,
        term: etcd_fields.term,
        context: encoded,
        ..Message::default()
    }
}

/// Decodes the etcd fields of a wrapped message. This enforces the limits of [`decode_message`] before any other
/// decoder sees the bytes.
pub(super) fn common_fields(wrapped: &Message) -> Result<Message, DecodeError> {
    let etcd_fields = decode_message(wrapped.context.clone())?;
    // The transport has validated only the wrapper's type, sender and recipient, so the inner message must match the
    // wrapper.
    let header = |m: &Message| (m.msg_type, m.to, m.from, m.term);
    if header(&wrap(&etcd_fields, Bytes::new())) == header(wrapped) {
        Ok(etcd_fields)
    } else {
        Err(DecodeError::WrappedMismatch)
    }
}

/// The protobuf message types that make up a Raft message.
#[derive(Clone, Copy)]
enum Part {
    Message,
    Entry,
    Snapshot,
    Metadata,
    ConfState,
}

impl Part {
    /// Whether every field is known to etcd, or is `commit_term` or `sync_log`. raft-rs omits fields that are zero or
    /// empty.
    fn has_only_common_fields(self, mut fields: Reader<'_>) -> Result<bool, DecodeError> {
        while let Some(key) = fields.key()? {
            let nested = match (self, key >> 3) {
                (Part::Message, 7) => Part::Entry,
                (Part::Message, 9) => Part::Snapshot,
                (Part::Snapshot, 2) => Part::Metadata,
                (Part::Metadata, 1) => Part::ConfState,
                (Part::Message, ..=12 | 15)
                | (Part::Entry | Part::ConfState, ..=5)
                | (Part::Snapshot, 1)
                | (Part::Metadata, ..=3) => {
                    fields.skip(key, 0)?;
                    continue;
                }
                _ => return Ok(false),
            };
            if !nested.has_only_common_fields(fields.nested()?)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn fields_and_types_added_by_a_fork_are_preserved_at_any_depth() {
        for bytes in [
            &b"\x08\x13"[..],
            b"\x08\x03\x88\x01\x01",
            b"\x08\x03\x3a\x00\x3a\x02\x38\x01",
            b"\x08\x07\x4a\x02\x18\x01",
            b"\x08\x07\x4a\x04\x12\x02\x20\x01",
            b"\x08\x07\x4a\x06\x12\x04\x0a\x02\x30\x01",
        ] {
            let message = Message::from_raft_rs_bytes(bytes).unwrap();
            assert!(message.is_wrapped() && message.kind().is_none());
            assert!(!message.route_kind().unwrap().is_local());
            assert_eq!(message.into_raft_rs_bytes().unwrap(), bytes);
        }
    }

    #[test]
    fn a_wrapped_message_must_be_well_formed_and_match_its_wrapper() {
        let vote = Message::from_raft_rs_bytes(&b"\x08\x05\x18\x01\x70\x01"[..]).unwrap();
        let unwrap_with = |content: &'static [u8]| {
            let context = content.into();
            Message {
                context,
                ..vote.clone()
            }
            .into_raft_rs_bytes()
        };
        assert_eq!(
            unwrap_with(b"\x08\x05\x18\x02"),
            Err(DecodeError::WrappedMismatch)
        );
        assert_eq!(
            unwrap_with(b"\x08\x01\x18\x01"),
            Err(DecodeError::WrappedMismatch)
        );
        let group = unwrap_with(b"\x08\x05\x18\x01\x73\x74");
        assert_matches!(group, Err(DecodeError::WireType { .. }));
    }
}
