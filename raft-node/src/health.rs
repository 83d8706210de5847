//! Member health: whether a member can serve requests, and which fault prevents it.

use std::fmt;

/// The health of a member. Having no leader does not by itself make a member unhealthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The member is healthy.
    #[default]
    Well,
    /// The member has a fault, but is up to date with all committed entries. It still serves reads.
    Unwell(Trouble),
    /// A fault prevents the member from keeping up with committed entries. Proposals and linearizable reads fail
    /// immediately, and a leader transfers leadership. Clients should use another member until this one has caught up.
    Behind(Trouble),
}

impl Health {
    /// Returns the fault, or `None` if the member is healthy.
    pub fn trouble(self) -> Option<Trouble> {
        match self {
            Health::Well => None,
            Health::Unwell(trouble) | Health::Behind(trouble) => Some(trouble),
        }
    }

    /// Returns the fault if the member is `Behind`, and `None` otherwise.
    pub fn behind(self) -> Option<Trouble> {
        match self {
            Health::Behind(trouble) => Some(trouble),
            Health::Well | Health::Unwell(_) => None,
        }
    }
}

/// A fault that makes a member unhealthy. The member recovers automatically once the cause is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trouble {
    /// There is no disk space for the log, a snapshot file or the state machine.
    DiskFull,
    /// A disk write is not completing.
    DiskStalled,
    /// Committed entries are pending, but none has been applied for a full [request
    /// timeout](crate::NodeConfig::request_timeout).
    Stuck,
    /// There is a leader and entries are pending, but none has been committed for a full [request
    /// timeout](crate::NodeConfig::request_timeout). This indicates that the members responding to the leader are
    /// unable to store entries.
    NoCommits,
    /// The member has shut down. Only `raft-node-replica` reports this, so it is not in [`ALL`](Trouble::ALL).
    Ended,
    /// This member's state hash differs from that of most other members. Only `raft-node-replica` reports this.
    Diverged,
    /// The state machine has detected corruption in its data, and the application has
    /// [reported](crate::Node::report_trouble) it to the node. The member keeps voting, and this fault alone does not
    /// make it `Behind`. However, it acts as leader only if no other member can.
    Damaged,
}

impl Trouble {
    /// All faults that this crate reports.
    pub const ALL: &[Trouble] = &[
        Trouble::DiskFull,
        Trouble::DiskStalled,
        Trouble::Stuck,
        Trouble::NoCommits,
        Trouble::Damaged,
    ];

    /// Returns the value of the metric's `cause` label.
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
}

/// Derives both directions of the encoding from one table. A variant that is missing from the table does not compile.
macro_rules! trouble_codes {
    ($($variant:ident = $code:literal,)*) => {
        impl Trouble {
            /// Encodes a fault for storage in an atomic variable. 0 means no fault.
            pub(crate) fn encode(trouble: Option<Trouble>) -> u8 {
                match trouble {
                    None => 0,
                    $(Some(Trouble::$variant) => $code,)*
                }
            }

            pub(crate) fn decode(code: u8) -> Option<Trouble> {
                match code {
                    $($code => Some(Trouble::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

trouble_codes! {
    DiskFull = 1,
    DiskStalled = 2,
    Stuck = 3,
    NoCommits = 4,
    Damaged = 5,
    Ended = 6,
    Diverged = 7,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_survives_encoding() {
        let faults = Trouble::ALL
            .iter()
            .chain(&[Trouble::Ended, Trouble::Diverged]);
        for fault in faults.copied().map(Some).chain([None]) {
            assert_eq!(Trouble::decode(Trouble::encode(fault)), fault);
        }
    }

    /// The health gauges and self-healing only recognize the faults in `ALL`.
    #[test]
    fn all_lists_every_fault_that_a_node_reports() {
        for fault in (0..=u8::MAX).filter_map(Trouble::decode) {
            let is_replica_only = matches!(fault, Trouble::Ended | Trouble::Diverged);
            assert_eq!(Trouble::ALL.contains(&fault), !is_replica_only, "{fault:?}");
        }
    }
}
