//! Checks Leader Completeness (Raft thesis, §3.6), and that every leader was elected by a current majority.

use std::collections::{BTreeMap, BTreeSet};

use transport_core::{
    MemberId,
    raftpb::{Entry, Message, MessageType},
};

use super::{CheckResult, Violation};
use crate::{
    Role, Status,
    log::Log,
    wal::{commit::has_request_id, synced::Terms},
};

/// The elections and commits of one cluster.
#[derive(Clone, Default)]
pub(super) struct Elections {
    /// For each term, the index of the last entry from that term that was committed during it.
    commits: BTreeMap<u64, u64>,
    /// The votes that were sent, by term and candidate.
    votes: BTreeMap<(u64, u64), BTreeSet<u64>>,
    winners: BTreeMap<u64, Winner>,
    /// The configuration after each membership change, by the index of its entry.
    configurations: BTreeMap<u64, Configuration>,
}

#[derive(Clone)]
struct Winner {
    id: MemberId,
    /// The terms of the entries that the winner had when it was elected.
    inherited_terms: Terms,
}

#[derive(Clone)]
struct Configuration {
    voters: Vec<u64>,
    is_proposed: bool,
}

impl Elections {
    pub(super) fn on_send(&mut self, message: &Message) {
        if message.kind() == Some(MessageType::RequestVoteResponse) && !message.reject {
            let votes = self.votes.entry((message.term, message.to));
            votes.or_default().insert(message.from);
        }
    }

    /// Returns the term of the entry that the leader of `term` has at `index`, if it is known.
    pub(super) fn leader_term_at(&self, term: u64, index: u64) -> Option<u64> {
        let inherited_terms = &self.winners.get(&term)?.inherited_terms;
        let is_from_leader_term = index > inherited_terms.last().1;
        inherited_terms
            .get(index)
            .or(is_from_leader_term.then_some(term))
    }

    pub(super) fn on_conf_change(&mut self, entry: &Entry, voters: &[u64]) {
        let configuration = Configuration {
            voters: voters.to_vec(),
            is_proposed: has_request_id(&entry.data),
        };
        self.configurations.insert(entry.index, configuration);
    }

    pub(super) fn on_advance(&mut self, status: &Status, log: &Log) -> CheckResult {
        let term = status.term;
        if self.configurations.is_empty() && status.applied > 0 {
            // The cluster has started from a snapshot.
            let configuration = Configuration {
                voters: log.conf_state().voters,
                is_proposed: true,
            };
            self.configurations.insert(status.applied, configuration);
        }
        if status.role == Role::Leader
            && self
                .winners
                .get(&term)
                .is_none_or(|winner| winner.id != status.id)
        {
            self.on_elected(status, log)?;
        }
        if log.term_at(status.committed) == Some(term) {
            let commit = self.commits.entry(term).or_default();
            *commit = status.committed.max(*commit);
            // A deposed leader may still be committing.
            for (later_term, winner) in self.winners.range(term + 1..) {
                winner.check_has_committed(*later_term, (term, status.committed))?;
            }
        }
        Ok(())
    }

    fn on_elected(&mut self, status: &Status, log: &Log) -> CheckResult {
        let term = status.term;
        let mut winner = Winner {
            id: status.id,
            inherited_terms: Terms::default(),
        };
        for index in log.base().0..=log.last() {
            if let Some(earlier_term) = log.term_at(index).filter(|entry_term| *entry_term < term) {
                winner.inherited_terms.push(index, earlier_term);
            }
        }
        self.winners.insert(term, winner.clone());
        let Some((&commit_term, &commit)) = self.commits.range(..term).next_back() else {
            return Ok(());
        };
        winner.check_has_committed(term, (commit_term, commit))?;

        let mut votes = self.votes.remove(&(term, winner.id.0)).unwrap_or_default();
        votes.insert(winner.id.0);
        let is_majority = |voters: &&[u64]| {
            voters.iter().filter(|id| votes.contains(id)).count() > voters.len() / 2
        };
        let adjacent = self.configurations_around(commit);
        if adjacent.iter().any(is_majority) {
            return Ok(());
        }
        Err(Violation {
            rule: "raft: a leader is elected without a majority",
            evidence: format!(
                "{} wins term {term} with the votes {votes:x?}, but the voters around index {commit} are {adjacent:x?}",
                winner.id
            ),
            is_local: false,
        })
    }

    /// Returns the voter sets in effect at `index`, before the most recent change, and after the next change.
    fn configurations_around(&self, index: u64) -> Vec<&[u64]> {
        // The changes of a bootstrap take effect together.
        let is_complete = |(entry_index, _): &(&u64, &Configuration)| {
            let next = self.configurations.get(&(**entry_index + 1));
            next.is_none_or(|next| next.is_proposed)
        };
        let earlier = self
            .configurations
            .range(..=index)
            .rev()
            .filter(is_complete);
        let later = self.configurations.range(index + 1..).filter(is_complete);
        let adjacent = earlier.take(2).chain(later.take(1));
        adjacent
            .map(|(_, configuration)| &configuration.voters[..])
            .collect()
    }
}

impl Winner {
    /// Checks that the winner of `term` had the committed entry with this term and index. It is enough to compare the
    /// end of its log: if its last entry is from a later term, then the winner of that term had to pass the same check.
    fn check_has_committed(&self, term: u64, committed: (u64, u64)) -> CheckResult {
        let log_end = self.inherited_terms.last();
        if log_end >= committed {
            return Ok(());
        }
        Err(Violation {
            rule: "raft: a leader is missing a committed entry",
            evidence: format!(
                "{} wins term {term} with a log that ends at (term, index) {log_end:?}, but {committed:?} is committed",
                self.id
            ),
            is_local: false,
        })
    }
}
