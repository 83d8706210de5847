//! Enumerates crashes instead of sampling them.
//!
//! A short script runs once without faults. During that run, each disk operation of one member, the *victim*, yields
//! several crashes: a kill and a power loss before the operation, and a kill after each part of a write. The victim is
//! then restarted from each distinct set of files that they leave, first with every subset of the other members, and
//! then with all of them. Finally, the victim is killed once more, in case the first crash has left something that only
//! matters later.

mod scripts;

use std::{collections::BTreeMap, thread};

use super::{MS, World};
use crate::{
    disk::fault::{CrashPoint, FaultDisk},
    sim::store::LogDisk,
};

/// The other members start their election timers this much later than the victim, so that the victim campaigns first.
const HEAD_START_MS: u32 = 200;
/// The time in which every member campaigns at least once.
const ELECTIONS_MS: u32 = HEAD_START_MS + 250;
/// The time in which a new leader commits a write.
const WRITE_MS: u32 = 40;
/// A script that waits for longer is stuck.
const MAX_WAIT_MS: u32 = 3000;

/// The crash points recorded for the member under test.
struct Crashes {
    victim: u64,
    /// The number of disk operations so far.
    operations: usize,
    /// Only the latest crash with each outcome is retained, because the victim has acknowledged the most by then.
    by_outcome: BTreeMap<Outcome, Crash>,
}

/// The victim's files after recovery has repaired them, and the applied index of its state machine.
type Outcome = (BTreeMap<String, Vec<u8>>, u64);

struct Crash {
    description: String,
    /// The cluster at the time of the crash, with all members down.
    world: World,
}

impl Crashes {
    fn new(victim: u64) -> Self {
        Crashes {
            victim,
            operations: 0,
            by_outcome: BTreeMap::new(),
        }
    }

    /// Runs the world until `is_done`, and collects the crashes during that time.
    fn record_until(&mut self, world: &mut World, is_done: impl Fn(&World) -> bool) {
        for _ in 0..MAX_WAIT_MS {
            if is_done(world) {
                return;
            }
            self.record_during(world, World::step);
        }
        panic!("the script is stuck: {}", world.describe());
    }

    /// Collects the crashes during `action`, in which the victim must not write anything that it receives during the
    /// action.
    fn record_during(&mut self, world: &mut World, action: impl FnOnce(&mut World)) {
        let before = world.fork();
        let disk = world.members[&self.victim].disk.0.lock().clone();
        let points = disk.record(|| action(world));
        for point in &points {
            self.operations += 1;
            self.add_crashes_at(&before, point, &format!("operation {}", self.operations));
        }
        if !points.is_empty() {
            let location = format!("the end of operation {}", self.operations);
            self.add_crashes_at(&world.fork(), &disk.crash_point(), &location);
        }
    }

    fn add_crashes_at(&mut self, world: &World, point: &CrashPoint, location: &str) {
        self.add(world, point.after_kill(), format!("a kill at {location}"));
        let power_loss = format!("a power loss at {location}");
        self.add(world, point.after_power_loss(), power_loss);
        for (length, disk) in point.after_short_writes() {
            self.add(
                world,
                disk,
                format!("a kill after {length} bytes of {location}"),
            );
        }
    }

    fn add(&mut self, world: &World, disk: FaultDisk, description: String) {
        let _context = PanicContext(&description);
        let victim = &world.members[&self.victim];
        let repaired = LogDisk::from_disk(disk.crash_point().after_kill());
        drop(repaired.open(self.victim, &[]));
        let outcome = (repaired.files(), victim.machine.state.lock().applied.0);
        let world = world.fork();
        *world.members[&self.victim].disk.0.lock() = disk;
        let description = description.clone();
        self.by_outcome
            .insert(outcome, Crash { description, world });
    }

    /// Restarts the victim after each crash, with each subset of the other members. `outcomes_min` guards against a
    /// script that no longer reaches the situation that it is meant to test.
    fn restart_with_every_subset(&self, outcomes_min: usize) {
        let outcomes = self.by_outcome.len();
        println!("{} operations, {outcomes} outcomes", self.operations);
        assert!(outcomes >= outcomes_min);
        for crash in self.by_outcome.values() {
            crash.restart_with_every_subset(self.victim);
        }
    }
}

impl Crash {
    fn restart_with_every_subset(&self, victim: u64) {
        let members = self.world.members.iter();
        let others = members.filter(|(id, member)| **id != victim && !member.has_left);
        let others: Vec<u64> = others.map(|(id, _)| *id).collect();
        for subset in 0..1 << others.len() {
            let chosen = (0..others.len()).filter(|bit| subset >> bit & 1 == 1);
            let chosen: Vec<u64> = chosen.map(|bit| others[bit]).collect();
            let description = &self.description;
            let _context = PanicContext(&format!(
                "{description} of member {victim}, and a restart next to {chosen:?}"
            ));
            self.world.fork().restart(victim, &chosen);
        }
    }
}

/// Prints the crash that has led to a panic.
struct PanicContext<'a>(&'a str);

impl Drop for PanicContext<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("failed after {}", self.0);
        }
    }
}

impl World {
    /// Starts the victim and `others`, and lets them elect a leader and commit a write if they can. Then starts the rest.
    fn restart(&mut self, victim: u64, others: &[u64]) {
        self.member(victim).flushes = false;
        self.boot(victim);
        for id in others {
            self.boot_at(*id, self.now + HEAD_START_MS * MS);
        }
        if self.run_for(ELECTIONS_MS, |world| world.leader().is_some()) {
            let request = self.propose(victim);
            self.run_for(WRITE_MS, |world| world.acknowledged.contains_key(&request));
        }
        self.heal();
        self.crash(victim);
        self.heal();
        self.check_final_state();
    }

    /// Runs until `is_done`, for at most `ms` milliseconds. Returns whether `is_done` was reached.
    fn run_for(&mut self, ms: u32, is_done: impl Fn(&World) -> bool) -> bool {
        for _ in 0..ms {
            if is_done(self) {
                return true;
            }
            self.step();
        }
        false
    }

    fn run_until(&mut self, is_done: impl Fn(&World) -> bool) {
        let is_done = self.run_for(MAX_WAIT_MS, is_done);
        assert!(is_done, "the script is stuck: {}", self.describe());
    }
}
