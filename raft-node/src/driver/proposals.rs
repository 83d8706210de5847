//! Bookkeeping for local proposals that are queued, appended or forwarded.
//!
//! Invariant: an error that says "never applied" is returned only when no log can contain the entry any more.

use std::{collections::VecDeque, time::Duration};

use raft::eraftpb;
use transport_core::raftpb::EntryType;

use crate::messages::{Proposal, Requester};

/// Maximum number of forwarded proposals to track, which matches the default limit on pending proposals. If it is
/// exceeded, the loss of the oldest ones is only detected by their timeout.
const MAX_FORWARDED: usize = 100_000;

/// Maximum total size of the entries in one message to raft.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Proposals that wait for raft. As in etcd, they wait for a leader if there is none, and fail after a timeout. The
/// budget for proposals bounds them.
#[derive(Default)]
pub(crate) struct ProposalQueue {
    queue: VecDeque<(Duration, Proposal)>,
}

impl ProposalQueue {
    pub(super) fn add(&mut self, now: Duration, proposals: impl IntoIterator<Item = Proposal>) {
        self.queue.extend(proposals.into_iter().map(|p| (now, p)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Takes proposals of at most [`MAX_MESSAGE_BYTES`] bytes together, but at least one. A configuration change is
    /// taken alone, because whether raft accepts it depends on the entries before it.
    pub(super) fn take_message(&mut self) -> Vec<Proposal> {
        let mut bytes = 0;
        let mut batch = Vec::new();
        while let Some((_, next)) = self.queue.front() {
            let is_conf_change = next.kind == EntryType::ConfChange;
            bytes += next.data.len();
            if !batch.is_empty() && (is_conf_change || bytes > MAX_MESSAGE_BYTES) {
                break;
            }
            batch.extend(self.queue.pop_front().map(|(_, proposal)| proposal));
            if is_conf_change {
                break;
            }
        }
        batch
    }

    /// Removes proposals that are bound to a term other than `leader_term`, the term in which this member leads.
    /// Returns their requesters.
    pub(super) fn reject_stale(&mut self, leader_term: Option<u64>) -> Vec<Requester> {
        let mut rejected = Vec::new();
        self.queue.retain(|(_, proposal)| {
            let is_current = proposal.term.is_none() || proposal.term == leader_term;
            if !is_current {
                rejected.push(proposal.requester);
            }
            is_current
        });
        rejected
    }

    /// Removes proposals whose requesters are no longer waiting.
    pub(super) fn withdraw(&mut self, is_awaited: impl Fn(u64) -> bool) {
        self.queue
            .retain(|(_, proposal)| is_awaited(proposal.requester.id));
    }

    /// Removes proposals that were added before `cutoff`. Returns their requesters.
    pub(super) fn expire(&mut self, cutoff: Duration) -> Vec<Requester> {
        let mut expired = Vec::new();
        while let Some((queued_at, proposal)) = self.queue.front()
            && *queued_at < cutoff
        {
            expired.push(proposal.requester);
            self.queue.pop_front();
        }
        expired
    }
}

/// Proposals that this member appended as leader. Shows which of them another leader's entries have replaced.
#[derive(Default)]
pub(crate) struct AppendedProposals {
    queue: VecDeque<(u64, u64, Requester)>,
}

impl AppendedProposals {
    /// Records that a proposal was appended at `index` in `term`.
    pub(super) fn add(&mut self, index: u64, term: u64, requester: Requester) {
        self.queue.push_back((index, term, requester));
    }

    /// Compares with committed entries. Returns the requesters whose proposals will never be applied. The outcome of
    /// proposals that a snapshot skipped remains unknown.
    pub(super) fn take_superseded(&mut self, entries: &[eraftpb::Entry]) -> Vec<Requester> {
        let mut superseded = Vec::new();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return superseded;
        };
        while let Some(&(index, term, requester)) = self.queue.front()
            && index <= last.index
        {
            self.queue.pop_front();
            let offset = index.checked_sub(first.index).map(|offset| offset as usize);
            if let Some(entry) = offset.and_then(|offset| entries.get(offset))
                && entry.term != term
            {
                superseded.push(requester);
            }
        }
        superseded
    }
}

/// Proposals that were forwarded to a leader, oldest first.
///
/// Raft does not report what a former leader did with them. Once an entry of a later term is applied, a fenced proposal
/// can no longer be committed, whereas any other may still be on its way to the new leader.
#[derive(Default)]
pub(crate) struct ForwardedProposals {
    queue: VecDeque<ForwardedProposal>,
    /// The proposals without a fence that were sent to a former leader.
    orphaned: VecDeque<ForwardedProposal>,
}

struct ForwardedProposal {
    sent_at: Duration,
    /// The term of the leader that it was sent to.
    term: u64,
    is_fenced: bool,
    requester: Requester,
}

impl ForwardedProposals {
    /// Records proposals that were sent to the leader of `term`.
    pub(super) fn add(
        &mut self,
        sent_at: Duration,
        term: u64,
        is_fenced: bool,
        requesters: &[Requester],
    ) {
        self.queue
            .extend(requesters.iter().map(|&requester| ForwardedProposal {
                sent_at,
                term,
                is_fenced,
                requester,
            }));
        drop_oldest(&mut self.queue);
    }

    /// Records that the leader of `term` may pass its proposals on.
    pub(super) fn lift_fence(&mut self, term: u64) {
        for proposal in &mut self.queue {
            proposal.is_fenced &= proposal.term != term;
        }
    }

    /// Records a received snapshot whose last entry has `term`. It may contain any proposal up to that term, so those can
    /// no longer be reported as lost.
    pub(super) fn on_snapshot(&mut self, term: u64) {
        for proposal in &mut self.queue {
            proposal.is_fenced &= proposal.term > term;
        }
    }

    /// Handles an applied entry of `term`. Returns the requesters whose proposals can no longer be committed.
    pub(super) fn take_lost_before(&mut self, term: u64) -> Vec<Requester> {
        let mut lost = Vec::new();
        while let Some(proposal) = self.queue.pop_front_if(|proposal| proposal.term < term) {
            if proposal.is_fenced {
                lost.push(proposal.requester);
            } else {
                self.orphaned.push_back(proposal);
            }
        }
        drop_oldest(&mut self.orphaned);
        lost
    }

    /// Removes proposals from before `cutoff`. Returns the requesters of those that were sent to a former leader.
    pub(super) fn expire(&mut self, cutoff: Duration) -> Vec<Requester> {
        let is_old = |proposal: &ForwardedProposal| proposal.sent_at < cutoff;
        self.queue.drain(..self.queue.partition_point(is_old));
        let expired = self.orphaned.drain(..self.orphaned.partition_point(is_old));
        expired.map(|proposal| proposal.requester).collect()
    }
}

fn drop_oldest(proposals: &mut VecDeque<ForwardedProposal>) {
    proposals.drain(..proposals.len().saturating_sub(MAX_FORWARDED));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requester(id: u64) -> Requester {
        Requester { id, serial: 0 }
    }

    fn normal_proposal(id: u64, bytes: usize) -> Proposal {
        Proposal {
            requester: requester(id),
            kind: EntryType::Normal,
            data: vec![0; bytes].into(),
            term: None,
            _reservation: None,
        }
    }

    fn ids(proposals: &[Proposal]) -> Vec<u64> {
        proposals.iter().map(|p| p.requester.id).collect()
    }

    #[test]
    fn batches_fill_up_to_the_size_limit_and_conf_changes_are_not_batched() {
        let mut queue = ProposalQueue::default();
        let change = Proposal {
            kind: EntryType::ConfChange,
            ..normal_proposal(4, 10)
        };
        queue.add(
            Duration::ZERO,
            vec![
                normal_proposal(1, MAX_MESSAGE_BYTES),
                normal_proposal(2, 1),
                normal_proposal(3, 1),
                change,
                normal_proposal(5, MAX_MESSAGE_BYTES * 2),
            ],
        );
        assert_eq!(ids(&queue.take_message()), [1]);
        assert_eq!(ids(&queue.take_message()), [2, 3]);
        assert_eq!(ids(&queue.take_message()), [4]);
        assert_eq!(ids(&queue.take_message()), [5]);
        assert!(queue.is_empty() && queue.take_message().is_empty());
    }

    #[test]
    fn fenced_proposals_fail_once_an_entry_of_a_later_term_is_applied() {
        let mut forwarded = ForwardedProposals::default();
        forwarded.add(Duration::from_secs(1), 4, true, &[1, 2].map(requester));
        forwarded.add(Duration::from_secs(2), 4, true, &[requester(3)]);
        forwarded.add(Duration::from_secs(3), 6, true, &[requester(4)]);
        assert_eq!(forwarded.take_lost_before(4), []);
        assert_eq!(forwarded.expire(Duration::from_secs(2)), []);
        assert_eq!(forwarded.take_lost_before(6), [requester(3)]);
        assert_eq!(forwarded.take_lost_before(7), [requester(4)]);
    }

    #[test]
    fn a_proposal_that_a_snapshot_may_contain_times_out() {
        let mut forwarded = ForwardedProposals::default();
        forwarded.add(Duration::ZERO, 4, true, &[requester(1)]);
        forwarded.add(Duration::ZERO, 5, true, &[requester(2)]);
        forwarded.on_snapshot(4);
        forwarded.add(Duration::ZERO, 5, true, &[requester(3)]);
        assert_eq!(forwarded.take_lost_before(6), [2, 3].map(requester));
        assert_eq!(forwarded.expire(Duration::from_secs(1)), [requester(1)]);
    }

    #[test]
    fn forwarded_proposals_are_bounded() {
        let mut forwarded = ForwardedProposals::default();
        for id in 0..=MAX_FORWARDED as u64 {
            forwarded.add(Duration::ZERO, 4, true, &[requester(id)]);
        }
        let lost = forwarded.take_lost_before(5);
        assert_eq!((lost.len(), lost[0].id), (MAX_FORWARDED, 1));
    }

    #[test]
    fn only_old_proposals_expire() {
        let mut queue = ProposalQueue::default();
        queue.add(
            Duration::from_secs(1),
            vec![normal_proposal(1, 1), normal_proposal(2, 1)],
        );
        queue.add(Duration::from_secs(2), vec![normal_proposal(3, 1)]);
        assert_eq!(queue.expire(Duration::from_secs(1)), []);
        assert_eq!(queue.expire(Duration::from_secs(2)), [1, 2].map(requester));
        assert_eq!(ids(&queue.take_message()), [3]);
    }

    #[test]
    fn another_leaders_entry_supersedes_an_appended_proposal() {
        let mut appended = AppendedProposals::default();
        for (index, id) in [(4, 40), (5, 50), (6, 60), (7, 70)] {
            appended.add(index, 2, requester(id));
        }
        let committed: Vec<_> = [(5, 2), (6, 3)]
            .map(|(index, term)| eraftpb::Entry {
                index,
                term,
                ..Default::default()
            })
            .into();
        // Entry 4 precedes the batch, 5 is committed unchanged, 6 was replaced, and 7 is still pending.
        assert_eq!(appended.take_superseded(&committed), [requester(60)]);
        assert_eq!(appended.queue.len(), 1);
    }
}
