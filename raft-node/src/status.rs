//! Status information that a node reports.

use transport_core::MemberId;

/// The leader, as far as this member knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// This member's term.
    pub term: u64,
    /// Whether this member is the leader.
    pub is_self: bool,
}

/// A member's role in raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// Follows a leader or waits for one. Learners are followers.
    #[default]
    Follower = 0,
    /// Requests pre-votes before starting an election.
    PreCandidate = 1,
    /// Requests votes in an election.
    Candidate = 2,
    /// Accepts proposals and replicates the log.
    Leader = 3,
}

/// The status of a node. The fields are not read atomically, so they may be a few microseconds apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member's ID.
    pub id: MemberId,
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// This member's term.
    pub term: u64,
    /// This member's role.
    pub role: Role,
    /// The highest index known to be committed.
    pub committed: u64,
    /// The highest index that is applied and visible to readers.
    pub applied: u64,
    /// The index of the last log entry, which may not be durable yet.
    pub last_index: u64,
    /// Index of the last snapshot on disk.
    pub snapshot_index: u64,
    /// Whether the node [has failed](crate::Node::fatal) because this member lost entries or votes. Do not restart it;
    /// remove the member and add a new one instead.
    pub log_lost: bool,
}
