//! Decides when this member campaigns (Raft thesis, §3.4). PreVote (§9.6) and CheckQuorum (§6.2) are left to raft-rs.
//!
//! raft-rs draws a random timeout at each reset. This module replaces it with one of its own, so that a seed makes
//! elections reproducible.

use std::time::Duration;

use raft::{Raft, StateRole, eraftpb};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{context::Context, persistence::Persistence};
use crate::{Fault, Health, log::Log};

/// Number of election timeouts without a leader after which a member with corrupt data campaigns. Healthy members start
/// within two, so they are preferred.
const CORRUPT_MEMBER_TIMEOUTS: usize = 3;

/// The election timer.
pub(crate) struct Election {
    rng: SmallRng,
    election_ticks: usize,
    timeout: usize,
    last_term_and_role: Option<(u64, StateRole)>,
    /// Ticks since the last message from a leader.
    leaderless_ticks: usize,
    deferred: Option<DeferredTimeoutNow>,
    is_early_tick_requested: bool,
    /// See `Transport::may_campaign_alone`.
    pub may_campaign_alone: Box<dyn Fn() -> bool + Send>,
}

/// A leader's request to campaign (`MsgTimeoutNow`) that is waiting for the local log to become durable, or for a
/// membership change to be applied. raft-rs ignores the request while a committed change is unapplied, or while this member
/// has yet to apply its own promotion, and the leader does not repeat it.
///
/// It expires with the leadership transfer: after an election timeout, or when the leader appends entries again.
struct DeferredTimeoutNow {
    message: eraftpb::Message,
    last_index: u64,
    deadline: Duration,
    /// The applied index at which raft last ignored the request.
    ignored_at_index: Option<u64>,
}

impl Election {
    /// Timeouts are in `[ticks, 2 * ticks)`.
    pub(super) fn new(seed: Option<u64>, ticks: usize) -> Self {
        let rng = match seed {
            Some(seed) => SmallRng::seed_from_u64(seed),
            None => rand::make_rng(),
        };
        Election {
            rng,
            election_ticks: ticks,
            timeout: ticks,
            last_term_and_role: None,
            leaderless_ticks: 0,
            deferred: None,
            is_early_tick_requested: false,
            may_campaign_alone: Box::new(|| true),
        }
    }

    /// Ticks raft, unless that could start an election that this member must not start now.
    pub(super) fn tick(&mut self, cx: &mut Context, health: Health, persistence: &Persistence) {
        let raft = &cx.raw_node.raft;
        // raft's own counter restarts with each vote request for a higher term.
        self.leaderless_ticks =
            if cx.leader().is_some() && raft.election_elapsed < self.election_ticks {
                raft.election_elapsed
            } else {
                self.leaderless_ticks.saturating_add(1)
            };
        let is_follower = raft.state == StateRole::Follower;
        let should_abstain = is_follower
            && health == Health::Unwell(Fault::Damaged)
            && self.leaderless_ticks < CORRUPT_MEMBER_TIMEOUTS * self.election_ticks;
        let should_abstain =
            should_abstain || (raft.prs().is_singleton() && !(self.may_campaign_alone)());
        if cx.is_leader() || (persistence.is_all_durable(cx) && !should_abstain) {
            // A member that replays an old configuration, or has lost its log, must not depose a working leader.
            if cx.leader().is_none_or(|leader| (cx.is_removed)(leader)) {
                self.advance_if_sole_voter(&mut cx.raw_node.raft);
            }
            cx.raw_node.tick();
            self.restore_timeout(&mut cx.raw_node.raft);
        } else if is_follower {
            // A lost leader's lease must still expire, or this member would not vote for anyone else.
            cx.raw_node.raft.election_elapsed += 1;
        }
    }

    /// See [`Node::campaign_alone`](crate::Node::campaign_alone).
    pub(super) fn request_early_tick(&mut self) {
        self.is_early_tick_requested = true;
    }

    /// Runs the requested tick once the committed entries are applied, because only then are the voters known. As it is
    /// an ordinary tick, every rule that keeps a member from campaigning applies.
    pub(super) fn tick_early(
        &mut self,
        cx: &mut Context,
        health: Health,
        persistence: &Persistence,
    ) {
        if self.is_early_tick_requested
            && cx.log().applied == cx.log().committed
            && persistence.is_all_durable(cx)
        {
            self.is_early_tick_requested = false;
            if cx.leader().is_none() && self.needs_no_votes(cx) {
                self.tick(cx, health, persistence);
            }
        }
    }

    /// Whether this member is the only voter, and is free to elect itself.
    pub(super) fn needs_no_votes(&self, cx: &Context) -> bool {
        let raft = &cx.raw_node.raft;
        raft.prs().is_singleton() && raft.promotable() && (self.may_campaign_alone)()
    }

    /// Handles a `MsgTimeoutNow`. If this member cannot campaign yet, [`resume`](Self::resume) retries it.
    pub(super) fn timeout_now(
        &mut self,
        cx: &mut Context,
        now: Duration,
        message: eraftpb::Message,
        persistence: &Persistence,
    ) {
        self.deferred = Some(DeferredTimeoutNow {
            message,
            last_index: cx.log().last_index(),
            deadline: now + cx.config.election_timeout(),
            ignored_at_index: None,
        });
        self.step_deferred(cx, persistence);
    }

    pub(super) fn is_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// Retries a deferred `MsgTimeoutNow`, or drops it if it has expired.
    pub(super) fn resume(&mut self, cx: &mut Context, now: Duration, persistence: &Persistence) {
        self.deferred.take_if(|request| {
            now >= request.deadline
                || cx.term() != request.message.term
                || cx.log().last_index() != request.last_index
        });
        self.step_deferred(cx, persistence);
    }

    fn step_deferred(&mut self, cx: &mut Context, persistence: &Persistence) {
        if let Some(request) = &mut self.deferred
            && request.ignored_at_index != Some(cx.log().applied)
            && persistence.is_all_durable(cx)
        {
            request.ignored_at_index = Some(cx.log().applied);
            // raft returns no error for a message that was admitted.
            let _ = cx.raw_node.step(request.message.clone());
            if cx.raw_node.raft.state != StateRole::Follower {
                self.deferred = None;
            }
            self.restore_timeout(&mut cx.raw_node.raft);
        }
    }

    /// A random number that identifies this run of the process.
    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.random()
    }

    /// Replaces raft's timeout. Call it after anything that may reset raft; each reset changes the term or the role.
    pub(super) fn restore_timeout(&mut self, raft: &mut Raft<Log>) {
        let current = Some((raft.term, raft.state));
        if self.last_term_and_role != current {
            self.last_term_and_role = current;
            self.timeout = self
                .rng
                .random_range(self.election_ticks..2 * self.election_ticks);
        }
        raft.set_randomized_election_timeout(self.timeout);
    }

    /// Shortens the time to the first election, at most to one tick before the shortest timeout. Has no effect once a
    /// leader is known.
    ///
    /// etcd: server/etcdserver/raft.go, `advanceTicks`.
    pub(super) fn advance(&self, raft: &mut Raft<Log>, ticks: usize) {
        if raft.leader_id == raft::INVALID_ID && raft.state == StateRole::Follower {
            let max_elapsed = self.election_ticks.saturating_sub(1);
            raft.election_elapsed = raft
                .election_elapsed
                .max(raft.election_elapsed.saturating_add(ticks).min(max_elapsed));
        }
    }

    /// Lets the only voter start an election with the next tick.
    fn advance_if_sole_voter(&self, raft: &mut Raft<Log>) {
        if raft.state == StateRole::Follower && raft.promotable() && raft.prs().is_singleton() {
            raft.election_elapsed = raft.election_elapsed.max(self.timeout);
        }
    }
}
