//! Detects that this member has lost log entries, because its directory was wiped or replaced with an old copy.
//!
//! Such a member has forgotten votes and acknowledgements. It could help to elect a leader that lacks committed entries, or
//! lead a second cluster (split brain). Invariant: once a loss is detected, no further message reaches raft.

use std::time::Duration;

use transport_core::{
    MemberId,
    raftpb::{Message, MessageType},
};

use super::context::Context;
use crate::admit::DropReason;

/// For how many election timeouts another leader must keep sending to a sole voter. A leader without a quorum steps down
/// within two.
const RIVAL_TIMEOUTS: u32 = 3;

/// Another leader that sends to the sole voter of a cluster.
///
/// It may lead the real cluster, or be a forgotten machine that was suspended while it led. The sole voter has the only
/// copy of its writes, so it does not reply, and stops only if the rival still finds a quorum elsewhere.
#[derive(Default)]
pub(super) struct Rival {
    /// When its uninterrupted series of messages started, and when the last one arrived.
    series: Option<(Duration, Duration)>,
}

impl Rival {
    /// Whether the message comes from a rival that has not led for long enough to prove anything. It must be dropped. This
    /// also applies before the sole voter leads if its reply, with a higher term, `would_depose` the rival.
    pub(super) fn is_unproven(
        &mut self,
        cx: &Context,
        voters: &[u64],
        would_depose: bool,
        now: Duration,
        verdict: Result<MessageType, DropReason>,
    ) -> bool {
        if !is_from_leader(verdict) || !(would_depose || leads_alone(cx, voters)) {
            return false;
        }
        let timeout = cx.config.tick * cx.config.election_ticks as u32;
        let series = self.series.filter(|(_, last)| now - *last < timeout);
        let start = series.map_or(now, |(start, _)| start);
        self.series = Some((start, now));
        now - start < RIVAL_TIMEOUTS * timeout
    }
}

fn is_from_leader(verdict: Result<MessageType, DropReason>) -> bool {
    matches!(
        verdict,
        Ok(MessageType::Append | MessageType::Heartbeat | MessageType::Snapshot)
            | Err(DropReason::LogLost | DropReason::ConflictsCommitted)
    )
}

/// Describes how a message proves that the log is lost, if it does. `verdict` is the result of validating the message.
pub(super) fn evidence(
    cx: &Context,
    voters: &[u64],
    message: &Message,
    verdict: Result<MessageType, DropReason>,
) -> Option<String> {
    let from = MemberId(message.from);
    Some(match verdict {
        Err(DropReason::LogLost) => format!(
            "leader {from} reports that this member acknowledged entry {}, but the local Raft log ends at {}",
            message.commit,
            cx.raw_node.raft.raft_log.last_index()
        ),
        Err(DropReason::ConflictsCommitted) => {
            format!(
                "the Raft log of leader {from} conflicts with entries that this member has committed"
            )
        }
        // A term has one leader, and the only voter has no successor.
        _ if is_from_leader(verdict)
            && (leads_alone(cx, voters) || (cx.is_leader() && message.term == cx.term())) =>
        {
            format!(
                "both this member and member {from} claim to be the leader, the latter in term {}",
                message.term
            )
        }
        _ => return None,
    })
}

/// Whether this member leads a cluster that has no other voter, and none about to be added.
fn leads_alone(cx: &Context, voters: &[u64]) -> bool {
    let raft = &cx.raw_node.raft;
    cx.is_leader()
        && voters == [cx.id().0]
        && !raft.has_pending_conf()
        && raft.commit_to_current_term()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::harness::{Harness, append, message_from};

    fn heartbeat(term: u64, commit: u64) -> Message {
        Message {
            commit,
            ..message_from(2, MessageType::Heartbeat, term)
        }
    }

    /// Returns the fatal error that this message causes, if any.
    fn fatal_error_after(mut harness: Harness, message: Message) -> Option<String> {
        harness.driver.handle_message(harness.now, message);
        let fatal = harness.driver.run_until_idle(harness.now).fatal;
        assert_eq!(harness.driver.status().log_lost, fatal.is_some());
        fatal
    }

    fn sole_leader() -> Harness {
        let mut harness = Harness::new(1);
        harness.tick();
        harness.persist();
        harness.apply();
        assert!(harness.driver.is_leader());
        harness
    }

    #[test]
    fn a_member_fails_if_it_is_missing_entries_that_it_acknowledged() {
        assert_eq!(fatal_error_after(Harness::new(3), heartbeat(2, 1)), None);
        let reason = fatal_error_after(Harness::new(3), heartbeat(2, 9)).expect("the end");
        assert!(reason.ends_with("acknowledged entry 9, but the local Raft log ends at 1"));
    }

    #[test]
    fn a_member_fails_if_the_leader_contradicts_its_committed_entries() {
        assert!(fatal_error_after(Harness::new(3), append(2, 1, 2, 1)).is_some());
    }

    /// Sends a heartbeat on each tick, in series of these numbers of election timeouts that are one timeout apart.
    /// Returns whether the sole voter fails.
    fn fails_after_heartbeats(term: u64, commit: u64, series: &[usize]) -> bool {
        let mut harness = sole_leader();
        let config = harness.driver.cx.config.clone();
        let mut now = harness.now;
        for timeouts in series {
            for _ in 0..timeouts * config.election_ticks {
                now += config.tick;
                harness.driver.handle_message(now, heartbeat(term, commit));
                assert!(harness.driver.run_until_idle(now).send.is_empty());
            }
            now += config.tick * config.election_ticks as u32;
        }
        harness.driver.status().log_lost
    }

    #[test]
    fn the_only_voter_fails_only_if_another_member_keeps_leading_without_its_replies() {
        let term = sole_leader().driver.status().term;
        for (term, commit) in [(term - 1, 0), (term, 0), (term + 3, 0), (term + 3, 99)] {
            assert!(fails_after_heartbeats(term, commit, &[4]));
            assert!(!fails_after_heartbeats(term, commit, &[2, 2, 2]));
        }
    }

    #[test]
    fn the_only_voter_does_not_campaign_while_it_receives_heartbeats() {
        let mut harness = Harness::new(1);
        for _ in 0..30 {
            harness.receive(heartbeat(3, 0));
            harness.persist();
            harness.tick();
        }
        assert_eq!(harness.driver.status().term, 3);
    }

    #[test]
    fn the_only_voter_campaigns_only_when_its_transport_allows_it() {
        let mut harness = Harness::new(1);
        for is_allowed in [false, true] {
            harness.driver.election.may_campaign_alone = Box::new(move || is_allowed);
            for _ in 0..30 {
                harness.tick();
                harness.persist();
            }
            assert_eq!(harness.driver.is_leader(), is_allowed);
        }
    }

    #[test]
    fn the_only_voter_votes_for_an_unknown_member_only_if_it_may_not_campaign_alone() {
        for (may_campaign, vote) in [(true, 0), (false, 2)] {
            let mut harness = Harness::new(1);
            harness.driver.election.may_campaign_alone = Box::new(move || may_campaign);
            let request = Message {
                index: 9,
                log_term: 4,
                ..message_from(2, MessageType::RequestVote, 5)
            };
            harness.driver.handle_message(harness.now, request);
            assert_eq!(harness.driver.cx.raw_node.raft.vote, vote);
        }
    }

    #[test]
    fn a_leader_with_peers_fails_only_on_a_second_leader_in_its_term() {
        let leader = || Harness::new(3).become_leader();
        let term = leader().driver.status().term;
        assert_eq!(fatal_error_after(leader(), heartbeat(term + 1, 0)), None);
        assert!(fatal_error_after(leader(), heartbeat(term, 0)).is_some());
    }

    #[test]
    fn a_member_that_has_lost_its_log_does_not_vote() {
        let mut harness = Harness::new(3);
        harness.driver.handle_message(harness.now, heartbeat(2, 9));
        let request = Message {
            index: 1,
            log_term: 1,
            ..message_from(3, MessageType::RequestVote, 5)
        };
        harness.driver.handle_message(harness.now, request);
        assert_eq!(harness.driver.cx.raw_node.raft.vote, 0);
    }
}
