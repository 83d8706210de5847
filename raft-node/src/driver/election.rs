//! Randomized election timeouts (Raft thesis, §3.4). PreVote (§9.6) and CheckQuorum (§6.2) are left to raft-rs.
//!
//! raft-rs draws a random timeout at each reset. This module replaces it with one of its own, so that a seed makes
//! elections reproducible.

use raft::{Raft, StateRole};
use rand::{Rng, SeedableRng, rngs::SmallRng};

use crate::log::Log;

/// The election timeouts of one member.
pub(crate) struct Election {
    rng: SmallRng,
    ticks: usize,
    timeout: usize,
    seen: Option<(u64, StateRole)>,
}

impl Election {
    /// Timeouts are in `[ticks, 2 * ticks)`.
    pub(super) fn new(seed: Option<u64>, ticks: usize) -> Self {
        let rng = match seed {
            Some(seed) => SmallRng::seed_from_u64(seed),
            None => SmallRng::from_os_rng(),
        };
        Election {
            rng,
            ticks,
            timeout: ticks,
            seen: None,
        }
    }

    /// A random number that identifies this run of the process.
    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.random()
    }

    /// Replaces raft's timeout. Call it after anything that may reset raft; each reset changes the term or the role.
    pub(super) fn settle(&mut self, raft: &mut Raft<Log>) {
        let now = Some((raft.term, raft.state));
        if self.seen != now {
            self.seen = now;
            self.timeout = self.rng.random_range(self.ticks..2 * self.ticks);
        }
        raft.set_randomized_election_timeout(self.timeout);
    }

    /// Shortens the time to the first election, at most to one tick before the shortest timeout. Has no effect once a
    /// leader is known.
    ///
    /// etcd: server/etcdserver/raft.go, `advanceTicks`.
    pub(super) fn advance(&self, raft: &mut Raft<Log>, ticks: usize) {
        if raft.leader_id == raft::INVALID_ID && raft.state == StateRole::Follower {
            let latest = self.ticks.saturating_sub(1);
            raft.election_elapsed = raft
                .election_elapsed
                .max(raft.election_elapsed.saturating_add(ticks).min(latest));
        }
    }

    /// Lets the only voter start an election with the next tick.
    pub(super) fn advance_alone(&self, raft: &mut Raft<Log>) {
        if raft.state == StateRole::Follower && raft.promotable() && raft.prs().is_singleton() {
            raft.election_elapsed = raft.election_elapsed.max(self.timeout);
        }
    }
}
