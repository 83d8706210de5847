//! Leadership transfer (Raft thesis, §3.10) without lost proposals.
//!
//! Raft drops the proposals that reach a leader during a transfer, and their origin cannot resend them, because it has no
//! proof that they were dropped. Two measures prevent that loss. The leader first *announces* the transfer in a heartbeat,
//! which makes followers queue their proposals, and waits for their responses. It then *holds* any proposals that still
//! arrive, for example from etcd members, and passes them on when the transfer has succeeded or failed.
//!
//! A follower fails its fenced proposals as soon as the new leader commits an entry; see `fence`. Such a proposal is
//! therefore passed on to the successor only if the follower's response to the announcement has lifted the fence. That
//! response follows the proposal, so a slow follower's proposals may have to wait for it.
//!
//! Invariants:
//!
//! * A held proposal is released at most once. Those without a fence are released in the order of arrival.
//! * No proposal waits for raft for more than one election timeout. One request timeout after the last announcement,
//!   none waits for its fence to be lifted.
//! * The held proposals never exceed [`MAX_HELD_BYTES`].
//! * An announcement delays a transfer by at most [`ANNOUNCE_HEARTBEATS`] heartbeat intervals, and by at most half an
//!   election timeout.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

use bytes::Bytes;
use raft::eraftpb;
pub(super) use transport_core::priority_queue::TRANSFER_ANNOUNCEMENT as ANNOUNCEMENT;
use transport_core::{priority_queue::footprint, raftpb::Message};

use super::{commits::CommitNotifier, context::Context, fence::Fence, flow::Flows};
use crate::admit::DropReason;

/// How long to wait for the responses to an announcement. A heartbeat interval is meant to cover a round trip.
const ANNOUNCE_HEARTBEATS: usize = 3;
/// Maximum total size of the held proposals. They are forwarded together, so they should fit into the transport's queue.
const MAX_HELD_BYTES: usize = 16 << 20;

/// The old leader's side of a transfer.
#[derive(Default)]
pub(super) struct Transfer {
    state: State,
    ticks: usize,
    /// The tick until which the last transfer counts as recent.
    recent_until: usize,
    /// The tick before which no transfer is announced.
    postponed_until: usize,
    /// Forwarded proposals, each with the tick at which it expires.
    held: VecDeque<(usize, Message)>,
    /// Proposals whose fence names a past term, and may still be lifted.
    fenced: Vec<Message>,
    /// The tick until which a response to the last announcement is expected. By then, the clients have timed out.
    fenced_until: usize,
    /// The total size of `held` and `fenced`.
    held_bytes: usize,
    /// The fence that each follower has lifted since the last announcement.
    lifted: BTreeMap<u64, Fence>,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    /// The leader works normally until the transfer may be announced.
    Postponed { to: u64, term: u64 },
    /// The leader still accepts proposals. A follower responds after it has sent its last one, so when nobody is `awaited`
    /// any more, they are normally all in the log that the successor inherits.
    Announcing {
        to: u64,
        term: u64,
        awaited: Vec<u64>,
        deadline: usize,
    },
    /// Raft drops proposals, because it is transferring leadership or the election is in progress.
    Transferring,
}

impl Transfer {
    /// Starts a transfer to the voter `to`, which replaces any other. This member must be the leader.
    pub(super) fn start(&mut self, cx: &mut Context, to: u64) {
        let from = cx.id().0;
        let term = cx.term();
        if self.target(cx) == Some(to) {
            return;
        }
        if to == from {
            cx.raw_node.raft.abort_leader_transfer();
            self.state = State::Idle;
            return;
        }
        if self.ticks < self.postponed_until {
            self.state = State::Postponed { to, term };
            return;
        }
        let members = cx.progress().into_iter().map(|(id, _)| id.0);
        let awaited: Vec<u64> = members.filter(|id| *id != from).collect();
        announce(cx, &awaited);
        self.lifted.clear();
        let request_ticks = cx.config.request_timeout.div_duration_f64(cx.config.tick);
        self.fenced_until = self.ticks.saturating_add(request_ticks as usize);
        self.recent_until = self.ticks + cx.config.election_ticks;
        if cx.raw_node.raft.lead_transferee.is_some() {
            // The previous target may still campaign, so entries that were appended now could be lost.
            return cx.raw_node.transfer_leader(to);
        }
        let wait_ticks = ANNOUNCE_HEARTBEATS * cx.config.heartbeat_ticks;
        let deadline = self.ticks + wait_ticks.min(cx.config.election_ticks / 2);
        self.state = State::Announcing {
            to,
            term,
            awaited,
            deadline,
        };
    }

    /// Postpones any transfer that is requested during the next `ticks` until they have passed.
    pub(super) fn postpone(&mut self, ticks: usize) {
        self.postponed_until = self.ticks + ticks;
    }

    /// Returns the member to which this leader is transferring leadership.
    pub(super) fn target(&self, cx: &Context) -> Option<u64> {
        match self.state {
            State::Postponed { to, .. } | State::Announcing { to, .. } => Some(to),
            _ => cx.raw_node.raft.lead_transferee,
        }
    }

    /// Returns whether this member has started a transfer within the last election timeout.
    pub(super) fn is_recent(&self) -> bool {
        self.ticks < self.recent_until
    }

    /// Records a follower's response to the announcement.
    pub(super) fn on_acknowledged(&mut self, cx: &Context, response: &Message) {
        if cx.raw_node.raft.prs().get(response.from).is_none() {
            return;
        }
        let fence = Fence::lifted_by(response);
        self.lifted.insert(response.from, fence);
        let expiry = self.ticks + cx.config.election_ticks;
        let is_lifted = |proposal: &mut Message| {
            proposal.from == response.from && Fence::from_proposal(proposal) == Some(fence)
        };
        let lifted = self.fenced.extract_if(.., is_lifted);
        self.held.extend(lifted.map(|proposal| (expiry, proposal)));
        if let State::Announcing { term, awaited, .. } = &mut self.state
            && response.term == *term
        {
            awaited.retain(|id| *id != response.from);
        }
    }

    /// Moves to the next state, if it is due.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        flows: &Flows,
        commits: &mut CommitNotifier,
    ) {
        if let State::Postponed { to, term } = self.state
            && self.ticks >= self.postponed_until
            && cx.is_leader()
            && cx.term() == term
        {
            self.state = State::Idle;
            self.start(cx, to);
        }
        match &self.state {
            State::Postponed { term, .. } | State::Announcing { term, .. }
                if !cx.is_leader() || cx.term() != *term =>
            {
                self.state = State::Idle
            }
            State::Announcing {
                to,
                awaited,
                deadline: until,
                ..
            } if self.ticks >= *until || awaited.iter().all(|id| flows.is_quiet(cx, *id)) => {
                // If the successor loses contact with the other members, it has no other way to learn the commit index.
                commits.announce(cx);
                cx.raw_node.transfer_leader(*to);
                self.state = State::Transferring;
            }
            State::Transferring if cx.accepts_proposals() => self.state = State::Idle,
            _ => {}
        }
    }

    /// Returns a forwarded proposal if raft may append or forward it now. Otherwise, holds or drops it.
    pub(super) fn admit(&mut self, cx: &Context, mut proposal: Message) -> Option<Message> {
        let mut is_fenced_out = false;
        if let Some(fence) = Fence::from_proposal(&proposal) {
            if self.lifted.get(&proposal.from) == Some(&fence) {
                Fence::remove_from(&mut proposal);
            } else {
                is_fenced_out = !cx.is_leader() || cx.term() != fence.term;
            }
        }
        let is_transferring = matches!(self.state, State::Transferring) && !cx.accepts_proposals();
        if !is_fenced_out && !is_transferring && self.held.is_empty() {
            return Some(proposal);
        }
        let bytes = self.held_bytes + footprint(&proposal);
        if bytes > MAX_HELD_BYTES || (is_fenced_out && self.ticks >= self.fenced_until) {
            cx.metrics.message_dropped(DropReason::ProposalDropped);
            return None;
        }
        self.set_held_bytes(cx, bytes);
        if is_fenced_out {
            self.fenced.push(proposal);
        } else {
            let expiry = self.ticks + cx.config.election_ticks;
            self.held.push_back((expiry, proposal));
        }
        None
    }

    /// Returns the held proposals if raft accepts proposals again. They must pass [`admit`](Self::admit) once more.
    pub(super) fn release(&mut self, cx: &Context) -> Vec<Message> {
        if self.held.is_empty() || !cx.accepts_proposals() {
            return Vec::new();
        }
        self.set_held_bytes(cx, self.fenced.iter().map(footprint).sum());
        let held = mem::take(&mut self.held).into_iter();
        held.map(|(_, proposal)| proposal).collect()
    }

    /// Repeats an unanswered announcement, and drops expired proposals. Call this after raft's tick, so that a transfer that
    /// times out releases them instead.
    pub(super) fn tick(&mut self, cx: &mut Context) {
        self.ticks += 1;
        if let State::Announcing { term, awaited, .. } = &self.state
            && cx.is_leader()
            && cx.term() == *term
        {
            announce(cx, awaited);
        }
        while !cx.accepts_proposals()
            && let Some((_, expired)) = self.held.pop_front_if(|(expiry, _)| *expiry <= self.ticks)
        {
            self.drop_held(cx, &expired);
        }
        if self.ticks >= self.fenced_until {
            for expired in mem::take(&mut self.fenced) {
                self.drop_held(cx, &expired);
            }
        }
    }

    fn drop_held(&mut self, cx: &Context, proposal: &Message) {
        self.set_held_bytes(cx, self.held_bytes - footprint(proposal));
        cx.metrics.message_dropped(DropReason::ProposalDropped);
    }

    fn set_held_bytes(&mut self, cx: &Context, bytes: usize) {
        self.held_bytes = bytes;
        cx.metrics.held_proposal_bytes.set(bytes as f64);
    }
}

/// Sends the announcement. Followers echo a heartbeat's context, so etcd members respond to it too.
fn announce(cx: &mut Context, followers: &[u64]) {
    for &follower in followers {
        let mut heartbeat = eraftpb::Message::default();
        heartbeat.set_msg_type(eraftpb::MessageType::MsgHeartbeat);
        heartbeat.from = cx.id().0;
        heartbeat.to = follower;
        heartbeat.term = cx.term();
        heartbeat.context = Bytes::from_static(ANNOUNCEMENT);
        cx.raw_node.raft.msgs.push(heartbeat);
    }
}

#[cfg(test)]
mod tests;
