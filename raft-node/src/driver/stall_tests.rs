//! A member whose disk or state machine is slow.

use testkit::raftpb;
use transport_core::raftpb::{ConfState, Message, MessageType};

use super::{
    harness::{Harness, append, from},
    *,
};
use crate::{
    Health,
    exchange::{ApplyTask, FileTask},
};

/// A member that received a snapshot up to index 50 in term 2. It is durable, but not installed.
fn installing() -> Harness {
    let mut harness = Harness::new(3);
    let snapshot = raftpb::snapshot(50, 2, raftpb::voters(&[1, 2, 3]), "");
    harness.receive(Message {
        snapshot: Some(Box::new(snapshot)),
        ..from(2, MessageType::Snapshot, 2)
    });
    harness.persist();
    assert!(matches!(harness.tasks[..], [ApplyTask::Install(_)]));
    harness.sent.clear();
    harness
}

#[test]
fn a_leader_sends_nothing_before_its_term_is_durable() {
    let one_and_a_learner = ConfState {
        voters: vec![1],
        learners: vec![2],
        ..ConfState::default()
    };
    let mut harness = Harness::of(one_and_a_learner, |_| {});
    harness.tick();
    assert!(harness.driver.is_leader(), "it is the only voter");
    harness.propose(1);
    for _ in 0..30 {
        harness.tick();
    }
    assert_eq!(harness.sent, [], "the term is not durable");
    harness.persist();
    let appends = harness.sent(MessageType::Append);
    assert_eq!(appends[0].term, 2);
    assert_eq!(appends[0].entries.len(), 1);
}

#[test]
fn the_database_of_a_snapshot_is_released_only_after_its_installation() {
    let mut harness = installing();
    let released = |harness: &Harness| {
        let tasks = harness.files.iter();
        tasks
            .filter(|task| matches!(task, FileTask::Release(50)))
            .count()
    };
    assert_eq!(released(&harness), 0);
    harness.event(Event::Applied {
        index: 50,
        bytes: 0,
    });
    assert_eq!(released(&harness), 1);
}

#[test]
fn a_member_votes_for_another_leader_while_it_installs_a_snapshot() {
    let mut harness = installing();
    for _ in 0..harness.driver.cx.config.election_ticks {
        harness.tick();
    }
    harness.persist();
    harness.sent.clear();
    harness.receive(Message {
        index: 50,
        log_term: 2,
        ..from(3, MessageType::RequestPreVote, 3)
    });
    harness.persist();
    let votes = harness.sent(MessageType::RequestPreVoteResponse);
    assert_eq!(votes.iter().map(|v| v.reject).collect::<Vec<_>>(), [false]);
}

#[test]
fn a_member_can_win_an_election_while_it_installs_a_snapshot() {
    let harness = installing().elect();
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
        ..from(3, MessageType::RequestVote, 3)
    });
    assert_eq!(
        harness.driver.status().term,
        3,
        "the lease of the old leader has expired"
    );
    harness.persist();
    let votes = harness.sent(MessageType::RequestVoteResponse);
    assert_eq!(votes.iter().map(|v| v.reject).collect::<Vec<_>>(), [false]);
}

#[test]
fn a_deferred_timeout_now_expires_with_its_transfer() {
    let called = || {
        let mut harness = Harness::new(3);
        harness.receive(append(2, 1, 1, 2));
        harness.receive(from(2, MessageType::TimeoutNow, 2));
        harness
    };
    // The leader gives up a transfer after an election timeout.
    let mut late = called();
    for _ in 0..late.driver.cx.config.election_ticks {
        late.tick();
        late.receive(from(2, MessageType::Heartbeat, 2));
    }
    late.persist();
    assert_eq!(late.driver.status().role, Role::Follower);
    // A leader takes no proposals during a transfer, so a new entry shows that it has given up.
    let mut given_up = called();
    given_up.receive(append(2, 3, 2, 1));
    given_up.persist();
    assert_eq!(given_up.driver.status().role, Role::Follower);
    let mut in_time = called();
    in_time.persist();
    assert_eq!(in_time.driver.status().role, Role::Candidate);
}

/// Runs a leader whose disk hangs in its only write. The members `working` store that entry; all answer heartbeats.
/// Returns the tick and the target of each transfer of leadership.
fn transfers(members: u64, working: &[u64], ticks: u64) -> Vec<(u64, u64)> {
    let mut harness = Harness::new(members).lead();
    harness.propose(1);
    let Status {
        term, last_index, ..
    } = harness.driver.status();
    for member in working {
        harness.acknowledge(*member, last_index);
    }
    let mut done = Vec::new();
    for tick in 0..ticks {
        harness.tick();
        let calls = harness.sent(MessageType::TimeoutNow);
        done.extend(calls.iter().map(|call| (tick, call.to)));
        for member in 2..=members {
            harness.receive(from(member, MessageType::HeartbeatResponse, term));
        }
        harness.sent.clear();
    }
    done
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_after_an_election_timeout_in_a_quiet_cluster() {
    let done = transfers(3, &[2, 3], 13);
    assert!(matches!(done[..], [(10..=11, 2..=3)]), "{done:?}");
    let done = transfers(5, &[2, 3, 4], 13);
    assert!(matches!(done[..], [(10..=11, 2..=4)]), "{done:?}");
}

#[test]
fn leadership_is_transferred_only_if_a_majority_works_without_the_leader() {
    assert_eq!(transfers(3, &[], 600), [], "all disks hang");
    assert_eq!(transfers(3, &[3], 600), [], "two of three hang");
    assert_eq!(transfers(2, &[2], 600), [], "its own vote is needed");
}

#[test]
fn leadership_goes_to_the_faster_member_and_after_a_failure_to_the_other() {
    for (fast, slow) in [(2, 3), (3, 2)] {
        let mut harness = Harness::new(3).lead();
        harness.propose(1);
        let status = harness.driver.status();
        harness.acknowledge(fast, status.last_index);
        harness.tick();
        harness.acknowledge(slow, status.last_index);
        for _ in 0..45 {
            harness.tick();
            harness.receive(from(fast, MessageType::HeartbeatResponse, status.term));
            harness.receive(from(slow, MessageType::HeartbeatResponse, status.term));
        }
        let calls = harness.sent(MessageType::TimeoutNow);
        assert_eq!(
            Vec::from_iter(calls.iter().map(|call| call.to)),
            [fast, slow]
        );
    }
}

#[test]
fn the_successor_answers_and_has_the_most_of_the_log() {
    let mut harness = Harness::new(5).lead();
    (0..4).for_each(|id| harness.propose(id));
    for (member, has) in [(2, 3), (3, 6), (4, 5), (5, 4)] {
        harness.acknowledge(member, has);
    }
    assert_eq!(harness.driver.successors().best(|_, _| true), Some(3));
    harness.event(Event::Unreachable(MemberId(3)));
    assert_eq!(harness.driver.successors().best(|_, _| true), Some(4));
    assert_eq!(harness.driver.successors().best(|id, _| id != 4), Some(5));
    assert_eq!(Harness::new(3).driver.successors().best(|_, _| true), None);
}

/// Proposes an entry that reaches no follower. Returns the tick at which the leader first tells one to campaign, and that one.
fn gives_way_at(harness: &mut Harness, answering: &[u64]) -> Option<(u64, u64)> {
    let term = harness.driver.status().term;
    harness.propose(1);
    (1..1000).find_map(|tick| {
        harness.persist();
        for member in answering {
            harness.receive(from(*member, MessageType::HeartbeatResponse, term));
        }
        harness.sent.clear();
        harness.tick();
        Some((tick, harness.sent(MessageType::TimeoutNow).pop()?.to))
    })
}

#[test]
fn a_leader_that_commits_nothing_steps_down_with_exponential_backoff() {
    assert_eq!(
        gives_way_at(&mut Harness::new(3).lead(), &[2]),
        None,
        "no majority"
    );
    let mut harness = Harness::new(3).lead();
    assert_eq!(gives_way_at(&mut harness, &[2, 3]), Some((71, 2)));

    for expected in [140, 280, 560] {
        let term = harness.driver.status().term;
        harness.receive(from(2, MessageType::Heartbeat, term + 1));
        harness = harness.lead();
        assert_eq!(gives_way_at(&mut harness, &[2, 3]), Some((expected, 2)));
    }

    harness.acknowledge(3, harness.driver.status().last_index);
    harness.apply();
    assert_eq!(gives_way_at(&mut harness, &[2, 3]), Some((71, 3)));
}

#[test]
fn a_working_minority_is_not_asked_to_take_over_from_a_leader_that_commits_nothing() {
    let mut harness = Harness::new(5).lead();
    harness.propose(2);
    harness.acknowledge(2, harness.driver.status().last_index);
    let asked = gives_way_at(&mut harness, &[2, 3, 4, 5]);
    assert_eq!(asked, Some((71, 3)));
}

#[test]
fn a_blocked_leader_asks_only_a_follower_that_can_win() {
    let mut harness = Harness::new(5).lead();
    harness.propose(2);
    harness.acknowledge(4, harness.driver.status().last_index);
    // Member 5 is down, and member 4 would not vote for a shorter log.
    assert_eq!(gives_way_at(&mut harness, &[2, 3, 4]), Some((71, 4)));
}

#[test]
fn a_leader_stays_while_its_followers_are_waiting_for_their_disks() {
    let mut follower = Harness::new(3);
    follower.receive(append(2, 1, 1, 2));
    follower.receive(from(2, MessageType::Heartbeat, 2));
    let response = follower.sent(MessageType::HeartbeatResponse).remove(0);

    let mut leader = Harness::new(3).lead();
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
        Health::Unwell(Trouble::NoCommits)
    );
    assert_eq!(leader.sent(MessageType::TimeoutNow), []);
}

#[test]
fn a_member_that_is_behind_does_not_take_over() {
    let mut harness = Harness::new(3);
    harness.trouble = Some(Trouble::DiskFull);
    harness.receive(Message {
        commit: 2,
        ..append(2, 1, 1, 1)
    });
    harness.persist();
    for _ in 0..=10 {
        harness.receive(from(2, MessageType::Heartbeat, 2));
        harness.tick();
    }
    harness.persist();
    harness.receive(from(2, MessageType::TimeoutNow, 2));
    assert_eq!(harness.driver.status().role, Role::Follower);
}

#[test]
fn answers_that_wait_for_a_hanging_disk_are_bounded() {
    let mut harness = Harness::with(3, |config| config.wal_backlog_bytes_max = 10_000);
    harness.receive(append(2, 1, 1, 1));
    (0..1000).for_each(|_| harness.receive(append(2, 2, 2, 0)));
    assert!(harness.jobs.len() < 100, "{}", harness.jobs.len());
}

#[test]
fn failed_transfers_are_repeated_less_and_less_often() {
    let done = transfers(3, &[2, 3], 1000);
    let pauses: Vec<u64> = done.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
    assert!((3..=6).contains(&pauses.len()), "{done:?}");
    let doubles = |two: &[u64]| two[1] * 2 >= two[0] * 3;
    assert!(
        pauses[0] >= 20 && pauses.windows(2).all(doubles),
        "{done:?}"
    );
}

#[test]
fn a_leader_that_lacks_space_but_keeps_up_stays() {
    let mut harness = Harness::new(3).lead();
    harness.trouble = Some(Trouble::DiskFull);
    let term = harness.driver.status().term;
    for _ in 0..50 {
        harness.tick();
        harness.receive(from(2, MessageType::HeartbeatResponse, term));
    }
    let unwell = Health::Unwell(Trouble::DiskFull);
    assert_eq!(harness.driver.monitor.health(), unwell);
    assert_eq!(harness.sent(MessageType::TimeoutNow), []);
}

#[test]
fn a_follower_knows_that_it_is_behind_from_entries_that_it_cannot_take() {
    let mut harness = Harness::new(3);
    harness.trouble = Some(Trouble::DiskFull);
    harness.receive(Message {
        commit: 70,
        ..append(2, 70, 2, 0)
    });
    for _ in 0..=10 {
        harness.receive(from(2, MessageType::Heartbeat, 2));
        harness.tick();
    }
    assert_eq!(harness.driver.status().committed, 1);
    let behind = Health::Behind(Trouble::DiskFull);
    assert_eq!(harness.driver.monitor.health(), behind);
}

#[test]
fn the_log_stops_growing_while_no_snapshot_file_can_be_written() {
    let mut harness = Harness::with(3, |config| config.snapshot_bytes = 1000);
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
fn a_leader_hands_over_when_its_log_must_not_grow() {
    let mut harness = Harness::with(3, |config| config.snapshot_bytes = 1).lead();
    harness
        .durable
        .store(u64::MAX, std::sync::atomic::Ordering::SeqCst);
    harness.tick();
    harness.event(Event::SnapshotFile(None));
    harness.trouble = Some(Trouble::DiskFull);
    harness.tick();
    assert_eq!(harness.sent(MessageType::TimeoutNow).len(), 1);
}

#[test]
fn a_follower_that_gets_only_heartbeats_finds_out_that_it_is_stuck() {
    let mut harness = Harness::new(3);
    for _ in 0..100 {
        harness.receive(from(2, MessageType::Heartbeat, 2));
        harness.persist();
        harness.tick();
        for question in harness.sent(MessageType::ReadIndex) {
            harness.receive(Message {
                index: 70,
                entries: question.entries,
                ..from(2, MessageType::ReadIndexResponse, 2)
            });
        }
    }
    let stuck = Health::Behind(Trouble::Stuck);
    assert_eq!(harness.driver.monitor.health(), stuck);
    assert_eq!(harness.reads, [], "no reader has asked");
}

#[test]
fn a_damaged_leader_hands_over() {
    let mut harness = Harness::new(3).lead();
    let term = harness.driver.status().term;
    let last = harness.driver.status().last_index;
    harness.acknowledge(2, last);
    harness.receive(from(2, MessageType::HeartbeatResponse, term));
    harness.trouble = Some(Trouble::Damaged);
    harness.tick();
    assert_eq!(harness.sent(MessageType::TimeoutNow).len(), 1);
}

#[test]
fn a_damaged_follower_campaigns_only_if_nobody_else_does() {
    let mut harness = Harness::new(3);
    harness.trouble = Some(Trouble::Damaged);
    harness.receive(from(2, MessageType::Heartbeat, 2));
    harness.persist();
    harness.tick();
    harness.receive(from(2, MessageType::TimeoutNow, 2));
    let campaigns = |_: &usize| {
        harness.tick();
        harness.driver.status().role != Role::Follower
    };
    assert_eq!((2..100).find(campaigns), Some(31));
}

#[test]
fn lost_elections_of_another_member_do_not_keep_a_damaged_one_back() {
    let mut harness = Harness::with(3, |config| config.pre_vote = false);
    harness.trouble = Some(Trouble::Damaged);
    harness.receive(append(2, 1, 1, 2));
    let campaigns = (1..200).any(|tick| {
        if tick % 19 == 0 {
            let term = harness.driver.status().term + 1;
            harness.receive(from(3, MessageType::RequestVote, term));
        }
        harness.persist();
        harness.tick();
        harness.driver.status().role != Role::Follower
    });
    assert!(campaigns);
}
