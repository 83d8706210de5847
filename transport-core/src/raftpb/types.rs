//! Raft message types (package `raftpb` of go.etcd.io/raft). Cloning them does not copy payloads.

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
    /// Response to [`MessageType::Append`].
    AppendResponse = 4,
    /// A candidate requests a vote.
    RequestVote = 5,
    /// Response to [`MessageType::RequestVote`].
    RequestVoteResponse = 6,
    /// A snapshot. Its database is sent after the message.
    Snapshot = 7,
    /// A heartbeat from the leader. If `from` and `to` are 0, it is the transport's link heartbeat instead.
    Heartbeat = 8,
    /// Response to [`MessageType::Heartbeat`].
    HeartbeatResponse = 9,
    /// Local: a peer could not be reached.
    Unreachable = 10,
    /// Local: a snapshot transfer has finished or failed.
    SnapStatus = 11,
    /// Local: the leader checks that a quorum is active.
    CheckQuorum = 12,
    /// Transfer leadership to `from`.
    TransferLeader = 13,
    /// Start an election immediately.
    TimeoutNow = 14,
    /// Requests the commit index for a linearizable read.
    ReadIndex = 15,
    /// Response to [`MessageType::ReadIndex`].
    ReadIndexResponse = 16,
    /// Pre-vote: asks whether an election would succeed, before incrementing the term.
    RequestPreVote = 17,
    /// Response to [`MessageType::RequestPreVote`].
    RequestPreVoteResponse = 18,
    /// Local to go.etcd.io/raft: write entries and hard state.
    StorageAppend = 19,
    /// Local to go.etcd.io/raft: response to [`MessageType::StorageAppend`].
    StorageAppendResponse = 20,
    /// Local to go.etcd.io/raft: apply committed entries.
    StorageApply = 21,
    /// Local to go.etcd.io/raft: response to [`MessageType::StorageApply`].
    StorageApplyResponse = 22,
    /// Local to go.etcd.io/raft: forget the leader.
    ForgetLeader = 23,
}

/// The type of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EntryType {
    /// Application data. The first entry that a new leader appends has no data.
    Normal = 0,
    /// A [`ConfChange`].
    ConfChange = 1,
    /// A configuration change that uses joint consensus. etcd members reject it, so it is never proposed.
    ConfChangeV2 = 2,
}

/// The type of a [`ConfChange`], numbered as in etcd. raft-rs numbers them differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum ConfChangeType {
    /// Add a voter, or promote a learner.
    AddNode = 0,
    /// Remove a member.
    RemoveNode = 1,
    /// Update a member's peer URLs. This has no effect on Raft itself.
    UpdateNode = 2,
    /// Add a learner.
    AddLearnerNode = 3,
}

/// A Raft message. Missing fields are decoded as zero.
///
/// ```
/// use transport_core::raftpb::{Message, MessageType, decode_message, encode_message};
///
/// let heartbeat = Message { msg_type: MessageType::Heartbeat as i32, from: 1, to: 2, term: 3, ..Message::default() };
/// let mut bytes = bytes::BytesMut::new();
/// encode_message(&heartbeat, &mut bytes);
/// assert_eq!(decode_message(bytes.freeze()).ok(), Some(heartbeat));
/// ```
#[derive(Clone, PartialEq, prost::Message)]
pub struct Message {
    /// A [`MessageType`], or a value unknown to this version.
    #[prost(enumeration = "MessageType", tag = "1")]
    pub msg_type: i32,
    /// Member ID of the recipient.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// Member ID of the sender.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// Term of the sender.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// Term of the entry at `index`.
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    /// In an append, the index of the entry that precedes `entries`.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// Log entries. In an append, their indexes are consecutive.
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
    /// Opaque bytes, which a heartbeat response echoes unchanged.
    #[prost(bytes = "bytes", tag = "12")]
    pub context: Bytes,
}

/// A Raft log entry.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Entry {
    /// An [`EntryType`], or a value unknown to this version.
    #[prost(enumeration = "EntryType", tag = "1")]
    pub entry_type: i32,
    /// Term of the leader that proposed it.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Position in the log, starting at 1.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The payload, which is opaque to Raft.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// The part of a snapshot that Raft handles, without the database.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Snapshot {
    /// In etcd up to 3.7, the cluster membership in the v2 store's JSON format.
    #[prost(bytes = "bytes", tag = "1")]
    pub data: Bytes,
    /// Log position and cluster configuration.
    #[prost(message, optional, tag = "2")]
    pub metadata: Option<SnapshotMetadata>,
}

/// The log position and cluster configuration of a [`Snapshot`].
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

/// The members of a Raft configuration. The lists are encoded unpacked, as in etcd; the decoder also accepts packed
/// lists.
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
    /// Whether to leave a joint configuration automatically. Always false in etcd.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

/// The Raft state that a member persists in addition to its log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct HardState {
    /// Current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The candidate that this member voted for in the current term, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// Highest committed index.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// A single-member configuration change: the payload of an [`EntryType::ConfChange`] entry.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChange {
    /// ID of the request that proposed the change.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// A [`ConfChangeType`], or a value unknown to this version.
    #[prost(enumeration = "ConfChangeType", tag = "2")]
    pub change_type: i32,
    /// The member to change. If this is 0, the change has no effect.
    #[prost(uint64, tag = "3")]
    pub node_id: u64,
    /// In etcd, the member's description in JSON.
    #[prost(bytes = "bytes", tag = "4")]
    pub context: Bytes,
}
