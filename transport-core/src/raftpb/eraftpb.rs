//! Zero-copy conversions between this crate's message types and those of the `raft` crate (raft-rs).
//!
//! A conversion fails if it would change the message's meaning, because raft-rs has no such type or etcd has no such
//! field. `TryFrom` drops two raft-rs fields: a vote's `commit_term` and an entry's `sync_log`.
//! [`Message::from_raft_rs`] keeps `commit_term`. It never fails, because it wraps any message that etcd's format
//! cannot express.

use bytes::Bytes;
use prost::Message as _;
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb as raft_rs;

use super::{
    ConfChange, ConfChangeType, ConfState, Entry, HardState, Message, MessageType, Snapshot,
    SnapshotMetadata, commit_term, wrapped,
};

/// The message or entry type does not exist in raft-rs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnknownEnum {
    /// See [`Message::msg_type`]. Also returned for a malformed [wrapped](Message::is_wrapped) message.
    #[error("raft-rs has no message type {0}")]
    MessageType(i32),
    /// See [`Entry::entry_type`].
    #[error("raft-rs has no entry type {0}")]
    EntryType(i32),
}

/// The message sets a field that etcd's format does not have, so other members would not receive it. Use
/// [`Message::from_raft_rs`] to preserve the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnsupportedField {
    /// `Entry::context`, which is set by `RawNode::propose`.
    #[error(
        "etcd's wire format has no entry context; propose with an empty context, and put its content in the \
        entry's data"
    )]
    EntryContext,
    /// `Message::priority`, which is set from `Config::priority`.
    #[error("etcd's messages have no priority ({0}): leave `Config::priority` at 0")]
    Priority(i64),
    /// `Message::request_snapshot`, which is set by `RawNode::request_snapshot`.
    #[error("etcd's messages cannot request a snapshot (at index {0})")]
    RequestSnapshot(u64),
}

/// Converts a committed configuration change for `RawNode::apply_conf_change`. Returns `None` if its type is unknown.
///
/// raft-rs numbers the change types differently: etcd's peer URL update (2) would demote a voter. An update is
/// therefore converted to a change for node ID 0, which raft-rs ignores.
pub fn conf_change_to_raft(change: &ConfChange) -> Option<raft_rs::ConfChange> {
    let (kind, node_id) = match change.kind()? {
        ConfChangeType::AddNode => (raft_rs::ConfChangeType::AddNode, change.node_id),
        ConfChangeType::RemoveNode => (raft_rs::ConfChangeType::RemoveNode, change.node_id),
        ConfChangeType::AddLearnerNode => (raft_rs::ConfChangeType::AddLearnerNode, change.node_id),
        ConfChangeType::UpdateNode => (raft_rs::ConfChangeType::AddNode, 0),
    };
    Some(raft_rs::ConfChange {
        change_type: kind,
        node_id,
        id: change.id,
        ..Default::default()
    })
}

impl Message {
    /// Converts any message from the `raft` crate; use `try_into` to convert it back. A message with a field that etcd
    /// does not have [is wrapped](Self::is_wrapped), which copies its payloads. Fields added by a fork of raft-rs are
    /// lost; to preserve them, use [`from_raft_rs_bytes`](Self::from_raft_rs_bytes).
    ///
    /// Unlike `try_from`, this keeps a vote's `commit_term`, which raft-rs needs to elect a leader after an interrupted
    /// membership change. It is stored in `reject_hint`, which votes do not use, so any member can read the vote.
    pub fn from_raft_rs(message: raft_rs::Message) -> Message {
        if unsupported_field(&message).is_none() && message.deprecated_priority == 0 {
            let term = message.commit_term;
            let mut common = common_fields(message);
            commit_term::store(&mut common, term);
            return common;
        }
        // Encoding fails only if a required field is missing, and proto3 has no required fields. If it failed anyway,
        // the wrapper would be empty and the receiver would reject it.
        let encoded = message.write_to_bytes().unwrap_or_default();
        wrapped::wrap(&common_fields(message), encoded.into())
    }
}

/// The fields specific to raft-rs. They are decoded with prost so that rust-protobuf never parses network input.
#[derive(prost::Message)]
struct RaftRsFields {
    #[prost(message, repeated, tag = "7")]
    entries: Vec<RaftRsEntryFields>,
    #[prost(uint64, tag = "13")]
    request_snapshot: u64,
    #[prost(uint64, tag = "14")]
    deprecated_priority: u64,
    #[prost(uint64, tag = "15")]
    commit_term: u64,
    #[prost(int64, tag = "16")]
    priority: i64,
}

#[derive(prost::Message)]
struct RaftRsEntryFields {
    #[prost(bytes = "bytes", tag = "6")]
    context: Bytes,
}

/// Unwraps a wrapped message. Returns `None` if it is malformed or its type does not exist in raft-rs.
#[cold]
fn unwrap_message(wrapper: Message) -> Option<raft_rs::Message> {
    let common = wrapped::common_fields(&wrapper).ok();
    let mut message =
        raft_rs::Message::try_from(common.filter(|common| !common.is_wrapped())?).ok()?;
    let extra = RaftRsFields::decode(wrapper.context).ok()?;
    message.request_snapshot = extra.request_snapshot;
    message.deprecated_priority = extra.deprecated_priority;
    message.commit_term = extra.commit_term;
    message.priority = extra.priority;
    for (entry, extra_entry) in message.entries.iter_mut().zip(extra.entries) {
        entry.context = extra_entry.context;
    }
    Some(message)
}

impl TryFrom<Message> for raft_rs::Message {
    type Error = UnknownEnum;

    fn try_from(mut message: Message) -> Result<Self, UnknownEnum> {
        if message.is_wrapped() {
            let unknown = UnknownEnum::MessageType(message.msg_type);
            return unwrap_message(message).ok_or(unknown);
        }
        let commit_term = commit_term::take(&mut message);
        let entries = message.entries.into_iter().map(TryInto::try_into);
        let entries: Vec<raft_rs::Entry> = entries.collect::<Result<_, _>>()?;
        // raft-rs treats even an empty snapshot as present, so remove it from messages of other types.
        let is_snapshot = message.msg_type == MessageType::Snapshot as i32;
        let snapshot = message.snapshot.filter(|s| is_snapshot || !s.is_empty());
        Ok(raft_rs::Message {
            // Types up to 18 have the same numbers in both crates. raft-rs does not have the others.
            msg_type: raft_rs::MessageType::from_i32(message.msg_type)
                .ok_or(UnknownEnum::MessageType(message.msg_type))?,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: entries.into(),
            commit: message.commit,
            commit_term,
            snapshot: snapshot.map(|s| raft_rs::Snapshot::from(*s)).into(),
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context,
            ..Default::default()
        })
    }
}

impl TryFrom<raft_rs::Message> for Message {
    type Error = UnsupportedField;

    fn try_from(message: raft_rs::Message) -> Result<Self, UnsupportedField> {
        match unsupported_field(&message) {
            Some(field) => Err(field),
            None => Ok(common_fields(message)),
        }
    }
}

fn unsupported_field(message: &raft_rs::Message) -> Option<UnsupportedField> {
    if message.priority != 0 {
        return Some(UnsupportedField::Priority(message.priority));
    }
    if message.request_snapshot != 0 {
        return Some(UnsupportedField::RequestSnapshot(message.request_snapshot));
    }
    let has_context = message.entries.iter().any(|e| !e.context.is_empty());
    has_context.then_some(UnsupportedField::EntryContext)
}

/// Converts the fields that raft-rs and etcd have in common.
fn common_fields(mut message: raft_rs::Message) -> Message {
    let entries = message.take_entries().into_vec().into_iter();
    Message {
        msg_type: message.get_msg_type() as i32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: entries.map(common_entry_fields).collect(),
        commit: message.commit,
        snapshot: message
            .has_snapshot()
            .then(|| Box::new(message.take_snapshot().into())),
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.take_context(),
    }
}

fn common_entry_fields(mut entry: raft_rs::Entry) -> Entry {
    Entry {
        entry_type: entry.get_entry_type() as i32,
        term: entry.term,
        index: entry.index,
        data: entry.take_data(),
    }
}

impl TryFrom<Entry> for raft_rs::Entry {
    type Error = UnknownEnum;

    fn try_from(entry: Entry) -> Result<Self, UnknownEnum> {
        Ok(raft_rs::Entry {
            entry_type: raft_rs::EntryType::from_i32(entry.entry_type)
                .ok_or(UnknownEnum::EntryType(entry.entry_type))?,
            term: entry.term,
            index: entry.index,
            data: entry.data,
            ..Default::default()
        })
    }
}

impl TryFrom<raft_rs::Entry> for Entry {
    type Error = UnsupportedField;

    fn try_from(entry: raft_rs::Entry) -> Result<Self, UnsupportedField> {
        if !entry.context.is_empty() {
            return Err(UnsupportedField::EntryContext);
        }
        Ok(common_entry_fields(entry))
    }
}

impl From<Snapshot> for raft_rs::Snapshot {
    fn from(snapshot: Snapshot) -> Self {
        raft_rs::Snapshot {
            data: snapshot.data,
            metadata: snapshot
                .metadata
                .map(raft_rs::SnapshotMetadata::from)
                .into(),
            ..Default::default()
        }
    }
}

impl From<raft_rs::Snapshot> for Snapshot {
    fn from(mut snapshot: raft_rs::Snapshot) -> Self {
        Snapshot {
            data: snapshot.take_data(),
            metadata: snapshot
                .has_metadata()
                .then(|| snapshot.take_metadata().into()),
        }
    }
}

impl From<SnapshotMetadata> for raft_rs::SnapshotMetadata {
    fn from(metadata: SnapshotMetadata) -> Self {
        raft_rs::SnapshotMetadata {
            conf_state: metadata.conf_state.map(raft_rs::ConfState::from).into(),
            index: metadata.index,
            term: metadata.term,
            ..Default::default()
        }
    }
}

impl From<raft_rs::SnapshotMetadata> for SnapshotMetadata {
    fn from(mut metadata: raft_rs::SnapshotMetadata) -> Self {
        SnapshotMetadata {
            conf_state: (metadata.has_conf_state()).then(|| metadata.take_conf_state().into()),
            index: metadata.index,
            term: metadata.term,
        }
    }
}

impl From<ConfState> for raft_rs::ConfState {
    fn from(state: ConfState) -> Self {
        raft_rs::ConfState {
            voters: state.voters,
            learners: state.learners,
            voters_outgoing: state.voters_outgoing,
            learners_next: state.learners_next,
            auto_leave: state.auto_leave,
            ..Default::default()
        }
    }
}

impl From<raft_rs::ConfState> for ConfState {
    fn from(state: raft_rs::ConfState) -> Self {
        ConfState {
            voters: state.voters,
            learners: state.learners,
            voters_outgoing: state.voters_outgoing,
            learners_next: state.learners_next,
            auto_leave: state.auto_leave,
        }
    }
}

impl From<HardState> for raft_rs::HardState {
    fn from(state: HardState) -> Self {
        raft_rs::HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
            ..Default::default()
        }
    }
}

impl From<raft_rs::HardState> for HardState {
    fn from(state: raft_rs::HardState) -> Self {
        HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }
}
