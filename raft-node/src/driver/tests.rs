//! Unit tests for the driver. Each test checks one behaviour.

use bytes::Bytes;
use testkit::raftpb;
use transport_core::raftpb::{Message, MessageType, Snapshot};

use std::sync::atomic::Ordering;

use super::{
    harness::{Harness, append, message_from, proposal},
    *,
};
use crate::{
    ProposeError,
    messages::{ApplyTask, FileTask, WalTask},
};

#[test]
fn a_leader_sends_one_append_per_batch_in_parallel_with_its_write() {
    let mut harness = Harness::new(3).become_leader();
    harness
        .driver
        .propose(harness.now, vec![proposal(1), proposal(2)]);
    harness.driver.propose(harness.now, vec![proposal(3)]);
    harness.run_until_idle();
    let appends = harness.take_sent(MessageType::Append);
    let append_sizes: Vec<_> = appends.iter().map(|m| (m.to, m.entries.len())).collect();
    assert_eq!(append_sizes.len(), 2, "one per follower: {append_sizes:?}");
    assert!(append_sizes.iter().all(|(_, entries)| *entries == 3));
    assert_eq!(harness.jobs.len(), 1, "and nothing is durable yet");
    assert!(harness.jobs[0].sync && harness.jobs[0].messages.is_empty());
}

#[test]
fn a_follower_acknowledges_only_durable_entries() {
    let mut harness = Harness::new(3);
    harness.receive(append(2, 1, 1, 2));
    harness.receive(Message {
        commit: 1,
        ..message_from(2, MessageType::Heartbeat, 2)
    });
    harness.propose(7);
    let kinds: Vec<_> = harness.sent.drain(..).map(|m| m.msg_type).collect();
    let heartbeat_response = MessageType::HeartbeatResponse as i32;
    let propose = MessageType::Propose as i32;
    assert_eq!(kinds, [heartbeat_response, propose], "these leave at once");
    harness.persist();
    let acks = harness.take_sent(MessageType::AppendResponse);
    assert_eq!(acks.iter().map(|m| m.index).collect::<Vec<_>>(), [3]);
    // The same append again, with no write in progress: the response does not wait for the disk.
    harness.receive(append(2, 1, 1, 2));
    assert_eq!(harness.take_sent(MessageType::AppendResponse).len(), 1);
}

#[test]
fn nothing_is_applied_before_it_is_durable() {
    let mut harness = Harness::new(3);
    harness.receive(Message {
        commit: 3,
        ..append(2, 1, 1, 2)
    });
    assert!(harness.tasks.is_empty(), "committed, but not durable here");
    harness.persist();
    let ApplyTask::Entries { entries, .. } = &harness.tasks[0] else {
        panic!("entries")
    };
    assert_eq!(entries.len(), 2);
}

#[test]
fn elections_wait_for_the_disk() {
    let mut harness = Harness::new(3);
    harness.receive(append(2, 1, 1, 2));
    for _ in 0..50 {
        harness.tick();
    }
    harness.receive(message_from(2, MessageType::TimeoutNow, 2));
    assert_eq!(harness.driver.status().role, Role::Follower);
    harness.persist();
    assert_eq!(harness.driver.status().role, Role::Candidate, "obeyed late");
    harness.persist();
    let votes = harness.take_sent(MessageType::RequestVote);
    assert_eq!(votes.len(), 2);
    assert_eq!(&votes[0].context[..], b"CampaignTransfer");
}

#[test]
fn reads_wait_for_the_first_commit_of_a_term() {
    let mut harness = Harness::new(3).elect();
    harness.driver.read(harness.now, 1);
    harness.run_until_idle();
    assert!(
        harness.take_sent(MessageType::Heartbeat).is_empty(),
        "no request yet"
    );
    harness.persist();
    harness.acknowledge(2, 2);
    let heartbeats = harness.take_sent(MessageType::Heartbeat);
    assert_eq!(heartbeats[0].context.len(), 24);
    let term = harness.driver.status().term;
    harness.receive(Message {
        context: heartbeats[0].context.clone(),
        ..message_from(3, MessageType::HeartbeatResponse, term)
    });
    assert_eq!(harness.reads, [(1, 2)]);
}

#[test]
fn a_read_index_response_echoes_the_request_context() {
    let mut harness = Harness::new(3).become_leader();
    let remote_context = Bytes::from_static(b"8 bytes.");
    harness.driver.read(harness.now, 5);
    harness.receive(Message {
        entries: vec![raftpb::proposal(remote_context.clone())],
        ..message_from(3, MessageType::ReadIndex, 0)
    });
    let heartbeats = harness.take_sent(MessageType::Heartbeat);
    let context = heartbeats[0].context.clone();
    assert_ne!(
        context, remote_context,
        "raft sees only contexts of this member"
    );
    assert_eq!(heartbeats.len(), 2, "both reads share a request");
    let term = harness.driver.status().term;
    harness.receive(Message {
        context,
        ..message_from(2, MessageType::HeartbeatResponse, term)
    });
    let responses = harness.take_sent(MessageType::ReadIndexResponse);
    assert_eq!(
        (responses[0].to, responses[0].index, responses[0].term),
        (3, 2, term)
    );
    assert_eq!(responses[0].entries[0].data, remote_context);
    assert_eq!(harness.reads, [(5, 2)]);
}

#[test]
fn the_commit_index_is_persisted_with_the_next_write_or_tick() {
    let mut harness = Harness::new(3).become_leader();
    harness.tick();
    harness.persist();
    harness.propose(1);
    harness.persist();
    harness.acknowledge(2, 3);
    assert!(harness.jobs.is_empty(), "committed, and no write");
    harness.propose(2);
    let state = harness.jobs[0]
        .hard_state
        .expect("written with the next job");
    assert_eq!(state.commit, 3);
    harness.persist();
    harness.acknowledge(2, 4);
    harness.tick();
    assert!(
        !harness.jobs[0].sync,
        "or is written, unsynced, at the next tick"
    );
    assert_eq!(harness.jobs[0].hard_state.map(|s| s.commit), Some(4));
}

#[test]
fn a_leader_with_a_stalled_disk_sends_heartbeats_and_transfers_leadership() {
    let mut harness = Harness::new(3).become_leader();
    let started = harness.now;
    let mut successors = Vec::new();
    while successors.is_empty() {
        harness.propose(1);
        harness.sent.clear();
        harness.tick();
        let last_index = harness.driver.status().last_index;
        harness.acknowledge(2, last_index - 1);
        harness.acknowledge(3, last_index);
        assert_eq!(harness.take_sent(MessageType::Heartbeat).len(), 2);
        let term = harness.driver.status().term;
        harness.receive(message_from(3, MessageType::HeartbeatResponse, term));
        successors = harness.take_sent(MessageType::TimeoutNow);
        assert!(harness.now < started + 2 * harness.driver.cx.config.disk_stall_max);
    }
    assert_eq!(successors[0].to, 3, "its log is complete");
    harness.propose(2);
    assert!(
        harness.failed_proposals.is_empty(),
        "waits until the new leader is known"
    );
}

#[test]
fn entries_count_as_catch_up_only_if_committed_before_they_were_sent() {
    for (commit, expected) in [(1, false), (4, true)] {
        let mut harness = Harness::new(3);
        harness.receive(Message {
            commit,
            ..append(2, 1, 1, 3)
        });
        harness.receive(Message {
            commit: 4,
            ..append(2, 4, 2, 0)
        });
        harness.persist();
        let last = harness.tasks.iter().rev().find_map(|task| match task {
            ApplyTask::Entries {
                is_catching_up: are_late,
                ..
            } => Some(*are_late),
            _ => None,
        });
        assert_eq!(last, Some(expected));
    }
}

#[test]
fn a_follower_with_an_apply_backlog_drops_appends_but_responds_to_heartbeats() {
    let mut harness = Harness::with_config(3, |config| config.apply_backlog_bytes_max = 100);
    harness.receive(Message {
        commit: 4,
        ..append(2, 1, 1, 3)
    });
    harness.persist();
    assert!(harness.driver.is_backlogged());
    harness.sent.clear();
    harness.receive(append(2, 4, 2, 1));
    assert_eq!(harness.driver.status().last_index, 4, "dropped");
    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    assert_eq!(harness.take_sent(MessageType::HeartbeatResponse).len(), 1);
    harness.apply();
    harness.receive(append(2, 4, 2, 1));
    assert_eq!(harness.driver.status().last_index, 5);
}

#[test]
fn a_followers_entries_share_one_budget_but_uncommitted_ones_cannot_exhaust_it() {
    let mut harness = Harness::with_config(3, |config| {
        config.snapshot_bytes = 1;
        config.follower_bytes_max = 10_000;
    });
    let mut accepts = |persists: bool, commit: u64| {
        if persists {
            harness.persist();
        }
        let last = harness.driver.status().last_index;
        let mut message = append(2, last, last.min(2), 3);
        message
            .entries
            .iter_mut()
            .for_each(|entry| entry.data = vec![0; 4000].into());
        harness.receive(Message { commit, ..message });
        harness.driver.status().last_index > last
    };
    assert!(accepts(false, 0));
    assert!(!accepts(false, 0), "the entries wait for the WAL");
    assert!(accepts(true, 0) && accepts(true, 7));
    assert!(!accepts(true, 7), "the entries wait for the state machine");
    harness.apply();
    harness.receive(append(2, 10, 2, 1));
    assert_eq!(
        harness.driver.status().last_index,
        10,
        "they wait for a snapshot"
    );
}

#[test]
fn a_single_member_leads_after_its_first_tick() {
    let mut harness = Harness::new(1);
    harness.tick();
    assert!(harness.driver.is_leader());
    harness.propose(1);
    harness.persist();
    harness.driver.read(harness.now, 3);
    harness.run_until_idle();
    assert_eq!(harness.reads, [(3, 3)], "no other member is needed");
}

#[test]
fn only_a_sole_voter_that_may_campaign_is_elected_before_the_first_tick() {
    for (voters, may_campaign, is_elected) in [(1, true, true), (1, false, false), (3, true, false)]
    {
        let mut harness = Harness::new(voters);
        harness.driver.election.may_campaign_alone = Box::new(move || may_campaign);
        let term = harness.driver.status().term;
        harness.event(Event::CampaignAlone);
        harness.persist();
        assert_eq!(harness.driver.is_leader(), is_elected);
        assert_eq!(harness.driver.status().term, term + u64::from(is_elected));
        assert_eq!(harness.driver.cx.raw_node.raft.election_elapsed, 0);
    }
}

#[test]
fn election_ticks_fast_forward_only_without_a_leader_and_never_to_the_timeout() {
    let mut harness = Harness::new(3);
    harness.event(Event::AdvanceElection { ticks: 8 });
    assert_eq!(harness.driver.cx.raw_node.raft.election_elapsed, 8);
    harness.event(Event::AdvanceElection { ticks: 1000 });
    assert_eq!(harness.driver.cx.raw_node.raft.election_elapsed, 9);
    harness.receive(message_from(2, MessageType::Heartbeat, 2));
    harness.event(Event::AdvanceElection { ticks: 8 });
    assert_eq!(
        harness.driver.cx.raw_node.raft.election_elapsed, 0,
        "there is a leader"
    );
}

#[test]
fn a_proposal_bound_to_a_term_is_never_appended_in_another() {
    let bound_proposal = |id, term| Proposal {
        term: Some(term),
        ..proposal(id)
    };
    let mut harness = Harness::new(3);
    harness.receive(append(2, 1, 1, 1));
    harness.persist();
    harness
        .driver
        .propose(harness.now, vec![bound_proposal(1, 2)]);
    harness.run_until_idle();
    assert!(
        harness.take_sent(MessageType::Propose).is_empty(),
        "not forwarded"
    );

    let mut harness = harness.become_leader();
    let term = harness.driver.status().term;
    let proposals = vec![
        bound_proposal(2, term - 1),
        bound_proposal(3, term),
        proposal(4),
    ];
    harness.driver.propose(harness.now, proposals);
    harness.run_until_idle();
    assert_eq!(harness.jobs[0].entries.len(), 2);
    let stale_term = |id| (id, ProposeError::TermOver);
    assert_eq!(harness.failed_proposals, [stale_term(1), stale_term(2)]);
}

#[test]
fn the_state_machine_learns_of_its_leadership_after_all_earlier_entries() {
    let mut harness = Harness::new(3);
    // An entry of term 2 that is not committed.
    harness.receive(append(2, 1, 1, 1));
    harness.persist();
    let mut harness = harness.elect();
    let describe_tasks = |harness: &Harness| -> Vec<String> {
        let describe = |describe: &ApplyTask| match describe {
            ApplyTask::Entries { entries, .. } => format!("{} entries", entries.len()),
            ApplyTask::Leadership { is_leader, term } => format!("leads {is_leader} {term}"),
            _ => "other".into(),
        };
        harness.tasks.iter().map(describe).collect()
    };
    assert_eq!(
        describe_tasks(&harness),
        [""; 0],
        "elected, and nothing is committed"
    );
    harness.persist();
    harness.acknowledge(2, 3);
    assert_eq!(describe_tasks(&harness), ["2 entries", "leads true 3"]);
    harness.tasks.clear();
    harness.receive(message_from(2, MessageType::Heartbeat, 4));
    assert_eq!(describe_tasks(&harness), ["leads false 4"]);
}

fn snapshot_at(harness: &Harness, index: u64) -> Box<Snapshot> {
    let members = harness.driver.membership.configuration.clone();
    Box::new(raftpb::snapshot(index, 2, members, ""))
}

/// Returns a single-member cluster that has applied `proposals` proposals, the first at index 3.
fn harness_with_applied(proposals: u64, adjust: impl FnOnce(&mut NodeConfig)) -> Harness {
    let mut harness = Harness::with_config(1, adjust);
    harness.tick();
    for id in 0..proposals {
        harness.propose(id);
    }
    harness.persist();
    harness.apply();
    harness
}

#[test]
fn a_forced_snapshot_waits_until_the_state_is_durable_at_its_index() {
    let mut harness = harness_with_applied(5, |_| {});
    harness.event(Event::ForceSnapshot { index: 5 });
    for durable in [0, 3, 4] {
        harness.durable.store(durable, Ordering::SeqCst);
        harness.tick();
        assert!(harness.tasks.is_empty(), "{durable} is not enough");
    }
    harness.durable.store(6, Ordering::SeqCst);
    harness.tick();
    harness.tick();
    assert!(
        matches!(harness.tasks[..], [ApplyTask::TakeSnapshot]),
        "once"
    );
    let snapshot = snapshot_at(&harness, 6);
    harness.event(Event::SnapshotTaken(Some(snapshot.clone())));
    assert!(matches!(harness.files[..], [FileTask::Save(_)]));
    harness.event(Event::SnapshotFile(Some(snapshot)));
    harness.event(Event::SnapshotSaved { index: 6 });
    harness.tasks.clear();
    harness.tick();
    assert!(harness.tasks.is_empty());
    assert_eq!(harness.driver.status().snapshot_index, 6);
}

#[test]
fn persists_on_snapshot_takes_the_snapshot_before_the_state_is_durable() {
    let mut harness = harness_with_applied(5, |_| {});
    harness.driver.snapshots.persists_on_snapshot = true;
    harness.durable.store(3, Ordering::SeqCst);
    harness.event(Event::ForceSnapshot { index: 7 });
    harness.tick();
    assert!(matches!(harness.tasks[..], [ApplyTask::TakeSnapshot]));
    harness.event(Event::SnapshotTaken(Some(snapshot_at(&harness, 7))));
    harness.tick();
    assert!(harness.files.is_empty(), "its state could still be lost");
    harness.durable.store(7, Ordering::SeqCst);
    harness.tick();
    assert!(matches!(harness.files[..], [FileTask::Save(_)]));
}

#[test]
fn a_snapshot_is_written_once_its_state_is_durable_and_old_files_are_removed_later() {
    let mut harness = harness_with_applied(8, |config| config.snapshot_count = 10);
    harness.durable.store(4, Ordering::SeqCst);
    harness.tick();
    assert!(
        harness.tasks.is_empty(),
        "ten entries, and Go wants one more"
    );
    harness.propose(8);
    harness.persist();
    harness.apply();
    harness.tick();
    assert!(matches!(harness.tasks[..], [ApplyTask::TakeSnapshot]));
    let snapshot = snapshot_at(&harness, 11);
    harness.event(Event::SnapshotTaken(Some(snapshot.clone())));
    harness.tick();
    assert!(harness.files.is_empty(), "its state could still be lost");
    harness.durable.store(12, Ordering::SeqCst);
    harness.tick();
    assert!(matches!(harness.files[..], [FileTask::Save(_)]));
    harness.event(Event::SnapshotFile(Some(snapshot)));
    harness.event(Event::SnapshotSaved { index: 11 });
    harness.files.clear();
    let saved_at = harness.now;
    while harness.files.is_empty() {
        harness.tick();
    }
    assert_eq!((harness.now - saved_at).as_secs(), 30);
    assert!(matches!(harness.files[..], [FileTask::Purge(11)]));
}

#[test]
fn a_failed_snapshot_file_write_is_retried() {
    let mut harness = harness_with_applied(20, |config| config.snapshot_count = 10);
    harness.durable.store(12, Ordering::SeqCst);
    for _ in 0..3 {
        harness.tick();
        assert!(matches!(harness.tasks.pop(), Some(ApplyTask::TakeSnapshot)));
        let snapshot = snapshot_at(&harness, 12);
        harness.event(Event::SnapshotTaken(Some(snapshot)));
        harness.event(Event::SnapshotFile(None));
        for _ in 1..harness.driver.cx.config.election_ticks {
            harness.tick();
        }
        assert!(harness.tasks.is_empty(), "not at once");
    }
}

#[test]
fn only_durable_entries_are_compacted() {
    let mut harness = harness_with_applied(20, |config| {
        config.snapshot_count = 10;
        config.catch_up_entries = 3;
    });
    harness.durable.store(8, Ordering::SeqCst);
    harness.tick();
    assert!(matches!(harness.tasks.pop(), Some(ApplyTask::TakeSnapshot)));
    let snapshot = snapshot_at(&harness, 8);
    harness.event(Event::SnapshotTaken(Some(snapshot.clone())));
    harness
        .driver
        .handle_event(harness.now, Event::SnapshotFile(Some(snapshot)));
    let effects = harness.driver.run_until_idle(harness.now);
    assert!(matches!(effects.wal.last(), Some(WalTask::Snapshot(_))));
    assert_eq!(
        harness.driver.cx.raw_node.store().first(),
        1,
        "the record is not durable yet"
    );
    harness.event(Event::SnapshotSaved { index: 8 });
    assert_eq!(
        harness.driver.cx.raw_node.store().first(),
        6,
        "three entries are kept for slow followers"
    );
    assert_eq!(harness.driver.status().snapshot_index, 8);
}

#[test]
fn the_backoff_after_a_failed_snapshot_grows() {
    let mut harness = Harness::new(3).become_leader();
    let to = MemberId(2);
    let mut ticks_until_retry = |ok| {
        let progress = harness.driver.cx.raw_node.raft.mut_prs().get_mut(2);
        progress.expect("a member").become_snapshot(2);
        harness.event(Event::SnapshotReport { to, ok });
        let mut ticks = 0;
        while harness
            .driver
            .cx
            .raw_node
            .raft
            .prs()
            .get(2)
            .expect("a member")
            .pending_snapshot
            > 0
        {
            let term = harness.driver.status().term;
            harness.receive(message_from(3, MessageType::HeartbeatResponse, term));
            harness.tick();
            harness.persist();
            ticks += 1;
        }
        ticks
    };
    let backoffs = [false; 8].map(&mut ticks_until_retry);
    assert_eq!(backoffs, [0, 3, 5, 10, 20, 40, 80, 80]);
    assert_eq!([true, false].map(ticks_until_retry), [0, 0]);
}

#[test]
fn a_full_disk_triggers_a_snapshot_if_it_would_free_enough_space() {
    let mut harness = harness_with_applied(5, |_| {});
    harness.durable.store(5, Ordering::SeqCst);
    for (bytes, snapshots) in [(1 << 20, 0), (4 << 20, 1)] {
        harness.driver.snapshots.on_applied(bytes);
        harness.event(Event::ReclaimSpace);
        harness.tick();
        assert_eq!(harness.tasks.len(), snapshots);
    }
}
