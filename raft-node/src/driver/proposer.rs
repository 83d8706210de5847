//! Passes local proposals to raft, and fails those that are not going to be applied.

use std::time::Duration;

use raft::eraftpb;
use transport_core::raftpb::EntryType;

use super::{
    commits::CommitNotifier,
    context::Context,
    proposals::{Appended, Forwarded, ProposalQueue},
};
use crate::{ProposeError, conf_change, exchange::Proposal};

/// Tracks local proposals. Each starts in the queue, and is then either appended here or forwarded to the leader.
#[derive(Default)]
pub(super) struct Proposer {
    pub queue: ProposalQueue,
    appended: Appended,
    forwarded: Forwarded,
    transfer: Option<AnnouncedTransfer>,
}

/// A leadership transfer that another member has announced. Raft abandons a transfer after one election timeout.
#[derive(Clone, Copy)]
struct AnnouncedTransfer {
    term: u64,
    /// Ticks since the announcement.
    age: usize,
}

impl Proposer {
    /// Passes the queued proposals to raft, in as few messages as possible.
    pub(super) fn flush(&mut self, cx: &mut Context, now: Duration, commits: &mut CommitNotifier) {
        if self.queue.is_empty() {
            return;
        }
        let outdated = self.queue.refuse(cx.is_leader().then_some(cx.term()));
        fail(cx, outdated, &ProposeError::TermOver);
        while !self.queue.is_empty() && !self.must_wait(cx) {
            let proposals = self.queue.take_message();
            let ids: Vec<u64> = proposals.iter().map(|p| p.id).collect();
            if let Err(error) = self.propose_now(cx, now, proposals, &ids, commits) {
                fail(cx, ids, &error);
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
        (transfer.age < cx.config.election_ticks).then_some(transfer.term)
    }

    /// Stops forwarding proposals to the leader of `term`, which is about to transfer leadership.
    pub(super) fn transfer_announced(&mut self, term: u64) {
        if self.transfer.is_none_or(|known| known.term <= term) {
            self.transfer = Some(AnnouncedTransfer { term, age: 0 });
        }
    }

    fn propose_now(
        &mut self,
        cx: &mut Context,
        now: Duration,
        proposals: Vec<Proposal>,
        ids: &[u64],
        commits: &mut CommitNotifier,
    ) -> Result<(), ProposeError> {
        if is_removed_leader(cx) {
            return Err(ProposeError::Removed);
        }
        let leads = cx.is_leader();
        let raft = &cx.raw.raft;
        // A configuration change is never batched with other proposals.
        if let [change] = &proposals[..]
            && leads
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
        let first = raft.raft_log.last_index() + 1;
        let entries: Vec<_> = proposals.into_iter().map(into_entry).collect();
        let proposed = if leads {
            append_as_leader(cx, entries, commits)
        } else {
            let mut message = eraftpb::Message::default();
            message.set_msg_type(eraftpb::MessageType::MsgPropose);
            message.from = raft.id;
            message.set_entries(entries.into());
            cx.raw.step(message)
        };
        if let Err(error) = proposed {
            tracing::debug!(%error, count = ids.len(), "raft refused proposals");
            return Err(ProposeError::TooManyRequests);
        }
        if leads {
            for (index, id) in (first..).zip(ids) {
                self.appended.add(index, term, *id);
            }
        } else {
            self.forwarded.add(now, term, ids.iter().copied());
        }
        Ok(())
    }

    /// Fails the proposals that these committed entries have overwritten.
    pub(super) fn committed(&mut self, cx: &mut Context, entries: &[eraftpb::Entry]) {
        fail(
            cx,
            self.appended.committed(entries),
            &ProposeError::Superseded,
        );
    }

    /// Fails the proposals that were forwarded in an earlier term than that of the entry at `applied`. They are most likely
    /// lost, so their clients should not have to wait for a timeout. They must never be resent, because they may still be
    /// in transit to a member that forwards them.
    pub(super) fn fail_lost(&mut self, cx: &mut Context, applied: u64) {
        if self.transfer.is_some() {
            // The old leader may be holding them.
            return;
        }
        let term = cx.raw.store().term_at(applied).unwrap_or_default();
        fail(
            cx,
            self.forwarded.lost_before(term),
            &ProposeError::LeaderLost,
        );
    }

    /// Expires an announced transfer, and fails the proposals that have been queued for longer than the request timeout.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Duration, applied: u64) {
        if let Some(transfer) = &mut self.transfer {
            transfer.age += 1;
            // The old leader can take half an election timeout to announce the transfer and one to complete it, and may
            // then hold a proposal for another.
            if transfer.age >= cx.config.election_ticks * 5 / 2 {
                self.transfer = None;
                self.fail_lost(cx, applied);
            }
        }
        let since = now.saturating_sub(cx.config.request_timeout);
        self.forwarded.forget(since);
        fail(cx, self.queue.expire(since), &ProposeError::NoLeader);
    }
}

fn is_removed_leader(cx: &Context) -> bool {
    cx.is_leader() && !conf_change::is_voter(&cx.raw)
}

/// Appends entries as raft-rs does, but without its handling of configuration changes. raft-rs would read them
/// with its own numbering, reject new learners, and use a decoder that is not safe for bytes from the network.
pub(super) fn append_as_leader(
    cx: &mut Context,
    mut entries: Vec<eraftpb::Entry>,
    commits: &mut CommitNotifier,
) -> raft::Result<()> {
    let voter = conf_change::is_voter(&cx.raw);
    let raft = &mut cx.raw.raft;
    if !voter || raft.lead_transferee.is_some() {
        return Err(raft::Error::ProposalDropped);
    }
    let first = raft.raft_log.last_index() + 1;
    let pending_before = raft.pending_conf_index;
    for (index, entry) in (first..).zip(&mut entries) {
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

fn fail(cx: &mut Context, ids: Vec<u64>, error: &ProposeError) {
    let failed = ids.into_iter().map(|id| (id, error.clone()));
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
