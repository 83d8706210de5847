//! Tests individual rules with one driver, and the invariants with clusters of drivers under seeded schedules in
//! virtual time.

use std::{mem, ops::Range};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::raftpb::ConfState;

use super::*;
use crate::{
    driver::harness::{Harness, append, message_from},
    messages::{ApplyTask, Event},
};

const SEEDS: Range<u64> = 0..60;
const TICK_MS: u64 = 100;
const TIMEOUT_MS: u64 = 1000;

/// Makes the member follow member 2 in term 2, and then reports that member 2 refuses connections.
fn with_refusing_leader(mut harness: Harness) -> Harness {
    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    harness.persist();
    harness.event(Event::ConnectionRefused(MemberId(2)));
    harness
}

#[test]
fn wrongly_suspecting_a_leader_crash_only_delays_requests_and_resends_no_proposal() {
    let mut harness = Harness::new(3);
    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    harness.driver.read(harness.now, 7);
    harness.propose(1);
    let mut harness = with_refusing_leader(harness);
    harness.sent.clear();
    harness.propose(2);
    harness.tick();
    harness.persist();
    assert_eq!(harness.take_sent(MessageType::RequestPreVote).len(), 2);
    assert_eq!(harness.sent, []);
    assert_eq!(harness.driver.status().leader, Some(MemberId(2)));

    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    let forwarded = harness.take_sent(MessageType::Propose);
    assert_eq!((forwarded.len(), forwarded[0].entries.len()), (1, 1));
    assert_eq!(harness.take_sent(MessageType::ReadIndex).len(), 1);
    assert_eq!(harness.failed_proposals, []);
    assert_eq!(harness.driver.next_deadline(), None);
}

#[test]
fn a_refused_connection_is_ignored_unless_it_could_lead_to_a_safe_election() {
    assert!(
        with_refusing_leader(Harness::new(3))
            .driver
            .holds_proposals()
    );
    let learner_conf_state = ConfState {
        voters: vec![2, 3, 4],
        learners: vec![1],
        ..ConfState::default()
    };
    for harness in [
        Harness::with_config(3, |config| config.pre_vote = false),
        Harness::with_conf_state(learner_conf_state, |_| {}),
        Harness::new(2),
        Harness::new(1),
    ] {
        assert!(!with_refusing_leader(harness).driver.holds_proposals());
    }
    let mut leader = Harness::new(3).become_leader();
    for id in 1..=3 {
        leader.event(Event::ConnectionRefused(MemberId(id)));
        assert!(!leader.driver.holds_proposals());
    }
}

#[test]
fn an_ordinary_candidate_still_waits_for_the_election_timeout() {
    for (context, ticks) in [(CAMPAIGN_EARLY, 0), (CAMPAIGN_TRANSFER, 0), (b"", 10)] {
        let mut harness = with_refusing_leader(Harness::new(3));
        let granted_after = (0..20).find(|_| {
            harness.receive(Message {
                index: 1,
                log_term: 1,
                context: context.into(),
                ..message_from(3, MessageType::RequestVote, 3)
            });
            harness.persist();
            harness.tick();
            let responses = harness.take_sent(MessageType::RequestVoteResponse);
            responses.iter().any(|response| !response.reject)
        });
        assert_eq!(granted_after, Some(ticks), "{context:?}");
    }
}

#[test]
fn status_shows_a_leader_that_refuses_connections_until_the_election_timeout() {
    let mut harness = with_refusing_leader(Harness::new(3));
    for _ in 0..9 {
        harness.tick();
        harness.persist();
        assert_eq!(harness.driver.status().leader, Some(MemberId(2)));
    }
    harness.driver.tick(harness.now, None);
    let published = harness.driver.run_until_idle(harness.now).leadership;
    assert_eq!(published.map(|leadership| leadership.leader), Some(None));
}

#[test]
fn the_campaign_waits_until_the_log_is_durable() {
    let mut harness = Harness::new(3);
    harness.receive(append(2, 1, 1, 1));
    harness.event(Event::ConnectionRefused(MemberId(2)));
    harness.tick();
    assert_eq!(harness.driver.cx.raw_node.raft.state, StateRole::Follower);
    harness.persist();
    harness.tick();
    assert_eq!(
        harness.driver.cx.raw_node.raft.state,
        StateRole::PreCandidate
    );
}

#[test]
fn early_elections_back_off_while_the_leader_keeps_refusing_connections() {
    let mut harness = Harness::new(3);
    let mut suspicion_ticks = Vec::new();
    for tick in (0..100).chain([120]) {
        harness.now = Duration::from_millis(tick * TICK_MS);
        harness = with_refusing_leader(harness);
        suspicion_ticks.extend(harness.driver.holds_proposals().then_some(tick));
    }
    assert_eq!(suspicion_ticks, [0, 1, 2, 4, 8, 16, 32, 64, 120]);
}

/// Drivers on a network that delays and reorders messages. Members are identified by their position.
struct Cluster {
    members: Vec<Harness>,
    rng: SmallRng,
    now_ms: u64,
    latency_ms: u64,
    in_transit: Vec<(u64, Message)>,
    old_leader: usize,
    old_term: u64,
    /// The members that cannot exchange messages with the old leader.
    partitioned: Vec<usize>,
}

impl Cluster {
    /// Returns a cluster that has elected a leader, and its followers in a seed-dependent order.
    fn new(seed: u64) -> (Cluster, Vec<usize>) {
        let size = 3 + seed % 3;
        let member = |id| {
            Harness::with_config(size, |config| {
                (config.id, config.seed) = (MemberId(id), Some(seed * 10 + id))
            })
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut cluster = Cluster {
            members: (1..=size).map(member).collect(),
            latency_ms: rng.random_range(1..40),
            rng,
            now_ms: 0,
            in_transit: Vec::new(),
            old_leader: 0,
            old_term: 0,
            partitioned: Vec::new(),
        };
        cluster.old_leader = cluster.run_until_elected(20 * TIMEOUT_MS).unwrap();
        cluster.old_term = cluster.members[cluster.old_leader].driver.status().term;
        cluster.run_until_elected(3 * TICK_MS);
        let mut followers: Vec<_> = (0..size as usize)
            .filter(|index| *index != cluster.old_leader)
            .collect();
        followers.rotate_left(cluster.rng.random_range(0..size as usize - 1));
        (cluster, followers)
    }

    /// Runs for up to `ms`, and returns the new leader as soon as there is one.
    fn run_until_elected(&mut self, ms: u64) -> Option<usize> {
        (0..ms).find_map(|_| {
            self.step();
            let is_new = |member: &Harness| {
                member.driver.is_leader() && member.driver.cx.term() > self.old_term
            };
            self.members.iter().position(is_new)
        })
    }

    fn step(&mut self) {
        self.now_ms += 1;
        for (index, member) in self.members.iter_mut().enumerate() {
            member.now = Duration::from_millis(self.now_ms);
            let mut should_wake = member
                .driver
                .next_deadline()
                .is_some_and(|deadline| deadline <= member.now);
            let has_arrived = |(ms, message): &mut (u64, Message)| {
                *ms <= self.now_ms && message.to == index as u64 + 1
            };
            for (_, message) in self.in_transit.extract_if(.., has_arrived) {
                let endpoints = [index, message.from as usize - 1];
                if !(endpoints.contains(&self.old_leader)
                    && endpoints
                        .iter()
                        .any(|endpoint| self.partitioned.contains(endpoint)))
                {
                    member.driver.handle_message(member.now, message);
                    should_wake = true;
                }
            }
            if self.now_ms % TICK_MS == index as u64 * 17 {
                member.driver.tick(member.now, None);
                should_wake = true;
            }
            if should_wake {
                member.run_until_idle();
            }
            member.persist();
            for message in mem::take(&mut member.sent) {
                let delay = self
                    .rng
                    .random_range(self.latency_ms * 3 / 4..=self.latency_ms);
                self.in_transit.push((self.now_ms + delay, message));
            }
        }
    }

    fn report_connection_refused(&mut self, follower: usize) {
        let leader = MemberId(self.old_leader as u64 + 1);
        self.members[follower].event(Event::ConnectionRefused(leader));
    }

    fn knows_of_early_election(&self, member: usize) -> bool {
        let mut tasks = self.members[member].tasks.iter();
        tasks.any(|task| matches!(task, ApplyTask::ElectedEarly { .. }))
    }
}

#[test]
fn a_crashed_leader_is_replaced_in_one_term_before_the_election_timeout() {
    for seed in SEEDS {
        let (mut cluster, followers) = Cluster::new(seed);
        assert!(!cluster.knows_of_early_election(cluster.old_leader));
        // The leader's last entry reaches only some followers.
        cluster.members[cluster.old_leader].propose(1);
        cluster.run_until_elected(cluster.latency_ms);
        cluster.partitioned = followers.clone();
        for follower in followers {
            cluster.report_connection_refused(follower);
            let delay = cluster.rng.random_range(0..30);
            cluster.run_until_elected(delay);
        }
        let winner = cluster.run_until_elected(TIMEOUT_MS / 2);
        let winner = winner.unwrap_or_else(|| panic!("seed {seed}"));
        assert_eq!(
            cluster.members[winner].driver.cx.term(),
            cluster.old_term + 1
        );
        assert!(cluster.knows_of_early_election(winner), "seed {seed}");
    }
}

#[test]
fn a_minority_that_suspects_a_leader_crash_changes_no_term_and_fails_no_proposal() {
    for seed in SEEDS {
        let (mut cluster, followers) = Cluster::new(seed);
        let mut proposal_count = 0;
        while proposal_count < 30 {
            let follower = followers[cluster.rng.random_range(0..followers.len() / 2)];
            cluster.report_connection_refused(follower);
            proposal_count += 1;
            cluster.members[follower].propose(proposal_count);
            let delay = cluster.rng.random_range(0..2 * TICK_MS);
            cluster.run_until_elected(delay);
            for status in cluster.members.iter().map(|member| member.driver.status()) {
                assert!(
                    status.term == cluster.old_term && status.leader.is_some(),
                    "seed {seed}"
                );
            }
        }
        cluster.run_until_elected(TIMEOUT_MS);
        let committed = cluster.members[cluster.old_leader]
            .driver
            .status()
            .committed;
        assert_eq!(committed, 2 + proposal_count, "seed {seed}");
    }
}

/// Members that get no connection-refused reports behave like etcd. They lost contact with the leader long ago, so they
/// are already campaigning.
#[test]
fn the_winner_of_an_early_election_always_knows_that_it_was_early() {
    let mut early_elections = 0;
    for seed in SEEDS {
        let (mut cluster, followers) = Cluster::new(seed);
        let (unaware_followers, aware_followers) = followers.split_at(followers.len() / 2);
        cluster.partitioned = unaware_followers.into();
        let delay = cluster.rng.random_range(2 * TIMEOUT_MS..3 * TIMEOUT_MS);
        assert_eq!(cluster.run_until_elected(delay), None);
        for follower in aware_followers {
            cluster.partitioned.push(*follower);
            cluster.report_connection_refused(*follower);
        }
        if seed % 2 == 0 {
            cluster.members[unaware_followers[0]]
                .driver
                .cx
                .raw_node
                .campaign()
                .unwrap();
            cluster.members[unaware_followers[0]].run_until_idle();
        }
        if let Some(winner) = cluster.run_until_elected(TIMEOUT_MS - 3 * TICK_MS) {
            assert!(
                aware_followers.contains(&winner) && cluster.knows_of_early_election(winner),
                "seed {seed}"
            );
            early_elections += 1;
        }
    }
    assert!(early_elections > SEEDS.end / 2);
}

#[test]
fn an_early_elected_leader_serves_but_delays_transfers_for_an_election_timeout() {
    let mut harness = with_refusing_leader(Harness::new(3)).become_leader();
    harness.driver.transfer_leadership(MemberId(3)).unwrap();
    for _ in 0..10 {
        harness.acknowledge(3, harness.driver.status().last_index);
        assert_eq!(harness.take_sent(MessageType::TimeoutNow), []);
        assert!(!harness.driver.holds_proposals());
        harness.tick();
    }
    assert_eq!(harness.take_sent(MessageType::TimeoutNow).len(), 1);
}

#[test]
fn a_member_campaigns_if_the_candidate_that_it_supports_fails() {
    let mut harness = with_refusing_leader(Harness::new(5));
    harness.receive(Message {
        index: 1,
        log_term: 1,
        context: CAMPAIGN_EARLY.into(),
        ..message_from(3, MessageType::RequestPreVote, 3)
    });
    for expected_requests in [0, 4] {
        harness.tick();
        harness.persist();
        assert_eq!(
            harness.take_sent(MessageType::RequestPreVote).len(),
            expected_requests
        );
    }
}
