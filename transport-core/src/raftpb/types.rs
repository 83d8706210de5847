//! The types of raft messages (package `raftpb` of go.etcd.io/raft). Cloning them copies no payload.

use bytes::Bytes;

/// The type of a [`Message`], numbered as on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MessageType {
    /// Local: the election timeout fired.
    Hup = 0,
    /// Local: the heartbeat timeout fired.
    Beat = 1,
    /// A proposal forwarded to the leader.
    Propose = 2,
    /// Entries (possibly none) to append.
    Append = 3,
    /// Answer to [`MessageType::Append`].
    AppendResponse = 4,
    /// A candidate requests a vote.
    RequestVote = 5,
    /// Answer to [`MessageType::RequestVote`].
    RequestVoteResponse = 6,
    /// A snapshot. Its database is sent after the message.
    Snapshot = 7,
    /// The leader is alive. If `from` and `to` are 0, it is a link heartbeat of the transport.
    Heartbeat = 8,
    /// Answer to [`MessageType::Heartbeat`].
    HeartbeatResponse = 9,
    /// Local: a peer could not be reached.
    Unreachable = 10,
    /// Local: sending a snapshot has ended.
    SnapStatus = 11,
    /// Local: the leader checks that a quorum is active.
    CheckQuorum = 12,
    /// Transfer the leadership to `from`.
    TransferLeader = 13,
    /// Start an election at once.
    TimeoutNow = 14,
    /// Requests the commit index for a linearizable read.
    ReadIndex = 15,
    /// Answer to [`MessageType::ReadIndex`].
    ReadIndexResponse = 16,
    /// Asks whether a vote would succeed, before the term is increased.
    RequestPreVote = 17,
    /// Answer to [`MessageType::RequestPreVote`].
    RequestPreVoteResponse = 18,
    /// Local to go.etcd.io/raft: write entries and hard state.
    StorageAppend = 19,
    /// Local to go.etcd.io/raft: answer to [`MessageType::StorageAppend`].
    StorageAppendResponse = 20,
    /// Local to go.etcd.io/raft: apply committed entries.
    StorageApply = 21,
    /// Local to go.etcd.io/raft: answer to [`MessageType::StorageApply`].
    StorageApplyResponse = 22,
    /// Local to go.etcd.io/raft: forget the leader.
    ForgetLeader = 23,
}

/// The type of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EntryType {
    /// Application data. It is empty in the first entry of a new leader.
    Normal = 0,
    /// A [`ConfChange`].
    ConfChange = 1,
    /// A change with joint consensus. etcd members refuse it, so it is never proposed.
    ConfChangeV2 = 2,
}

/// The type of a [`ConfChange`], numbered as in etcd. raft-rs uses other numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ConfChangeType {
    /// Add a voter, or promote a learner.
    AddNode = 0,
    /// Remove a member.
    RemoveNode = 1,
    /// Change the peer URLs of a member. This has no effect on raft.
    UpdateNode = 2,
    /// Add a learner.
    AddLearnerNode = 3,
}

/// A raft message. Missing fields are decoded as zero.
///
/// ```
/// use transport_core::raftpb::{Message, MessageType, decode_message, encode_message};
///
/// let beat = Message { msg_type: MessageType::Heartbeat as i32, from: 1, to: 2, term: 3, ..Message::default() };
/// let mut bytes = bytes::BytesMut::new();
/// encode_message(&beat, &mut bytes);
/// assert_eq!(decode_message(bytes.freeze()).ok(), Some(beat));
/// ```
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    /// A [`MessageType`], or a number that this version does not know.
    #[prost(enumeration = "MessageType", tag = "1")]
    pub msg_type: i32,
    /// Member id of the receiver.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// Member id of the sender.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// Term of the sender.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// Term of the entry at `index`.
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    /// In an append: index of the entry before `entries`.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// Entries. In an append their indexes are ascending, without gaps.
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    /// Commit index of the sender.
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    /// The snapshot of a [`MessageType::Snapshot`] message. It is boxed to keep other messages small.
    #[prost(message, optional, boxed, tag = "9")]
    pub snapshot: Option<Box<Snapshot>>,
    /// Whether the request was rejected.
    #[prost(bool, tag = "10")]
    pub reject: bool,
    /// Index from which the leader should continue after a rejected append.
    #[prost(uint64, tag = "11")]
    pub reject_hint: u64,
    /// Opaque bytes. A heartbeat response returns them unchanged.
    #[prost(bytes = "bytes", tag = "12")]
    pub context: Bytes,
}

/// An entry of the raft log.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Entry {
    /// An [`EntryType`], or a number that this version does not know.
    #[prost(enumeration = "EntryType", tag = "1")]
    pub entry_type: i32,
    /// Term of the leader that proposed it.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Position in the log, starting at 1.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// Payload, which raft does not interpret.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// The raft part of a snapshot.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Snapshot {
    /// In etcd up to 3.7: the membership as JSON of the v2 store.
    #[prost(bytes = "bytes", tag = "1")]
    pub data: Bytes,
    /// Position and configuration.
    #[prost(message, optional, tag = "2")]
    pub metadata: Option<SnapshotMetadata>,
}

/// Position and configuration of a [`Snapshot`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SnapshotMetadata {
    /// Configuration at `index`.
    #[prost(message, optional, tag = "1")]
    pub conf_state: Option<ConfState>,
    /// Index of the last entry in the snapshot.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

/// The members of a raft configuration. Lists are encoded unpacked, as in etcd, and decoded in both forms.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfState {
    /// Voters.
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    /// Learners.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
    /// Outgoing voters of a joint configuration. Always empty in etcd.
    #[prost(uint64, repeated, packed = "false", tag = "3")]
    pub voters_outgoing: Vec<u64>,
    /// Future learners of a joint configuration. Always empty in etcd.
    #[prost(uint64, repeated, packed = "false", tag = "4")]
    pub learners_next: Vec<u64>,
    /// Whether a joint configuration is left automatically. Always false in etcd.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

/// The state that a member keeps on disk besides its log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct HardState {
    /// Current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The member it voted for in this term, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// Highest committed index.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// A change of one member: the payload of an [`EntryType::ConfChange`] entry.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChange {
    /// Id of the request that proposed it.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// A [`ConfChangeType`], or a number that this version does not know.
    #[prost(enumeration = "ConfChangeType", tag = "2")]
    pub change_type: i32,
    /// The member to change. With 0 the change has no effect.
    #[prost(uint64, tag = "3")]
    pub node_id: u64,
    /// In etcd: the member as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}
