//! Fault-injection tests of a whole member on a simulated disk. Under every seed, no acknowledged write may be lost, no
//! data misread, and no thread may panic.
//!
//! Each seed runs several member processes on the same disk. A process applies random requests until a disk operation
//! fails or the process is killed. `SEED=n` runs a single seed, `SEEDS=n` that many.

mod disk;
mod member;
mod model;
mod seed;
mod workload;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use disk::Area;
use seed::{Coverage, Seed};

/// Number of seeds in a normal run.
const SEEDS: u64 = 1200;
/// Threads; a member mostly waits for other threads.
const THREADS: u64 = 4;

/// Unexpected panics of the members' threads.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records unexpected panics. The apply thread unwinds when the store fails, which the node reports; that is expected.
fn watch_panics() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let thread = thread::current();
        let name = thread.name().unwrap_or_default();
        let text = panic.payload_as_str().unwrap_or_default();
        if name == "raft-apply" && text.starts_with("writing the backend failed") {
            return;
        }
        if let Ok(mut panics) = PANICS.lock() {
            panics.push(format!("{name}: {text}"));
        }
        default(panic);
    }));
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn no_disk_fault_loses_or_changes_acknowledged_writes() {
    watch_panics();
    let only = setting("SEED");
    let end = only.map_or_else(|| setting("SEEDS").unwrap_or(SEEDS), |seed| seed + 1);
    let next = AtomicU64::new(only.unwrap_or(0));
    let failed = Mutex::new(None);
    let work = || {
        let mut seen = Coverage::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return seen;
            }
            let outcome = Seed::new(seed).run(&mut seen);
            let outcome =
                outcome.and_then(|()| PANICS.lock().unwrap().first().cloned().map_or(Ok(()), Err));
            if let Err(error) = outcome {
                failed
                    .lock()
                    .unwrap()
                    .get_or_insert(format!("seed {seed}: {error}"));
                next.store(end, Ordering::Relaxed);
            }
        }
    };
    let mut seen = Coverage::default();
    thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            seen.add(thread.join().unwrap());
        }
    });
    println!("{seen:#?}");
    if let Some(failed) = failed.into_inner().unwrap() {
        panic!("{failed}");
    }
    if end == SEEDS {
        is_worth_its_time(&seen);
    }
}

/// Checks that the seeds have covered the interesting cases.
fn is_worth_its_time(seen: &Coverage) {
    assert!(
        seen.processes > 4 * SEEDS && seen.acknowledged > 20 * SEEDS,
        "{seen:?}"
    );
    assert!(
        seen.cuts > SEEDS && seen.snapshots > SEEDS && seen.released > SEEDS / 2,
        "{seen:?}"
    );
    for (area, least) in [(Area::Wal, 200), (Area::Snap, 30), (Area::Store, 200)] {
        let injected = &seen.areas[area as usize];
        assert!(
            injected.stops > least && injected.fails > least / 2,
            "{area:?} {seen:?}"
        );
        assert!(
            injected.torn_writes > least / 10 && injected.half_syncs > least / 10,
            "{area:?} {seen:?}"
        );
    }
    assert!(
        seen.killed > SEEDS / 4 && seen.power_lost > SEEDS / 4,
        "{seen:?}"
    );
    assert!(
        seen.struck_at_start > SEEDS / 10 && seen.replayed > SEEDS,
        "{seen:?}"
    );
    assert!(seen.compactions > SEEDS / 2, "{seen:?}");
    assert!(
        seen.open_survived > SEEDS / 10 && seen.open_vanished > SEEDS / 10,
        "{seen:?}"
    );
}
