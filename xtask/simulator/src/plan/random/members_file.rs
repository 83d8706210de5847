//! Plans for `--members-file`: edits that reach each machine at a different time, mixed with crashes, partitions and
//! lost data. All five machines run throughout, whether they are listed or not. Some plans also start clones. One
//! plan in eight reattaches the volumes of an earlier cluster instead, another one rolls a volume back, and a third
//! lists a stray server.

use rand::Rng;

use super::{Draft, LENGTH_MS, alone};
use crate::plan::{Fault, Listing, Part, Plan, ROOT_PASSWORD_FILE, Strike, Task};

const FAULTS: [Fault; 9] = [
    Fault::Kill,
    Fault::Kill,
    Fault::PowerLoss,
    Fault::PowerLoss,
    Fault::Stop,
    Fault::Cut,
    Fault::Cut,
    Fault::Split,
    Fault::Firewall,
];
/// Log lines after which a fault is most dangerous, while scaling and while bootstrapping.
const SCALING: [&str; 9] = [
    "members file: adding",
    "members file: promoting",
    "members file: removing",
    "members file: transferring",
    "members file: joining",
    "removed member",
    "promote member",
    "disk: rename /data/member",
    "moved the old files aside",
];
const BOOTSTRAP: [&str; 4] = [
    "bootstrapping a cluster",
    "members file: joining",
    "starting local member",
    "became leader",
];

impl Plan {
    /// The plan of a seed for a cluster that follows a members file.
    pub fn of_members_file(seed: u64) -> Plan {
        let mut draft = Draft::new(seed);
        draft.client(Task::Witness, 100);
        let members = match seed % 8 {
            1 => draft.old_volumes(),
            2 => draft.outdated_volume(),
            3 => draft.stray_server(),
            _ => draft.edits_and_losses(),
        };
        draft.flags.push("--unsafe-upkeep-speed=4");
        let mut plan = draft.finish(seed, members);
        plan.settings.heals = true;
        plan.settings.members_file = true;
        if seed.is_multiple_of(3) {
            let flag = format!("--initial-root-password-file={ROOT_PASSWORD_FILE}");
            plan.settings.flags.push(flag);
        }
        plan
    }
}

impl Draft {
    /// Like the next three, adds the steps of a scenario and returns the initial size of the cluster.
    fn edits_and_losses(&mut self) -> usize {
        match self.random.random_range(0..6) {
            0 => self.disturb(0, &[]),
            1 | 2 => self.disturb(0, &BOOTSTRAP),
            3 => self.edit(0),
            _ => {}
        }
        for _ in 0..self.random.random_range(2..6) {
            let at_ms = 5000 + self.time() * 4 / 5;
            self.edit(at_ms);
            for _ in 0..self.one_of(&[0, 1, 1, 2]) {
                let later_ms = at_ms + self.length();
                self.disturb(later_ms, &SCALING);
            }
        }
        for _ in 0..self.one_of(&[0, 1, 1, 2]) {
            let fault = self.one_of(&[Fault::Wipe, Fault::Wipe, Fault::Damage(Part::AllPages)]);
            // The other plans keep the daily limit, which rejoining must not count towards. A wipe resets it.
            if fault != Fault::Wipe {
                self.flags.push("--unsafe-self-heal-interval=0");
            }
            let loss = Strike {
                first: self.random.random_range(0..5),
                members: 1 + usize::from(self.random.random_ratio(1, 12)),
                ..alone(fault)
            };
            let at_ms = self.random.random_range(6000..LENGTH_MS - 10_000);
            self.strike(at_ms, 0, loss);
            self.disturb(at_ms, &SCALING);
        }
        if self.random.random_ratio(1, 3) {
            let is_cued = self.random.random();
            let clones = Strike {
                cue: self.cue_if(is_cued, &SCALING),
                members: self.one_of(&[1, 3, 5]),
                ..alone(Fault::Clone)
            };
            let at_ms = self.time();
            self.strike(at_ms, 10_000, clones);
        }
        self.one_of(&[1, 2, 3, 3, 3, 5])
    }

    fn old_volumes(&mut self) -> usize {
        // The earlier cluster has a quorum in the first five cases.
        let (members, size, replaced) = self.one_of(&[
            (1, 3, 0),
            (2, 5, 0),
            (3, 1, 1),
            (3, 5, 1),
            (5, 3, 2),
            (1, 2, 0),
            (3, 3, 1),
        ]);
        self.strike(0, 25_000, alone(Fault::Reattach { size, replaced }));
        for _ in 0..self.random.random_range(2..6) {
            let at_ms = self.random.random_range(12_000..30_000);
            self.disturb(at_ms, &[]);
        }
        let stall = Strike {
            members: self.one_of(&[1, 5]),
            ..alone(self.one_of(&[Fault::Pause, Fault::Split]))
        };
        self.strike(18_000, 12_000, stall);
        members
    }

    fn outdated_volume(&mut self) -> usize {
        let rollback = Strike {
            first: self.random.random_range(0..3),
            ..alone(Fault::Rollback)
        };
        let unreachable_ms = self.one_of(&[0, 3000, 15_000]);
        self.strike(0, unreachable_ms, rollback);
        self.one_of(&[1, 1, 1, 2, 3, 5])
    }

    fn stray_server(&mut self) -> usize {
        self.strike(0, 12_000, alone(Fault::Stray));
        for _ in 0..self.random.random_range(0..4) {
            let at_ms = self.random.random_range(12_000..40_000);
            self.disturb(at_ms, &[]);
        }
        self.one_of(&[1, 2, 3, 3])
    }

    fn cue_if(&mut self, is_cued: bool, cues: &[&str]) -> Option<(String, u64)> {
        is_cued.then(|| (self.one_of(cues).into(), self.one_of(&[0, 0, 2, 20, 300])))
    }

    fn edit(&mut self, at_ms: u64) {
        let any = self.random.random_range(1..32);
        let set = self.one_of(&[0b111, 0b11111, any, any]);
        let listing = if self.random.random_ratio(1, 5) {
            use Listing::*;
            self.one_of(&[Missing, Empty, Truncated(any), Strangers, OtherUrls(any)])
        } else {
            Listing::Members(set)
        };
        let delay_ms = self.one_of(&[0, 2000, 8000, 25_000]);
        self.strike(at_ms, delay_ms, alone(Fault::Edit(listing)));
    }

    fn disturb(&mut self, at_ms: u64, cues: &[&str]) {
        let is_cued = !cues.is_empty() && self.random.random_ratio(2, 3);
        let strike = Strike {
            cue: self.cue_if(is_cued, cues),
            first: self.one_of(&[0, 0, 0, 1, 2, 4]),
            members: self.one_of(&[1, 1, 1, 2, 5]),
            ..alone(self.one_of(&FAULTS))
        };
        let for_ms = self.one_of(&[100, 100, 3000, 15_000]);
        self.strike(at_ms, for_ms, strike);
    }
}
