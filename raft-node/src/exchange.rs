//! What the handles and loops of a node say to each other.
//!
//! The raft loop decides. It gives tasks to the WAL loop, the apply loop and the loop for snapshot files, and they
//! report with events.

use bytes::Bytes;
use tokio::sync::oneshot;
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfState, Entry, EntryType, HardState, Message, Snapshot},
};

use crate::{TransferError, backpressure::Reservation, wal::WalSnapshot};

/// A local proposal, for the raft loop.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// Request id, under which its caller waits.
    pub id: u64,
    pub kind: EntryType,
    pub data: Bytes,
    /// If set, only this member may append the entry, as the leader of this term.
    pub term: Option<u64>,
    /// Its share of the budget for proposals, until raft has the entry.
    pub _reservation: Option<Reservation>,
}

/// A report of another loop, or a request from a handle of the node, for the raft loop.
#[derive(Debug)]
pub(crate) enum Event {
    /// This Ready and all earlier ones are durable.
    Persisted { number: u64 },
    /// The state machine has published all entries up to `index`. `bytes` were applied since the last report.
    Applied { index: u64, bytes: usize },
    /// A committed and validated configuration change; of node 0 if it was refused. The answer is
    /// [`ApplyTask::ConfState`].
    ConfChange(ConfChange),
    /// The state machine's snapshot for a `.snap` file, if it has one.
    SnapshotTaken(Option<Box<Snapshot>>),
    /// The `.snap` file is durable; `None` if writing failed.
    SnapshotFile(Option<Box<Snapshot>>),
    /// The log's record of the `.snap` file is durable.
    SnapshotSaved { index: u64 },
    /// Messages to a member were lost.
    Unreachable(MemberId),
    /// The image that is being sent to a member has this index.
    SnapshotImage { to: MemberId, index: u64 },
    /// A snapshot was sent to a member, or not.
    SnapshotReport { to: MemberId, ok: bool },
    /// Transfer leadership to a member.
    Transfer {
        to: MemberId,
        reply: oneshot::Sender<Result<(), TransferError>>,
    },
    /// Name the best successor that is not among `excluded`.
    Successor {
        excluded: Vec<MemberId>,
        reply: oneshot::Sender<Option<MemberId>>,
    },
    /// Report the index up to which each member's log matches; empty if this member does not lead.
    Progress(oneshot::Sender<Vec<(MemberId, u64)>>),
    /// Take a snapshot that contains `index`.
    ForceSnapshot { index: u64 },
    /// The disk is full or nearly so: free what the log can spare.
    GiveBackSpace,
    /// Shorten the time to the first election.
    AdvanceElection { ticks: usize },
}

/// Work for the WAL loop.
pub(crate) enum WalTask {
    /// The writes of one Ready.
    Ready(Job),
    /// Record a snapshot of this member; its file is durable.
    Snapshot(WalSnapshot),
    /// Free the space that the log does not need now.
    GiveBackSpace,
}

/// The writes of one Ready.
#[derive(Default)]
pub(crate) struct Job {
    /// Number of the Ready.
    pub number: u64,
    /// A snapshot from the leader; written before the entries.
    pub snapshot: Option<Snapshot>,
    pub entries: Vec<Entry>,
    /// Written after the entries, so that it never commits a missing entry.
    pub hard_state: Option<HardState>,
    /// Whether a sync is needed.
    pub sync: bool,
    /// Messages to send once everything is durable.
    pub messages: Vec<Message>,
}

/// Work for the apply loop.
pub(crate) enum ApplyTask {
    /// Entries that are committed and durable.
    Entries { entries: Vec<Entry>, bytes: usize },
    /// A received snapshot; it is durable.
    Install(Box<Snapshot>),
    /// A snapshot message that still needs its image.
    Send(Box<Message>),
    /// Asks for the snapshot of the next `.snap` file.
    TakeSnapshot,
    /// raft's configuration after a configuration change.
    ConfState(ConfState),
    /// This member won or lost leadership.
    Leadership { is_leader: bool, term: u64 },
}

/// Work for the loop that keeps the `.snap` files.
pub(crate) enum FileTask {
    /// Write the file of a snapshot.
    Save(Box<Snapshot>),
    /// The state machine contains the snapshot at this index: remove the databases of older ones.
    Release(u64),
    /// The log records a snapshot at this index: remove the oldest `.snap` files before it.
    Purge(u64),
}
