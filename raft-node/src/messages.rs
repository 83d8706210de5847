//! The messages exchanged between a node's handles and its loops.
//!
//! The raft loop makes all decisions. It sends tasks to the WAL loop, the apply loop and the snapshot file loop, which
//! report back with events.

use bytes::Bytes;
use tokio::sync::oneshot;
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfState, Entry, EntryType, HardState, Message, Snapshot},
};

use crate::{
    TransferError,
    backpressure::Reservation,
    wal::{
        Retention, WalSnapshot,
        reader::{Chunk, Query, Reader, Unavailable},
    },
};

/// Identifies the requester that waits for a proposal's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Requester {
    /// The request ID.
    pub id: u64,
    /// Distinguishes calls that reuse a request ID, so that the failure of one is never reported to a later one.
    pub serial: u64,
}

/// A local proposal, sent to the raft loop.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub requester: Requester,
    pub kind: EntryType,
    pub data: Bytes,
    /// If set, the entry may be appended only by this member, and only while it is the leader in this term.
    pub term: Option<u64>,
    /// The proposal's share of the byte budget, held until raft has accepted the entry.
    pub _reservation: Option<Reservation>,
}

/// An input to the raft loop: a report from another loop, or a request from a node handle.
#[derive(Debug)]
pub(crate) enum Event {
    /// The raft-rs `Ready` with this sequence number and all earlier ones are durable.
    Persisted { number: u64 },
    /// The state machine has made all entries up to `index` visible to readers. `bytes` is the size of the entries
    /// applied since the last report.
    Applied { index: u64, bytes: usize },
    /// A committed and validated configuration change. Its node ID is 0 if the state machine rejected it. The raft loop
    /// replies with [`ApplyTask::ConfState`].
    ConfChange(ConfChange),
    /// The state machine's snapshot for a `.snap` file, if it has one.
    SnapshotTaken(Option<Box<Snapshot>>),
    /// The `.snap` file is durable. Holds `None` if the write failed.
    SnapshotFile(Option<Box<Snapshot>>),
    /// The WAL record for the `.snap` file is durable.
    SnapshotSaved { index: u64 },
    /// A [`FileTask::ReadWal`] has finished.
    WalRead(Box<WalRead>),
    /// Messages to a member were lost.
    Unreachable(MemberId),
    /// A member has closed its connections and refuses new ones.
    ConnectionRefused(MemberId),
    /// A peer has rejected a message because this member was removed.
    Removed,
    /// The snapshot image that is being sent to member `to` was taken at `index`.
    SnapshotImage { to: MemberId, index: u64 },
    /// Sending a snapshot to a member succeeded or failed.
    SnapshotReport { to: MemberId, ok: bool },
    /// Transfer leadership to a member.
    Transfer {
        to: MemberId,
        reply: oneshot::Sender<Result<(), TransferError>>,
    },
    /// Choose the best leadership transfer target that is not in `excluded`.
    Successor {
        excluded: Vec<MemberId>,
        reply: oneshot::Sender<Option<MemberId>>,
    },
    /// Report each member's match index. The reply is empty if this member is not the leader.
    Progress(oneshot::Sender<Vec<(MemberId, u64)>>),
    /// Take a snapshot that contains `index`.
    ForceSnapshot { index: u64 },
    /// The disk is full or nearly full, so free any space that the log does not need.
    ReclaimSpace,
    /// Shorten the time to the first election.
    AdvanceElection { ticks: usize },
    /// If this member is the only voter, campaign without waiting for a tick.
    CampaignAlone,
}

/// A task for the WAL loop.
pub(crate) enum WalTask {
    /// The log writes from one raft-rs `Ready`.
    Ready(Job),
    /// Record a local snapshot whose file is already durable.
    Snapshot(WalSnapshot),
    /// Change which entries are retained for lagging followers.
    Retain(Retention),
    /// Free any space that the log does not currently need.
    ReclaimSpace,
}

/// The log writes from one raft-rs `Ready`.
#[derive(Default)]
pub(crate) struct Job {
    /// Sequence number of the Ready.
    pub number: u64,
    /// A snapshot from the leader, written before the entries.
    pub snapshot: Option<Snapshot>,
    pub entries: Vec<Entry>,
    /// The hard state, which is written after the entries so that the commit index never points to a missing entry.
    pub hard_state: Option<HardState>,
    /// Whether a sync is needed.
    pub sync: bool,
    /// Messages to send once everything is durable.
    pub messages: Vec<Message>,
}

/// A task for the apply loop.
pub(crate) enum ApplyTask {
    /// Entries that are committed and durable. `is_catching_up` is set if this member applies them while catching up.
    Entries {
        entries: Vec<Entry>,
        bytes: usize,
        is_catching_up: bool,
    },
    /// A received snapshot that is already durable.
    Install(Box<Snapshot>),
    /// An outgoing snapshot message that still needs the state machine's image.
    Send(Box<Message>),
    /// Take a snapshot for the next `.snap` file.
    TakeSnapshot,
    /// The raft configuration that results from a configuration change.
    ConfState(ConfState),
    /// This member won or lost leadership.
    Leadership { is_leader: bool, term: u64 },
    /// This member won `term` while a leader that was deposed early may still be running.
    ElectedEarly { term: u64 },
}

/// A task for the snapshot file loop.
pub(crate) enum FileTask {
    /// Write a snapshot to its file.
    Save(Box<Snapshot>),
    /// The state machine contains the snapshot at this index, so remove the database files of older snapshots.
    Release(u64),
    /// The WAL has recorded a snapshot at this index, so remove the oldest `.snap` files before it.
    Purge(u64),
    /// Read entries for a lagging follower.
    ReadWal(Box<WalRead>),
}

/// A read from the WAL, which travels to the snapshot file loop and back.
#[derive(Debug)]
pub(crate) struct WalRead {
    pub to: MemberId,
    pub reader: Reader,
    pub query: Query,
    /// `None` as long as the reader has more to scan.
    pub result: Option<Result<Chunk, Unavailable>>,
}
