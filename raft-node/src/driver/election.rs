//! Decides when this member campaigns (Raft thesis, §3.4). PreVote (§9.6) and CheckQuorum (§6.2) are left to raft-rs.
//!
//! raft-rs draws a random timeout at each reset. This module replaces it with one of its own, so that a seed makes
//! elections reproducible.

use std::time::Duration;

use raft::{Raft, StateRole, eraftpb};
use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{context::Context, persistence::Persistence};
use crate::{Health, Trouble, log::Log};

/// Number of election timeouts without a leader after which a member with corrupt data campaigns. Healthy members start
/// within two, so they are preferred.
const DAMAGED_TIMEOUTS: usize = 3;

/// The election timer.
pub(crate) struct Election {
    rng: SmallRng,
    ticks: usize,
    timeout: usize,
    seen: Option<(u64, StateRole)>,
    /// Ticks since the last message from a leader.
    leaderless_ticks: usize,
    deferred: Option<DeferredTimeoutNow>,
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
    until: Duration,
    /// The applied index at which raft last ignored the request.
    ignored_at: Option<u64>,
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
            leaderless_ticks: 0,
            deferred: None,
            may_campaign_alone: Box::new(|| true),
        }
    }

    /// Ticks raft, unless that could start an election that this member must not start now.
    pub(super) fn tick(&mut self, cx: &mut Context, health: Health, persistence: &Persistence) {
        let raft = &cx.raw.raft;
        // raft's own counter restarts with each vote request for a higher term.
        self.leaderless_ticks = if cx.leader().is_some() && raft.election_elapsed < self.ticks {
            raft.election_elapsed
        } else {
            self.leaderless_ticks.saturating_add(1)
        };
        let is_follower = raft.state == StateRole::Follower;
        let abstains = is_follower
            && health == Health::Unwell(Trouble::Damaged)
            && self.leaderless_ticks < DAMAGED_TIMEOUTS * self.ticks;
        let abstains = abstains || (raft.prs().is_singleton() && !(self.may_campaign_alone)());
        if cx.is_leader() || (persistence.is_all_durable(cx) && !abstains) {
            // A member that replays an old configuration, or has lost its log, must not depose a working leader.
            if cx.leader().is_none_or(|leader| (cx.is_removed)(leader)) {
                self.advance_alone(&mut cx.raw.raft);
            }
            cx.raw.tick();
            self.restore_timeout(&mut cx.raw.raft);
        } else if is_follower {
            // A lost leader's lease must still expire, or this member would not vote for anyone else.
            cx.raw.raft.election_elapsed += 1;
        }
    }

    /// Whether this member is the only voter, and is free to elect itself.
    pub(super) fn needs_no_votes(&self, cx: &Context) -> bool {
        let raft = &cx.raw.raft;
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
            until: now + cx.config.election_timeout(),
            ignored_at: None,
        });
        self.step_deferred(cx, persistence);
    }

    pub(super) fn is_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// Retries a deferred `MsgTimeoutNow`, or drops it if it has expired.
    pub(super) fn resume(&mut self, cx: &mut Context, now: Duration, persistence: &Persistence) {
        self.deferred.take_if(|request| {
            now >= request.until
                || cx.term() != request.message.term
                || cx.log().last_index() != request.last_index
        });
        self.step_deferred(cx, persistence);
    }

    fn step_deferred(&mut self, cx: &mut Context, persistence: &Persistence) {
        if let Some(request) = &mut self.deferred
            && request.ignored_at != Some(cx.log().applied)
            && persistence.is_all_durable(cx)
        {
            request.ignored_at = Some(cx.log().applied);
            // raft returns no error for a message that was admitted.
            let _ = cx.raw.step(request.message.clone());
            if cx.raw.raft.state != StateRole::Follower {
                self.deferred = None;
            }
            self.restore_timeout(&mut cx.raw.raft);
        }
    }

    /// A random number that identifies this run of the process.
    pub(super) fn nonce(&mut self) -> u64 {
        self.rng.random()
    }

    /// Replaces raft's timeout. Call it after anything that may reset raft; each reset changes the term or the role.
    pub(super) fn restore_timeout(&mut self, raft: &mut Raft<Log>) {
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
    fn advance_alone(&self, raft: &mut Raft<Log>) {
        if raft.state == StateRole::Follower && raft.promotable() && raft.prs().is_singleton() {
            raft.election_elapsed = raft.election_elapsed.max(self.timeout);
        }
    }
}
