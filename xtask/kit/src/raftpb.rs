//! Short forms of raft's entries, snapshots and messages. An index always comes before its term.

use bytes::Bytes;
use transport_core::raftpb::*;

/// A normal entry.
pub fn entry(index: u64, term: u64, data: impl Into<Bytes>) -> Entry {
    Entry {
        entry_type: EntryType::Normal as i32,
        term,
        index,
        data: data.into(),
    }
}

/// An entry that has no place in a log yet.
pub fn proposal(data: impl Into<Bytes>) -> Entry {
    entry(0, 0, data)
}

/// A change of the members. `id` is that of the request.
pub fn conf_change(
    id: u64,
    kind: ConfChangeType,
    node_id: u64,
    context: impl Into<Bytes>,
) -> ConfChange {
    ConfChange {
        id,
        change_type: kind as i32,
        node_id,
        context: context.into(),
    }
}

/// A configuration without learners.
pub fn voters(ids: &[u64]) -> ConfState {
    ConfState {
        voters: ids.into(),
        ..ConfState::default()
    }
}

/// The place of a snapshot in the log, and the members at that place.
pub fn metadata(index: u64, term: u64, members: impl Into<Option<ConfState>>) -> SnapshotMetadata {
    SnapshotMetadata {
        conf_state: members.into(),
        index,
        term,
    }
}

/// A snapshot with this [`metadata`].
pub fn snapshot(
    index: u64,
    term: u64,
    members: impl Into<Option<ConfState>>,
    data: impl Into<Bytes>,
) -> Snapshot {
    Snapshot {
        data: data.into(),
        metadata: Some(metadata(index, term, members)),
    }
}

/// A message without content.
pub fn message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    Message {
        msg_type: kind as i32,
        from,
        to,
        term,
        ..Message::default()
    }
}

/// An append of a steady leader: the entry at `index`, before these, is of its term and is committed.
pub fn append(from: u64, to: u64, index: u64, term: u64, entries: Vec<Entry>) -> Message {
    Message {
        log_term: term,
        index,
        commit: index,
        entries,
        ..message(MessageType::Append, from, to, term)
    }
}
