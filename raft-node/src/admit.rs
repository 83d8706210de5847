//! Input validation for incoming raft messages, before they reach raft-rs.
//!
//! raft-rs panics on some messages that are well-formed but that a correct peer would never send. [`admit`] rejects
//! those, as well as messages that would corrupt the log. It is a pure function of the message and a [`View`] of the
//! raft state.
//!
//! Invariant: `RawNode::step` never panics on a message that [`admit`] accepts.

use bytes::Bytes;
use transport_core::{
    MemberId,
    raftpb::{
        ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, Snapshot,
        decode_conf_change,
    },
};

/// Upper bound for terms and indexes in messages. It leaves enough headroom that arithmetic cannot overflow.
pub(crate) const MAX_TERM_OR_INDEX: u64 = 1 << 62;

/// Maximum size of a ReadIndex request context, in bytes. etcd uses 8 bytes and this crate uses 24.
const MAX_READ_CONTEXT_BYTES: usize = 1024;

macro_rules! drop_reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// The reason why an incoming message was dropped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum DropReason { $($(#[$doc])* $name,)* }

        impl DropReason {
            pub(crate) const ALL: [DropReason; [$($text),*].len()] = [$(DropReason::$name),*];

            /// Returns the value of the metric's `reason` label.
            pub fn as_str(self) -> &'static str {
                match self { $(DropReason::$name => $text),* }
            }
        }
    };
}

drop_reasons! {
    /// The message type is unknown to this version.
    UnknownType = "unknown_type",
    /// The message type is internal to a member and must not arrive over the network.
    Local = "local",
    /// The message is addressed to another member.
    NotForUs = "not_for_us",
    /// The sender ID is missing, or is this member's own ID.
    InvalidSender = "invalid_sender",
    /// The sender was removed from the cluster.
    RemovedSender = "removed_sender",
    /// A term or index is implausibly large.
    OutOfRange = "out_of_range",
    /// The term is set although the message type forbids it, or is missing although the type requires it.
    InvalidTerm = "invalid_term",
    /// The entries have a gap, a decreasing term or an unknown type.
    InvalidEntries = "invalid_entries",
    /// A configuration change cannot be decoded.
    InvalidConfChange = "invalid_conf_change",
    /// An entry uses joint consensus, which etcd does not support.
    JointConsensus = "joint_consensus",
    /// The message conflicts with entries that this member has committed.
    ConflictsCommitted = "conflicts_committed",
    /// A follower acknowledges entries that the leader does not have.
    AheadOfLog = "ahead_of_log",
    /// The leader has committed entries that this member acknowledged and no longer has.
    LogLost = "log_lost",
    /// The snapshot has no valid index and term, or its configuration is invalid.
    InvalidSnapshot = "invalid_snapshot",
    /// Only a leader can handle the message.
    NotLeader = "not_leader",
    /// A ReadIndex message does not have exactly one entry, or its context is too large.
    InvalidRead = "invalid_read",
    /// Too many committed entries are waiting to be applied.
    ApplyBacklog = "apply_backlog",
    /// Too many entries are waiting to be written to the WAL.
    WalBacklog = "wal_backlog",
    /// The sender is not in raft's configuration.
    UnknownMember = "unknown_member",
    /// Raft cannot accept the proposal, because there is no leader, the leader it was meant for has been replaced, or
    /// too much data is uncommitted.
    ProposalDropped = "proposal_dropped",
}

/// The parts of the raft state that [`admit`] needs.
pub struct View<'a> {
    /// This member's ID.
    pub id: MemberId,
    /// This member's term.
    pub term: u64,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// This member's commit index.
    pub committed: u64,
    /// The last index of this member's log.
    pub last_index: u64,
    /// Returns the term of the entry at an index, if it is known.
    pub term_at: &'a dyn Fn(u64) -> Option<u64>,
    /// Returns whether a member was permanently removed from the cluster.
    pub is_removed: &'a dyn Fn(MemberId) -> bool,
    /// Set while this member rejects new entries because its disk or state machine is too far behind.
    pub backlog: Option<DropReason>,
}

/// Validates an incoming message, and returns its type if it is safe to pass to raft.
pub fn admit(message: &Message, view: &View<'_>) -> Result<MessageType, DropReason> {
    let kind = message.kind().ok_or(DropReason::UnknownType)?;
    if kind.is_local() {
        return Err(DropReason::Local);
    }
    check_envelope(message, kind, view)?;
    match kind {
        MessageType::Append => check_append(message, view)?,
        // Reject an acknowledgement beyond the end of the leader's log. raft-rs would accept it, and later count the
        // follower toward the quorum for entries that the follower does not have.
        MessageType::AppendResponse
            if view.is_leader
                && message.term == view.term
                && !message.reject
                && message.index > view.last_index =>
        {
            return Err(DropReason::AheadOfLog);
        }
        MessageType::Heartbeat if message.term >= view.term && message.commit > view.last_index => {
            return Err(DropReason::LogLost);
        }
        MessageType::Snapshot => check_snapshot(message, view)?,
        MessageType::Propose => check_proposal(message, view)?,
        MessageType::ReadIndex | MessageType::ReadIndexResponse => check_read_index(message)?,
        MessageType::TransferLeader if !view.is_leader => return Err(DropReason::NotLeader),
        _ => {}
    }
    Ok(kind)
}

/// Validates the sender, the recipient, the term and the range of all numeric fields.
fn check_envelope(message: &Message, kind: MessageType, view: &View<'_>) -> Result<(), DropReason> {
    if message.to != view.id.0 {
        return Err(DropReason::NotForUs);
    }
    // A member may forward our own proposal back to us, if we became leader in the meantime.
    let is_from_self = message.from == view.id.0 && kind != MessageType::Propose;
    if message.from == 0 || is_from_self {
        return Err(DropReason::InvalidSender);
    }
    if (view.is_removed)(MemberId(message.from)) {
        return Err(DropReason::RemovedSender);
    }
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.reject_hint,
    ];
    if numbers.iter().any(|n| *n > MAX_TERM_OR_INDEX) {
        return Err(DropReason::OutOfRange);
    }
    // raft-rs cannot forward a proposal or a read that carries a term. It treats any other message without a term as a
    // local message.
    let must_omit_term = matches!(kind, MessageType::Propose | MessageType::ReadIndex);
    if (message.term == 0) != must_omit_term {
        return Err(DropReason::InvalidTerm);
    }
    Ok(())
}

fn check_append(message: &Message, view: &View<'_>) -> Result<(), DropReason> {
    if let Some(reason) = view.backlog {
        return Err(reason);
    }
    // Only index 0 has term 0. raft-rs also reports term 0 for indexes that are not in its log, so it would wrongly
    // accept an append that pairs term 0 with such an index.
    if (message.index == 0) != (message.log_term == 0) || message.log_term > message.term {
        return Err(DropReason::InvalidEntries);
    }
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        index += 1;
        if entry.index != index || entry.term < term.max(1) || entry.term > message.term {
            return Err(DropReason::InvalidEntries);
        }
        term = entry.term;
        check_entry_type(entry)?;
    }
    if message.term >= view.term {
        let previous = (message.index, message.log_term);
        let entries = message.entries.iter().map(|e| (e.index, e.term));
        check_against_committed(std::iter::once(previous).chain(entries), view)?;
    }
    Ok(())
}

/// Checks that the leader's log agrees with every entry committed here. A conflict means that one log is corrupt.
fn check_against_committed(
    positions: impl Iterator<Item = (u64, u64)>,
    view: &View<'_>,
) -> Result<(), DropReason> {
    for (index, term) in positions.take_while(|(index, _)| *index <= view.committed) {
        if (view.term_at)(index).is_some_and(|local_term| local_term != term) {
            return Err(DropReason::ConflictsCommitted);
        }
    }
    Ok(())
}

fn check_entry_type(entry: &Entry) -> Result<(), DropReason> {
    match entry.kind() {
        Some(EntryType::Normal) => Ok(()),
        Some(EntryType::ConfChange) => match parse_conf_change(&entry.data) {
            Some(_) => Ok(()),
            None => Err(DropReason::InvalidConfChange),
        },
        Some(EntryType::ConfChangeV2) => Err(DropReason::JointConsensus),
        None => Err(DropReason::InvalidEntries),
    }
}

fn check_snapshot(message: &Message, view: &View<'_>) -> Result<(), DropReason> {
    let metadata = message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref())
        .ok_or(DropReason::InvalidSnapshot)?;
    if metadata.index > MAX_TERM_OR_INDEX || metadata.term > MAX_TERM_OR_INDEX {
        return Err(DropReason::OutOfRange);
    }
    let is_valid_position =
        metadata.index > 0 && metadata.term > 0 && metadata.term <= message.term;
    if !is_valid_position
        || !metadata
            .conf_state
            .as_ref()
            .is_some_and(is_restorable_conf_state)
    {
        return Err(DropReason::InvalidSnapshot);
    }
    if message.term >= view.term {
        check_against_committed(std::iter::once((metadata.index, metadata.term)), view)?;
    }
    Ok(())
}

/// Returns whether raft-rs can restore this configuration exactly: it has voters, has no duplicates and is not joint.
pub(crate) fn is_restorable_conf_state(state: &ConfState) -> bool {
    let mut ids: Vec<u64> = state
        .voters
        .iter()
        .chain(&state.learners)
        .copied()
        .collect();
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    !state.voters.is_empty()
        && ids.len() == count
        && ids.first() != Some(&0)
        && state.voters_outgoing.is_empty()
        && state.learners_next.is_empty()
        && !state.auto_leave
}

fn check_proposal(message: &Message, view: &View<'_>) -> Result<(), DropReason> {
    if view.is_leader
        && let Some(reason) = view.backlog
    {
        return Err(reason);
    }
    if message.entries.is_empty() {
        return Err(DropReason::InvalidEntries);
    }
    message.entries.iter().try_for_each(check_entry_type)
}

fn check_read_index(message: &Message) -> Result<(), DropReason> {
    match message.entries.as_slice() {
        [entry] if entry.data.len() <= MAX_READ_CONTEXT_BYTES => Ok(()),
        _ => Err(DropReason::InvalidRead),
    }
}

/// Decodes a configuration change. Returns `None` if it is malformed or has an unknown type.
pub(crate) fn parse_conf_change(data: &Bytes) -> Option<ConfChange> {
    let change = decode_conf_change(data.clone()).ok()?;
    let change_type: Option<ConfChangeType> = change.kind();
    change_type.map(|_| change)
}

/// Returns whether a node can start from this snapshot or install it.
pub(crate) fn is_usable_snapshot(snapshot: &Snapshot) -> bool {
    snapshot.metadata.as_ref().is_some_and(|m| {
        m.index > 0 && m.term > 0 && m.conf_state.as_ref().is_some_and(is_restorable_conf_state)
    })
}

#[cfg(test)]
#[path = "admit_tests.rs"]
mod tests;
