//! How the commit index gets from a leader to the followers.
//!
//! raft-rs would send an empty append after each commit, and every follower would answer it. With one client, that is
//! half of all messages of a put. Appends and heartbeats carry the commit index anyway, so it waits a moment for one
//! of them. It is sent at once if the client of a follower waits for the entry, and during a configuration change.
//! A follower mostly does not answer an append that only brings the commit index.
//!
//! Invariants:
//!
//! * A reachable follower with room in its window learns of a commit at most `commit_delay` after the leader.
//! * The first append after a heartbeat is answered, and so is one that commits a configuration change.

use std::{mem, time::Duration};

use raft::{
    GetEntriesContext, StateRole,
    eraftpb::{self, EntryType},
};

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
    /// lost, the leader asks again after a heartbeat.
    pub(super) fn step_append(&mut self, append: eraftpb::Message) -> raft::Result<()> {
        let may_be_probe = mem::take(&mut self.follows_heartbeat);
        let is_known = append.entries.is_empty() && append.log_term == append.term;
        let raft = &self.raw.raft;
        let (before, messages) = (raft.raft_log.committed, raft.msgs.len());
        self.raw.step(append)?;
        let raft = &mut self.raw.raft;
        let log = &raft.raft_log;
        if may_be_probe || !is_known || log.committed == before {
            return Ok(());
        }
        // A leader that removes itself waits for the commit index in the response; see `changes`.
        let is_normal = |entry: &eraftpb::Entry| entry.get_entry_type() == EntryType::EntryNormal;
        let committed = log.slice(
            before + 1,
            log.committed + 1,
            None,
            GetEntriesContext::empty(false),
        );
        if committed.is_ok_and(|entries| entries.iter().all(is_normal)) {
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
        raftpb::{ConfChange, Entry, Message, MessageType},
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

    /// Gives a follower an append at the index and term `at`. Returns index and commit index of its response.
    fn answer(
        follower: &mut Harness,
        at: (u64, u64),
        entries: Vec<Entry>,
        commit: u64,
    ) -> Option<(u64, u64)> {
        follower.receive(Message {
            index: at.0,
            log_term: at.1,
            entries,
            commit,
            ..from(2, MessageType::Append, 2)
        });
        follower.persist();
        assert_eq!(follower.driver.status().committed, commit);
        let answer = follower.sent(MessageType::AppendResponse).pop();
        answer.map(|answer| (answer.index, answer.commit))
    }

    fn entry(index: u64) -> Entry {
        Entry {
            index,
            term: 2,
            ..Entry::default()
        }
    }

    #[test]
    fn a_follower_does_not_answer_an_append_that_only_raises_the_commit_index() {
        let follower = &mut Harness::new(3);
        assert_eq!(
            answer(follower, (1, 1), (2..=5).map(entry).collect(), 2),
            Some((5, 2))
        );
        assert_eq!(answer(follower, (5, 2), vec![], 3), None);
        assert_eq!(
            answer(follower, (5, 2), vec![], 3),
            Some((5, 3)),
            "repeated"
        );
        follower.receive(from(2, MessageType::Heartbeat, 2));
        assert_eq!(answer(follower, (5, 2), vec![], 4), Some((5, 4)), "a probe");
        assert_eq!(answer(follower, (5, 2), vec![], 5), None);
    }

    #[test]
    fn a_follower_confirms_the_commit_of_a_configuration_change() {
        let follower = &mut Harness::new(2);
        let change = Entry {
            entry_type: 1,
            data: ConfChange {
                change_type: 1,
                node_id: 2,
                ..ConfChange::default()
            }
            .encode_gogo(),
            ..entry(2)
        };
        assert_eq!(answer(follower, (1, 1), vec![change], 1), Some((2, 1)));
        assert_eq!(answer(follower, (2, 2), vec![], 2), Some((2, 2)));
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
