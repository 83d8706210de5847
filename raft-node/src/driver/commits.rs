//! How the commit index gets from a leader to the followers.
//!
//! raft-rs would send an empty append after each commit, and every follower would answer it. With one client, that is
//! half of all messages of a put. Appends and heartbeats carry the commit index anyway, so it waits a moment for one
//! of them. It is sent at once if the client of a follower waits for the entry, and during a configuration change.
//! A follower does not answer an append that only brings the commit index.
//!
//! Invariants:
//!
//! * A reachable follower with room in its window learns of a commit at most `commit_delay` after the leader.
//! * An append that a leader repeats is answered.

use std::time::Duration;

use raft::{StateRole, eraftpb};

use super::Driver;

/// What the followers know of the commit index.
#[derive(Default)]
pub(super) struct Commits {
    /// The last entry that a follower proposed.
    awaited_by_follower: u64,
    /// When a new commit index must be sent.
    due: Option<Duration>,
}

impl Driver {
    /// When the next iteration is due even if nothing arrives.
    pub(crate) fn due(&self) -> Option<Duration> {
        self.commits.due
    }

    /// Lets the next Ready send the commit index to the followers that do not have it.
    pub(super) fn announce_commit(&mut self) {
        self.flows.announced = self.raw.raft.raft_log.committed;
        self.commits.due = None;
    }

    /// The newest entries came from a follower, whose client waits for them.
    pub(super) fn proposed_by_follower(&mut self) {
        self.commits.awaited_by_follower = self.raw.raft.raft_log.last_index();
    }

    /// Sends the commit index if it is due or a follower waits for it.
    pub(super) fn flush_commit(&mut self, now: Duration) {
        let raft = &self.raw.raft;
        let committed = raft.raft_log.committed;
        if raft.state != StateRole::Leader {
            self.commits = Commits::default();
            return;
        }
        if committed <= self.flows.announced {
            return;
        }
        let due = *self
            .commits
            .due
            .get_or_insert(now + self.config.commit_delay);
        let is_awaited = self.flows.announced < self.commits.awaited_by_follower;
        // Without followers, a delay would only cost a timer.
        let is_alone = raft.prs().iter().len() == 1;
        if now >= due || is_awaited || is_alone || raft.has_pending_conf() {
            self.announce_commit();
        }
    }

    /// Steps an append, and drops the response if the append has only raised the commit index.
    ///
    /// The leader needs no such response: an entry of its own term came with an earlier append, which had one. If that was
    /// lost, the leader asks again after a heartbeat, and then the commit index does not rise.
    pub(super) fn step_append(&mut self, append: eraftpb::Message) -> raft::Result<()> {
        let is_known = append.entries.is_empty() && append.log_term == append.term;
        let raft = &self.raw.raft;
        let (committed, messages) = (raft.raft_log.committed, raft.msgs.len());
        self.raw.step(append)?;
        let raft = &mut self.raw.raft;
        if is_known && raft.raft_log.committed > committed {
            raft.msgs.truncate(messages);
        }
        Ok(())
    }

    /// Whether the raft loop can continue as soon as the disk has finished its current work.
    ///
    /// A follower mostly cannot: its other messages have left, and the commit index comes with a later message. A
    /// leader's own write mostly ends before that of the first follower, and completes no majority.
    pub(crate) fn awaits_disk(&self) -> bool {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let waits = log.committed > log.persisted
            || self.deferred_timeout_now.is_some()
            || self.changes.is_waiting();
        match raft.state {
            StateRole::Follower => waits,
            StateRole::Leader => waits || self.commits_with_own_write(),
            StateRole::Candidate | StateRole::PreCandidate => true,
        }
    }

    /// Whether more entries would be committed if all entries of this leader were durable.
    fn commits_with_own_write(&self) -> bool {
        let raft = &self.raw.raft;
        let (prs, log) = (raft.prs(), &raft.raft_log);
        let voters = prs.conf().to_conf_state();
        if !voters.get_voters_outgoing().is_empty() {
            return true;
        }
        let mut matched: Vec<u64> = voters
            .get_voters()
            .iter()
            .map(|id| match prs.get(*id) {
                _ if *id == raft.id => log.last_index(),
                progress => progress.map_or(0, |p| p.matched),
            })
            .collect();
        matched.sort_unstable();
        // The index that a majority has reached.
        let reached = matched.len().checked_sub(1).map(|last| matched[last / 2]);
        reached.is_some_and(|reached| reached > log.committed)
    }
}

#[cfg(test)]
mod tests {
    use transport_core::{
        MemberId,
        raftpb::{Entry, Message, MessageType},
    };

    use crate::driver::harness::{Harness, from};

    fn appended(harness: &mut Harness) -> Vec<(u64, usize, u64)> {
        let appends = harness.sent(MessageType::Append);
        let sent = appends.iter().map(|m| (m.to, m.entries.len(), m.commit));
        let mut sent: Vec<_> = sent.collect();
        sent.sort_unstable();
        sent
    }

    #[test]
    fn a_commit_is_sent_with_the_next_append() {
        let mut harness = Harness::new(3).lead();
        harness.propose(1);
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(harness.driver.status().committed, 3);
        assert_eq!(appended(&mut harness), [], "no follower waits for it");
        harness.propose(2);
        assert_eq!(appended(&mut harness), [(2, 1, 3), (3, 1, 3)]);
        assert_eq!(harness.driver.due(), None);
    }

    #[test]
    fn a_commit_without_a_following_append_is_sent_after_the_delay() {
        let mut harness = Harness::new(3).lead();
        harness.propose(1);
        harness.persist();
        harness.acknowledge(2, 3);
        harness.acknowledge(3, 3);
        harness.sent.clear();
        let due = harness.driver.due().expect("an iteration is due");
        assert_eq!(due, harness.now + harness.driver.config.commit_delay);
        harness.now = due;
        harness.settle();
        assert_eq!(appended(&mut harness), [(2, 0, 3), (3, 0, 3)]);
        assert_eq!(harness.driver.due(), None, "once");
    }

    #[test]
    fn a_commit_is_sent_at_once_if_a_follower_proposed_the_entry() {
        let mut harness = Harness::new(3).lead();
        harness.receive(Message {
            entries: vec![Entry::default()],
            ..from(3, MessageType::Propose, 0)
        });
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(appended(&mut harness), [(2, 0, 3), (3, 0, 3)]);
    }

    #[test]
    fn a_sole_member_sets_no_timer_for_its_commits() {
        let mut alone = Harness::new(1);
        alone.tick();
        alone.persist();
        alone.propose(1);
        alone.persist();
        assert_eq!(alone.driver.status().committed, 3);
        assert_eq!(alone.driver.due(), None);
    }

    #[test]
    fn a_follower_answers_all_appends_but_one_that_only_raises_the_commit_index() {
        let mut harness = Harness::new(3);
        let mut answers = |term, (index, log_term), entries, commit| {
            harness.receive(Message {
                index,
                log_term,
                entries,
                commit,
                ..from(2, MessageType::Append, term)
            });
            harness.persist();
            let answers = harness.sent(MessageType::AppendResponse);
            let answers: Vec<_> = answers.iter().map(|m| (m.index, m.reject)).collect();
            (answers, harness.driver.status().committed)
        };
        let entry = |index| Entry {
            index,
            term: 2,
            ..Entry::default()
        };
        let stored = |index| vec![(index, false)];
        assert_eq!(answers(2, (1, 1), vec![entry(2)], 1), (stored(2), 1));
        assert_eq!(answers(2, (2, 2), vec![], 2), (vec![], 2));
        assert_eq!(answers(2, (2, 2), vec![], 2), (stored(2), 2), "repeated");
        let two = vec![entry(3), entry(4)];
        assert_eq!(answers(2, (2, 2), two, 3), (stored(4), 3));
        assert_eq!(answers(2, (5, 2), vec![], 5), (vec![(5, true)], 3));
        assert_eq!(answers(3, (4, 2), vec![], 4), (stored(4), 4), "a new term");
    }

    #[test]
    fn a_leader_sends_the_commit_index_before_a_transfer() {
        let mut harness = Harness::new(3).lead();
        harness.propose(1);
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(appended(&mut harness), []);
        harness.driver.transfer(MemberId(2)).unwrap();
        harness.settle();
        assert_eq!(appended(&mut harness), [(2, 0, 3), (3, 0, 3)]);
    }

    #[test]
    fn a_leader_waits_for_its_disk_when_its_own_write_completes_a_majority() {
        let mut harness = Harness::new(3).lead();
        harness.propose(1);
        assert!(!harness.driver.awaits_disk(), "one of three is not enough");
        harness.acknowledge(2, 3);
        assert!(harness.driver.awaits_disk(), "two are");
        harness.persist();
        assert_eq!(harness.driver.status().committed, 3);
        harness.propose(2);
        harness.acknowledge(2, 4);
        harness.acknowledge(3, 4);
        assert_eq!(harness.driver.status().committed, 4, "by the others");
        assert!(harness.driver.awaits_disk(), "to apply it");

        let mut alone = Harness::new(1);
        alone.tick();
        assert!(alone.driver.awaits_disk());
    }
}
