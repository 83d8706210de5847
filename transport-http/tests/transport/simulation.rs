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

use faults::Weather;
use message::{Class, Id, Way};

/// Number of members.
pub(crate) const MEMBERS: Id = 5;

/// Channels and classes that must occur, the rarest first.
const EXPECTED: [(Way, Class); 9] = [
    (Way::Message, Class::Append),
    (Way::MsgApp, Class::Append),
    (Way::Message, Class::Propose),
    (Way::Message, Class::Control),
    (Way::Message, Class::Heartbeat),
    (Way::Message, Class::HeartbeatResponse),
    (Way::Pipeline, Class::Append),
    (Way::Pipeline, Class::Control),
    (Way::Snapshot, Class::Snapshot),
];

fn setting(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Runs one seed. Panics with the seed if a guarantee is violated.
fn simulate(seed: u64, length: Duration, secure: bool) -> Weather {
    let mut weather = Weather::new(seed, length, secure);
    weather.run(length);
    let violations = weather.ledger.lock().violations.clone();
    assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    weather
}

/// Runs the selected seeds, each for `length`. Every run must have a least number of recovered links, and of successful
/// and failed snapshots. All `expected` channels and classes must occur.
fn simulate_all(
    length: Duration,
    secure: bool,
    (recoveries_min, snapshots_min): (usize, u64),
    expected: &[(Way, Class)],
) {
    let first = setting("SIMULATION_FIRST_SEED", 1);
    for seed in first..first + setting("SIMULATION_SEEDS", 1) {
        let begun = Instant::now();
        let weather = simulate(seed, length, secure);
        let mut ledger = weather.ledger.lock();
        ledger.recoveries.sort_unstable();
        let recovered = ledger.recoveries.len();
        let (accepted, failed) = ledger.snapshots.ended;
        println!(
            "seed {seed}: {:?}; {:?}; {:?}; {accepted} snapshots accepted, {failed} failed; \
             {recovered} recoveries, median {} ms, longest {} ms",
            begun.elapsed(),
            weather.events,
            ledger.arrivals,
            ledger.recoveries[recovered / 2],
            ledger.recoveries[recovered - 1],
        );
        // Without these faults, the run would not have tested the guarantees.
        assert!(recovered > recoveries_min, "{recovered} recoveries");
        assert!(accepted > snapshots_min && failed > snapshots_min);
        assert_eq!(weather.events.len(), 11, "{:?}", weather.events);
        for (way, class) in expected {
            assert!(
                ledger.arrivals.contains_key(&(*way, *class)),
                "no {class:?} by {way:?}"
            );
        }
    }
}

/// No message is invented, duplicated, reordered or misdirected. etcd has no test of this kind.
#[test]
fn ten_thousand_seconds_of_faults_break_no_promise() {
    simulate_all(Duration::from_secs(10_000), false, (4000, 100), &EXPECTED);
}

#[test]
fn a_thousand_seconds_of_faults_break_no_promise_under_tls() {
    simulate_all(Duration::from_secs(1_000), true, (400, 5), &EXPECTED[1..]);
}

#[test]
fn one_seed_is_one_run() {
    for (seconds, secure) in [(400, false), (200, true)] {
        let length = Duration::from_secs(seconds);
        let trace = |seed| simulate(seed, length, secure).ledger.lock().trace();
        let first = trace(7);
        assert_eq!(first, trace(7), "with TLS: {secure}");
        assert_ne!(first, trace(8));
    }
}
