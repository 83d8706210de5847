//! The plans of `--mistakes`: operators do anything to members with `--self-heal`, also to several at once.
//!
//! With `--mistakes`, any number of these hit members that heal, at once and beside kills, power losses and partitions:
//! wipes, damage, old copies, volumes that come late or under a running process, restores of some members, a stranger
//! at a member's address, and a rollout that trusts the probes. A few plans power on a forgotten machine instead.

use rand::Rng;

use super::{Draft, alone, healing::HEALING};
use crate::plan::{Fault, Part, Plan, Strike, Task};

/// Mistakes that a member sees in its own files or flags. No number of them may lose a write in silence.
const VISIBLE: [Fault; 10] = [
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
/// Mistakes that leave whole files without the newest entries.
const INVISIBLE: [Fault; 3] = [
    Fault::Rollback,
    Fault::Restore,
    Fault::Damage(Part::EndOfLog),
];
/// Time from the first mistake to the last.
const MISTAKES_MS: u64 = 20_000;

impl Plan {
    /// The plan of a seed for operators' mistakes.
    pub fn of_mistakes(seed: u64) -> Plan {
        let mut draft = Draft::new(seed);
        let is_forgotten = draft.random.random_ratio(1, 15);
        let (members, first_ms) = match draft.one_of(&[1, 3, 3, 3, 5]) {
            _ if is_forgotten => (draft.forgotten_machine(), 17_000),
            1 => {
                draft.strike(3000, 0, alone(Fault::Learner));
                draft.strike(10_000, 0, alone(Fault::Learner));
                (1, 17_000)
            }
            members => (members, 7000),
        };
        draft.client_in(0, first_ms + MISTAKES_MS + 12_000, Task::Witness, 100);
        if !is_forgotten && draft.random.random_ratio(1, 20) {
            // One follower heals twice.
            for at_ms in [first_ms, first_ms + MISTAKES_MS] {
                let damage = alone(Fault::Damage(Part::AllPages));
                draft.strike(at_ms, 0, Strike { first: 1, ..damage });
            }
        } else if !is_forgotten {
            draft.mistakes(first_ms);
        }
        let mut plan = draft.finish(seed, members);
        let settings = &mut plan.settings;
        settings.heals = true;
        settings.mistakes = true;
        settings.flags.push("--unsafe-upkeep-speed=4".into());
        plan
    }
}

impl Draft {
    fn mistakes(&mut self, first_ms: u64) {
        let kinds = match self.random.random_ratio(1, 3) {
            true => [&VISIBLE[..], &INVISIBLE, &INVISIBLE].concat(),
            false => VISIBLE.into(),
        };
        let mut at_ms = first_ms;
        for _ in 0..self.one_of(&[1, 2, 3, 4, 6]) {
            if self.random.random_ratio(2, 3) {
                at_ms = first_ms + self.random.random_range(0..MISTAKES_MS);
            }
            let fault = self.one_of(&kinds);
            let members = match fault {
                Fault::Rollout => 5,
                _ => self.one_of(&[1, 1, 1, 2, 2, 3]),
            };
            let mistake = self.aimed(fault, members);
            let for_ms = self.one_of(&[500, 4000, 9000]);
            self.strike(at_ms, for_ms, mistake);
            // Often, another member is away at that time.
            for _ in 0..self.one_of(&[0, 1, 1, 2]) {
                let fault = self.one_of(&[Fault::Kill, Fault::Kill, Fault::PowerLoss, Fault::Cut]);
                let members = self.one_of(&[1, 1, 2, 5]);
                let away = self.aimed(fault, members);
                let for_ms = self.one_of(&[100, 3000, 8000]);
                self.strike(at_ms, for_ms, away);
            }
        }
    }

    fn aimed(&mut self, fault: Fault, members: usize) -> Strike {
        let cue = (self.one_of(&HEALING).into(), self.one_of(&[0, 2, 20]));
        Strike {
            fault,
            cue: self.random.random_ratio(1, 4).then_some(cue),
            first: self.random.random_range(0..3),
            members,
            disk: self.volume(),
        }
    }
}
