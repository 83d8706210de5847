//! Passes local proposals to raft, and fails those that are not going to be applied.

use std::time::Duration;

use raft::eraftpb;
use transport_core::raftpb::{EntryType, Message};

use super::{
    commit_index::is_conf_change,
    commits::CommitNotifier,
    context::Context,
    fence::{self, Fence},
    proposals::{AppendedProposals, ForwardedProposals, ProposalQueue},
    transfer::ANNOUNCEMENT,
};
use crate::{
    ProposeError,
    admit::MAX_TERM_OR_INDEX,
    conf_change,
    messages::{Proposal, Requester},
    observation::{Step, observe},
    wal::commit::has_request_id,
};

/// Tracks local proposals. Each starts in the queue, and is then either appended here or forwarded to the leader.
#[derive(Default)]
pub(super) struct Proposer {
    pub queue: ProposalQueue,
    appended: AppendedProposals,
    forwarded: ForwardedProposals,
    transfer: Option<AnnouncedTransfer>,
    /// The last term whose leader is known to honour fences.
    fencing_term: u64,
    /// See [`Fence::token`].
    fence_token: u64,
    /// The term of the last applied entry.
    applied_term: u64,
}

/// A leadership transfer that another member has announced. Raft abandons a transfer after one election timeout.
#[derive(Clone, Copy)]
struct AnnouncedTransfer {
    term: u64,
    /// Ticks since the announcement.
    age_ticks: usize,
}

impl Proposer {
    /// `nonce` identifies this run of the process.
    pub(super) fn new(nonce: u64) -> Self {
        Proposer {
            // Leave room to count up, because peers drop messages with larger numbers.
            fence_token: nonce % (MAX_TERM_OR_INDEX / 2),
            ..Self::default()
        }
    }

    /// Passes the queued proposals to raft, in as few messages as possible.
    pub(super) fn flush(&mut self, cx: &mut Context, now: Duration, commits: &mut CommitNotifier) {
        if self.queue.is_empty() {
            return;
        }
        let outdated = self.queue.reject_stale(cx.is_leader().then_some(cx.term()));
        fail(cx, outdated, &ProposeError::TermOver);
        while !self.queue.is_empty() && !self.must_wait(cx) {
            let proposals = self.queue.take_message();
            let requesters: Vec<Requester> = proposals.iter().map(|p| p.requester).collect();
            if let Err(error) = self.propose_now(cx, now, proposals, &requesters, commits) {
                fail(cx, requesters, &error);
            }
        }
    }

    /// Returns whether proposals must stay queued, because there is no leader or leadership is being transferred.
    pub(super) fn must_wait(&self, cx: &Context) -> bool {
        let is_announced = self.announced_term(cx) == Some(cx.term());
        !is_removed_leader(cx) && (is_announced || !cx.accepts_proposals())
    }

    /// Returns the term of the leader that has announced a transfer within the last election timeout.
    pub(super) fn announced_term(&self, cx: &Context) -> Option<u64> {
        let transfer = self.transfer?;
        (transfer.age_ticks < cx.config.election_ticks).then_some(transfer.term)
    }

    /// Handles a heartbeat before raft does. Returns the fence that the response must lift, if it announces a transfer.
    pub(super) fn on_heartbeat(&mut self, cx: &Context, heartbeat: &Message) -> Option<Fence> {
        let term = heartbeat.term;
        if term >= cx.term() && fence::is_advertised(heartbeat) {
            self.fencing_term = term;
        }
        let is_announcement = heartbeat.context == ANNOUNCEMENT;
        is_announcement.then(|| self.on_transfer_announced(term))?
    }

    /// Stops forwarding proposals to the leader of `term`, and lifts the fence of those that are already on their way, so
    /// that they can be passed on to its successor.
    fn on_transfer_announced(&mut self, term: u64) -> Option<Fence> {
        if self.transfer.is_none_or(|previous| previous.term <= term) {
            self.transfer = Some(AnnouncedTransfer { term, age_ticks: 0 });
        }
        if term < self.applied_term {
            // They have failed already.
            return None;
        }
        self.forwarded.lift_fence(term);
        let token = self.fence_token;
        Some(Fence { term, token })
    }

    /// Returns the fence for proposals to the leader of `term`. There is none if that leader may ignore it, or may have to
    /// pass the proposals on after a transfer.
    fn fence(&self, term: u64) -> Option<Fence> {
        let is_transferring = self.transfer.is_some_and(|transfer| transfer.term == term);
        let token = self.fence_token;
        (self.fencing_term == term && !is_transferring).then_some(Fence { term, token })
    }

    fn propose_now(
        &mut self,
        cx: &mut Context,
        now: Duration,
        proposals: Vec<Proposal>,
        requesters: &[Requester],
        commits: &mut CommitNotifier,
    ) -> Result<(), ProposeError> {
        if is_removed_leader(cx) {
            return Err(ProposeError::Removed);
        }
        let is_leader = cx.is_leader();
        let raft = &cx.raw_node.raft;
        // A configuration change is never batched with other proposals.
        if let [change] = &proposals[..]
            && is_leader
            && change.kind == EntryType::ConfChange
        {
            if raft.has_pending_conf() {
                // raft would append an empty entry instead, and the proposer would never get a response.
                return Err(ProposeError::ConfChangePending);
            }
            if !conf_change::may_append(raft, &change.data) {
                return Err(ProposeError::LastVoter);
            }
        }
        let term = raft.term;
        let fence = self.fence(term);
        for Proposal {
            requester, data, ..
        } in &proposals
        {
            observe(cx.id(), || Step::Proposing {
                id: requester.id,
                data,
            });
        }
        let entries: Vec<_> = proposals.into_iter().map(into_entry).collect();
        let result = if is_leader {
            append_as_leader(cx, entries, commits)
        } else {
            let mut message = eraftpb::Message::default();
            message.set_msg_type(eraftpb::MessageType::MsgPropose);
            message.from = raft.id;
            message.set_entries(entries.into());
            if let Some(fence) = fence {
                fence.add_to(&mut message);
            }
            cx.raw_node.step(message)
        };
        if let Err(error) = result {
            tracing::debug!(%error, count = requesters.len(), "raft refused proposals");
            return Err(ProposeError::TooManyRequests);
        }
        if is_leader {
            let first_index = cx.log().last_index() + 1 - requesters.len() as u64;
            for (index, requester) in (first_index..).zip(requesters) {
                self.appended.add(index, term, *requester);
            }
        } else {
            self.forwarded.add(now, term, fence.is_some(), requesters);
        }
        Ok(())
    }

    /// Fails the proposals that these committed entries have overwritten.
    pub(super) fn on_committed(&mut self, cx: &mut Context, entries: &[eraftpb::Entry]) {
        fail(
            cx,
            self.appended.take_superseded(entries),
            &ProposeError::Superseded,
        );
    }

    /// Handles a received snapshot whose last entry has `term`.
    pub(super) fn on_snapshot(&mut self, term: u64) {
        self.forwarded.on_snapshot(term);
    }

    /// Fails the fenced proposals that were forwarded in an earlier term than that of the entry at `applied`, so that their
    /// clients need not wait for a timeout.
    pub(super) fn fail_lost(&mut self, cx: &mut Context, applied: u64) {
        let term = cx.raw_node.store().term_at(applied).unwrap_or_default();
        self.applied_term = self.applied_term.max(term);
        fail(
            cx,
            self.forwarded.take_lost_before(term),
            &ProposeError::LeaderLost,
        );
    }

    /// Expires an announced transfer, and fails the proposals that have waited for a leader, or for a former leader, for
    /// longer than the request timeout.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Duration) {
        if let Some(transfer) = &mut self.transfer {
            transfer.age_ticks += 1;
            // The old leader can take half an election timeout to announce the transfer and one to complete it, and may
            // then hold a proposal for another.
            if transfer.age_ticks >= cx.config.election_ticks * 5 / 2 {
                if transfer.term == cx.term() {
                    // The transfer has failed, and the leader still considers the old fence lifted.
                    self.fence_token += 1;
                }
                self.transfer = None;
            }
        }
        let cutoff = now.saturating_sub(cx.config.request_timeout);
        fail(cx, self.forwarded.expire(cutoff), &ProposeError::Timeout);
        fail(cx, self.queue.expire(cutoff), &ProposeError::NoLeader);
    }
}

fn is_removed_leader(cx: &Context) -> bool {
    cx.is_leader() && !conf_change::is_voter(&cx.raw_node)
}

/// Appends entries as raft-rs does, but without its handling of configuration changes. raft-rs would read them
/// with its own numbering, reject new learners, and use a decoder that is not safe for bytes from the network.
pub(super) fn append_as_leader(
    cx: &mut Context,
    mut entries: Vec<eraftpb::Entry>,
    commits: &mut CommitNotifier,
) -> raft::Result<()> {
    let is_voter = conf_change::is_voter(&cx.raw_node);
    let raft = &mut cx.raw_node.raft;
    if !is_voter || raft.lead_transferee.is_some() {
        return Err(raft::Error::ProposalDropped);
    }
    let first_index = raft.raft_log.last_index() + 1;
    if raft.pending_conf_index + 1 == first_index
        && (entries.first())
            .is_some_and(|entry| is_conf_change(entry) && !has_request_id(&entry.data))
    {
        // Directly after another change, one with ID 0 would look like part of a bootstrap, and prove nothing about the
        // commit index; see `commit_index`.
        entries.insert(0, eraftpb::Entry::default());
    }
    let pending_before = raft.pending_conf_index;
    for (index, entry) in (first_index..).zip(&mut entries) {
        if entry.get_entry_type() == eraftpb::EntryType::EntryNormal {
            continue;
        }
        if raft.has_pending_conf() || !conf_change::may_append(raft, &entry.data) {
            // As in etcd, an empty entry takes its place.
            *entry = eraftpb::Entry::default();
        } else {
            raft.pending_conf_index = index;
        }
    }
    if !raft.append_entry(&mut entries) {
        raft.pending_conf_index = pending_before;
        return Err(raft::Error::ProposalDropped);
    }
    commits.announce(cx);
    Ok(())
}

fn fail(cx: &mut Context, requesters: Vec<Requester>, error: &ProposeError) {
    let failed = requesters
        .into_iter()
        .map(|requester| (requester, error.clone()));
    cx.effects.failed_proposals.extend(failed);
}

fn into_entry(proposal: Proposal) -> eraftpb::Entry {
    let mut entry = eraftpb::Entry::default();
    if proposal.kind == EntryType::ConfChange {
        entry.set_entry_type(eraftpb::EntryType::EntryConfChange);
    }
    entry.data = proposal.data;
    entry
}
