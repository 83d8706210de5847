//! Plans for `--members-file`: edits that reach each machine at a different time, mixed with crashes, partitions and
//! lost data. All five machines run throughout, whether they are listed or not. Some plans also start clones. One
//! plan in eight reattaches the volumes of an earlier cluster instead, another one rolls a volume back, and a third
//! lists a stray server.

use rand::RngExt;

use super::{PlanBuilder, RUN_DURATION_MS, on_leader};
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
const SCALING_TRIGGERS: [&str; 9] = [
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
const BOOTSTRAP_TRIGGERS: [&str; 4] = [
    "bootstrapping a cluster",
    "members file: joining",
    "starting local member",
    "became leader",
];

impl Plan {
    /// Generates the plan for a seed, for a cluster that follows a members file.
    pub fn members_file_from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        builder.add_client(Task::Witness, 100);
        let members = match seed % 8 {
            1 => builder.old_volumes(),
            2 => builder.outdated_volume(),
            3 => builder.stray_server(),
            _ => builder.edits_and_losses(),
        };
        builder.flags.push("--unsafe-upkeep-speed=4");
        let mut plan = builder.finish(seed, members);
        plan.settings.heals = true;
        plan.settings.members_file = true;
        if seed.is_multiple_of(3) {
            let flag = format!("--initial-root-password-file={ROOT_PASSWORD_FILE}");
            plan.settings.flags.push(flag);
        }
        plan
    }
}

impl PlanBuilder {
    /// Adds the steps of a scenario and returns the initial size of the cluster, as do the next three methods.
    fn edits_and_losses(&mut self) -> usize {
        match self.rng.random_range(0..6) {
            0 => self.add_random_fault(0, &[]),
            1 | 2 => self.add_random_fault(0, &BOOTSTRAP_TRIGGERS),
            3 => self.add_edit(0),
            _ => {}
        }
        for _ in 0..self.rng.random_range(2..6) {
            let at_ms = 5000 + self.random_start_ms() * 4 / 5;
            self.add_edit(at_ms);
            for _ in 0..self.choose(&[0, 1, 1, 2]) {
                let fault_at_ms = at_ms + self.random_duration_ms();
                self.add_random_fault(fault_at_ms, &SCALING_TRIGGERS);
            }
        }
        for _ in 0..self.choose(&[0, 1, 1, 2]) {
            let fault = self.choose(&[Fault::Wipe, Fault::Wipe, Fault::Damage(Part::AllPages)]);
            // The other plans keep the daily limit, which rejoining must not count towards. A wipe resets it.
            if fault != Fault::Wipe {
                self.flags.push("--unsafe-self-heal-interval=0");
            }
            let loss = Strike {
                first: self.rng.random_range(0..5),
                members: 1 + usize::from(self.rng.random_ratio(1, 12)),
                ..on_leader(fault)
            };
            let at_ms = self.rng.random_range(6000..RUN_DURATION_MS - 10_000);
            self.add_fault_step(at_ms, 0, loss);
            self.add_random_fault(at_ms, &SCALING_TRIGGERS);
        }
        if self.rng.random_ratio(1, 3) {
            let has_trigger = self.rng.random();
            let clones = Strike {
                cue: self.random_trigger_if(has_trigger, &SCALING_TRIGGERS),
                members: self.choose(&[1, 3, 5]),
                ..on_leader(Fault::Clone)
            };
            let at_ms = self.random_start_ms();
            self.add_fault_step(at_ms, 10_000, clones);
        }
        self.choose(&[1, 2, 3, 3, 3, 5])
    }

    fn old_volumes(&mut self) -> usize {
        // The earlier cluster has a quorum in the first five cases.
        let (members, size, replaced) = self.choose(&[
            (1, 3, 0),
            (2, 5, 0),
            (3, 1, 1),
            (3, 5, 1),
            (5, 3, 2),
            (1, 2, 0),
            (3, 3, 1),
        ]);
        self.add_fault_step(0, 25_000, on_leader(Fault::Reattach { size, replaced }));
        for _ in 0..self.rng.random_range(2..6) {
            let at_ms = self.rng.random_range(12_000..30_000);
            self.add_random_fault(at_ms, &[]);
        }
        let stall = Strike {
            members: self.choose(&[1, 5]),
            ..on_leader(self.choose(&[Fault::Pause, Fault::Split]))
        };
        self.add_fault_step(18_000, 12_000, stall);
        members
    }

    fn outdated_volume(&mut self) -> usize {
        let rollback = Strike {
            first: self.rng.random_range(0..3),
            ..on_leader(Fault::Rollback)
        };
        let unreachable_ms = self.choose(&[0, 3000, 15_000]);
        self.add_fault_step(0, unreachable_ms, rollback);
        self.choose(&[1, 1, 1, 2, 3, 5])
    }

    fn stray_server(&mut self) -> usize {
        self.add_fault_step(0, 12_000, on_leader(Fault::Stray));
        for _ in 0..self.rng.random_range(0..4) {
            let at_ms = self.rng.random_range(12_000..40_000);
            self.add_random_fault(at_ms, &[]);
        }
        self.choose(&[1, 2, 3, 3])
    }

    fn random_trigger_if(&mut self, has_trigger: bool, triggers: &[&str]) -> Option<(String, u64)> {
        has_trigger.then(|| {
            (
                self.choose(triggers).into(),
                self.choose(&[0, 0, 2, 20, 300]),
            )
        })
    }

    fn add_edit(&mut self, at_ms: u64) {
        let random_set = self.rng.random_range(1..32);
        let set = self.choose(&[0b111, 0b11111, random_set, random_set]);
        let listing = if self.rng.random_ratio(1, 5) {
            use Listing::*;
            self.choose(&[
                Missing,
                Empty,
                Truncated(random_set),
                Strangers,
                OtherUrls(random_set),
            ])
        } else {
            Listing::Members(set)
        };
        let delay_ms = self.choose(&[0, 2000, 8000, 25_000]);
        self.add_fault_step(at_ms, delay_ms, on_leader(Fault::Edit(listing)));
    }

    fn add_random_fault(&mut self, at_ms: u64, triggers: &[&str]) {
        let has_trigger = !triggers.is_empty() && self.rng.random_ratio(2, 3);
        let planned_fault = Strike {
            cue: self.random_trigger_if(has_trigger, triggers),
            first: self.choose(&[0, 0, 0, 1, 2, 4]),
            members: self.choose(&[1, 1, 1, 2, 5]),
            ..on_leader(self.choose(&FAULTS))
        };
        let for_ms = self.choose(&[100, 100, 3000, 15_000]);
        self.add_fault_step(at_ms, for_ms, planned_fault);
    }
}
