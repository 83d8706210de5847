//! The scenarios in which a member crashes.

use bytes::Bytes;
use transport_core::raftpb::{ConfChangeType, EntryType};

use super::{Crashes, PanicContext};
use crate::{
    Status,
    sim::world::{Scenario, World, audit::Auditor},
};

const BASELINE: Scenario = Scenario {
    append_entries_max: 1000,
    snapshot_count: 1000,
    ..Scenario::NO_FAULTS
};

/// The request IDs of membership changes.
#[derive(Clone, Copy)]
enum RequestIds {
    Unique,
    Zero,
}

impl World {
    /// Returns a running cluster, its leader and its followers.
    fn running(scenario: Scenario) -> (World, u64, Vec<u64>) {
        let mut world = World::new(0, scenario);
        let leader = world.await_leader();
        world.put(leader, 8);
        world.run_until(World::is_settled);
        let mut followers = world.running_members();
        followers.retain(|id| *id != leader);
        (world, leader, followers)
    }

    fn await_leader(&mut self) -> u64 {
        self.run_until(|world| world.leader().is_some());
        self.leader().expect("a leader")
    }

    fn status(&self, id: u64) -> Status {
        let process = self.members[&id].process.as_ref();
        process.expect("the member is running").status()
    }

    fn has_caught_up(&self, id: u64) -> bool {
        let leader = self.leader().map(|leader| self.status(leader));
        leader.is_some_and(|leader| self.status(id).applied == leader.last_index)
    }

    /// Commits an entry of `bytes` bytes.
    fn put(&mut self, member: u64, bytes: usize) {
        let request = self.propose_sized(member, bytes);
        self.run_until(|world| world.acknowledged.contains_key(&request));
    }

    /// Commits a membership change, and starts the member if it is new.
    fn change_members(&mut self, leader: u64, kind: ConfChangeType, member: u64, ids: RequestIds) {
        let is_new = !self.members.contains_key(&member);
        let context = match kind {
            ConfChangeType::AddNode if !is_new => "promote",
            _ => "{}",
        };
        let last_index = self.status(leader).last_index;
        self.next_id += 1;
        let request = match ids {
            RequestIds::Unique => self.next_id,
            RequestIds::Zero => 0,
        };
        self.propose_change(leader, request, kind as i32, member, context);
        self.run_until(|world| {
            world.status(leader).last_index > last_index && world.has_caught_up(leader)
        });
    }

    /// Starts a member that is down, and returns its crashes until it has caught up.
    fn crashes_while_catching_up(&mut self, victim: u64) -> Crashes {
        let mut crashes = Crashes::new(victim);
        crashes.record_during(self, |world| world.boot(victim));
        crashes.record_until(self, |world| world.has_caught_up(victim));
        crashes
    }
}

/// A cluster grows from three voters to five. The victim and one other old member are a majority of the first three.
#[test]
fn survives_crashes_while_catching_up_across_additions_and_promotions() {
    use ConfChangeType::{AddLearnerNode, AddNode};
    let (mut world, leader, followers) = World::running(BASELINE);
    world.stop(followers[0]);
    for member in [4, 5] {
        world.change_members(leader, AddLearnerNode, member, RequestIds::Unique);
        world.change_members(leader, AddNode, member, RequestIds::Unique);
    }
    world.stop(followers[1]);
    world.put(leader, 8);
    let crashes = world.crashes_while_catching_up(followers[0]);
    crashes.restart_with_every_subset(7);
}

#[test]
fn survives_crashes_while_catching_up_across_conf_changes_with_id_zero() {
    let (mut world, leader, followers) = World::running(BASELINE);
    world.stop(followers[0]);
    for member in [4, 5] {
        world.change_members(leader, ConfChangeType::AddNode, member, RequestIds::Zero);
    }
    world.stop(followers[1]);
    world.put(leader, 8);
    let crashes = world.crashes_while_catching_up(followers[0]);
    crashes.restart_with_every_subset(5);
}

/// A cluster shrinks from five voters to three. The victim and the removed members are a majority of the first five.
#[test]
fn survives_crashes_while_catching_up_across_removals() {
    let (mut world, leader, followers) = World::running(Scenario {
        members: 5,
        ..BASELINE
    });
    world.stop(followers[0]);
    for member in &followers[1..3] {
        world.change_members(
            leader,
            ConfChangeType::RemoveNode,
            *member,
            RequestIds::Unique,
        );
    }
    world.put(leader, 8);
    let crashes = world.crashes_while_catching_up(followers[0]);
    crashes.restart_with_every_subset(5);
}

/// Returns a cluster of three that is running without member 1, whose entry is the first of the bootstrap.
fn without_first_member(scenario: Scenario) -> World {
    let mut world = World::stopped(0, scenario);
    world.boot(2);
    world.boot(3);
    let leader = world.await_leader();
    world.put(leader, 8);
    world
}

#[test]
fn survives_crashes_while_bootstrapping() {
    let crashes = without_first_member(BASELINE).crashes_while_catching_up(1);
    crashes.restart_with_every_subset(8);
}

#[test]
fn survives_crashes_while_receiving_the_bootstrap_entries_from_the_leader() {
    for append_entries_max in [1000, 1] {
        let mut world = without_first_member(Scenario {
            append_entries_max,
            ..BASELINE
        });
        world.member(1).initial_members.clear();
        let crashes = world.crashes_while_catching_up(1);
        crashes.restart_with_every_subset(8);
    }
}

/// One of the two victims is the candidate, and the other votes for it.
#[test]
fn survives_crashes_while_voting() {
    for follower in 0..2 {
        let (mut world, leader, followers) = World::running(BASELINE);
        world.stop(leader);
        let victim = followers[follower];
        let mut crashes = Crashes::new(victim);
        crashes.record_until(&mut world, |world| world.has_caught_up(victim));
        crashes.restart_with_every_subset(3);
    }
}

/// Isolates the leader, which appends entries that are never committed, and stops it. Returns its successor.
fn depose(world: &mut World, leader: u64, followers: &[u64]) -> u64 {
    let links = followers
        .iter()
        .map(|id| (leader.min(*id), leader.max(*id)));
    world.cut_links.extend(links);
    world.next_id += 1;
    let removal = ConfChangeType::RemoveNode as i32;
    world.propose_change(leader, world.next_id, removal, followers[0], "");
    for _ in 0..8 {
        world.propose(leader);
    }
    world.run_for(20, |_| false);
    world.stop(leader);
    world.cut_links.clear();
    world.await_leader()
}

#[test]
fn survives_crashes_while_overwriting_an_uncommitted_tail() {
    let (mut world, leader, followers) = World::running(BASELINE);
    let successor = depose(&mut world, leader, &followers);
    world.change_members(
        successor,
        ConfChangeType::AddLearnerNode,
        4,
        RequestIds::Unique,
    );
    world.change_members(successor, ConfChangeType::AddNode, 4, RequestIds::Unique);
    world.put(successor, 8);
    let crashes = world.crashes_while_catching_up(leader);
    crashes.restart_with_every_subset(6);
}

/// The snapshot replaces an uncommitted tail, and has a new member. The other members still have the entries that it
/// covers, and send those if they are elected.
#[test]
fn survives_crashes_while_installing_a_snapshot() {
    let (mut world, leader, followers) = World::running(Scenario {
        snapshot_count: 4,
        ..BASELINE
    });
    let successor = depose(&mut world, leader, &followers);
    world.scenario = BASELINE;
    for id in followers.into_iter().filter(|id| *id != successor) {
        world.stop(id);
        world.boot(id);
    }
    world.change_members(successor, ConfChangeType::AddNode, 4, RequestIds::Unique);
    for _ in 0..12 {
        world.put(successor, 8);
    }
    let snapshots_sent = world.snapshots_sent;
    let crashes = world.crashes_while_catching_up(leader);
    assert!(world.snapshots_sent > snapshots_sent);
    crashes.restart_with_every_subset(4);
}

/// The victim also takes snapshots, so that it purges old segments.
#[test]
fn survives_crashes_while_cutting_new_wal_segments() {
    let (mut world, leader, followers) = World::running(Scenario {
        snapshot_count: 2,
        ..BASELINE
    });
    let mut crashes = Crashes::new(followers[0]);
    for bytes in [5 << 10, 8, 5 << 10, 8, 8].repeat(3) {
        let request = world.propose_sized(leader, bytes);
        crashes.record_until(&mut world, |world| {
            world.acknowledged.contains_key(&request) && world.is_settled()
        });
    }
    let files = world.member(followers[0]).disk.files();
    assert!(!files.contains_key("0000000000000000-0000000000000000.wal"));
    crashes.restart_with_every_subset(8);
}

impl World {
    fn force_new_cluster(&mut self, id: u64) {
        let member = self.member(id);
        let applied = member.machine.state.lock().applied.0;
        let mut log = member.disk.open(id, &[]);
        let result = log.force_new_cluster(applied, &Bytes::new());
        result.expect("the disk works");
    }

    /// Starts a member after `force_new_cluster`. It must have the entries up to `committed`, and accept writes.
    fn restart_as_sole_member(&mut self, id: u64, committed: u64) {
        self.members.retain(|other, _| *other == id);
        self.auditor = Auditor::default();
        self.applied_requests.retain(|index, _| *index <= committed);
        self.acknowledged.retain(|_, index| *index <= committed);
        self.boot(id);
        self.put(id, 8);
        assert!(self.is_settled(), "{}", self.describe());
        self.check_final_state();
    }
}

/// After the crash, the operator either forces a new cluster again, or skips that because the other members are back.
#[test]
fn survives_crashes_during_force_new_cluster() {
    let (mut world, leader, followers) = World::running(BASELINE);
    let victim = followers[0];
    world.stop(followers[1]);
    // The victim acknowledges an entry, and does not learn that it is committed.
    world.put(leader, 8);
    let status = world.status(victim);
    assert!(status.committed < status.last_index);
    world.stop(victim);
    world.stop(leader);
    let mut crashes = Crashes::new(victim);
    crashes.record_during(&mut world, |world| world.force_new_cluster(victim));

    let mut completed_count = 0;
    for crash in crashes.by_outcome.values() {
        let _context = PanicContext(&crash.description);
        let mut retried = crash.world.fork();
        retried.force_new_cluster(victim);
        retried.restart_as_sole_member(victim, status.committed);

        let mut world = crash.world.fork();
        let log = world.member(victim).disk.open(victim, &[]);
        let last_kind = log
            .committed_entries(0)
            .last()
            .and_then(|entry| entry.kind());
        drop(log);
        if last_kind == Some(EntryType::ConfChange) {
            completed_count += 1;
            world.restart_as_sole_member(victim, status.committed);
        } else {
            crash.restart_with_every_subset(victim);
        }
    }
    assert!(completed_count == 1 && crashes.by_outcome.len() > 1);
}
