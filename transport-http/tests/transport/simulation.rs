//! Five transports on a simulated network with many faults, in virtual time, from a seed.
//!
//! The transport and hyper run unchanged over turmoil's sockets, with and without TLS. The simulation checks these
//! guarantees:
//!
//! - No message is invented, changed, duplicated or delivered to the wrong member, and streams keep their order.
//! - A repaired link delivers messages within the read timeout and the pause between dials.
//! - A database arrives completely or not at all, and raft gets its message only afterwards.
//! - The end of each snapshot transfer is reported exactly once.
//! - Two runs of a seed are the same.
//!
//! `SIMULATION_SEEDS=100 cargo test -p transport-http --test transport simulation::` runs 100 seeds instead of one,
//! starting at `SIMULATION_FIRST_SEED`.

mod certificates;
mod database;
mod faults;
mod ledger;
mod member;
mod message;
mod network;
mod snapshots;

use std::{
    env,
    time::{Duration, Instant},
};

use faults::Simulation;
use message::{Channel, Class, Id};

/// Number of members.
pub(crate) const MEMBERS: Id = 5;

/// Channels and classes that must occur, the rarest first.
const EXPECTED: [(Channel, Class); 9] = [
    (Channel::Message, Class::Append),
    (Channel::MsgApp, Class::Append),
    (Channel::Message, Class::Propose),
    (Channel::Message, Class::Control),
    (Channel::Message, Class::Heartbeat),
    (Channel::Message, Class::HeartbeatResponse),
    (Channel::Pipeline, Class::Append),
    (Channel::Pipeline, Class::Control),
    (Channel::Snapshot, Class::Snapshot),
];

fn env_or(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Runs one seed. Panics with the seed if a guarantee is violated.
fn simulate(seed: u64, duration: Duration, use_tls: bool) -> Simulation {
    let mut simulation = Simulation::new(seed, duration, use_tls);
    simulation.run(duration);
    let violations = simulation.ledger.lock().violations.clone();
    assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    simulation
}

/// Runs the selected seeds, each for `duration`. Every run must have a minimum number of recovered links, and of
/// successful and failed snapshots. All `expected` channels and classes must occur.
fn simulate_all(
    duration: Duration,
    use_tls: bool,
    recoveries_min: usize,
    snapshots_min: u64,
    expected: &[(Channel, Class)],
) {
    let first_seed = env_or("SIMULATION_FIRST_SEED", 1);
    for seed in first_seed..first_seed + env_or("SIMULATION_SEEDS", 1) {
        let started = Instant::now();
        let simulation = simulate(seed, duration, use_tls);
        let mut ledger = simulation.ledger.lock();
        ledger.recovery_times.sort_unstable();
        let recovery_count = ledger.recovery_times.len();
        let (accepted, failed) = ledger.snapshots.outcomes;
        println!(
            "seed {seed}: {:?}; {:?}; {:?}; {accepted} snapshots accepted, {failed} failed; \
             {recovery_count} recoveries, median {} ms, longest {} ms",
            started.elapsed(),
            simulation.events,
            ledger.arrivals,
            ledger.recovery_times[recovery_count / 2],
            ledger.recovery_times[recovery_count - 1],
        );
        // Without these faults, the run would not have tested the guarantees.
        assert!(
            recovery_count > recoveries_min,
            "{recovery_count} recoveries"
        );
        assert!(accepted > snapshots_min && failed > snapshots_min);
        assert_eq!(simulation.events.len(), 11, "{:?}", simulation.events);
        for (channel, class) in expected {
            assert!(
                ledger.arrivals.contains_key(&(*channel, *class)),
                "no {class:?} by {channel:?}"
            );
        }
    }
}

/// No message is invented, duplicated, reordered or misdirected. etcd has no test of this kind.
#[test]
fn ten_thousand_seconds_of_faults_violate_no_guarantee() {
    simulate_all(Duration::from_secs(10_000), false, 4000, 100, &EXPECTED);
}

#[test]
fn a_thousand_seconds_of_faults_violate_no_guarantee_with_tls() {
    simulate_all(Duration::from_secs(1_000), true, 400, 5, &EXPECTED[1..]);
}

#[test]
fn the_simulation_is_deterministic_for_a_seed() {
    for (seconds, use_tls) in [(400, false), (200, true)] {
        let duration = Duration::from_secs(seconds);
        let trace = |seed| simulate(seed, duration, use_tls).ledger.lock().trace();
        let first = trace(7);
        assert_eq!(first, trace(7), "with TLS: {use_tls}");
        assert_ne!(first, trace(8));
    }
}
