//! The health of a member: whether it can do its work, and why not.

use std::fmt;

/// Whether a member can do its work. A member without a leader may be well.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The member has no trouble.
    #[default]
    Well,
    /// The member has a trouble, but also everything that is committed. It still answers reads.
    Unwell(Trouble),
    /// A trouble keeps the member behind what is committed. Proposals and linearizable reads fail at once, and a leader
    /// hands over. Clients should use another member until this one has caught up.
    Behind(Trouble),
}

impl Health {
    /// The trouble, unless the member is well.
    pub fn trouble(self) -> Option<Trouble> {
        match self {
            Health::Well => None,
            Health::Unwell(trouble) | Health::Behind(trouble) => Some(trouble),
        }
    }

    /// The trouble, if it keeps the member behind.
    pub fn behind(self) -> Option<Trouble> {
        match self {
            Health::Behind(trouble) => Some(trouble),
            Health::Well | Health::Unwell(_) => None,
        }
    }
}

/// The reason why a member is not well. The member recovers by itself when the cause is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trouble {
    /// The log, a snapshot file or the state machine lacks space.
    DiskFull,
    /// A write does not end.
    DiskStalled,
    /// Committed entries wait, and none was applied for a whole [request timeout](crate::NodeConfig::request_timeout).
    Stuck,
    /// There is a leader and entries wait, but none was committed for a whole
    /// [request timeout](crate::NodeConfig::request_timeout). The members that answer it cannot store entries.
    NoCommits,
    /// The member has ended. Only `raft-node-replica` reports it, so it is not in [`ALL`](Trouble::ALL).
    Ended,
    /// The state of this member has another hash than those of most others. Only `raft-node-replica` reports it, too.
    Diverged,
    /// The state machine has found damage in its data. The member keeps its vote, is never behind for this, and leads
    /// only if no other member can. Its owner [reports](crate::Node::report_trouble) it.
    Damaged,
}

impl Trouble {
    /// Every trouble.
    pub const ALL: &[Trouble] = &[
        Trouble::DiskFull,
        Trouble::DiskStalled,
        Trouble::Stuck,
        Trouble::NoCommits,
        Trouble::Damaged,
    ];

    /// The value of the metric's `cause` label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Trouble::DiskFull => "disk_full",
            Trouble::DiskStalled => "disk_stalled",
            Trouble::Stuck => "stuck",
            Trouble::NoCommits => "no_commits",
            Trouble::Ended => "ended",
            Trouble::Diverged => "diverged",
            Trouble::Damaged => "damaged",
        }
    }

    /// A number for an atomic variable; 0 stands for no trouble.
    pub(crate) fn encode(trouble: Option<Trouble>) -> u8 {
        let place = Trouble::ALL.iter().position(|any| Some(*any) == trouble);
        place.map_or(0, |place| place as u8 + 1)
    }

    pub(crate) fn decode(number: u8) -> Option<Trouble> {
        Trouble::ALL
            .get(usize::from(number).checked_sub(1)?)
            .copied()
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Trouble::DiskFull => "no space left on the disk of this member",
            Trouble::DiskStalled => "the disk of this member does not complete a write",
            Trouble::Stuck => "this member does not apply committed entries",
            Trouble::NoCommits => "nothing is committed, because no majority stores new entries",
            Trouble::Ended => "this member has ended",
            Trouble::Diverged => "the state of this member differs from that of others",
            Trouble::Damaged => "the database of this member is damaged",
        })
    }
}
