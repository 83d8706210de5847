//! Checks that a proposal that failed with `LeaderLost` is never committed, before or after the failure.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
};

use transport_core::{MemberId, raftpb::Entry};

use super::{CheckResult, Violation};

/// The proposals of one cluster. Only the state machine can read an entry's request ID, so entries are recognized by a
/// hash of their payload.
#[derive(Clone, Default)]
pub(super) struct Proposals {
    /// The hash of each proposal, by request ID.
    hashes: BTreeMap<u64, u64>,
    states: BTreeMap<u64, State>,
}

#[derive(Clone)]
enum State {
    Proposed,
    /// The payload was proposed more than once, so an entry cannot be attributed to one attempt.
    Repeated,
    Applied,
    Failed(MemberId),
}

impl Proposals {
    pub(super) fn on_propose(&mut self, id: u64, data: &[u8]) {
        let hash = hash(data);
        self.hashes.insert(id, hash);
        let state = self.states.entry(hash);
        state
            .and_modify(|state| *state = State::Repeated)
            .or_insert(State::Proposed);
    }

    pub(super) fn on_failure(&mut self, id: u64, member: MemberId) -> CheckResult {
        match self
            .hashes
            .get(&id)
            .and_then(|hash| self.states.get_mut(hash))
        {
            Some(state @ State::Proposed) => *state = State::Failed(member),
            Some(State::Applied) => return Err(violation(member, "it had been applied")),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn on_apply(&mut self, entry: &Entry) -> CheckResult {
        match self.states.get_mut(&hash(&entry.data)) {
            Some(state @ State::Proposed) => *state = State::Applied,
            Some(State::Failed(member)) => {
                let fact = format!("it is entry {} of term {}", entry.index, entry.term);
                return Err(violation(*member, &fact));
            }
            _ => {}
        }
        Ok(())
    }
}

fn violation(member: MemberId, fact: &str) -> Violation {
    Violation {
        rule: "raft: a proposal that has failed is committed",
        evidence: format!("{member} failed a proposal, but {fact}"),
        is_local: false,
    }
}

fn hash(data: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    data.hash(&mut hasher);
    hasher.finish()
}
