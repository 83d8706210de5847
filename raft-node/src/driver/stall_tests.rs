//! Tests of a member whose disk or state machine is slow.

use std::assert_matches;

use testkit::raftpb;
use transport_core::raftpb::{ConfState, Message, MessageType};

use super::{
    harness::{Harness, append, message_from},
    *,
};
use crate::{
    Health,
    messages::{ApplyTask, FileTask},
};

/// A member that received a snapshot up to index 50 in term 2. It is durable, but not installed.
fn installing_snapshot() -> Harness {
    let mut harness = Harness::new(3);
    let snapshot = raftpb::snapshot(50, 2, raftpb::voters(&[1, 2, 3]), "");
    harness.receive(Message {
        snapshot: Some(Box::new(snapshot)),
        ..message_from(2, MessageType::Snapshot, 2)
    });
    harness.persist();
    assert!(matches!(harness.tasks[..], [ApplyTask::Install(_)]));
    harness.sent.clear();
    harness
}

#[test]
fn a_leader_sends_nothing_before_its_term_is_durable() {
    let voter_and_learner = ConfState {
        voters: vec![1],
        learners: vec![2],
        ..ConfState::default()
    };
    let mut harness = Harness::with_conf_state(voter_and_learner, |_| {});
    harness.tick();
    assert!(harness.driver.is_leader(), "it is the only voter");
    harness.propose(1);
    for _ in 0..30 {
        harness.tick();
    }
    assert_eq!(harness.sent, [], "the term is not durable");
    harness.persist();
    let appends = harness.take_sent(MessageType::Append);
    assert_eq!(appends[0].term, 2);
    assert_eq!(appends[0].entries.len(), 1);
}

#[test]
fn the_database_of_a_snapshot_is_released_only_after_its_installation() {
    let mut harness = installing_snapshot();
    let release_count = |harness: &Harness| {
        let tasks = harness.files.iter();
        tasks
            .filter(|task| matches!(task, FileTask::Release(50)))
            .count()
    };
    assert_eq!(release_count(&harness), 0);
    harness.event(Event::Applied {
        index: 50,
        bytes: 0,
    });
    assert_eq!(release_count(&harness), 1);
}

#[test]
fn a_member_votes_for_another_leader_while_it_installs_a_snapshot() {
    let mut harness = installing_snapshot();
    for _ in 0..harness.driver.cx.config.election_ticks {
        harness.tick();
    }
    harness.persist();
    harness.sent.clear();
    harness.receive(Message {
        index: 50,
        log_term: 2,
        ..message_from(3, MessageType::RequestPreVote, 3)
    });
    harness.persist();
    let votes = harness.take_sent(MessageType::RequestPreVoteResponse);
    assert_eq!(votes.iter().map(|v| v.reject).collect::<Vec<_>>(), [false]);
}

#[test]
fn a_member_can_win_an_election_while_it_installs_a_snapshot() {
    let harness = installing_snapshot().elect();
    assert!(harness.driver.is_leader());
    assert!(
        matches!(harness.tasks[0], ApplyTask::Install(_)),
        "the snapshot is not installed yet"
    );
}

#[test]
fn a_member_with_a_stalled_disk_lets_others_lead() {
    let mut harness = Harness::new(3);
    harness.receive(append(2, 1, 1, 2));
    for _ in 0..harness.driver.cx.config.election_ticks {
        harness.tick();
    }
    assert_eq!(harness.driver.status().role, Role::Follower);
    harness.receive(Message {
        index: 3,
        log_term: 2,
        ..message_from(3, MessageType::RequestVote, 3)
    });
    assert_eq!(
        harness.driver.status().term,
        3,
        "the lease of the old leader has expired"
    );
    harness.persist();
    let votes = harness.take_sent(MessageType::RequestVoteResponse);
    assert_eq!(votes.iter().map(|v| v.reject).collect::<Vec<_>>(), [false]);
}

#[test]
fn a_deferred_msg_timeout_now_is_dropped_when_the_transfer_times_out() {
    let with_timeout_now = || {
        let mut harness = Harness::new(3);
        harness.receive(append(2, 1, 1, 2));
        harness.receive(message_from(2, MessageType::TimeoutNow, 2));
        harness
    };
    // The leader gives up a transfer after an election timeout.
    let mut late = with_timeout_now();
    for _ in 0..late.driver.cx.config.election_ticks {
        late.tick();
        late.receive(message_from(2, MessageType::Heartbeat, 2));
    }
    late.persist();
    assert_eq!(late.driver.status().role, Role::Follower);
    // A leader takes no proposals during a transfer, so a new entry shows that it has given up.
    let mut abandoned = with_timeout_now();
    abandoned.receive(append(2, 3, 2, 1));
    abandoned.persist();
    assert_eq!(abandoned.driver.status().role, Role::Follower);
    let mut in_time = with_timeout_now();
    in_time.persist();
    assert_eq!(in_time.driver.status().role, Role::Candidate);
}

/// Runs a leader whose disk hangs on its only write. The members in `working` store that entry, and all members respond
/// to heartbeats. Returns the tick and the target of each leadership transfer.
fn run_stalled_leader(members: u64, working: &[u64], ticks: u64) -> Vec<(u64, u64)> {
    let mut harness = Harness::new(members).become_leader();
    harness.propose(1);
    let Status {
        term, last_index, ..
    } = harness.driver.status();
    for member in working {
        harness.acknowledge(*member, last_index);
    }
    let mut transfers = Vec::new();
    for tick in 0..ticks {
        harness.tick();
        let timeout_nows = harness.take_sent(MessageType::TimeoutNow);
        transfers.extend(timeout_nows.iter().map(|message| (tick, message.to)));
        for member in 2..=members {
            harness.receive(message_from(member, MessageType::HeartbeatResponse, term));
        }
        harness.sent.clear();
    }
    transfers
}

#[test]
fn an_idle_leader_whose_disk_hangs_transfers_leadership_after_an_election_timeout() {
    let transfers = run_stalled_leader(3, &[2, 3], 13);
    assert_matches!(transfers[..], [(10..=11, 2..=3)]);
    let transfers = run_stalled_leader(5, &[2, 3, 4], 13);
    assert_matches!(transfers[..], [(10..=11, 2..=4)]);
}

#[test]
fn leadership_is_transferred_only_if_a_majority_works_without_the_leader() {
    assert_eq!(run_stalled_leader(3, &[], 600), [], "all disks hang");
    assert_eq!(run_stalled_leader(3, &[3], 600), [], "two of three hang");
    assert_eq!(
        run_stalled_leader(2, &[2], 600),
        [],
        "its own vote is needed"
    );
}

#[test]
fn a_transfer_targets_the_faster_follower_first_and_then_the_slower_one() {
    for (fast, slow) in [(2, 3), (3, 2)] {
        let mut harness = Harness::new(3).become_leader();
        harness.propose(1);
        let status = harness.driver.status();
        harness.acknowledge(fast, status.last_index);
        harness.tick();
        harness.acknowledge(slow, status.last_index);
        for _ in 0..45 {
            harness.tick();
            harness.receive(message_from(
                fast,
                MessageType::HeartbeatResponse,
                status.term,
            ));
            harness.receive(message_from(
                slow,
                MessageType::HeartbeatResponse,
                status.term,
            ));
        }
        let timeout_nows = harness.take_sent(MessageType::TimeoutNow);
        assert_eq!(
            Vec::from_iter(timeout_nows.iter().map(|message| message.to)),
            [fast, slow]
        );
    }
}

#[test]
fn the_successor_is_the_reachable_member_with_the_longest_log() {
    let mut harness = Harness::new(5).become_leader();
    (0..4).for_each(|id| harness.propose(id));
    for (member, matched) in [(2, 3), (3, 6), (4, 5), (5, 4)] {
        harness.acknowledge(member, matched);
    }
    assert_eq!(harness.driver.successors().best(|_, _| true), Some(3));
    harness.event(Event::Unreachable(MemberId(3)));
    assert_eq!(harness.driver.successors().best(|_, _| true), Some(4));
    assert_eq!(harness.driver.successors().best(|id, _| id != 4), Some(5));
    assert_eq!(Harness::new(3).driver.successors().best(|_, _| true), None);
}

/// Proposes an entry that reaches no follower. Returns the tick at which the leader first tells a follower to campaign,
/// and that follower's ID.
fn run_until_step_down(harness: &mut Harness, responsive: &[u64]) -> Option<(u64, u64)> {
    let term = harness.driver.status().term;
    harness.propose(1);
    (1..1000).find_map(|tick| {
        harness.persist();
        for member in responsive {
            harness.receive(message_from(*member, MessageType::HeartbeatResponse, term));
        }
        harness.sent.clear();
        harness.tick();
        Some((tick, harness.take_sent(MessageType::TimeoutNow).pop()?.to))
    })
}

#[test]
fn a_leader_that_commits_nothing_steps_down_with_exponential_backoff() {
    assert_eq!(
        run_until_step_down(&mut Harness::new(3).become_leader(), &[2]),
        None,
        "no majority"
    );
    let mut harness = Harness::new(3).become_leader();
    assert_eq!(run_until_step_down(&mut harness, &[2, 3]), Some((71, 2)));

    for expected in [140, 280, 560] {
        let term = harness.driver.status().term;
        harness.receive(message_from(2, MessageType::Heartbeat, term + 1));
        harness = harness.become_leader();
        assert_eq!(
            run_until_step_down(&mut harness, &[2, 3]),
            Some((expected, 2))
        );
    }

    harness.acknowledge(3, harness.driver.status().last_index);
    harness.apply();
    assert_eq!(run_until_step_down(&mut harness, &[2, 3]), Some((71, 3)));
}

#[test]
fn a_leader_that_commits_nothing_does_not_transfer_to_its_only_working_follower() {
    let mut harness = Harness::new(5).become_leader();
    harness.propose(2);
    harness.acknowledge(2, harness.driver.status().last_index);
    let step_down = run_until_step_down(&mut harness, &[2, 3, 4, 5]);
    assert_eq!(step_down, Some((71, 3)));
}

#[test]
fn a_blocked_leader_only_picks_a_successor_that_can_win() {
    let mut harness = Harness::new(5).become_leader();
    harness.propose(2);
    harness.acknowledge(4, harness.driver.status().last_index);
    // Member 5 is down, and member 4 would not vote for a shorter log.
    assert_eq!(run_until_step_down(&mut harness, &[2, 3, 4]), Some((71, 4)));
}

#[test]
fn a_leader_stays_while_its_followers_are_waiting_for_their_disks() {
    let mut follower = Harness::new(3);
    follower.receive(append(2, 1, 1, 2));
    follower.receive(message_from(2, MessageType::Heartbeat, 2));
    let response = follower.take_sent(MessageType::HeartbeatResponse).remove(0);

    let mut leader = Harness::new(3).become_leader();
    leader.propose(1);
    for from in [2, 3].repeat(200) {
        leader.persist();
        leader.receive(Message {
            from,
            ..response.clone()
        });
        leader.tick();
    }
    assert_eq!(
        leader.driver.monitor.health(),
        Health::Unwell(Fault::NoCommits)
    );
    assert_eq!(leader.take_sent(MessageType::TimeoutNow), []);
}

#[test]
fn a_member_that_is_behind_does_not_take_over() {
    let mut harness = Harness::new(3);
    harness.fault = Some(Fault::DiskFull);
    harness.receive(Message {
        commit: 2,
        ..append(2, 1, 1, 1)
    });
    harness.persist();
    for _ in 0..=10 {
        harness.receive(message_from(2, MessageType::Heartbeat, 2));
        harness.tick();
    }
    harness.persist();
    harness.receive(message_from(2, MessageType::TimeoutNow, 2));
    assert_eq!(harness.driver.status().role, Role::Follower);
}

#[test]
fn responses_queued_behind_a_stalled_disk_are_bounded() {
    let mut harness = Harness::with_config(3, |config| config.wal_backlog_bytes_max = 10_000);
    harness.receive(append(2, 1, 1, 1));
    (0..1000).for_each(|_| harness.receive(append(2, 2, 2, 0)));
    assert!(harness.jobs.len() < 100, "{}", harness.jobs.len());
}

#[test]
fn failed_transfers_are_retried_with_backoff() {
    let transfers = run_stalled_leader(3, &[2, 3], 1000);
    let intervals: Vec<u64> = transfers
        .windows(2)
        .map(|pair| pair[1].0 - pair[0].0)
        .collect();
    assert!((3..=6).contains(&intervals.len()), "{transfers:?}");
    let is_growing = |pair: &[u64]| pair[1] * 2 >= pair[0] * 3;
    assert!(
        intervals[0] >= 20 && intervals.windows(2).all(is_growing),
        "{transfers:?}"
    );
}

#[test]
fn a_leader_with_a_full_disk_retains_leadership_if_it_keeps_up() {
    let mut harness = Harness::new(3).become_leader();
    harness.fault = Some(Fault::DiskFull);
    let term = harness.driver.status().term;
    for _ in 0..50 {
        harness.tick();
        harness.receive(message_from(2, MessageType::HeartbeatResponse, term));
    }
    let unhealthy = Health::Unwell(Fault::DiskFull);
    assert_eq!(harness.driver.monitor.health(), unhealthy);
    assert_eq!(harness.take_sent(MessageType::TimeoutNow), []);
}

#[test]
fn a_follower_detects_that_it_is_behind_from_appends_that_it_cannot_accept() {
    let mut harness = Harness::new(3);
    harness.fault = Some(Fault::DiskFull);
    harness.receive(Message {
        commit: 70,
        ..append(2, 70, 2, 0)
    });
    for _ in 0..=10 {
        harness.receive(message_from(2, MessageType::Heartbeat, 2));
        harness.tick();
    }
    assert_eq!(harness.driver.status().committed, 1);
    let behind = Health::Behind(Fault::DiskFull);
    assert_eq!(harness.driver.monitor.health(), behind);
}

#[test]
fn the_log_stops_growing_while_no_snapshot_file_can_be_written() {
    let mut harness = Harness::with_config(3, |config| config.snapshot_bytes = 1000);
    harness
        .durable
        .store(u64::MAX, std::sync::atomic::Ordering::SeqCst);
    harness.receive(Message {
        commit: 101,
        ..append(2, 1, 1, 100)
    });
    harness.persist();
    harness.apply();
    harness.event(Event::SnapshotFile(None));
    harness.receive(append(2, 101, 2, 1));
    assert_eq!(harness.driver.status().last_index, 101);
    assert!(harness.driver.is_backlogged());
}

#[test]
fn a_leader_transfers_leadership_when_a_full_disk_prevents_snapshots() {
    let mut harness = Harness::with_config(3, |config| config.snapshot_bytes = 1).become_leader();
    harness
        .durable
        .store(u64::MAX, std::sync::atomic::Ordering::SeqCst);
    harness.tick();
    harness.event(Event::SnapshotFile(None));
    harness.fault = Some(Fault::DiskFull);
    harness.tick();
    assert_eq!(harness.take_sent(MessageType::TimeoutNow).len(), 1);
}

#[test]
fn a_follower_that_receives_only_heartbeats_detects_that_it_is_stuck() {
    let mut harness = Harness::new(3);
    for _ in 0..100 {
        harness.receive(message_from(2, MessageType::Heartbeat, 2));
        harness.persist();
        harness.tick();
        for request in harness.take_sent(MessageType::ReadIndex) {
            harness.receive(Message {
                index: 70,
                entries: request.entries,
                ..message_from(2, MessageType::ReadIndexResponse, 2)
            });
        }
    }
    let stuck = Health::Behind(Fault::Stuck);
    assert_eq!(harness.driver.monitor.health(), stuck);
    assert_eq!(harness.reads, [], "no reader has asked");
}

#[test]
fn a_corrupt_leader_transfers_leadership() {
    let mut harness = Harness::new(3).become_leader();
    let term = harness.driver.status().term;
    let last = harness.driver.status().last_index;
    harness.acknowledge(2, last);
    harness.receive(message_from(2, MessageType::HeartbeatResponse, term));
    harness.fault = Some(Fault::Damaged);
    harness.tick();
    assert_eq!(harness.take_sent(MessageType::TimeoutNow).len(), 1);
}

#[test]
fn a_corrupt_follower_campaigns_only_if_nobody_else_does() {
    let mut harness = Harness::new(3);
    harness.fault = Some(Fault::Damaged);
    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    harness.persist();
    harness.tick();
    harness.receive(message_from(2, MessageType::TimeoutNow, 2));
    let has_campaigned = |_: &usize| {
        harness.tick();
        harness.driver.status().role != Role::Follower
    };
    assert_eq!((2..100).find(has_campaigned), Some(31));
}

#[test]
fn another_members_lost_elections_do_not_stop_a_corrupt_member_from_campaigning() {
    let mut harness = Harness::with_config(3, |config| config.pre_vote = false);
    harness.fault = Some(Fault::Damaged);
    harness.receive(append(2, 1, 1, 2));
    let has_campaigned = (1..200).any(|tick| {
        if tick % 19 == 0 {
            let term = harness.driver.status().term + 1;
            harness.receive(message_from(3, MessageType::RequestVote, term));
        }
        harness.persist();
        harness.tick();
        harness.driver.status().role != Role::Follower
    });
    assert!(has_campaigned);
}
