//! Checks that a proposal that failed with `LeaderLost` is never committed afterwards.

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
    /// The highest commit index of any member.
    committed: u64,
}

#[derive(Clone)]
enum State {
    Proposed,
    /// The payload was proposed more than once, so an entry cannot be attributed to one attempt.
    Repeated,
    Failed {
        member: MemberId,
        committed: u64,
    },
}

impl Proposals {
    pub(super) fn on_commit(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    pub(super) fn on_propose(&mut self, id: u64, data: &[u8]) {
        let hash = hash(data);
        self.hashes.insert(id, hash);
        let state = self.states.entry(hash);
        state
            .and_modify(|state| *state = State::Repeated)
            .or_insert(State::Proposed);
    }

    pub(super) fn on_failure(&mut self, id: u64, member: MemberId) {
        if let Some(hash) = self.hashes.get(&id)
            && let Some(state @ State::Proposed) = self.states.get_mut(hash)
        {
            let committed = self.committed;
            *state = State::Failed { member, committed };
        }
    }

    pub(super) fn on_apply(&self, entry: &Entry) -> CheckResult {
        match self.states.get(&hash(&entry.data)) {
            Some(State::Failed { member, committed }) if entry.index > *committed => {
                Err(Violation {
                    rule: "raft: a proposal is committed after it has failed",
                    evidence: format!(
                        "{member} failed a proposal when the commit index was {committed}, but it is entry {} of term {}",
                        entry.index, entry.term
                    ),
                    is_local: false,
                })
            }
            _ => Ok(()),
        }
    }
}

fn hash(data: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    data.hash(&mut hasher);
    hasher.finish()
}
