//! The simulated cluster: its members, its clock, and the checks on its final state.

mod audit;
mod crash_points;
mod network;
mod step;
mod tests;
mod workload;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::{ClusterId, MemberId};

use self::{audit::Auditor, network::Delivery};
use super::{
    machine::{Machine, MachineDisk, Outbox},
    process::Process,
    received_snapshots::ReceivedSnapshots,
    store::LogDisk,
};
use crate::{NodeConfig, Role, log::ENTRY_BYTES};

/// Returns the multiplier for the number of seeds, which long runs increase.
pub(crate) fn seeds_factor() -> u64 {
    let factor = std::env::var("SIMULATION_SEEDS_FACTOR").ok();
    factor.and_then(|factor| factor.parse().ok()).unwrap_or(1)
}

const MS: Duration = Duration::from_millis(1);

/// The parameters of a simulation. Probabilities are per mille, for each millisecond or message.
#[derive(Clone, Debug)]
struct Scenario {
    members: u64,
    loss: u32,
    duplication: u32,
    delay_ms_max: u64,
    /// Forwarded proposals that arrive several election timeouts late.
    late_proposal: u32,
    crash: u32,
    /// Graceful stops.
    stop: u32,
    partition: u32,
    stall: u32,
    /// How often a member's disk fills up or has free space again.
    disk_full: u32,
    /// The maximum time to install a snapshot.
    install_ms_max: u64,
    /// How long the cluster may be without a leader while a majority is running; 0 disables the check.
    leaderless_ms_max: u64,
    conf_change: u32,
    /// Leadership transfers.
    transfer: u32,
    propose: u32,
    read: u32,
    snapshot_count: u64,
    /// Roughly how many entries fit into one append.
    append_entries_max: u64,
    /// Whether writes and syncs may fail.
    disk_fails: bool,
}

impl Scenario {
    /// Three members, without requests.
    const NO_FAULTS: Scenario = Scenario {
        members: 3,
        loss: 0,
        duplication: 0,
        delay_ms_max: 1,
        late_proposal: 0,
        crash: 0,
        stop: 0,
        partition: 0,
        stall: 0,
        disk_full: 0,
        install_ms_max: 1,
        leaderless_ms_max: 0,
        conf_change: 0,
        transfer: 0,
        propose: 0,
        read: 0,
        snapshot_count: 50,
        append_entries_max: 3,
        disk_fails: false,
    };
}

struct Member {
    /// The members that it bootstraps the cluster with. Empty if it joins.
    initial_members: Vec<(MemberId, Bytes)>,
    disk: LogDisk,
    machine: MachineDisk,
    process: Option<Process>,
    /// The last applied index at the last graceful stop.
    applied_at_stop: u64,
    boot_count: u64,
    /// Whether its state machine makes applied entries durable. If not, a restart depends entirely on the log.
    flushes: bool,
    /// Whether it has left the cluster permanently.
    has_left: bool,
}

impl Member {
    /// Returns an independent copy of what would be left if the process were killed now.
    fn fork(&self) -> Member {
        let disk = LogDisk::from_disk(self.disk.0.lock().crash_point().after_kill());
        let machine = MachineDisk {
            state: Arc::new(self.machine.state.lock().clone().into()),
            received: self.machine.received.copy_to(disk.clone()),
            ..MachineDisk::default()
        };
        Member {
            initial_members: self.initial_members.clone(),
            disk,
            machine,
            process: None,
            ..*self
        }
    }
}

struct World {
    auditor: Auditor,
    seed: u64,
    rng: SmallRng,
    scenario: Scenario,
    now: Duration,
    members: BTreeMap<u64, Member>,
    deliveries: Vec<Delivery>,
    cut_links: BTreeSet<(u64, u64)>,
    next_id: u64,
    /// The request id at each index, as first applied by any member.
    applied_requests: BTreeMap<u64, u64>,
    /// All entries that were sent, by index and term.
    entries: BTreeMap<(u64, u64), Bytes>,
    acknowledged: BTreeMap<u64, u64>,
    failed: BTreeSet<u64>,
    leader_lost_count: usize,
    completed_reads: usize,
    snapshots_sent: usize,
    failed_writes: usize,
    conf_change_ids: BTreeSet<u64>,
    last_change_at: Duration,
    /// The time since which there has been no leader, although one could be elected.
    leaderless_since: Option<Duration>,
}

impl World {
    fn new(seed: u64, scenario: Scenario) -> Self {
        let members = scenario.members;
        let mut world = World::stopped(seed, scenario);
        for id in 1..=members {
            world.boot(id);
        }
        world
    }

    /// Creates a world whose members have never started.
    fn stopped(seed: u64, scenario: Scenario) -> Self {
        let ids: Vec<u64> = (1..=scenario.members).collect();
        let members = ids
            .iter()
            .map(|id| (MemberId(*id), Bytes::from_static(b"{}")));
        let members: Vec<_> = members.collect();
        let mut world = World {
            auditor: Auditor::default(),
            seed,
            rng: SmallRng::seed_from_u64(seed),
            scenario,
            now: Duration::ZERO,
            members: BTreeMap::new(),
            deliveries: Vec::new(),
            cut_links: BTreeSet::new(),
            next_id: 0,
            applied_requests: BTreeMap::new(),
            entries: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            failed: BTreeSet::new(),
            leader_lost_count: 0,
            completed_reads: 0,
            snapshots_sent: 0,
            failed_writes: 0,
            conf_change_ids: BTreeSet::new(),
            last_change_at: Duration::ZERO,
            leaderless_since: None,
        };
        for id in ids {
            world.add(id, &members);
        }
        world
    }

    /// Returns an independent copy of this world in which all members have just been killed.
    fn fork(&self) -> World {
        let members = self.members.iter().map(|(id, member)| (*id, member.fork()));
        World {
            auditor: self.auditor.fork(),
            rng: self.rng.clone(),
            scenario: self.scenario.clone(),
            members: members.collect(),
            deliveries: Vec::new(),
            cut_links: BTreeSet::new(),
            applied_requests: self.applied_requests.clone(),
            entries: self.entries.clone(),
            acknowledged: self.acknowledged.clone(),
            failed: self.failed.clone(),
            conf_change_ids: self.conf_change_ids.clone(),
            ..*self
        }
    }

    /// Adds a member with an empty disk, without starting it.
    fn add(&mut self, id: u64, initial_members: &[(MemberId, Bytes)]) {
        let disk = LogDisk::new(self.seed ^ (id << 24));
        let member = Member {
            initial_members: initial_members.to_vec(),
            machine: MachineDisk {
                received: ReceivedSnapshots::new(disk.clone()),
                ..MachineDisk::default()
            },
            disk,
            process: None,
            applied_at_stop: 0,
            boot_count: 0,
            flushes: true,
            has_left: false,
        };
        self.members.insert(id, member);
    }

    fn boot(&mut self, id: u64) {
        // Members do not tick at the same time.
        let epoch = self.now + self.rng.random_range(1..10) * MS - 10 * MS.min(self.now);
        self.boot_at(id, epoch);
    }

    /// Starts a member whose ticks are counted from `epoch`.
    fn boot_at(&mut self, id: u64, epoch: Duration) {
        let seed = self.seed;
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        member.boot_count += 1;
        let config = NodeConfig {
            tick: 10 * MS,
            snapshot_count: self.scenario.snapshot_count,
            catch_up_entries: self.scenario.snapshot_count / 2,
            append_bytes_max: self.scenario.append_entries_max * ENTRY_BYTES as u64,
            appends_in_flight_max: 4,
            committed_bytes_max: 6 * ENTRY_BYTES as u64,
            disk_stall_max: 300 * MS,
            request_timeout: 2_000 * MS,
            read_retry: 50 * MS,
            seed: Some(seed ^ (id << 32) ^ (member.boot_count << 48)),
            ..NodeConfig::new(MemberId(id), ClusterId(1))
        };
        let machine = Machine::open(member.machine.clone());
        // Half of the seeds prefer the WAL to snapshots.
        let storage = member.disk.open(id, &member.initial_members);
        let storage = storage.catch_up_by_size(seed % 2 == 1);
        let snapshot_index = storage.snapshot().map(|snapshot| snapshot.index());
        member.machine.received.retain_only(snapshot_index);
        if self.scenario.disk_fails {
            member.disk.fail_later(&mut self.rng);
        }
        // The commit index may be missing in the log if the state machine has the entry.
        let known_commit = storage
            .contents
            .hard_state
            .commit
            .max(machine.state.applied.0);
        let applied_at_stop = mem::take(&mut member.applied_at_stop);
        assert!(
            known_commit >= applied_at_stop,
            "member {id} stopped at {applied_at_stop}, but knows only {known_commit}"
        );
        let outbox = Arc::new(Outbox {
            removed: member.machine.removed.clone(),
            ..Outbox::default()
        });
        self.auditor.watch(id, &member.disk);
        let process = Process::start(config, storage, machine, outbox, epoch);
        member.process = Some(process);
    }

    fn process(&mut self, id: u64) -> Option<&mut Process> {
        self.members.get_mut(&id)?.process.as_mut()
    }

    fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a known member")
    }

    /// Returns the running leader with the highest term.
    fn leader(&self) -> Option<u64> {
        let processes = self.members.values().filter_map(|m| m.process.as_ref());
        let leaders = processes
            .map(Process::status)
            .filter(|status| status.role == Role::Leader);
        leaders
            .max_by_key(|status| status.term)
            .map(|status| status.id.0)
    }

    /// Kills the process, or simulates a power loss. Some of its in-progress writes may still reach the disk.
    fn crash(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let Some(mut process) = member.process.take() else {
            return;
        };
        if self.rng.random() {
            member.disk.fail_soon(&mut self.rng);
            // The process is gone, so the result does not matter.
            let _ = process.write();
        }
        drop(process);
        if self.rng.random_ratio(1, 3) {
            member.disk.kill();
        } else {
            member.disk.crash();
        }
    }

    /// Stops the process gracefully. Its log must then contain the commit index of all applied entries.
    fn stop(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let Some(process) = member.process.take() else {
            return;
        };
        if let Ok(state) = process.stop() {
            member.applied_at_stop = state.applied.0;
        }
        member.disk.crash();
    }

    fn chance(&mut self, per_mille: u32) -> bool {
        self.rng.random_range(0..1000) < per_mille
    }

    fn running_members(&self) -> Vec<u64> {
        let running = self.members.iter().filter(|(_, m)| m.process.is_some());
        running.map(|(id, _)| *id).collect()
    }

    /// Simulates one millisecond.
    fn step(&mut self) {
        self.now += MS;
        self.deliver();
        for id in self.running_members() {
            self.write(id);
            self.apply(id);
            self.run_raft(id);
            self.check_applied_entries(id);
            self.collect_messages(id);
            self.stop_if_removed(id);
        }
        self.check_leader();
    }

    /// Checks that a leader is elected soon if a majority is running and no link is cut.
    fn check_leader(&mut self) {
        let processes = || self.members.values().filter_map(|m| m.process.as_ref());
        let newest = processes().max_by_key(|p| p.state().applied);
        let has_quorum = newest.is_some_and(|newest| {
            let voters = newest.state().voters.clone();
            let is_running = |id: &&u64| self.members.get(id).is_some_and(|m| m.process.is_some());
            voters.iter().filter(is_running).count() > voters.len() / 2
        });
        let has_leader = processes().any(|p| p.status().role == Role::Leader);
        if has_leader
            || !has_quorum
            || !self.cut_links.is_empty()
            || self.scenario.leaderless_ms_max == 0
        {
            self.leaderless_since = None;
            return;
        }
        let since = *self.leaderless_since.get_or_insert(self.now);
        let waited_ms = (self.now - since).as_millis() as u64;
        assert!(
            waited_ms <= self.scenario.leaderless_ms_max,
            "no leader for {waited_ms} ms: {}",
            self.describe()
        );
    }

    /// Clears all faults and waits until all members agree.
    fn heal(&mut self) {
        self.cut_links.clear();
        for member in self.members.values_mut() {
            member.disk.set_full(false);
        }
        let fault_free = Scenario {
            disk_full: 0,
            loss: 0,
            late_proposal: 0,
            crash: 0,
            stop: 0,
            stall: 0,
            install_ms_max: 1,
            delay_ms_max: 3,
            ..self.scenario.clone()
        };
        self.scenario = fault_free;
        for _ in 0..20_000 {
            for (id, member) in &self.members {
                if member.process.is_none() && !member.has_left {
                    let id = *id;
                    self.boot(id);
                    break;
                }
            }
            self.step();
            if self.now.as_millis().is_multiple_of(50) && self.is_settled() {
                return;
            }
        }
        panic!("no agreement after all faults ended: {}", self.describe());
    }

    /// Whether all members of the configuration are up to date.
    fn is_settled(&self) -> bool {
        let leader = self
            .members
            .values()
            .filter_map(|m| m.process.as_ref())
            .find(|p| {
                let status = p.status();
                status.role == Role::Leader && p.state().applied.0 == status.last_index
            });
        let Some(leader) = leader else { return false };
        let state = leader.state().clone();
        let mut members = state.voters.iter().chain(&state.learners);
        let is_idle = self
            .deliveries
            .iter()
            .all(|delivery| delivery.message.entries.is_empty());
        is_idle
            && members.all(|id| {
                let member = self.members.get(id).and_then(|m| m.process.as_ref());
                member.is_some_and(|p| *p.state() == state)
            })
    }

    fn describe(&self) -> String {
        let members = self.members.iter().map(|(id, m)| {
            let process = m.process.as_ref().map(|p| {
                let status = p.status();
                let state = p.state();
                (
                    status.role,
                    status.term,
                    status.leader,
                    status.committed,
                    status.last_index,
                    state.applied,
                    state.conf_state.clone(),
                )
            });
            format!("\n{id}: gone {} {process:?}", m.has_left)
        });
        members.collect()
    }

    fn check_final_state(&self) {
        let mut index_by_request = BTreeMap::new();
        for (index, request) in self
            .applied_requests
            .iter()
            .filter(|(_, request)| **request != 0)
        {
            assert_eq!(
                index_by_request.insert(*request, *index),
                None,
                "applied twice"
            );
        }
        for (request, index) in &self.acknowledged {
            assert_eq!(
                index_by_request.get(request),
                Some(index),
                "acknowledged {request} is lost"
            );
        }
        for request in &self.failed {
            assert!(
                !index_by_request.contains_key(request),
                "{request} failed for certain, and is there"
            );
        }
    }
}
