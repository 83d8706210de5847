//! Shorthand constructors for raft entries, snapshots and messages. An index parameter always comes before its term.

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

/// An entry that has no index or term yet.
pub fn proposal(data: impl Into<Bytes>) -> Entry {
    entry(0, 0, data)
}

/// A membership change. `id` is the request ID.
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

/// Snapshot metadata: the log position, and the membership at that position.
pub fn metadata(
    index: u64,
    term: u64,
    conf_state: impl Into<Option<ConfState>>,
) -> SnapshotMetadata {
    SnapshotMetadata {
        conf_state: conf_state.into(),
        index,
        term,
    }
}

/// A snapshot with this [`metadata`].
pub fn snapshot(
    index: u64,
    term: u64,
    conf_state: impl Into<Option<ConfState>>,
    data: impl Into<Bytes>,
) -> Snapshot {
    Snapshot {
        data: data.into(),
        metadata: Some(metadata(index, term, conf_state)),
    }
}

/// A message with no payload.
pub fn message(kind: MessageType, from: u64, to: u64, term: u64) -> Message {
    Message {
        msg_type: kind as i32,
        from,
        to,
        term,
        ..Message::default()
    }
}

/// An append from an established leader: the preceding entry, at `index`, is from the leader's term and is committed.
pub fn append(from: u64, to: u64, index: u64, term: u64, entries: Vec<Entry>) -> Message {
    Message {
        log_term: term,
        index,
        commit: index,
        entries,
        ..message(MessageType::Append, from, to, term)
    }
}
