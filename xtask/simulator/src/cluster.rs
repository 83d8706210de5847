//! The machines of a run, each with its disks and its member, and the faults that are at work on them.
//!
//! The state of links, disks and clocks follows from the list of faults, so faults may overlap in any way. As under
//! systemd, a member that has ended is started again.

mod exits;
mod flags;
mod members_file;
mod process;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use raft_node::disk::fault::FaultDisk;
use tokio::time::sleep;

use crate::{
    disk::{Disks, Health, create_bucket, empty_disks},
    history::Harm,
    journal::Journal,
    member::Member,
    network::{Link, Network, second_url, url},
    plan::{Connections, Fault, Listing, MEMBERS_MAX, Settings, Volume},
    scheduler::Clock,
    system,
};

/// All machines. Only tasks of the first process use it, and these share one thread.
pub struct Cluster {
    pub journal: Journal,
    pub network: Network,
    pub settings: Settings,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    machines: BTreeMap<usize, Machine>,
    /// The faults at work.
    faults: Vec<Harm>,
}

struct Machine {
    disks: Disks,
    bucket: Option<FaultDisk>,
    member: Option<Arc<Member>>,
    /// The members in its `--initial-cluster`, with their URLs.
    initial: Vec<(usize, String)>,
    /// The URL at which the others reach it.
    url: String,
    /// The version and contents of its members file.
    file: Option<(usize, Listing)>,
    loss: Loss,
    /// Whether its member has ended because of that loss.
    has_refused: bool,
    /// Whether a server of another cluster runs in its place.
    is_stranger: bool,
    /// Whether that server runs without the members file.
    is_stray: bool,
    /// Whether its replica continues alone, as a new cluster.
    is_survivor: bool,
    /// Whether the operator has asked for its removal.
    is_leaving: bool,
    /// Whether a fault has paused it or slowed its disk since its member started.
    was_slow: bool,
}

/// Whether a machine has lost files that were synced.
#[derive(Clone, Copy, PartialEq)]
enum Loss {
    None,
    Unnoticed,
    /// Its member has failed since, and must not start again.
    Noticed,
}

impl Cluster {
    /// Starts the first members.
    pub fn start(settings: Settings, journal: Journal) -> Arc<Cluster> {
        let machines = if settings.members_file {
            MEMBERS_MAX
        } else {
            settings.members
        };
        let first: Vec<_> = (0..machines).collect();
        journal.open().history.settings = settings.clone();
        let cluster = Arc::new(Cluster {
            journal,
            network: Network::default(),
            settings,
            state: Mutex::default(),
        });
        for number in &first {
            cluster.add(*number, first.clone());
            if cluster.settings.members_file {
                cluster.deliver(*number, 0, cluster.settings.first_listing());
            }
        }
        cluster
    }

    /// The numbers of all machines.
    pub fn numbers(&self) -> Vec<usize> {
        self.state.lock().machines.keys().copied().collect()
    }

    /// The member on a machine, if it runs.
    pub fn member(&self, number: usize) -> Option<Arc<Member>> {
        self.state.lock().machines.get(&number)?.member.clone()
    }

    /// The member that was elected last.
    pub fn leader(&self) -> usize {
        let pages = self.journal.open();
        pages
            .history
            .leaders
            .last()
            .map_or(0, |leader| leader.member)
    }

    /// Adds a machine with empty disks, and starts its member. A second call has no effect.
    pub fn add(self: &Arc<Self>, number: usize, initial: Vec<usize>) {
        let mut state = self.state.lock();
        let with_url = |number| {
            let known = state.machines.get(&number);
            (
                number,
                known.map_or_else(|| url(number), |machine| machine.url.clone()),
            )
        };
        let machine = Machine {
            disks: empty_disks(),
            bucket: (self.settings.backup).then(|| FaultDisk::new(rand::random())),
            member: None,
            initial: initial.into_iter().map(with_url).collect(),
            url: url(number),
            file: None,
            loss: Loss::None,
            has_refused: false,
            is_stranger: false,
            is_stray: false,
            is_survivor: false,
            is_leaving: false,
            was_slow: false,
        };
        let is_new = !state.machines.contains_key(&number);
        state.machines.entry(number).or_insert(machine);
        drop(state);
        if is_new {
            self.provide_bucket(number);
        }
        self.record_machines();
        self.update();
    }

    /// Creates a new machine's backup directory, after the plan's outage if there is one.
    fn provide_bucket(self: &Arc<Self>, number: usize) {
        let cluster = self.clone();
        let create = move || {
            let state = cluster.state.lock();
            let machine = state.machines.get(&number);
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

    /// Notes that the other members know a member by its second URL.
    pub fn use_second_url(&self, number: usize) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.url = second_url(number);
        }
    }

    /// A copy of the disks of a machine whose member is down.
    pub fn copy_disks(&self, number: usize) -> Disks {
        let copy = self.state.lock().machines[&number]
            .disks
            .each_ref()
            .map(FaultDisk::kill);
        // A disk that was copied has stopped.
        self.end_process(number, FaultDisk::kill);
        copy
    }

    /// What a power loss leaves of the backup of a machine. Its member can send no more.
    pub fn crash_bucket(&self, number: usize) -> Option<FaultDisk> {
        let state = self.state.lock();
        state.machines[&number]
            .bucket
            .as_ref()
            .map(FaultDisk::crash)
    }

    /// Gives other disks to a machine whose member is down. With `may_end`, the member may refuse them.
    pub fn swap_disks(&self, number: usize, disks: Disks, may_end: bool) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.disks = disks;
            machine.has_refused = false;
            machine.loss = if may_end { Loss::Unnoticed } else { Loss::None };
        }
    }

    /// Mounts disks over those of a member that waits. Returns false if none runs, or it has open files.
    pub fn mount(&self, number: usize, disks: &Disks) -> bool {
        let mut state = self.state.lock();
        let mounts = |machine: &&mut Machine| {
            machine
                .member
                .as_ref()
                .is_some_and(|member| member.drive.mount(disks))
        };
        let machine = state.machines.get_mut(&number).filter(mounts);
        machine
            .map(|machine| machine.disks = disks.clone())
            .is_some()
    }

    /// Whether the member has ended because of the disks that it got last.
    pub fn has_refused(&self, number: usize) -> bool {
        self.state.lock().machines[&number].has_refused
    }

    /// Gives the address of a machine whose member is down to a stranger, or back.
    pub fn set_stranger(&self, number: usize, is_stranger: bool) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.is_stranger = is_stranger;
        }
    }

    pub fn is_stranger(&self, number: usize) -> bool {
        self.state.lock().machines[&number].is_stranger
    }

    /// The flags with which `etcdutl` restores this machine as a member of all.
    pub fn restore_flags(&self, number: usize) -> String {
        flags::of_restore(&self.settings, number, &self.numbers())
    }

    /// Allows a member to end because it was removed.
    pub fn expect_removal(&self, number: usize) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.is_leaving = true;
        }
    }

    /// Takes a machine away for ever.
    pub fn remove(&self, number: usize) {
        self.kill(number);
        self.state.lock().machines.remove(&number);
        self.record_machines();
    }

    /// Takes all other machines away. From its next start on, the replica on this one recovers their cluster.
    pub fn leave_only(&self, survivor: usize) {
        for number in self.numbers() {
            if number != survivor {
                self.remove(number);
            } else if let Some(machine) = self.state.lock().machines.get_mut(&number) {
                machine.is_survivor = true;
            }
        }
    }

    fn record_machines(&self) {
        let machines = (system::now(), self.numbers());
        self.journal.open().history.machines.push(machines);
    }

    /// Lets a fault of network, disk, clock or process work until `during` has ended.
    pub async fn suffer<T>(self: &Arc<Self>, harm: &Harm, during: impl Future<Output = T>) -> T {
        for number in harm.members.iter().copied() {
            match harm.fault {
                Fault::Reset => self.network.reset(number),
                Fault::Kill => self.kill(number),
                // The others notice nothing until the machine is back.
                Fault::PowerLoss => self.end_process(number, FaultDisk::crash),
                Fault::Stop => self.member(number).iter().for_each(|member| member.stop()),
                _ => {}
            }
        }
        self.state.lock().faults.push(harm.clone());
        self.update();
        let result = during.await;
        self.state
            .lock()
            .faults
            .extract_if(.., |other| other == harm)
            .next();
        self.update();
        result
    }

    fn kill(&self, number: usize) {
        self.end_process(number, FaultDisk::kill);
        self.network.leave(number);
    }

    fn end_process(&self, number: usize, remains: fn(&FaultDisk) -> FaultDisk) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.disks = machine.disks.each_ref().map(remains);
            machine.bucket = machine.bucket.as_ref().map(remains);
            if let Some(member) = machine.member.take() {
                member.process.kill();
                member.gone.cancel();
            }
        }
    }

    /// Brings all links and machines in line with the faults.
    fn update(self: &Arc<Self>) {
        let numbers = self.numbers();
        let State { machines, faults } = &mut *self.state.lock();
        for (number, machine) in machines {
            for to in &numbers {
                self.network
                    .set_link(*number, *to, self.link(faults, number, to));
            }
            let percent = *self.settings.clock_rates.get(*number).unwrap_or(&100);
            let mut clock = Clock {
                rate: f64::from(percent) / 100.0,
                ..Clock::default()
            };
            let mut is_down = false;
            let mut is_paused = false;
            let mut is_slow = false;
            let own = || faults.iter().filter(|harm| harm.members.contains(number));
            for harm in own() {
                match harm.fault {
                    Fault::Kill | Fault::PowerLoss | Fault::Stop => is_down = true,
                    Fault::Pause => is_paused = true,
                    Fault::Clock { seconds } => {
                        let wall = clock.wall.as_secs().saturating_add_signed(seconds.into());
                        clock.wall = Duration::from_secs(wall);
                    }
                    Fault::SlowDisk { .. } | Fault::HungDisk { .. } => is_slow = true,
                    _ => {}
                }
            }
            if machine.member.is_none() && !is_down {
                self.start_member(*number, machine, clock);
            }
            machine.was_slow |= is_slow || is_paused;
            if let Some(member) = &machine.member {
                let health = |volume| self.health(own().filter(|harm| harm.hits_disk(volume)));
                member
                    .drive
                    .set_health([Volume::Data, Volume::Log].map(health));
                member.process.pause(is_paused);
                member.process.set_wall_clock(clock.wall);
            }
        }
    }

    /// The state of a disk with these faults.
    fn health<'a>(&self, faults: impl Iterator<Item = &'a Harm>) -> Health {
        let mut health = Health {
            delay: Duration::from_micros(self.settings.disk_us),
            ..Health::default()
        };
        for harm in faults {
            match harm.fault {
                Fault::SlowDisk { ms } => health.delay = Duration::from_millis(ms),
                Fault::HungDisk { writes } => {
                    health.hangs = true;
                    health.is_frozen |= writes;
                }
                Fault::FullDisk => (health.is_full, health.looks_full) = (true, true),
                Fault::UsedQuota => health.is_full = true,
                Fault::DiskErrors { percent } => health.errors = share(percent),
                _ => {}
            }
        }
        health
    }

    fn link(&self, faults: &[Harm], from: &usize, to: &usize) -> Link {
        let mut link = Link {
            delay: Duration::from_micros(self.settings.network_us),
            ..Link::default()
        };
        for Harm { fault, members, .. } in faults {
            let from = members.contains(from);
            let to = members.contains(to);
            match *fault {
                Fault::Cut => link.is_closed |= from != to,
                Fault::Split => link.is_closed |= from && to,
                Fault::Deaf | Fault::PowerLoss => link.is_closed |= to,
                Fault::Mute => link.is_closed |= from,
                Fault::Firewall => link.refuses |= from,
                Fault::Unreachable => link.refuses |= to,
                Fault::Reject(Connections::Inbound) => link.rejects |= !from && to,
                Fault::Reject(Connections::Outbound) => link.rejects |= from && !to,
                Fault::Reject(Connections::Both) => link.rejects |= from != to,
                Fault::Reject(Connections::Among) => link.rejects |= from && to,
                Fault::SlowNetwork { ms } if from || to => link.delay = Duration::from_millis(ms),
                Fault::Narrow { mb } if from || to => {
                    link.rate = Some(u64::from(mb.max(1)) * 1_000_000)
                }
                Fault::PacketLoss { percent } if from || to => link.loss = share(percent),
                _ => {}
            }
        }
        link
    }
}

fn share(percent: u8) -> f64 {
    f64::from(percent.min(100)) / 100.0
}
