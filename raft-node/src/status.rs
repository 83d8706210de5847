//! What a node tells about itself.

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
    /// Asks for pre-votes.
    PreCandidate = 1,
    /// Asks for votes.
    Candidate = 2,
    /// Leads.
    Leader = 3,
}

/// The status of a node. The values are read one by one, so they may be some microseconds apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member's id.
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
    /// The last index of the log; may not be durable yet.
    pub last_index: u64,
    /// Index of the last snapshot on disk.
    pub snapshot_index: u64,
    /// This member has lost entries or votes, so the node [has ended](crate::Node::fatal). Do not start it again: remove
    /// the member and add a new one.
    pub log_lost: bool,
}
