//! Plans for `--heal`: members with `--self-heal` lose files, one at a time, alongside other faults.
//!
//! With `--heal`, the members run with `--self-heal`, and the operator replaces none of them. One member at a time is
//! wiped or rolled back, loses its database or its WAL, has pages zeroed, or has its WAL truncated. Other faults wait
//! for the steps of self-healing. All the usual checks apply, plus two more: the cluster regains all its voters, and no
//! healthy member self-heals.
//!
//! - A member cannot tell from its files that they are an old copy, that the WAL was truncated, or that one of its two
//!   disks lost everything. These faults therefore occur only while no other fault is active, as without the flag. If the
//!   member exits, the operator wipes it.
//! - A wiped first member that no peer reaches during startup is killed and restarted, because it would bootstrap a
//!   cluster.
//! - Auth is disabled, and no member's URL changes.

use rand::RngExt;

use super::{ELECTION_TRIGGERS, PlanBuilder, REQUESTS, SETTLED_MS, SNAPSHOT_TRIGGERS, on_leader};
use crate::plan::{Fault, Part, Plan, Strike, Task};

/// Triggers for the steps of self-healing.
pub(super) const HEALING_TRIGGERS: [&str; 8] = [
    "this member's data is damaged",
    "disk: rename /data/member",
    "disk: sync /data/member.healing",
    "healing: moved the old files aside",
    "removed member",
    "added member",
    "healing: joining as a learner",
    "promote member",
];
const DATA_LOSS_FAULTS: [Fault; 9] = [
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
    /// Generates the plan for a seed, with self-healing members.
    pub fn healing_from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        builder.add_healing_clients();
        let members = match builder.rng.random_range(0..11) {
            0..2 => builder.only_current_follower_loses_data(),
            2..4 => builder.grown_cluster(),
            4 => builder.forgotten_machine(),
            _ => {
                builder.add_data_losses(SETTLED_MS, 2);
                builder.choose(&[3, 3, 3, 4, 5])
            }
        };
        let speed = builder.choose(&[1, 3, 3]);
        let mut plan = builder.finish(seed, members);
        plan.settings.heals = true;
        (plan.settings.flags).push(format!("--unsafe-upkeep-speed={speed}"));
        plan
    }
}

impl PlanBuilder {
    fn add_healing_clients(&mut self) {
        for bytes in [200, 6000] {
            self.add_client(Task::Keys { bytes }, REQUESTS / 8);
        }
        for (task, times) in [
            (Task::Watch, [0, 3, 10]),
            (Task::Lease, [0, 0, 10]),
            (Task::Compact, [0, 3, 10]),
            (Task::Hash, [3, 3, 10]),
            (Task::Alarm, [0, 0, 1]),
        ] {
            let times = self.choose(&times);
            self.add_client(task, times);
        }
        if self.rng.random_ratio(1, 4) {
            self.add_availability_clients(true);
        }
    }

    /// Adds data losses, and other faults that wait for the steps of each self-healing.
    fn add_data_losses(&mut self, first_ms: u64, count: u64) {
        // A member whose flags contain an outdated URL does not self-heal.
        let kinds = [
            Fault::PowerLoss,
            Fault::Kill,
            self.random_fault(),
            self.random_fault(),
        ]
        .map(|fault| match fault {
            Fault::Update => Fault::MoveLeader,
            fault => fault,
        });
        for at_ms in (0..count).map(|round| first_ms + round * LOSS_INTERVAL_MS) {
            let loss = Strike {
                first: self.choose(&[0, 1, 2]),
                ..on_leader(self.choose(&DATA_LOSS_FAULTS))
            };
            let for_ms = self.random_duration_ms() / 4;
            self.add_fault_step(at_ms, for_ms, loss);
            for _ in 0..self.choose(&[0, 1, 2, 4]) {
                let trigger = self.choose(
                    &[
                        &HEALING_TRIGGERS[..],
                        &HEALING_TRIGGERS,
                        &SNAPSHOT_TRIGGERS,
                        &ELECTION_TRIGGERS,
                    ]
                    .concat(),
                );
                let planned_fault = Strike {
                    fault: self.choose(&kinds),
                    cue: Some((trigger.into(), self.choose(&[0, 0, 0, 2, 20]))),
                    first: self.choose(&[0, 0, 0, 1, 2]),
                    members: self.choose(&[1, 1, 1, 2, 5]),
                    disk: self.random_volume(),
                };
                let delay_ms = self.random_duration_ms() / 2;
                let for_ms = self.random_duration_ms() / 2;
                self.add_fault_step(at_ms + delay_ms, for_ms, planned_fault);
            }
        }
    }

    /// The cluster grows the way kubeadm builds it, so the first member's flags list only itself.
    fn grown_cluster(&mut self) -> usize {
        self.add_fault_step(3000, 0, on_leader(Fault::Learner));
        self.add_fault_step(14_000, 0, on_leader(Fault::Learner));
        self.add_data_losses(25_000, 1);
        1
    }

    /// Only the leader and one follower have the latest entries. That follower loses them just as the leader is
    /// partitioned. It must not help to elect the third member.
    fn only_current_follower_loses_data(&mut self) -> usize {
        let on_follower = |first, fault| Strike {
            first,
            ..on_leader(fault)
        };
        let loss = self.choose(&[Fault::Wipe, Fault::Wipe, Fault::Damage(Part::Log)]);
        self.add_client_during(SETTLED_MS, 2000, Task::Errand { writes: true }, 5);
        self.add_fault_step(SETTLED_MS, 2500, on_follower(1, Fault::Cut));
        self.add_fault_step(SETTLED_MS + 2300, 0, on_follower(2, loss));
        self.add_fault_step(SETTLED_MS + 2400, 12_000, on_leader(Fault::Cut));
        3
    }
}
