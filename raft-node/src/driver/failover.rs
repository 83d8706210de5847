//! Early elections after a leader crash, similar to `ForgetLeader` in etcd's Raft library.
//!
//! A follower normally ignores vote requests for an election timeout after it last heard from the leader (Raft thesis,
//! §4.2.3). If the leader refuses connections, the follower *suspects* it instead: it forgets the leader, which queues
//! new requests, and starts an ordinary pre-vote. The suspicion ends with the next message from any leader.
//!
//! A suspected leader may still be running and renewing leases, so its successor must know that the election was early.
//! A suspecting candidate therefore sets [`CAMPAIGN_EARLY`] as the context of its vote requests, and only such requests are
//! granted early. etcd and older releases ignore this context and never send it.
//!
//! Invariants:
//!
//! * No term changes because of a suspicion while a majority neither suspects the leader nor has timed out.
//! * A vote is granted early only to a candidate that tells its state machine about the early election if it wins.
//! * The winner starts no leadership transfer for an election timeout, because its successor might not know about it.
//! * The suspected leader is still reported to the application until the term changes or the election timeout expires.
//! * The ordinary election timer keeps running during a suspicion. Without pre-vote there are no suspicions.

#[cfg(test)]
mod tests;

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use raft::{CAMPAIGN_TRANSFER, INVALID_ID, StateRole, eraftpb};
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::context::Context;

/// The context of a suspecting candidate's vote requests.
const CAMPAIGN_EARLY: &[u8] = b"CampaignEarly";
/// Followers campaign in the order of their IDs, in time slots. This is the number of slots per tick.
const SLOTS_PER_TICK: u32 = 10;
/// How long a member that grants a pre-vote postpones its own. A tick is meant to cover a round trip.
const POSTPONE_TICKS: u32 = 2;
/// Number of election timeouts that a deposed leader can take to step down.
const OVERLAP_TIMEOUTS: usize = 2;
/// Maximum interval between two suspicions while refusals continue, in election timeouts.
const MAX_BACKOFF_TIMEOUTS: u32 = 32;
/// Number of election timeouts without a refusal from a leader after which the backoff is reset.
const BACKOFF_RESET_TIMEOUTS: u32 = 2;

/// A follower's reaction to a leader that refuses connections.
#[derive(Default)]
pub(super) struct Failover {
    suspicion: Option<Suspicion>,
    backoff: Backoff,
    /// Ticks until a leader that was deposed early must have stepped down.
    overlap_ticks: usize,
}

struct Suspicion {
    leader: MemberId,
    term: u64,
    /// Ticks until the election timeout, counted from the leader's last message.
    remaining_ticks: usize,
    since: Duration,
    /// When to start the next pre-vote, or `None` if a membership change has ruled it out.
    campaign_at: Option<Duration>,
}

impl Failover {
    /// Handles the report that `peer` refuses connections.
    pub(super) fn on_connection_refused(
        &mut self,
        cx: &mut Context,
        now: Duration,
        peer: MemberId,
    ) {
        let remaining_ticks =
            (cx.config.election_ticks).saturating_sub(cx.raw_node.raft.election_elapsed);
        if cx.config.pre_vote
            && cx.leader() == Some(peer)
            && remaining_ticks > 0
            && let Some(delay) = campaign_delay(cx, peer)
            && self.backoff.allows_suspicion(cx, now)
        {
            tracing::info!(
                local_member_id = %cx.id(),
                remote_peer_id = %peer,
                "the leader refuses connections; allowing an early election"
            );
            cx.raw_node.raft.leader_id = INVALID_ID;
            self.suspicion = Some(Suspicion {
                leader: peer,
                term: cx.term(),
                remaining_ticks,
                since: now,
                campaign_at: Some(now + delay),
            });
        }
    }

    /// Returns the leader to report to the application.
    pub(super) fn reported_leader(&self, cx: &Context) -> Option<MemberId> {
        cx.leader()
            .or_else(|| Some(self.active_suspicion(cx)?.leader))
    }

    /// Returns when [`campaign`](Self::campaign) must be called next.
    pub(super) fn next_campaign_at(&self, cx: &Context) -> Option<Duration> {
        self.active_suspicion(cx)?.campaign_at
    }

    /// Returns the suspicion, unless an election has started or the ordinary timer has taken over.
    fn active_suspicion(&self, cx: &Context) -> Option<&Suspicion> {
        let suspicion = self.suspicion.as_ref()?;
        (suspicion.term == cx.term() && suspicion.remaining_ticks > 0).then_some(suspicion)
    }

    /// Starts a pre-vote if one is due and this member `is_fit` to lead. Attempts repeat at doubling intervals, because
    /// the other followers may notice the crash later.
    pub(super) fn campaign(&mut self, cx: &mut Context, now: Duration, is_fit: bool) {
        if self
            .next_campaign_at(cx)
            .is_some_and(|campaign_at| campaign_at <= now)
            && let Some(suspicion) = &mut self.suspicion
        {
            let elapsed = now.saturating_sub(suspicion.since);
            suspicion.campaign_at = campaign_delay(cx, suspicion.leader).map(|_| now + elapsed);
            if is_fit && suspicion.campaign_at.is_some() {
                // raft returns no error for a local campaign.
                let _ = cx.raw_node.campaign();
            }
        }
    }

    /// Adds [`CAMPAIGN_EARLY`] to the vote requests that raft is about to send.
    pub(super) fn mark_requests(&self, cx: &mut Context) {
        use eraftpb::MessageType::{MsgRequestPreVote, MsgRequestVote};
        if self.suspicion.is_none() {
            return;
        }
        for message in &mut cx.raw_node.raft.msgs {
            if matches!(message.get_msg_type(), MsgRequestPreVote | MsgRequestVote)
                && message.context.is_empty()
            {
                message.context = Bytes::from_static(CAMPAIGN_EARLY);
            }
        }
    }

    /// Returns whether a vote or pre-vote request may be passed to raft.
    pub(super) fn admits_request(
        &mut self,
        cx: &mut Context,
        now: Duration,
        request: &Message,
    ) -> bool {
        let is_early = request.context == CAMPAIGN_EARLY;
        let is_pre_vote = request.kind() == Some(MessageType::RequestPreVote);
        if is_early && !is_pre_vote {
            // The winner could transfer its leadership to this member.
            self.overlap_ticks = OVERLAP_TIMEOUTS * cx.config.election_ticks;
        }
        let is_applicable = |suspicion: &&mut Suspicion| {
            suspicion.remaining_ticks > 0 && request.term > suspicion.term
        };
        let Some(suspicion) = self.suspicion.as_mut().filter(is_applicable) else {
            return true;
        };
        if !is_early {
            return request.context == CAMPAIGN_TRANSFER;
        }
        let raft = &mut cx.raw_node.raft;
        let local_log_end = (raft.raft_log.last_term(), raft.raft_log.last_index());
        let remote_log_end = (request.log_term, request.index);
        if !is_pre_vote || remote_log_end < local_log_end {
            return true;
        }
        // On a slow network, pre-votes cross. If both succeeded, the real vote would be split, so only the candidate
        // with the longer log, or else the lower ID, continues.
        if raft.state == StateRole::PreCandidate {
            if (remote_log_end, Reverse(request.from)) < (local_log_end, Reverse(raft.id)) {
                return false;
            }
            let term = raft.term;
            let elapsed = raft.election_elapsed;
            raft.become_follower(term, INVALID_ID);
            raft.election_elapsed = elapsed;
        }
        suspicion.campaign_at = Some(now + cx.config.tick * POSTPONE_TICKS);
        true
    }

    /// Ends the suspicion if raft knows a leader again, and returns whether it did. Call it after each step.
    pub(super) fn observe_leader(&mut self, cx: &Context) -> bool {
        let Some(suspicion) = self.suspicion.take_if(|_| cx.leader().is_some()) else {
            return false;
        };
        if cx.term() > suspicion.term {
            self.overlap_ticks = OVERLAP_TIMEOUTS * cx.config.election_ticks;
        }
        true
    }

    /// Returns whether a leader that was deposed early may still believe that it leads.
    pub(super) fn may_overlap(&self) -> bool {
        self.overlap_ticks > 0
    }

    /// Returns the ticks until an ordinary election could have replaced a leader that was deposed early.
    pub(super) fn saved_ticks(&self, cx: &Context) -> usize {
        self.overlap_ticks.saturating_sub(cx.config.election_ticks)
    }

    pub(super) fn tick(&mut self) {
        self.overlap_ticks = self.overlap_ticks.saturating_sub(1);
        if let Some(suspicion) = &mut self.suspicion {
            suspicion.remaining_ticks = suspicion.remaining_ticks.saturating_sub(1);
        }
    }
}

/// Returns how long this member waits before its first pre-vote, or `None` if it is not one of at least two voters
/// other than `leader`.
fn campaign_delay(cx: &Context, leader: MemberId) -> Option<Duration> {
    let voters = cx.raw_node.raft.prs().conf().voters().ids();
    let mut others: Vec<u64> = voters.iter().filter(|id| *id != leader.0).collect();
    others.sort_unstable();
    let rank = others.iter().position(|id| *id == cx.id().0)?;
    (others.len() >= 2).then(|| cx.config.tick / SLOTS_PER_TICK * (rank as u32 + 1))
}

/// Exponential backoff between suspicions, each of which delays requests until the next heartbeat if it is wrong.
#[derive(Default)]
struct Backoff {
    interval: Duration,
    suspected_at: Duration,
    refused_at: Duration,
}

impl Backoff {
    /// Records a refusal by the leader, and returns whether it may start a suspicion.
    fn allows_suspicion(&mut self, cx: &Context, now: Duration) -> bool {
        let timeout = cx.config.election_timeout();
        if now >= self.refused_at + timeout * BACKOFF_RESET_TIMEOUTS {
            self.interval = Duration::ZERO;
        }
        self.refused_at = now;
        if now < self.suspected_at + self.interval {
            return false;
        }
        self.suspected_at = now;
        self.interval =
            (self.interval * 2).clamp(cx.config.tick / 2, timeout * MAX_BACKOFF_TIMEOUTS);
        true
    }
}
