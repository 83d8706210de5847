//! The machines in a run, each with its disks and its member, and the faults that are active on them.
//!
//! The state of links, disks and clocks is derived from the list of faults, so faults may overlap in any way. As under
//! systemd, a member that exits is restarted.

mod exits;
pub mod flags;
mod members_file;
mod process;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use raft_node::disk::fault::FaultDisk;
use tokio::time::sleep;

use crate::{
    disk::{DiskHealth, Disks, create_bucket, empty_disks},
    history::InjectedFault,
    journal::Journal,
    member::Member,
    network::{Link, Network, second_url, url},
    plan::{Connections, Fault, Listing, MAX_MEMBERS, Settings, Volume},
    scheduler::Clock,
    system,
};

/// All machines of a run. Only tasks of the simulation's first process use this type, and they all run on one thread.
pub struct Cluster {
    pub journal: Journal,
    pub network: Network,
    pub settings: Settings,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    machines: BTreeMap<usize, Machine>,
    /// The active faults.
    faults: Vec<InjectedFault>,
}

struct Machine {
    disks: Disks,
    bucket: Option<FaultDisk>,
    member: Option<Arc<Member>>,
    /// The members in its `--initial-cluster`, with their URLs.
    initial_members: Vec<(usize, String)>,
    /// The URL at which the others reach it.
    url: String,
    /// The version and contents of its members file.
    members_file: Option<(usize, Listing)>,
    data_loss: DataLoss,
    /// Whether its member has exited because of that loss.
    has_rejected_disks: bool,
    /// Whether a server from another cluster runs in its place.
    is_foreign: bool,
    /// Whether that server runs without the members file.
    ignores_members_file: bool,
    /// Whether its replica continues alone, as a new cluster.
    is_survivor: bool,
    /// Whether the operator has requested its removal.
    is_leaving: bool,
    /// Whether a fault has paused it or slowed its disk since its member started.
    was_slow: bool,
}

/// Whether a machine has lost files that were synced.
#[derive(Clone, Copy, PartialEq)]
enum DataLoss {
    None,
    Undetected,
    /// Its member has failed since, and must not start again.
    Detected,
}

impl Cluster {
    /// Starts the initial members.
    pub fn start(settings: Settings, journal: Journal) -> Arc<Cluster> {
        let machine_count = if settings.members_file {
            MAX_MEMBERS
        } else {
            settings.members
        };
        let initial_ids: Vec<_> = (0..machine_count).collect();
        journal.lock().history.settings = settings.clone();
        let cluster = Arc::new(Cluster {
            journal,
            network: Network::default(),
            settings,
            state: Mutex::default(),
        });
        for machine_id in &initial_ids {
            cluster.add(*machine_id, initial_ids.clone());
            if cluster.settings.members_file {
                cluster.deliver_members_file(*machine_id, 0, cluster.settings.first_listing());
            }
        }
        cluster
    }

    /// The IDs of all machines.
    pub fn machine_ids(&self) -> Vec<usize> {
        self.state.lock().machines.keys().copied().collect()
    }

    /// The member on a machine, if it is running.
    pub fn member(&self, machine_id: usize) -> Option<Arc<Member>> {
        self.state.lock().machines.get(&machine_id)?.member.clone()
    }

    /// The most recently elected leader.
    pub fn leader(&self) -> usize {
        let journal = self.journal.lock();
        journal
            .history
            .leaders
            .last()
            .map_or(0, |leader| leader.member)
    }

    /// Adds a machine with empty disks, and starts its member. A second call has no effect.
    pub fn add(self: &Arc<Self>, machine_id: usize, initial_members: Vec<usize>) {
        let mut state = self.state.lock();
        let with_url = |machine_id| {
            let existing = state.machines.get(&machine_id);
            (
                machine_id,
                existing.map_or_else(|| url(machine_id), |machine| machine.url.clone()),
            )
        };
        let machine = Machine {
            disks: empty_disks(),
            bucket: (self.settings.backup).then(|| FaultDisk::new(rand::random())),
            member: None,
            initial_members: initial_members.into_iter().map(with_url).collect(),
            url: url(machine_id),
            members_file: None,
            data_loss: DataLoss::None,
            has_rejected_disks: false,
            is_foreign: false,
            ignores_members_file: false,
            is_survivor: false,
            is_leaving: false,
            was_slow: false,
        };
        let is_new = !state.machines.contains_key(&machine_id);
        state.machines.entry(machine_id).or_insert(machine);
        drop(state);
        if is_new {
            self.provision_bucket(machine_id);
        }
        self.record_machines();
        self.update();
    }

    /// Creates a new machine's backup directory, after the plan's outage if there is one.
    fn provision_bucket(self: &Arc<Self>, machine_id: usize) {
        let cluster = self.clone();
        let create = move || {
            let state = cluster.state.lock();
            let machine = state.machines.get(&machine_id);
            machine
                .iter()
                .flat_map(|machine| &machine.bucket)
                .for_each(create_bucket);
        };
        let Some(outage_ms) = self.settings.bucket_outage_ms else {
            return create();
        };
        tokio::spawn(async move {
            sleep(Duration::from_millis(outage_ms)).await;
            create();
        });
    }

    /// Records that the other members know a member by its second URL.
    pub fn use_second_url(&self, machine_id: usize) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.url = second_url(machine_id);
        }
    }

    /// A copy of the disks of a machine whose member is down.
    pub fn copy_disks(&self, machine_id: usize) -> Disks {
        let copy = self.state.lock().machines[&machine_id]
            .disks
            .each_ref()
            .map(FaultDisk::kill);
        // Copying a disk stops it.
        self.kill_process(machine_id, FaultDisk::kill);
        copy
    }

    /// Returns what is left of a machine's backup after a power loss. Its member can no longer write to it.
    pub fn crash_bucket(&self, machine_id: usize) -> Option<FaultDisk> {
        let state = self.state.lock();
        state.machines[&machine_id]
            .bucket
            .as_ref()
            .map(FaultDisk::crash)
    }

    /// Replaces the disks of a machine whose member is down. If `may_reject` is set, the member may reject them.
    pub fn swap_disks(&self, machine_id: usize, disks: Disks, may_reject: bool) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.disks = disks;
            machine.has_rejected_disks = false;
            machine.data_loss = if may_reject {
                DataLoss::Undetected
            } else {
                DataLoss::None
            };
        }
    }

    /// Mounts disks over those of a waiting member. Returns false if no member is running, or if it has open files.
    pub fn mount(&self, machine_id: usize, disks: &Disks) -> bool {
        let mut state = self.state.lock();
        let try_mount = |machine: &&mut Machine| {
            machine
                .member
                .as_ref()
                .is_some_and(|member| member.drive.mount(disks))
        };
        let machine = state.machines.get_mut(&machine_id).filter(try_mount);
        machine
            .map(|machine| machine.disks = disks.clone())
            .is_some()
    }

    /// Whether the member has exited because of the disks that it was last given.
    pub fn has_rejected_disks(&self, machine_id: usize) -> bool {
        self.state.lock().machines[&machine_id].has_rejected_disks
    }

    /// Gives the address of a machine whose member is down to a server from another cluster, or takes it back.
    pub fn set_foreign(&self, machine_id: usize, is_foreign: bool) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.is_foreign = is_foreign;
        }
    }

    pub fn is_foreign(&self, machine_id: usize) -> bool {
        self.state.lock().machines[&machine_id].is_foreign
    }

    /// The flags with which `etcdutl` restores this machine as a member of a cluster of all machines.
    pub fn restore_flags(&self, machine_id: usize) -> String {
        flags::restore_flags(&self.settings, machine_id, &self.machine_ids())
    }

    /// Allows a member to exit because it was removed.
    pub fn expect_removal(&self, machine_id: usize) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.is_leaving = true;
        }
    }

    /// Removes a machine permanently.
    pub fn remove(&self, machine_id: usize) {
        self.kill(machine_id);
        self.state.lock().machines.remove(&machine_id);
        self.record_machines();
    }

    /// Removes all other machines. From its next start, the replica on this one recovers their cluster.
    pub fn remove_all_except(&self, survivor: usize) {
        for machine_id in self.machine_ids() {
            if machine_id != survivor {
                self.remove(machine_id);
            } else if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
                machine.is_survivor = true;
            }
        }
    }

    fn record_machines(&self) {
        let machines = (system::now(), self.machine_ids());
        self.journal.lock().history.machines.push(machines);
    }

    /// Injects a network, disk, clock or process fault until `future` completes.
    pub async fn inject_fault<T>(
        self: &Arc<Self>,
        injection: &InjectedFault,
        future: impl Future<Output = T>,
    ) -> T {
        for machine_id in injection.members.iter().copied() {
            match injection.fault {
                Fault::Reset => self.network.reset(machine_id),
                Fault::Kill => self.kill(machine_id),
                // The others notice nothing until the machine is back.
                Fault::PowerLoss => self.kill_process(machine_id, FaultDisk::crash),
                Fault::Stop => self
                    .member(machine_id)
                    .iter()
                    .for_each(|member| member.stop()),
                _ => {}
            }
        }
        self.state.lock().faults.push(injection.clone());
        self.update();
        let result = future.await;
        self.state
            .lock()
            .faults
            .extract_if(.., |other| other == injection)
            .next();
        self.update();
        result
    }

    fn kill(&self, machine_id: usize) {
        self.kill_process(machine_id, FaultDisk::kill);
        self.network.leave(machine_id);
    }

    fn kill_process(&self, machine_id: usize, surviving_state: fn(&FaultDisk) -> FaultDisk) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.disks = machine.disks.each_ref().map(surviving_state);
            machine.bucket = machine.bucket.as_ref().map(surviving_state);
            if let Some(member) = machine.member.take() {
                member.process.kill();
                member.exited.cancel();
            }
        }
    }

    /// Updates all links and machines to match the active faults.
    fn update(self: &Arc<Self>) {
        let machine_ids = self.machine_ids();
        let State { machines, faults } = &mut *self.state.lock();
        for (machine_id, machine) in machines {
            for to in &machine_ids {
                self.network
                    .set_link(*machine_id, *to, self.link(faults, machine_id, to));
            }
            let percent = *self.settings.clock_rates.get(*machine_id).unwrap_or(&100);
            let mut clock = Clock {
                rate: f64::from(percent) / 100.0,
                ..Clock::default()
            };
            let mut is_down = false;
            let mut is_paused = false;
            let mut is_slow = false;
            let machine_faults = || {
                faults
                    .iter()
                    .filter(|injection| injection.members.contains(machine_id))
            };
            for injection in machine_faults() {
                match injection.fault {
                    Fault::Kill | Fault::PowerLoss | Fault::Stop => is_down = true,
                    Fault::Pause => is_paused = true,
                    Fault::Clock { seconds } => {
                        let wall_secs = clock
                            .wall_epoch
                            .as_secs()
                            .saturating_add_signed(seconds.into());
                        clock.wall_epoch = Duration::from_secs(wall_secs);
                    }
                    Fault::SlowDisk { .. } | Fault::HungDisk { .. } => is_slow = true,
                    _ => {}
                }
            }
            if machine.member.is_none() && !is_down {
                self.start_member(*machine_id, machine, clock);
            }
            machine.was_slow |= is_slow || is_paused;
            if let Some(member) = &machine.member {
                let health = |volume| {
                    self.disk_health(
                        machine_faults().filter(|injection| injection.affects_disk(volume)),
                    )
                };
                member
                    .drive
                    .set_health([Volume::Data, Volume::Log].map(health));
                member.process.set_paused(is_paused);
                member.process.set_wall_clock(clock.wall_epoch);
            }
        }
    }

    /// The state of a disk with these faults.
    fn disk_health<'a>(&self, faults: impl Iterator<Item = &'a InjectedFault>) -> DiskHealth {
        let mut health = DiskHealth {
            delay: Duration::from_micros(self.settings.disk_us),
            ..DiskHealth::default()
        };
        for injection in faults {
            match injection.fault {
                Fault::SlowDisk { ms } => health.delay = Duration::from_millis(ms),
                Fault::HungDisk { writes } => {
                    health.hangs = true;
                    health.is_frozen |= writes;
                }
                Fault::FullDisk => (health.is_full, health.reports_full) = (true, true),
                Fault::UsedQuota => health.is_full = true,
                Fault::DiskErrors { percent } => health.error_rate = to_fraction(percent),
                _ => {}
            }
        }
        health
    }

    fn link(&self, faults: &[InjectedFault], from: &usize, to: &usize) -> Link {
        let mut link = Link {
            max_latency: Duration::from_micros(self.settings.network_us),
            ..Link::default()
        };
        for InjectedFault { fault, members, .. } in faults {
            let source_affected = members.contains(from);
            let target_affected = members.contains(to);
            match *fault {
                Fault::Cut => link.is_closed |= source_affected != target_affected,
                Fault::Split => link.is_closed |= source_affected && target_affected,
                Fault::Deaf | Fault::PowerLoss => link.is_closed |= target_affected,
                Fault::Mute => link.is_closed |= source_affected,
                Fault::Firewall => link.refuses_connections |= source_affected,
                Fault::Unreachable => link.refuses_connections |= target_affected,
                Fault::Reject(Connections::Inbound) => {
                    link.resets_connections |= !source_affected && target_affected
                }
                Fault::Reject(Connections::Outbound) => {
                    link.resets_connections |= source_affected && !target_affected
                }
                Fault::Reject(Connections::Both) => {
                    link.resets_connections |= source_affected != target_affected
                }
                Fault::Reject(Connections::Among) => {
                    link.resets_connections |= source_affected && target_affected
                }
                Fault::SlowNetwork { ms } if source_affected || target_affected => {
                    link.max_latency = Duration::from_millis(ms)
                }
                Fault::Narrow { mb } if source_affected || target_affected => {
                    link.rate = Some(u64::from(mb.max(1)) * 1_000_000)
                }
                Fault::PacketLoss { percent } if source_affected || target_affected => {
                    link.loss = to_fraction(percent)
                }
                _ => {}
            }
        }
        link
    }
}

fn to_fraction(percent: u8) -> f64 {
    f64::from(percent.min(100)) / 100.0
}
