//! Checks Raft's invariants directly, for the simulators. A broken invariant is detected in every run that reaches it,
//! whereas it takes several more coincidences for a client to see a wrong response.
//!
//! Invariants:
//!
//! * A member never campaigns with a configuration that is more than one proposed change behind its log. This is checked
//!   after every start and every Ready.
//! * The winner of an election has every entry that was committed in an earlier term. Its votes form a majority of the
//!   configuration committed in those terms, or of an adjacent one.
//! * A vote or an acknowledgement would survive a power loss at the moment when it is sent.
//! * A proposal that failed with `LeaderLost` is never committed.

mod elections;
mod proposals;

use std::{collections::BTreeMap, path::Path};

use raft::eraftpb::EntryType;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{HardState, Message, MessageType},
};

use self::{elections::Elections, proposals::Proposals};
pub use crate::observation::Observation;
use crate::{
    Role, Status,
    disk::fault::FaultDisk,
    log::Log,
    observation::{OBSERVER, Step},
    wal::{commit::has_request_id, synced::SyncedLog},
};

/// Makes every node in this process call `observer` at each step. Only the first call has an effect.
pub fn set_observer(observer: fn(&Observation<'_>)) {
    OBSERVER.get_or_init(|| observer);
}

/// A broken invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// What must not happen.
    pub rule: &'static str,
    /// What did happen.
    pub evidence: String,
    /// Whether it concerns one member alone, and so must not happen even if a cluster loses its data and starts again.
    pub is_local: bool,
}

type CheckResult = Result<(), Violation>;

/// Checks the observations of any number of clusters.
#[derive(Clone, Default)]
pub struct Audit {
    /// Each member's cluster and WAL, by process and member ID.
    members: BTreeMap<(u64, MemberId), (ClusterId, SyncedLog)>,
    clusters: BTreeMap<ClusterId, (Elections, Proposals)>,
}

impl Audit {
    /// Checks one step. `process` distinguishes members with the same ID, and `disk` returns the disk that holds a
    /// member's directory.
    pub fn check(
        &mut self,
        process: u64,
        observation: &Observation<'_>,
        disk: impl Fn(MemberId, &Path) -> FaultDisk,
    ) -> CheckResult {
        let Observation { member, ref step } = *observation;
        if let Step::Started { cluster, wal_dir } = *step {
            let wal = SyncedLog::new(wal_dir);
            self.members.insert((process, member), (cluster, wal));
        }
        let Some((cluster, wal)) = self.members.get_mut(&(process, member)) else {
            return Ok(());
        };
        let (elections, proposals) = self.clusters.entry(*cluster).or_default();
        match *step {
            Step::Started { .. } => {}
            Step::Advanced { ref status, log } => {
                check_configuration(status, log)?;
                elections.on_advance(status, log)?;
            }
            Step::Sending(messages) => {
                for message in messages {
                    elections.on_send(message);
                    if let Some(promise) = Promise::from_message(message, elections) {
                        wal.refresh(&disk(member, wal.dir()));
                        promise.check(message, wal)?;
                    }
                }
            }
            Step::Proposing { id, data } => proposals.on_propose(id, data),
            Step::LeaderLost { id } => proposals.on_failure(id, member)?,
            Step::Applying(entry) => proposals.on_apply(entry)?,
            Step::Configured { entry, voters } => elections.on_conf_change(entry, voters),
        }
        Ok(())
    }
}

/// Checks that no proposed change follows a change that this member would ignore in an election.
fn check_configuration(status: &Status, log: &Log) -> CheckResult {
    // Raft starts no campaign before it has applied the committed changes.
    let effective_index = match status.role {
        Role::PreCandidate | Role::Candidate => status.applied,
        Role::Follower | Role::Leader => status.committed,
    };
    let mut changes = log
        .after(effective_index)
        .filter(|entry| entry.get_entry_type() == EntryType::EntryConfChange);
    if let Some(first) = changes.next()
        && let Some(second) = changes.find(|entry| has_request_id(&entry.data))
    {
        return Err(Violation {
            rule: "raft: a member can campaign with a configuration that is two changes old",
            evidence: format!(
                "entries {} and {} both change the members, but {status:?}",
                first.index, second.index
            ),
            is_local: true,
        });
    }
    Ok(())
}

/// What a message promises about its sender's disk.
enum Promise {
    Vote {
        candidate: u64,
    },
    /// The leader's log up to this entry.
    Entries {
        index: u64,
        term: Option<u64>,
    },
}

impl Promise {
    fn from_message(message: &Message, elections: &Elections) -> Option<Promise> {
        match message.kind().filter(|_| !message.reject)? {
            MessageType::RequestVote => Some(Promise::Vote {
                candidate: message.from,
            }),
            MessageType::RequestVoteResponse => Some(Promise::Vote {
                candidate: message.to,
            }),
            // Without an index, the response only reports a newer term.
            MessageType::AppendResponse if message.index > 0 => Some(Promise::Entries {
                index: message.index,
                term: elections.leader_term_at(message.term, message.index),
            }),
            _ => None,
        }
    }

    fn check(&self, message: &Message, wal: &SyncedLog) -> CheckResult {
        let (last_term, last_index) = wal.terms.last();
        // Recovery takes the term from the entries if the hard state is behind them.
        let term = wal.hard_state.term.max(last_term);
        let (is_stored, is_local) = match *self {
            Promise::Vote { candidate } => {
                let HardState {
                    term: vote_term,
                    vote,
                    ..
                } = wal.hard_state;
                (vote_term == term && vote == candidate, true)
            }
            Promise::Entries { index, .. } if index > last_index => (false, true),
            Promise::Entries { index, term } => {
                let terms = term.zip(wal.terms.get(index));
                (
                    terms.is_none_or(|(leader_term, synced_term)| leader_term == synced_term),
                    false,
                )
            }
        };
        // A later term replaces the vote, and its leader may replace the entries.
        if term > message.term || (term == message.term && is_stored) {
            return Ok(());
        }
        Err(Violation {
            rule: "raft: a vote or acknowledgement would not survive a power loss",
            evidence: format!("{message:?}\nis sent while the disk has {wal:?}"),
            is_local: is_local || term < message.term,
        })
    }
}
