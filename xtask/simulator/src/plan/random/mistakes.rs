//! Plans for `--mistakes`: operators make arbitrary mistakes with `--self-heal` members, even with several at once.
//!
//! With `--mistakes`, any number of the following hit self-healing members, concurrently and alongside kills, power
//! losses and partitions: wipes, corruption, old copies, volumes that are attached late or under a running process,
//! restores of only some members, an unrelated server at a member's address, and a rollout that trusts the probes. A
//! few plans power on a forgotten machine instead.

use rand::RngExt;

use super::{PlanBuilder, healing::HEALING_TRIGGERS, on_leader};
use crate::plan::{Fault, Part, Plan, Strike, Task};

/// Mistakes that a member can detect from its own files or flags. No combination of them may silently lose a write.
const DETECTABLE_MISTAKES: [Fault; 10] = [
    Fault::Wipe,
    Fault::Wipe,
    Fault::LateVolume,
    Fault::LateVolume,
    Fault::Stranger,
    Fault::Rollout,
    Fault::Damage(Part::Page),
    Fault::Damage(Part::AllPages),
    Fault::Damage(Part::Database),
    Fault::Damage(Part::Log),
];
/// Mistakes that leave the files intact but missing the newest entries.
const UNDETECTABLE_MISTAKES: [Fault; 3] = [
    Fault::Rollback,
    Fault::Restore,
    Fault::Damage(Part::EndOfLog),
];
/// Time from the first mistake to the last.
const MISTAKE_WINDOW_MS: u64 = 20_000;

impl Plan {
    /// Generates the plan for a seed, with operator mistakes.
    pub fn mistakes_from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        let has_forgotten_machine = builder.rng.random_ratio(1, 15);
        let (members, first_ms) = match builder.choose(&[1, 3, 3, 3, 5]) {
            _ if has_forgotten_machine => (builder.forgotten_machine(), 17_000),
            1 => {
                builder.add_fault_step(3000, 0, on_leader(Fault::Learner));
                builder.add_fault_step(10_000, 0, on_leader(Fault::Learner));
                (1, 17_000)
            }
            members => (members, 7000),
        };
        builder.add_client_during(0, first_ms + MISTAKE_WINDOW_MS + 12_000, Task::Witness, 100);
        if !has_forgotten_machine && builder.rng.random_ratio(1, 20) {
            // One follower heals twice.
            for at_ms in [first_ms, first_ms + MISTAKE_WINDOW_MS] {
                let corruption = on_leader(Fault::Damage(Part::AllPages));
                builder.add_fault_step(
                    at_ms,
                    0,
                    Strike {
                        first: 1,
                        ..corruption
                    },
                );
            }
        } else if !has_forgotten_machine {
            builder.add_mistakes(first_ms);
        }
        let mut plan = builder.finish(seed, members);
        let settings = &mut plan.settings;
        settings.heals = true;
        settings.mistakes = true;
        settings.flags.push("--unsafe-upkeep-speed=4".into());
        plan
    }
}

impl PlanBuilder {
    fn add_mistakes(&mut self, first_ms: u64) {
        let kinds = if self.rng.random_ratio(1, 3) {
            [
                &DETECTABLE_MISTAKES[..],
                &UNDETECTABLE_MISTAKES,
                &UNDETECTABLE_MISTAKES,
            ]
            .concat()
        } else {
            DETECTABLE_MISTAKES.into()
        };
        let mut at_ms = first_ms;
        for _ in 0..self.choose(&[1, 2, 3, 4, 6]) {
            if self.rng.random_ratio(2, 3) {
                at_ms = first_ms + self.rng.random_range(0..MISTAKE_WINDOW_MS);
            }
            let fault = self.choose(&kinds);
            let members = match fault {
                Fault::Rollout => 5,
                _ => self.choose(&[1, 1, 1, 2, 2, 3]),
            };
            let mistake = self.with_random_target(fault, members);
            let for_ms = self.choose(&[500, 4000, 9000]);
            self.add_fault_step(at_ms, for_ms, mistake);
            // Often, another member is unavailable at the same time.
            for _ in 0..self.choose(&[0, 1, 1, 2]) {
                let fault = self.choose(&[Fault::Kill, Fault::Kill, Fault::PowerLoss, Fault::Cut]);
                let members = self.choose(&[1, 1, 2, 5]);
                let outage = self.with_random_target(fault, members);
                let for_ms = self.choose(&[100, 3000, 8000]);
                self.add_fault_step(at_ms, for_ms, outage);
            }
        }
    }

    fn with_random_target(&mut self, fault: Fault, members: usize) -> Strike {
        let trigger = (
            self.choose(&HEALING_TRIGGERS).into(),
            self.choose(&[0, 2, 20]),
        );
        Strike {
            fault,
            cue: self.rng.random_ratio(1, 4).then_some(trigger),
            first: self.rng.random_range(0..3),
            members,
            disk: self.random_volume(),
        }
    }
}
