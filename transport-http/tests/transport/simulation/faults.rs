//! The faults of the simulation: what fails and when, and what is expected afterwards.
//!
//! Every link and every member fails and recovers independently, at times derived from the seed. A link may be cut in
//! one or both directions, hold all packets, be slow, or reset its connections. A member may be killed, powered off, or
//! stopped gracefully. Once a link and both its members are healthy again, each member must reach the other within the
//! recovery time limit, unless another fault occurs first.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

use super::{
    MEMBERS,
    certificates::Certificates,
    ledger::Ledger,
    member::{MemberContext, other_members, run_member},
    message::Id,
    network::{Network, host},
};

/// Virtual time of one step, and the minimum network delay.
const STEP: Duration = Duration::from_millis(20);
const LATENCY: Duration = Duration::from_millis(50);
const LATENCY_SLOW: Duration = Duration::from_millis(900);
/// The read timeout after which a dead stream is dropped, the longest pause before the next dial, and the time to
/// connect, request a stream and deliver a message. With TLS there is one more round trip.
const RECOVERY_TIMEOUT: Duration = Duration::from_millis(5000 + 100 + 4 * (50 + 20) + 100);
const RECOVERY_TIMEOUT_WITH_TLS: Duration =
    RECOVERY_TIMEOUT.saturating_add(Duration::from_millis(2 * (50 + 20)));

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum LinkState {
    Healthy,
    Cut,
    /// From the first member to the second.
    CutForward,
    /// From the second member to the first.
    CutBackward,
    Held,
    Slow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum MemberState {
    Up,
    Killed,
    PoweredOff,
    Stopped,
}

struct Link {
    endpoints: (Id, Id),
    state: LinkState,
    next_change_at: Duration,
    /// Whether both members are running and the link works.
    usable: bool,
}

struct Member {
    context: Arc<MemberContext>,
    state: MemberState,
    next_change_at: Duration,
}

/// A running simulation.
pub(crate) struct Simulation {
    sim: Sim<'static>,
    rng: SmallRng,
    network: Arc<Network>,
    pub ledger: Arc<Mutex<Ledger>>,
    links: Vec<Link>,
    members: Vec<Member>,
    recovery_timeout: Duration,
    /// The directory of the members' certificates, if TLS is used. It is deleted with the simulation.
    _certificates: Option<Certificates>,
    /// Number of faults by kind.
    pub events: BTreeMap<String, u64>,
}

impl Simulation {
    pub(crate) fn new(seed: u64, duration: Duration, use_tls: bool) -> Simulation {
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .simulation_duration(duration * 2)
            .tick_duration(STEP)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(LATENCY)
            .ephemeral_ports(10_000..=65_535)
            .tcp_capacity(256)
            .build();
        let network = Arc::<Network>::default();
        let ledger = Arc::<Mutex<Ledger>>::default();
        let mut rng = SmallRng::seed_from_u64(seed);
        let certificates = use_tls.then(Certificates::new);
        let mut members = Vec::new();
        for id in 1..=MEMBERS {
            let context = Arc::new(MemberContext {
                id,
                seed,
                network: Arc::clone(&network),
                ledger: Arc::clone(&ledger),
                tls: certificates
                    .as_ref()
                    .map(|certificates| certificates.settings(id)),
                incarnation: AtomicU64::new(0),
                alive: AtomicBool::new(true),
                stop: Mutex::default(),
            });
            let host_context = Arc::clone(&context);
            sim.host(host(id), move || run_member(Arc::clone(&host_context)));
            members.push(Member {
                context,
                state: MemberState::Up,
                next_change_at: uptime(&mut rng),
            });
        }
        let pairs = (1..=MEMBERS).flat_map(|a| (a + 1..=MEMBERS).map(move |b| (a, b)));
        let links = pairs.map(|endpoints| Link {
            endpoints,
            state: LinkState::Healthy,
            next_change_at: healthy_duration(&mut rng),
            usable: false,
        });
        let links = links.collect();
        let mut simulation = Simulation {
            sim,
            rng,
            network,
            ledger,
            links,
            members,
            recovery_timeout: if use_tls {
                RECOVERY_TIMEOUT_WITH_TLS
            } else {
                RECOVERY_TIMEOUT
            },
            _certificates: certificates,
            events: BTreeMap::new(),
        };
        simulation.update_expectations();
        simulation
    }

    /// Runs for `duration` of virtual time, or until a guarantee is violated.
    pub(crate) fn run(&mut self, duration: Duration) {
        while self.sim.elapsed() < duration {
            for index in 0..self.links.len() {
                if self.links[index].next_change_at <= self.sim.elapsed() {
                    self.change_link(index);
                    self.update_expectations();
                }
            }
            for index in 0..self.members.len() {
                if self.members[index].next_change_at <= self.sim.elapsed() {
                    self.change_member(index);
                    self.update_expectations();
                }
            }
            self.sim.step().expect("no member fails by itself");
            let mut ledger = self.ledger.lock();
            ledger.check_deadlines(millis(self.sim.elapsed()), millis(self.recovery_timeout));
            if !ledger.violations.is_empty() {
                return;
            }
        }
    }

    fn change_link(&mut self, index: usize) {
        let Link {
            endpoints, state, ..
        } = self.links[index];
        let now = self.sim.elapsed();
        if self.is_powered_off(endpoints.0) || self.is_powered_off(endpoints.1) {
            // The link stays cut.
            self.links[index].next_change_at = now + Duration::from_secs(1);
            return;
        }
        if state != LinkState::Healthy {
            self.links[index].next_change_at = now + healthy_duration(&mut self.rng);
            return self.set_link(index, LinkState::Healthy);
        }
        let state = match self.rng.random_range(0..11) {
            0..3 => LinkState::Cut,
            3 => LinkState::CutForward,
            4 => LinkState::CutBackward,
            5..7 => LinkState::Held,
            7 => LinkState::Slow,
            _ => {
                self.reset(index);
                self.links[index].next_change_at = now + healthy_duration(&mut self.rng);
                return;
            }
        };
        self.set_link(index, state);
        self.links[index].next_change_at = now + fault_duration(&mut self.rng);
    }

    fn set_link(&mut self, index: usize, state: LinkState) {
        self.links[index].state = state;
        self.apply_link_state(index);
        self.record_event(&format!("{state:?}"), self.links[index].endpoints);
    }

    /// Applies the state of the link to the simulated network.
    fn apply_link_state(&mut self, index: usize) {
        let Link {
            endpoints, state, ..
        } = self.links[index];
        let a = &host(endpoints.0)[..];
        let b = &host(endpoints.1)[..];
        self.sim.release(a, b);
        self.sim.set_link_max_message_latency(a, b, LATENCY);
        match state {
            LinkState::Healthy => {}
            LinkState::Cut => self.sim.partition(a, b),
            LinkState::CutForward => self.sim.partition_oneway(a, b),
            LinkState::CutBackward => self.sim.partition_oneway(b, a),
            LinkState::Held => self.sim.hold(a, b),
            LinkState::Slow => self.sim.set_link_max_message_latency(a, b, LATENCY_SLOW),
        }
        let is_open = matches!(state, LinkState::Healthy | LinkState::Slow);
        self.network.set_open(endpoints.0, endpoints.1, is_open);
    }

    /// Resets the connections of the link, at one or both ends.
    fn reset(&mut self, index: usize) {
        let (a, b) = self.links[index].endpoints;
        let side = self.rng.random_range(0..3);
        if side != 0 {
            self.network.reset(a, b);
        }
        if side != 1 {
            self.network.reset(b, a);
        }
        // Messages need new connections from now on.
        self.links[index].usable = false;
        self.record_event("Reset", (a, b));
    }

    fn change_member(&mut self, index: usize) {
        let now = self.sim.elapsed();
        let id = self.members[index].context.id;
        if self.members[index].state != MemberState::Up {
            self.start(index);
            self.members[index].next_change_at = now + uptime(&mut self.rng);
            return;
        }
        let state = match self.rng.random_range(0..3) {
            0 => MemberState::Killed,
            1 => MemberState::PoweredOff,
            _ => MemberState::Stopped,
        };
        self.members[index].state = state;
        self.record_event(&format!("{state:?}"), (id, id));
        match state {
            MemberState::Up => {}
            MemberState::Killed => {
                self.crash(index);
                self.network.set_refusing(id, true);
                // The operating system closes its sockets.
                for link in self.link_indexes(id) {
                    self.apply_link_state(link);
                }
                other_members(id).for_each(|other| self.network.reset(other, id));
            }
            MemberState::PoweredOff => {
                self.crash(index);
                for link in self.link_indexes(id) {
                    self.set_link(link, LinkState::Cut);
                }
            }
            MemberState::Stopped => {
                self.network.set_refusing(id, true);
                self.members[index].context.stop.lock().cancel();
            }
        }
        // This is enough time for a normal stop.
        self.members[index].next_change_at =
            now + Duration::from_secs(3) + fault_duration(&mut self.rng);
    }

    /// Kills a member. The last packets of its sockets are dropped, because the order in which a runtime drops its
    /// tasks varies between runs.
    fn crash(&mut self, index: usize) {
        let context = &self.members[index].context;
        context.alive.store(false, Ordering::Relaxed);
        for other in other_members(context.id) {
            self.sim.partition(host(context.id), host(other));
        }
        self.sim.crash(host(context.id));
        self.ledger.lock().record_kill(context.id);
    }

    fn start(&mut self, index: usize) {
        let context = Arc::clone(&self.members[index].context);
        let id = context.id;
        let state = self.members[index].state;
        if state == MemberState::Stopped && self.sim.is_host_running(host(id)) {
            let violation = format!("{:?}: {id} did not stop in time", self.sim.elapsed());
            self.ledger.lock().violations.push(violation);
        }
        if state == MemberState::PoweredOff {
            for link in self.link_indexes(id) {
                self.set_link(link, LinkState::Healthy);
            }
        }
        *context.stop.lock() = CancellationToken::new();
        context.alive.store(true, Ordering::Relaxed);
        self.sim.bounce(host(id));
        self.network.set_refusing(id, false);
        self.members[index].state = MemberState::Up;
        self.record_event("Started", (id, id));
    }

    fn link_indexes(&self, id: Id) -> Vec<usize> {
        let links = self.links.iter().enumerate();
        let matching = links.filter(|(_, link)| link.endpoints.0 == id || link.endpoints.1 == id);
        matching.map(|(index, _)| index).collect()
    }

    /// Notifies the ledger of links that have started or stopped working.
    fn update_expectations(&mut self) {
        let now = millis(self.sim.elapsed());
        let is_up: Vec<bool> = self
            .members
            .iter()
            .map(|member| member.state == MemberState::Up)
            .collect();
        let mut ledger = self.ledger.lock();
        for link in &mut self.links {
            let (a, b) = link.endpoints;
            let usable =
                link.state == LinkState::Healthy && is_up[a as usize - 1] && is_up[b as usize - 1];
            if usable && !link.usable {
                ledger.expect_delivery(now, a, b);
                ledger.expect_delivery(now, b, a);
            } else if !usable {
                ledger.cancel_expectation(a, b);
                ledger.cancel_expectation(b, a);
            }
            link.usable = usable;
        }
    }

    fn is_powered_off(&self, id: Id) -> bool {
        self.members[id as usize - 1].state == MemberState::PoweredOff
    }

    fn record_event(&mut self, event: &str, members: (Id, Id)) {
        let now = millis(self.sim.elapsed());
        self.ledger.lock().record_event((now, event, members));
        *self.events.entry(event.to_owned()).or_default() += 1;
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        // Dropping the simulation also stops the members. These events are not recorded.
        for member in &self.members {
            member.context.alive.store(false, Ordering::Relaxed);
        }
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}

/// How long a link works.
fn healthy_duration(rng: &mut SmallRng) -> Duration {
    Duration::from_millis(rng.random_range(1_000..60_000))
}

/// How long a member runs.
fn uptime(rng: &mut SmallRng) -> Duration {
    Duration::from_millis(rng.random_range(5_000..400_000))
}

/// How long a fault lasts: very short, about as long as the timeouts, or long.
fn fault_duration(rng: &mut SmallRng) -> Duration {
    Duration::from_millis(match rng.random_range(0..10) {
        0..3 => rng.random_range(20..1_000),
        3..7 => rng.random_range(1_000..8_000),
        _ => rng.random_range(8_000..40_000),
    })
}
