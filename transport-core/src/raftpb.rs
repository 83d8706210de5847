//! etcd's Raft messages: the types, a decoder for untrusted input, and a fast encoder.
//!
//! The `eraftpb` feature adds conversions to and from the `raft` crate's types.
//!
//! Invariant: only fields 1 to 12 of a [`Message`] are encoded and decoded. Implementations disagree about the rest:
//! field 13 is a vote in etcd but a snapshot request in raft-rs. A raft-rs message that uses additional fields [is
//! wrapped](Message::is_wrapped).

mod commit_term;
mod decode;
mod encode;
mod entry_cache;
#[cfg(feature = "eraftpb")]
mod eraftpb;
mod reader;
mod shared;
mod target;
pub mod types;
mod wrapped;

use bytes::Bytes;

pub use decode::{
    CONF_STATE_IDS_MAX, ENTRIES_MAX, decode_conf_change, decode_conf_state, decode_entry,
    decode_hard_state, decode_message, decode_snapshot, entries_footprint,
};
pub use encode::{encode_entry, encode_message, encoded_len, entry_len};
pub use entry_cache::{ENTRY_CACHE_BYTES, EntryCache};
#[cfg(feature = "eraftpb")]
pub use eraftpb::{UnknownEnum, UnsupportedField, conf_change_to_raft};
pub use reader::DecodeError;
pub use shared::{SharedEntries, encode_message_shared, shared_len};
pub use target::{Output, REFERENCE_BYTES_MIN, Target};
pub use types::*;

pub(crate) use decode::{decode_entry_into, decode_message_range};
pub(crate) use encode::{
    MessageEntries, copied_len, encode_with_entries, full_append_len, message_len, nested_len,
};

impl Message {
    /// A `const` equivalent of [`Message::default`].
    pub(crate) const fn empty() -> Message {
        Message {
            msg_type: 0,
            to: 0,
            from: 0,
            term: 0,
            log_term: 0,
            index: 0,
            entries: Vec::new(),
            commit: 0,
            snapshot: None,
            reject: false,
            reject_hint: 0,
            context: Bytes::new(),
        }
    }

    /// Creates a link heartbeat, the keepalive message of a stream. Link heartbeats are not passed to Raft.
    ///
    /// etcd: rafthttp/message.go, `linkHeartbeatMessage`.
    pub fn link_heartbeat() -> Message {
        Message {
            msg_type: MessageType::Heartbeat as i32,
            ..Message::default()
        }
    }

    /// Whether this is a link heartbeat, that is, a heartbeat whose `from` and `to` are both 0.
    pub fn is_link_heartbeat(&self) -> bool {
        self.msg_type == MessageType::Heartbeat as i32 && self.from == 0 && self.to == 0
    }

    /// The message type, or `None` if it is unknown to this version.
    pub fn kind(&self) -> Option<MessageType> {
        MessageType::try_from(self.msg_type).ok()
    }

    /// Whether the message type is local to a member. Local messages that arrive from the network are dropped. Returns
    /// false for unknown types.
    ///
    /// go.etcd.io/raft: util.go, `IsLocalMsg`. [`MessageType::ForgetLeader`] is included too, because etcd never
    /// sends it.
    pub fn is_local(&self) -> bool {
        self.kind().is_some_and(MessageType::is_local)
    }
}

impl AsRef<Message> for Message {
    fn as_ref(&self) -> &Message {
        self
    }
}

impl AsMut<Message> for Message {
    fn as_mut(&mut self) -> &mut Message {
        self
    }
}

impl MessageType {
    /// See [`Message::is_local`].
    pub fn is_local(self) -> bool {
        use MessageType as T;
        matches!(
            self,
            T::Hup
                | T::Beat
                | T::Unreachable
                | T::SnapStatus
                | T::CheckQuorum
                | T::StorageAppend
                | T::StorageAppendResponse
                | T::StorageApply
                | T::StorageApplyResponse
                | T::ForgetLeader
        )
    }
}

impl Entry {
    /// The entry type, or `None` if it is unknown to this version.
    pub fn kind(&self) -> Option<EntryType> {
        EntryType::try_from(self.entry_type).ok()
    }
}

impl ConfChange {
    /// The change type, or `None` if it is unknown to this version.
    pub fn kind(&self) -> Option<ConfChangeType> {
        ConfChangeType::try_from(self.change_type).ok()
    }
}

impl ConfState {
    /// Lists the voters and learners for a log or error message, with IDs in hexadecimal.
    pub fn summary(&self) -> String {
        let [voters, learners] = [&self.voters, &self.learners].map(|ids| {
            let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
            ids.join(", ")
        });
        format!("voters [{voters}], learners [{learners}]")
    }

    /// Returns the configuration that results from applying an accepted change, with IDs in ascending order. A change
    /// for node ID 0 has no effect.
    pub fn after(&self, change: &ConfChange) -> ConfState {
        let mut next = self.clone();
        let id = change.node_id;
        let kind = change.kind().filter(|_| id != 0);
        if let Some(kind) = kind.filter(|kind| *kind != ConfChangeType::UpdateNode) {
            next.voters.retain(|voter| *voter != id);
            next.learners.retain(|learner| *learner != id);
            match kind {
                ConfChangeType::AddNode => next.voters.push(id),
                ConfChangeType::AddLearnerNode => next.learners.push(id),
                _ => {}
            }
        }
        next.voters.sort_unstable();
        next.learners.sort_unstable();
        next
    }
}

impl Snapshot {
    /// Index of the last entry in the snapshot, or 0 if it has no metadata.
    pub fn index(&self) -> u64 {
        self.metadata.as_ref().map_or(0, |m| m.index)
    }

    /// Whether this is the empty placeholder for "no snapshot", which etcd 3.4 and 3.5 include in every message.
    pub fn is_empty(&self) -> bool {
        self.data.is_empty() && self.index() == 0
    }
}
