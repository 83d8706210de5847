//! Decides when the leader sends a new commit index to its followers.
//!
//! raft-rs would send an empty append after each commit, and every follower would respond to it. With one client, that is
//! half of a put's messages. Appends and heartbeats carry the commit index anyway, so the leader briefly waits for one of
//! them. It does not wait if a follower's client needs the entry, or during a configuration change.
//!
//! Invariant: a reachable follower with room in its window learns of a commit at most `commit_delay` after the leader.

use std::time::Duration;

use super::context::Context;

/// Tracks the commit index that followers should know.
#[derive(Default)]
pub(super) struct CommitNotifier {
    announced: u64,
    /// The last entry that a follower proposed.
    awaited_by_follower: u64,
    deadline: Option<Duration>,
}

impl CommitNotifier {
    /// Returns the commit index that must be sent to every follower, in an empty append if necessary.
    pub(super) fn announced(&self) -> u64 {
        self.announced
    }

    /// Returns the deadline for announcing the current commit index.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Makes the next Ready send the commit index to the followers that do not have it.
    pub(super) fn announce(&mut self, cx: &Context) {
        self.announced = cx.log().committed;
        self.deadline = None;
    }

    /// Records that the newest entries came from a follower, whose client is waiting for them.
    pub(super) fn proposed_by_follower(&mut self, cx: &Context) {
        self.awaited_by_follower = cx.log().last_index();
    }

    /// Announces the commit index if it is due or a follower is waiting for it.
    pub(super) fn flush(&mut self, cx: &Context, now: Duration) {
        if !cx.is_leader() {
            self.awaited_by_follower = 0;
            self.deadline = None;
            return;
        }
        if cx.log().committed <= self.announced {
            return;
        }
        let deadline = *self.deadline.get_or_insert(now + cx.config.commit_delay);
        let is_awaited = self.announced < self.awaited_by_follower;
        // Without followers, a delay would only cost a timer.
        let is_alone = cx.raw_node.raft.prs().iter().len() == 1;
        if now >= deadline || is_awaited || is_alone || cx.raw_node.raft.has_pending_conf() {
            self.announce(cx);
        }
    }
}

/// Whether more entries would be committed if all entries of this leader were durable.
pub(super) fn depends_on_own_write(cx: &Context) -> bool {
    let raft = &cx.raw_node.raft;
    let prs = raft.prs();
    let log = &raft.raft_log;
    let conf_state = prs.conf().to_conf_state();
    if !conf_state.get_voters_outgoing().is_empty() {
        return true;
    }
    let mut matched: Vec<u64> = conf_state
        .get_voters()
        .iter()
        .map(|id| match prs.get(*id) {
            _ if *id == raft.id => log.last_index(),
            progress => progress.map_or(0, |p| p.matched),
        })
        .collect();
    matched.sort_unstable();
    // The index that a majority has reached.
    let quorum_index = matched.len().checked_sub(1).map(|last| matched[last / 2]);
    quorum_index.is_some_and(|index| index > log.committed)
}

#[cfg(test)]
mod tests {
    use transport_core::{
        MemberId,
        raftpb::{ConfChange, Entry, Message, MessageType},
    };

    use crate::driver::harness::{Harness, message_from};

    fn sent_appends(harness: &mut Harness) -> Vec<(u64, usize, u64)> {
        let appends = harness.take_sent(MessageType::Append);
        let sent = appends.iter().map(|m| (m.to, m.entries.len(), m.commit));
        let mut sent: Vec<_> = sent.collect();
        sent.sort_unstable();
        sent
    }

    #[test]
    fn a_commit_is_sent_with_the_next_append() {
        let mut harness = Harness::new(3).become_leader();
        harness.propose(1);
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(harness.driver.status().committed, 3);
        assert_eq!(sent_appends(&mut harness), [], "no follower waits for it");
        harness.propose(2);
        assert_eq!(sent_appends(&mut harness), [(2, 1, 3), (3, 1, 3)]);
        assert_eq!(harness.driver.next_deadline(), None);
    }

    #[test]
    fn a_commit_without_a_following_append_is_sent_after_the_delay() {
        let mut harness = Harness::new(3).become_leader();
        harness.propose(1);
        harness.persist();
        harness.acknowledge(2, 3);
        harness.acknowledge(3, 3);
        harness.sent.clear();
        let deadline = harness.driver.next_deadline().expect("an iteration is due");
        assert_eq!(
            deadline,
            harness.now + harness.driver.cx.config.commit_delay
        );
        harness.now = deadline;
        harness.run_until_idle();
        assert_eq!(sent_appends(&mut harness), [(2, 0, 3), (3, 0, 3)]);
        assert_eq!(harness.driver.next_deadline(), None, "once");
    }

    #[test]
    fn a_commit_is_sent_immediately_if_a_follower_proposed_the_entry() {
        let mut harness = Harness::new(3).become_leader();
        harness.receive(Message {
            entries: vec![Entry::default()],
            ..message_from(3, MessageType::Propose, 0)
        });
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(sent_appends(&mut harness), [(2, 0, 3), (3, 0, 3)]);
    }

    #[test]
    fn a_sole_member_sets_no_timer_for_its_commits() {
        let mut sole_member = Harness::new(1);
        sole_member.tick();
        sole_member.persist();
        sole_member.propose(1);
        sole_member.persist();
        assert_eq!(sole_member.driver.status().committed, 3);
        assert_eq!(sole_member.driver.next_deadline(), None);
    }

    /// Sends a follower an append after `previous` (index and term). Returns the index and commit index in its
    /// response.
    fn append_response(
        follower: &mut Harness,
        previous: (u64, u64),
        entries: Vec<Entry>,
        commit: u64,
    ) -> Option<(u64, u64)> {
        follower.receive(Message {
            index: previous.0,
            log_term: previous.1,
            entries,
            commit,
            ..message_from(2, MessageType::Append, 2)
        });
        follower.persist();
        assert_eq!(follower.driver.status().committed, commit);
        let response = follower.take_sent(MessageType::AppendResponse).pop();
        response.map(|response| (response.index, response.commit))
    }

    fn entry(index: u64) -> Entry {
        Entry {
            index,
            term: 2,
            ..Entry::default()
        }
    }

    #[test]
    fn a_follower_does_not_respond_to_an_append_that_only_raises_the_commit_index() {
        let follower = &mut Harness::new(3);
        assert_eq!(
            append_response(follower, (1, 1), (2..=5).map(entry).collect(), 2),
            Some((5, 2))
        );
        assert_eq!(append_response(follower, (5, 2), vec![], 3), None);
        assert_eq!(
            append_response(follower, (5, 2), vec![], 3),
            Some((5, 3)),
            "repeated"
        );
        follower.receive(message_from(2, MessageType::Heartbeat, 2));
        assert_eq!(
            append_response(follower, (5, 2), vec![], 4),
            Some((5, 4)),
            "a probe"
        );
        assert_eq!(append_response(follower, (5, 2), vec![], 5), None);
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
        assert_eq!(
            append_response(follower, (1, 1), vec![change], 1),
            Some((2, 1))
        );
        assert_eq!(append_response(follower, (2, 2), vec![], 2), Some((2, 2)));
    }

    #[test]
    fn a_leader_sends_the_commit_index_before_a_transfer() {
        let mut harness = Harness::new(3).become_leader();
        harness.propose(1);
        harness.persist();
        harness.sent.clear();
        harness.acknowledge(2, 3);
        assert_eq!(sent_appends(&mut harness), []);
        harness.driver.transfer_leadership(MemberId(2)).unwrap();
        harness.run_until_idle();
        assert_eq!(sent_appends(&mut harness), [(2, 0, 3), (3, 0, 3)]);
    }

    #[test]
    fn a_leader_waits_for_its_disk_when_its_own_write_completes_a_majority() {
        let mut harness = Harness::new(3).become_leader();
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

        let mut sole_member = Harness::new(1);
        sole_member.tick();
        assert!(sole_member.driver.awaits_disk());
    }
}
