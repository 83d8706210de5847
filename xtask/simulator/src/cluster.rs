//! The machines of a run, each with its disk and its member, and the faults that are at work on them.
//!
//! The state of links, disks and clocks follows from the list of faults, so faults may overlap in any way. As under
//! systemd, a member that has ended is started again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use node_bin::config::ClusterState;
use parking_lot::Mutex;
use raft_node::disk::fault::FaultDisk;
use tokio::time::sleep;

use crate::{
    channel::Receiver,
    disk::{Drive, Health},
    journal::Journal,
    member::{Exit, Member},
    network::{Link, Network, url},
    plan::{Fault, Settings},
    scheduler::Clock,
};

/// Pause before a member that has ended by itself is started again.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// Flags that keep runs small and fast.
const FLAGS: [&str; 3] = [
    "--unsafe-wal-segment-bytes=65536",
    "--bcrypt-cost=4",
    "--watch-progress-notify-interval=500ms",
];

/// All machines. Only tasks of the first process use it, and these share one thread.
pub struct Cluster {
    pub journal: Journal,
    network: Network,
    settings: Settings,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    machines: BTreeMap<usize, Machine>,
    /// The faults at work, with the members that they hit.
    faults: Vec<(Fault, Vec<usize>)>,
}

struct Machine {
    disk: FaultDisk,
    member: Option<Arc<Member>>,
    /// The members in its `--initial-cluster`.
    initial: Vec<usize>,
    /// Whether the operator has asked for its removal.
    is_leaving: bool,
    /// Whether a fault has paused it or slowed its disk since its member started.
    was_slow: bool,
}

impl Cluster {
    /// Starts the first members.
    pub fn start(settings: Settings, journal: Journal) -> Arc<Cluster> {
        let first: Vec<_> = (0..settings.members).collect();
        let cluster = Arc::new(Cluster {
            journal,
            network: Network::default(),
            settings,
            state: Mutex::default(),
        });
        for number in &first {
            cluster.add(*number, first.clone());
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

    /// Adds a machine with an empty disk, and starts its member. A second call has no effect.
    pub fn add(self: &Arc<Self>, number: usize, initial: Vec<usize>) {
        let machine = Machine {
            disk: FaultDisk::new(rand::random()),
            member: None,
            initial,
            is_leaving: false,
            was_slow: false,
        };
        self.state.lock().machines.entry(number).or_insert(machine);
        self.update();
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
    }

    /// Lets a fault of network, disk, clock or process work for a time.
    pub async fn suffer(self: &Arc<Self>, fault: Fault, hit: Vec<usize>, time: Duration) {
        for number in hit.iter().copied() {
            match fault {
                Fault::Reset => self.network.reset(number),
                Fault::Kill => self.kill(number),
                // The others notice nothing until the machine is back.
                Fault::PowerLoss => self.end_process(number, FaultDisk::crash),
                Fault::Stop => self.member(number).iter().for_each(|member| member.stop()),
                _ => {}
            }
        }
        let this = (fault, hit);
        self.state.lock().faults.push(this.clone());
        self.update();
        sleep(time).await;
        self.state
            .lock()
            .faults
            .extract_if(.., |other| *other == this)
            .next();
        self.update();
    }

    fn kill(&self, number: usize) {
        self.end_process(number, FaultDisk::kill);
        self.network.leave(number);
    }

    fn end_process(&self, number: usize, remains: fn(&FaultDisk) -> FaultDisk) {
        if let Some(machine) = self.state.lock().machines.get_mut(&number) {
            machine.disk = remains(&machine.disk);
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
            let (mut health, mut clock) = (Health::default(), Clock::default());
            health.delay = Duration::from_micros(self.settings.disk_us);
            clock.rate = f64::from(*self.settings.clock_rates.get(*number).unwrap_or(&100)) / 100.0;
            let (mut is_down, mut is_paused, mut is_slow) = (false, false, false);
            for (fault, _) in faults.iter().filter(|(_, hit)| hit.contains(number)) {
                match *fault {
                    Fault::Kill | Fault::PowerLoss | Fault::Stop => is_down = true,
                    Fault::Pause => is_paused = true,
                    Fault::Clock { seconds } => {
                        let wall = clock.wall.as_secs().saturating_add_signed(seconds.into());
                        clock.wall = Duration::from_secs(wall);
                    }
                    Fault::SlowDisk { ms } => {
                        (health.delay, is_slow) = (Duration::from_millis(ms), true)
                    }
                    Fault::FullDisk => health.is_full = true,
                    Fault::DiskErrors { percent } => health.errors = share(percent),
                    _ => {}
                }
            }
            if machine.member.is_none() && !is_down {
                self.start_member(*number, machine, clock);
            }
            machine.was_slow |= is_slow || is_paused;
            if let Some(member) = &machine.member {
                member.drive.set_health(health);
                member.process.pause(is_paused);
                member.process.set_wall_clock(clock.wall);
            }
        }
    }

    fn link(&self, faults: &[(Fault, Vec<usize>)], from: &usize, to: &usize) -> Link {
        let mut link = Link {
            delay: Duration::from_micros(self.settings.network_us),
            ..Link::default()
        };
        for (fault, hit) in faults {
            let (from, to) = (hit.contains(from), hit.contains(to));
            match *fault {
                Fault::Cut => link.is_closed |= from != to,
                Fault::Split => link.is_closed |= from && to,
                Fault::Deaf | Fault::PowerLoss => link.is_closed |= to,
                Fault::Mute => link.is_closed |= from,
                Fault::SlowNetwork { ms } if from || to => link.delay = Duration::from_millis(ms),
                Fault::PacketLoss { percent } if from || to => link.loss = share(percent),
                _ => {}
            }
        }
        link
    }

    fn start_member(self: &Arc<Self>, number: usize, machine: &mut Machine, clock: Clock) {
        let initial = machine.initial.iter();
        let mut builder = node_bin::Member::builder()
            .name(format!("n{number}"))
            .data_dir("/data")
            .listen_peer_urls([url(number)])
            .initial_cluster(initial.map(|number| (format!("n{number}"), url(*number))));
        if number >= self.settings.members {
            builder = builder.initial_cluster_state(ClusterState::Existing);
        }
        for flag in FLAGS
            .into_iter()
            .chain(self.settings.flags.iter().map(String::as_str))
        {
            builder = builder.flag(flag);
        }
        // Ends the connections from before a power loss.
        self.network.leave(number);
        let drive = Arc::new(Drive::new(machine.disk.clone()));
        let (member, exits) = Member::start(number, builder, (clock, drive), self.network.clone());
        self.journal.open().members.insert(member.process, number);
        let member = machine.member.insert(Arc::new(member));
        machine.was_slow = false;
        tokio::spawn(self.clone().supervise(number, member.clone(), exits));
    }

    /// Waits until a member ends by itself, judges its reason, and starts it again.
    async fn supervise(
        self: Arc<Self>,
        number: usize,
        member: Arc<Member>,
        mut exits: Receiver<Exit>,
    ) {
        let Some(Some(exit)) = member.gone.run_until_cancelled(exits.receive()).await else {
            return;
        };
        if member.gone.is_cancelled() {
            return;
        }
        let text = format!("n{number} {exit}");
        match self.state.lock().machines[&number].excuses(&exit, &member.drive) {
            true => self.journal.tell(text),
            false => self
                .journal
                .trouble("liveness: a member ends by itself", text),
        }
        self.suffer(Fault::Kill, vec![number], RESTART_PAUSE).await;
    }
}

impl Machine {
    /// Whether a fault explains the end of its member.
    fn excuses(&self, exit: &Exit, drive: &Drive) -> bool {
        match exit {
            Exit::Stopped => true,
            Exit::StopTimedOut => self.was_slow,
            Exit::Removed => self.is_leaving,
            Exit::Failed(_) => drive.has_failed(),
            Exit::CannotStart(why) => {
                // A new member needs an answer of another one that knows it already.
                let joins = [
                    "cannot fetch cluster info",
                    "error validating peerURLs",
                    "incompatible with current",
                ];
                drive.has_failed()
                    || drive.was_full()
                    || joins.iter().any(|text| why.contains(text))
            }
        }
    }
}

fn share(percent: u8) -> f64 {
    f64::from(percent.min(100)) / 100.0
}
