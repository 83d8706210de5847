//! Local proposals, and all reads, on their way to raft.

use std::time::Duration;

use raft::{StateRole, eraftpb};
use transport_core::raftpb::EntryType;

use super::{Driver, read_index::Origin};
use crate::{ProposeError, ReadError, conf_change, exchange::Proposal};

impl Driver {
    /// Queues local proposals. [`settle`](Driver::settle) passes them to raft in as few messages as possible.
    pub(crate) fn propose(&mut self, now: Duration, proposals: impl IntoIterator<Item = Proposal>) {
        self.proposal_queue.add(now, proposals);
    }

    /// Withdraws the queued proposals whose callers have gone. Applied later, they could overwrite a newer write.
    pub(crate) fn withdraw(&mut self, is_awaited: impl Fn(u64) -> bool) {
        self.proposal_queue.withdraw(is_awaited);
    }

    /// Adds the readers of one batch; the raft loop keeps them under `ticket`.
    pub(crate) fn read(&mut self, now: Duration, ticket: u64) {
        self.reads.add(now, Origin::Local(ticket));
    }

    pub(super) fn flush_proposals(&mut self, now: Duration) {
        if self.proposal_queue.is_empty() {
            return;
        }
        let leads_in = self.is_leader().then_some(self.raw.raft.term);
        let refused = self.proposal_queue.refuse(leads_in);
        self.fail(refused, &ProposeError::TermOver);
        while !self.proposal_queue.is_empty() && !self.must_wait() {
            let proposals = self.proposal_queue.take_message();
            let ids: Vec<u64> = proposals.iter().map(|p| p.id).collect();
            if let Err(error) = self.propose_now(now, proposals, &ids) {
                self.fail(ids, &error);
            }
        }
    }

    /// Whether raft cannot take proposals now: no leader is known, or leadership is being transferred.
    pub(crate) fn must_wait(&self) -> bool {
        let raft = &self.raw.raft;
        let transfers = self.is_leader() && raft.lead_transferee.is_some();
        !self.was_removed() && (raft.leader_id == raft::INVALID_ID || transfers)
    }

    /// Whether this member leads, but was removed from the configuration.
    fn was_removed(&self) -> bool {
        self.is_leader() && !conf_change::is_voter(&self.raw)
    }

    fn propose_now(
        &mut self,
        now: Duration,
        proposals: Vec<Proposal>,
        ids: &[u64],
    ) -> Result<(), ProposeError> {
        if self.was_removed() {
            return Err(ProposeError::Removed);
        }
        let leads = self.is_leader();
        let raft = &self.raw.raft;
        // A configuration change comes alone.
        if let [change] = &proposals[..]
            && leads
            && change.kind == EntryType::ConfChange
        {
            if raft.has_pending_conf() {
                // raft would append an empty entry instead, and the proposer would never get an answer.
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
            self.append_as_leader(entries)
        } else {
            let mut message = eraftpb::Message::default();
            message.set_msg_type(eraftpb::MessageType::MsgPropose);
            message.from = raft.id;
            message.set_entries(entries.into());
            self.raw.step(message)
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
            // The outcome is open.
            self.forwarded.add(now, term, ids.iter().copied());
        }
        Ok(())
    }

    /// Appends entries as raft-rs does, but without its handling of configuration changes. raft-rs would read them
    /// with its own numbering, refuse new learners, and use a decoder that is not safe for bytes from the network.
    pub(super) fn append_as_leader(
        &mut self,
        mut entries: Vec<eraftpb::Entry>,
    ) -> raft::Result<()> {
        let voter = conf_change::is_voter(&self.raw);
        let raft = &mut self.raw.raft;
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
        self.announce_commit();
        Ok(())
    }

    /// Fails the proposals with these ids.
    pub(super) fn fail(&mut self, ids: Vec<u64>, error: &ProposeError) {
        let failed = ids.into_iter().map(|id| (id, error.clone()));
        self.effects.failed_proposals.extend(failed);
    }

    /// Sends read index requests, if the leader can answer them.
    pub(super) fn flush_reads(&mut self, now: Duration) {
        if !self.can_answer_reads() {
            return;
        }
        while let Some(context) = self.reads.next_request(now) {
            self.raw.read_index(context);
        }
    }

    /// Whether a leader can answer a read now. A new leader cannot before an entry of its term is committed: raft-rs
    /// would drop the request silently. A removed leader cannot either: it would not ask the last other voter.
    fn can_answer_reads(&self) -> bool {
        let raft = &self.raw.raft;
        match raft.state {
            StateRole::Leader => raft.commit_to_current_term() && conf_change::is_voter(&self.raw),
            StateRole::Follower => raft.leader_id != raft::INVALID_ID,
            StateRole::Candidate | StateRole::PreCandidate => false,
        }
    }

    /// Fails requests that have waited too long, and marks slow read index requests for repetition.
    pub(super) fn expire(&mut self, now: Duration) {
        let since = now.saturating_sub(self.config.request_timeout);
        self.forwarded.forget(since);
        let expired = self.proposal_queue.expire(since);
        self.fail(expired, &ProposeError::NoLeader);

        let (expired, slow) = self.reads.tick(now);
        self.metrics.slow_read_indexes.increment(slow as u64);
        if slow > 0 {
            let retry_timeout = self.config.read_retry;
            tracing::warn!(
                ?retry_timeout,
                "waiting for ReadIndex response took too long, retrying"
            );
        }
        self.metrics
            .read_indexes_failed
            .increment(expired.len() as u64);
        let failed = expired.into_iter().map(|id| (id, ReadError::Timeout));
        self.effects.failed_reads.extend(failed);
    }
}

fn into_entry(proposal: Proposal) -> eraftpb::Entry {
    let mut entry = eraftpb::Entry::default();
    if proposal.kind == EntryType::ConfChange {
        entry.set_entry_type(eraftpb::EntryType::EntryConfChange);
    }
    entry.data = proposal.data;
    entry
}
