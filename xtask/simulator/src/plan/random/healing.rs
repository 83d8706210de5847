//! The plans of `--heal`: members with `--self-heal` lose files, one at a time, beside other faults.
//!
//! With `--heal`, the members have `--self-heal`, and the operator replaces none of them. One at a time is wiped or
//! rolled back, loses its database or its WAL, has pages zeroed, or has its WAL cut. Other faults wait for the steps of
//! the healing. All checks hold, and two more: the cluster gets all its voters back, and no sound member heals.
//!
//! - The files do not prove an old copy, a cut WAL, or the loss of all that one of two disks had. So these come only in
//!   a calm cluster, as without the flag. If the member ends, the operator wipes it.
//! - A wiped first member that nobody reaches at its start is killed and started again. It would found a cluster.
//! - Auth is off, and no member gets another URL.

use rand::Rng;

use super::{Draft, ELECTION, REQUESTS, SETTLED_MS, SNAPSHOT, alone};
use crate::plan::{Fault, Part, Plan, Strike, Task};

/// Cues at the steps of a healing.
pub(super) const HEALING: [&str; 8] = [
    "this member's data is damaged",
    "disk: rename /data/member",
    "disk: sync /data/member.healing",
    "healing: moved the old files aside",
    "removed member",
    "added member",
    "healing: joining as a learner",
    "promote member",
];
const LOSSES: [Fault; 9] = [
    Fault::Wipe,
    Fault::Wipe,
    Fault::Wipe,
    Fault::Rollback,
    Fault::Damage(Part::Page),
    Fault::Damage(Part::AllPages),
    Fault::Damage(Part::Database),
    Fault::Damage(Part::Log),
    Fault::Damage(Part::EndOfLog),
];
/// Time from one loss to the next, if the member has healed by then.
const LOSS_INTERVAL_MS: u64 = 18_000;

impl Plan {
    /// The plan of a seed for members that heal.
    pub fn of_healing(seed: u64) -> Plan {
        let mut draft = Draft::new(seed);
        draft.clients_beside_healing();
        let members = match draft.random.random_range(0..11) {
            0..2 => draft.last_witness(),
            2..4 => draft.grown(),
            4 => draft.forgotten_machine(),
            _ => {
                draft.losses(SETTLED_MS, 2);
                draft.one_of(&[3, 3, 3, 4, 5])
            }
        };
        let speed = draft.one_of(&[1, 3, 3]);
        let mut plan = draft.finish(seed, members);
        plan.settings.heals = true;
        (plan.settings.flags).push(format!("--unsafe-upkeep-speed={speed}"));
        plan
    }
}

impl Draft {
    fn clients_beside_healing(&mut self) {
        for bytes in [200, 6000] {
            self.client(Task::Keys { bytes }, REQUESTS / 8);
        }
        for (task, times) in [
            (Task::Watch, [0, 3, 10]),
            (Task::Lease, [0, 0, 10]),
            (Task::Compact, [0, 3, 10]),
            (Task::Hash, [3, 3, 10]),
            (Task::Alarm, [0, 0, 1]),
        ] {
            let times = self.one_of(&times);
            self.client(task, times);
        }
        if self.random.random_ratio(1, 4) {
            self.witnesses(true);
        }
    }

    /// Adds losses. Other faults wait for the steps of each healing.
    fn losses(&mut self, first_ms: u64, count: u64) {
        // A member whose flags have an old URL does not heal.
        let kinds =
            [Fault::PowerLoss, Fault::Kill, self.fault(), self.fault()].map(|fault| match fault {
                Fault::Update => Fault::MoveLeader,
                fault => fault,
            });
        for at_ms in (0..count).map(|turn| first_ms + turn * LOSS_INTERVAL_MS) {
            let loss = Strike {
                first: self.one_of(&[0, 1, 2]),
                ..alone(self.one_of(&LOSSES))
            };
            let for_ms = self.length() / 4;
            self.strike(at_ms, for_ms, loss);
            for _ in 0..self.one_of(&[0, 1, 2, 4]) {
                let cue = self.one_of(&[&HEALING[..], &HEALING, &SNAPSHOT, &ELECTION].concat());
                let strike = Strike {
                    fault: self.one_of(&kinds),
                    cue: Some((cue.into(), self.one_of(&[0, 0, 0, 2, 20]))),
                    first: self.one_of(&[0, 0, 0, 1, 2]),
                    members: self.one_of(&[1, 1, 1, 2, 5]),
                    disk: self.volume(),
                };
                let later_ms = self.length() / 2;
                let for_ms = self.length() / 2;
                self.strike(at_ms + later_ms, for_ms, strike);
            }
        }
    }

    /// The cluster grows as kubeadm builds it, so the flags of the first member name only itself.
    fn grown(&mut self) -> usize {
        self.strike(3000, 0, alone(Fault::Learner));
        self.strike(14_000, 0, alone(Fault::Learner));
        self.losses(25_000, 1);
        1
    }

    /// Only the leader and one follower have the last entries. That follower loses them just as the leader is cut off. It
    /// must not help to elect the third member.
    fn last_witness(&mut self) -> usize {
        let of_follower = |first, fault| Strike {
            first,
            ..alone(fault)
        };
        let loss = self.one_of(&[Fault::Wipe, Fault::Wipe, Fault::Damage(Part::Log)]);
        self.client_in(SETTLED_MS, 2000, Task::Errand { writes: true }, 5);
        self.strike(SETTLED_MS, 2500, of_follower(1, Fault::Cut));
        self.strike(SETTLED_MS + 2300, 0, of_follower(2, loss));
        self.strike(SETTLED_MS + 2400, 12_000, alone(Fault::Cut));
        3
    }
}
