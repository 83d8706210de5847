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
use seed::{Coverage, SeedRun};

/// Number of seeds in a normal run.
const SEEDS: u64 = 1200;
/// Number of worker threads. A member spends most of its time waiting for other threads.
const THREADS: u64 = 4;

/// Unexpected panics of the members' threads.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records unexpected panics. The apply thread unwinds when the store fails, which the node reports; that is expected.
fn record_panics() {
    let default_hook = std::panic::take_hook();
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
        default_hook(panic);
    }));
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn no_disk_fault_loses_or_changes_acknowledged_writes() {
    record_panics();
    let single_seed = env_number("SEED");
    let end = single_seed.map_or_else(|| env_number("SEEDS").unwrap_or(SEEDS), |seed| seed + 1);
    let next = AtomicU64::new(single_seed.unwrap_or(0));
    let failure = Mutex::new(None);
    let work = || {
        let mut coverage = Coverage::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return coverage;
            }
            let outcome = SeedRun::new(seed).run(&mut coverage);
            let outcome =
                outcome.and_then(|()| PANICS.lock().unwrap().first().cloned().map_or(Ok(()), Err));
            if let Err(error) = outcome {
                failure
                    .lock()
                    .unwrap()
                    .get_or_insert(format!("seed {seed}: {error}"));
                next.store(end, Ordering::Relaxed);
            }
        }
    };
    let mut coverage = Coverage::default();
    thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            coverage.add(thread.join().unwrap());
        }
    });
    println!("{coverage:#?}");
    if let Some(failure) = failure.into_inner().unwrap() {
        panic!("{failure}");
    }
    if end == SEEDS {
        assert_coverage(&coverage);
    }
}

/// Checks that the seeds have covered the interesting cases.
fn assert_coverage(coverage: &Coverage) {
    assert!(
        coverage.processes > 4 * SEEDS && coverage.acknowledged > 20 * SEEDS,
        "{coverage:?}"
    );
    assert!(
        coverage.segment_cuts > SEEDS
            && coverage.snapshots > SEEDS
            && coverage.released_segments > SEEDS / 2,
        "{coverage:?}"
    );
    for (area, min) in [(Area::Wal, 200), (Area::Snap, 30), (Area::Store, 200)] {
        let injected = &coverage.areas[area as usize];
        assert!(
            injected.power_losses > min && injected.io_errors > min / 2,
            "{area:?} {coverage:?}"
        );
        assert!(
            injected.torn_writes > min / 10 && injected.interrupted_syncs > min / 10,
            "{area:?} {coverage:?}"
        );
    }
    assert!(
        coverage.kills > SEEDS / 4 && coverage.power_losses > SEEDS / 4,
        "{coverage:?}"
    );
    assert!(
        coverage.faults_at_startup > SEEDS / 10 && coverage.replays > SEEDS,
        "{coverage:?}"
    );
    assert!(coverage.compactions > SEEDS / 2, "{coverage:?}");
    assert!(
        coverage.indeterminate_applied > SEEDS / 10 && coverage.indeterminate_lost > SEEDS / 10,
        "{coverage:?}"
    );
}
