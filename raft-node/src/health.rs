//! Member health: whether a member can serve requests, and which fault prevents it.

use std::fmt;

/// The health of a member. Having no leader does not by itself make a member unhealthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The member is healthy.
    #[default]
    Well,
    /// The member has a fault, but is up to date with all committed entries. It still serves reads.
    Unwell(Fault),
    /// A fault prevents the member from keeping up with committed entries. Proposals and linearizable reads fail
    /// immediately, and a leader transfers leadership. Clients should use another member until this one has caught up.
    Behind(Fault),
}

impl Health {
    /// Returns the fault, or `None` if the member is healthy.
    pub fn fault(self) -> Option<Fault> {
        match self {
            Health::Well => None,
            Health::Unwell(fault) | Health::Behind(fault) => Some(fault),
        }
    }

    /// Returns the fault if the member is `Behind`, and `None` otherwise.
    pub fn behind(self) -> Option<Fault> {
        match self {
            Health::Behind(fault) => Some(fault),
            Health::Well | Health::Unwell(_) => None,
        }
    }
}

/// A fault that makes a member unhealthy. The member recovers automatically once the cause is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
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
    /// The member has shut down. Only `raft-node-replica` reports this, so it is not in [`ALL`](Fault::ALL).
    Ended,
    /// This member's state hash differs from that of most other members. Only `raft-node-replica` reports this.
    Diverged,
    /// The state machine has detected corruption in its data, and the application has
    /// [reported](crate::Node::report_fault) it to the node. The member keeps voting, and this fault alone does not
    /// make it `Behind`. However, it acts as leader only if no other member can.
    Damaged,
}

impl Fault {
    /// All faults that this crate reports.
    pub const ALL: &[Fault] = &[
        Fault::DiskFull,
        Fault::DiskStalled,
        Fault::Stuck,
        Fault::NoCommits,
        Fault::Damaged,
    ];

    /// Returns the value of the metric's `cause` label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Fault::DiskFull => "disk_full",
            Fault::DiskStalled => "disk_stalled",
            Fault::Stuck => "stuck",
            Fault::NoCommits => "no_commits",
            Fault::Ended => "ended",
            Fault::Diverged => "diverged",
            Fault::Damaged => "damaged",
        }
    }
}

/// Derives both directions of the encoding from one table. A variant that is missing from the table does not compile.
macro_rules! fault_codes {
    ($($variant:ident = $code:literal,)*) => {
        impl Fault {
            /// Encodes a fault for storage in an atomic variable. 0 means no fault.
            pub(crate) fn encode(fault: Option<Fault>) -> u8 {
                match fault {
                    None => 0,
                    $(Some(Fault::$variant) => $code,)*
                }
            }

            pub(crate) fn decode(code: u8) -> Option<Fault> {
                match code {
                    $($code => Some(Fault::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

fault_codes! {
    DiskFull = 1,
    DiskStalled = 2,
    Stuck = 3,
    NoCommits = 4,
    Damaged = 5,
    Ended = 6,
    Diverged = 7,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::DiskFull => "no space left on the disk of this member",
            Fault::DiskStalled => "the disk of this member does not complete a write",
            Fault::Stuck => "this member does not apply committed entries",
            Fault::NoCommits => "nothing is committed, because no majority stores new entries",
            Fault::Ended => "this member has ended",
            Fault::Diverged => "the state of this member differs from that of others",
            Fault::Damaged => "the database of this member is damaged",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_round_trips_through_its_encoding() {
        let faults = Fault::ALL.iter().chain(&[Fault::Ended, Fault::Diverged]);
        for fault in faults.copied().map(Some).chain([None]) {
            assert_eq!(Fault::decode(Fault::encode(fault)), fault);
        }
    }

    /// The health gauges and self-healing only recognize the faults in `ALL`.
    #[test]
    fn fault_all_contains_every_fault_that_a_node_reports() {
        for fault in (0..=u8::MAX).filter_map(Fault::decode) {
            let is_replica_only = matches!(fault, Fault::Ended | Fault::Diverged);
            assert_eq!(Fault::ALL.contains(&fault), !is_replica_only, "{fault:?}");
        }
    }
}
