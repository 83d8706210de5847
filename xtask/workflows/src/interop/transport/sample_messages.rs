//! A sample of every message type that members exchange, with all of that type's fields set.

use bytes::Bytes;
use testkit::raftpb;
use transport_core::raftpb::{ConfState, Entry, EntryType, Message, MessageType};

/// The term of the messages.
const TERM: u64 = 5;
/// Size of an entry that does not fit into the 1 MiB buffer that etcd reuses.
const LARGE_ENTRY_BYTES: usize = (1 << 20) + 4097;

/// All message types, some in several variants. The appends cover a full frame, compact frames, an empty append and a
/// gap.
pub fn all(from: u64, to: u64) -> Vec<Message> {
    let mut messages = appends(from, to);
    messages.extend(other_messages(from, to));
    messages.push(snapshot(from, to, 77));
    messages
}

fn new_message(kind: MessageType, from: u64, to: u64) -> Message {
    raftpb::message(kind, from, to, TERM)
}

fn entry(index: u64, kind: EntryType, data: Vec<u8>) -> Entry {
    Entry {
        entry_type: kind as i32,
        term: TERM,
        index,
        data: data.into(),
    }
}

/// Appends in the order in which a leader sends them.
pub fn appends(from: u64, to: u64) -> Vec<Message> {
    let append = |log_term, index, entries: Vec<Entry>| Message {
        log_term,
        index,
        entries,
        commit: index,
        ..new_message(MessageType::Append, from, to)
    };
    let normal = |index, bytes| entry(index, EntryType::Normal, vec![index as u8; bytes]);
    vec![
        append(4, 9, vec![normal(10, 0)]),
        append(TERM, 10, vec![normal(11, 3), normal(12, 300)]),
        append(TERM, 12, Vec::new()),
        append(
            TERM,
            12,
            vec![
                entry(13, EntryType::ConfChange, vec![8, 1]),
                entry(14, EntryType::ConfChangeV2, vec![9; 40]),
            ],
        ),
        append(TERM, 14, vec![normal(15, LARGE_ENTRY_BYTES)]),
        append(TERM, 30, vec![normal(31, 1)]),
    ]
}

/// All message types except appends and snapshots.
fn other_messages(from: u64, to: u64) -> Vec<Message> {
    let context = Bytes::from_static(b"\x00read\xff");
    let proposal = raftpb::proposal("proposed");
    let build = |kind, change: &dyn Fn(&mut Message)| {
        let mut message = new_message(kind, from, to);
        change(&mut message);
        message
    };
    use MessageType as Kind;
    vec![
        build(Kind::Propose, &|m| {
            m.term = 0;
            m.entries = vec![proposal.clone(), proposal.clone()];
        }),
        build(Kind::AppendResponse, &|m| m.index = 12),
        build(Kind::AppendResponse, &|m| {
            m.index = 12;
            m.reject = true;
            m.reject_hint = 8;
            m.log_term = 4;
        }),
        build(Kind::RequestVote, &|m| {
            m.index = u64::MAX;
            m.log_term = 4;
            m.context = Bytes::from_static(b"CampaignTransfer");
        }),
        build(Kind::RequestVoteResponse, &|m| m.reject = true),
        build(Kind::RequestPreVote, &|m| (m.index, m.log_term) = (31, 5)),
        build(Kind::RequestPreVoteResponse, &|_| {}),
        build(Kind::Heartbeat, &|m| {
            m.commit = 300;
            m.context = context.clone();
        }),
        build(Kind::HeartbeatResponse, &|m| m.context = context.clone()),
        build(Kind::TransferLeader, &|m| m.term = 0),
        build(Kind::TimeoutNow, &|_| {}),
        build(Kind::ReadIndex, &|m| {
            m.term = 0;
            m.entries = vec![proposal.clone()];
        }),
        build(Kind::ReadIndexResponse, &|m| {
            m.index = 12;
            m.entries = vec![proposal.clone()];
        }),
    ]
}

/// A snapshot at `index`, with voters, learners and a joint configuration change in progress.
pub fn snapshot(from: u64, to: u64, index: u64) -> Message {
    let conf_state = ConfState {
        voters: vec![from, to],
        learners: vec![u64::MAX],
        voters_outgoing: vec![from],
        learners_next: vec![3],
        auto_leave: true,
    };
    let snapshot = raftpb::snapshot(index, 4, conf_state, r#"{"members":{}}"#);
    Message {
        snapshot: Some(Box::new(snapshot)),
        ..new_message(MessageType::Snapshot, from, to)
    }
}
