//! Generates a plan from a seed.
//!
//! Each plan uses only a few kinds of faults, but uses them often. This finds a bug that needs two particular faults at
//! once sooner than using all kinds in every run would. Some plans have a scenario: a situation that rarely arises by
//! chance.
//!
//! Three out of four plans have at least five faults, and their clients run until a thousand requests have received a
//! response. In some of these runs faults overlap, and some faults wait for a critical moment such as an election or a
//! sync. The remaining plans have one long fault on a minority, and clients that show which requests are served during
//! it.

mod forgotten;
mod healing;
mod links;
mod members_file;
mod missed_changes;
mod mistakes;
mod refused_connections;
mod restarts;
mod scenarios;
mod wal;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    CLOCK_RATES, Connections, Fault, Plan, Settings, Step, Strike, Task, Volume, What, Work,
};

/// Duration of the part of a run in which clients are active and faults are injected.
const RUN_DURATION_MS: u64 = 60_000;
/// Maximum duration of a fault.
const MAX_FAULT_MS: u64 = 10_000;
/// Duration of the fault in the scenario that has only one.
const LONG_FAULT_MS: u64 = 30_000;
/// After this time, the members of a new cluster are considered healthy.
const SETTLED_MS: u64 = 11_000;
/// Number of KV requests in a run. Clients retry until this many have received a response.
const REQUESTS: u32 = 1000;
/// How long a new machine has no bucket, in the plans that have such an outage.
const BUCKET_OUTAGE_MS: u64 = 3000;
const FULL_DISK_FAULTS: [Fault; 2] = [Fault::FullDisk, Fault::UsedQuota];

// Triggers: lines that a member logs at the moments when a fault is most dangerous.
const ELECTION_TRIGGERS: [&str; 3] = ["became candidate", "became follower", "became leader"];
const SNAPSHOT_TRIGGERS: [&str; 4] = [
    "sending database snapshot",
    "received and saved database snapshot",
    "applying snapshot",
    "saved snapshot",
];
const MEMBERSHIP_TRIGGERS: [&str; 3] = ["added member", "promote member", "removed member"];
const PARTIAL_WAL_WRITE: &str = "disk: partial write in wal";
const STORAGE_TRIGGERS: [&str; 9] = [
    PARTIAL_WAL_WRITE,
    "disk: partial write in snap",
    "starting defragment",
    "starting an etcd server",
    "disk: sync /data/member/wal",
    "disk: sync /log/wal",
    "disk: sync /data/member/snap/db",
    "disk: rename",
    "disk: remove",
];

impl Plan {
    /// Generates the plan for a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        let (_, add_steps) = builder.choose_scenario();
        let members = add_steps(&mut builder);
        builder.maybe_add_downgrade();
        builder.finish(seed, members)
    }

    /// Returns the name of the scenario that [`Plan::from_seed`] chooses for a seed.
    pub fn scenario_name(seed: u64) -> &'static str {
        PlanBuilder::new(seed).choose_scenario().0
    }

    /// Generates the settings of a run with `--recovery`.
    pub fn recovery_from_seed(seed: u64) -> Plan {
        let mut builder = PlanBuilder::new(seed);
        let members = builder.choose(&[3, 3, 3, 4, 5]);
        // The operator would otherwise wait five seconds for each change.
        builder.flags.push("--strict-reconfig-check=false");
        let mut plan = builder.finish(seed, members);
        plan.settings.recovery = true;
        plan
    }

    /// Generates the plan for a seed, with a continuous backup on each member. Half of the plans start with a bucket
    /// outage, and a third have a crash loop.
    pub fn backup_from_seed(seed: u64) -> Plan {
        let mut plan = Plan::from_seed(seed);
        plan.settings.backup = true;
        if seed.is_multiple_of(2) {
            plan.settings.bucket_outage_ms = Some(BUCKET_OUTAGE_MS);
            // The first base backups are only checked if no fault can have prevented them.
            for step in &mut plan.steps {
                if matches!(step.what, What::Fault(_)) && step.at_ms < 2 * BUCKET_OUTAGE_MS {
                    step.at_ms += 2 * BUCKET_OUTAGE_MS;
                }
            }
        }
        // Every start copies the database, and the simulated disks keep each copy in memory. With a large database, a
        // crash loop would need more than 10 GB.
        let has_large_puts = plan.steps.iter().any(|step| {
            matches!(
                step.what,
                What::Client(Work {
                    client: Task::Put { bytes: 1_000_000.. },
                    ..
                })
            )
        });
        if seed.is_multiple_of(3) && !has_large_puts {
            let mut builder = PlanBuilder::new(!seed);
            let first_ms = SETTLED_MS + builder.random_start_ms() / 2;
            let fault = builder.choose(&[Fault::Kill, Fault::PowerLoss]);
            for crash in 0..4 {
                let members = plan.settings.members;
                builder.add_fault_step(
                    first_ms + 4000 * crash,
                    100,
                    Strike {
                        members,
                        ..on_leader(fault)
                    },
                );
            }
            plan.steps.append(&mut builder.steps);
        }
        plan.steps.sort_by_key(|step| step.at_ms);
        plan
    }
}

struct PlanBuilder {
    rng: StdRng,
    steps: Vec<Step>,
    log_disk: bool,
    /// The scenario's flags, which override the random ones.
    flags: Vec<&'static str>,
}

impl PlanBuilder {
    fn new(seed: u64) -> PlanBuilder {
        let mut rng = StdRng::seed_from_u64(seed);
        PlanBuilder {
            log_disk: rng.random_ratio(1, 3),
            rng,
            steps: Vec::new(),
            flags: Vec::new(),
        }
    }

    fn finish(mut self, seed: u64, members: usize) -> Plan {
        let settings = self.random_settings(seed, members);
        let mut steps = self.steps;
        steps.sort_by_key(|step| step.at_ms);
        Plan { settings, steps }
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }

    fn random_settings(&mut self, seed: u64, members: usize) -> Settings {
        let mut flags = vec![
            format!("--snapshot-count={}", self.rng.random_range(10..60)),
            format!("--snapshot-catchup-entries={}", self.choose(&[1, 10])),
            format!(
                "--backend-batch-interval={}",
                self.choose(&["200ms", "1s", "1s", "5s"])
            ),
        ];
        let rare_flags = [
            "--pre-vote=false",
            "--max-snapshots=1",
            "--max-wals=1",
            "--compaction-batch-limit=10",
            "--auth-token-ttl=2",
            "--corrupt-check-time=5s",
            "--feature-gates=InitialCorruptCheck=true",
        ];
        let rare_flags = rare_flags
            .into_iter()
            .filter(|_| self.rng.random_ratio(1, 5));
        flags.extend(rare_flags.map(String::from));
        flags.extend(self.flags.drain(..).map(String::from));
        let [slowest, fastest] = CLOCK_RATES;
        Settings {
            seed,
            members,
            disk_us: self.choose(&[100, 2000, 20_000]),
            network_us: self.choose(&[100, 1000, 10_000]),
            clock_rates: (0..members)
                .map(|_| self.rng.random_range(slowest..=fastest))
                .collect(),
            flags,
            log_disk: self.log_disk,
            replica: false,
            heals: false,
            mistakes: false,
            members_file: false,
            graceful: false,
            recovery: false,
            backup: false,
            bucket_outage_ms: None,
        }
    }

    /// Adds a client that is active for the whole run.
    fn add_client(&mut self, task: Task, times: u32) {
        self.add_client_during(0, RUN_DURATION_MS, task, times);
    }

    fn add_client_during(&mut self, at_ms: u64, for_ms: u64, client: Task, times: u32) {
        let seed = self.rng.random_range(0..10_000);
        let action = What::Client(Work {
            client,
            times,
            seed,
        });
        if times > 0 {
            self.steps.push(Step {
                at_ms,
                for_ms,
                what: action,
            });
        }
    }

    /// Adds clients, a kill, and a partition that is usually long enough to require a snapshot.
    fn add_default_steps(&mut self) {
        for (fault, for_ms) in [
            (Fault::Kill, self.random_duration_ms()),
            (Fault::Cut, MAX_FAULT_MS),
        ] {
            let at_ms = self.random_start_ms();
            let first = self.rng.random_range(0..3);
            self.add_fault_step(
                at_ms,
                for_ms,
                Strike {
                    first,
                    ..on_leader(fault)
                },
            );
        }
        let clients = self.choose(&[4, 8]);
        let bytes = self.choose(&[0, 200, 3000]);
        for _ in 0..clients {
            self.add_client(Task::Keys { bytes }, REQUESTS / clients);
        }
        for (task, times) in [
            (Task::Watch, [3, 10, 10, 30]),
            (Task::Lease, [0, 3, 10, 40]),
            (Task::Lock, [0, 0, 0, 15]),
            (Task::Election, [0, 0, 0, 15]),
            (Task::Compact, [0, 2, 5, 20]),
            (Task::Defragment, [0, 0, 3, 10]),
            (Task::Hash, [3, 3, 10, 10]),
            (Task::Auth, [0, 0, 0, 1]),
            (Task::Roles, [0, 0, 3, 10]),
            (Task::Alarm, [0, 0, 0, 2]),
            (Task::Backup, [0, 0, 1, 3]),
        ] {
            let times = self.choose(&times);
            self.add_client(task, times);
        }
        if self.rng.random_ratio(1, 4) {
            self.add_availability_clients(true);
        }
    }

    /// Adds the clients that show which requests are served. Without `writes`, they add only a lease to the log.
    fn add_availability_clients(&mut self, writes: bool) {
        let seconds = (RUN_DURATION_MS - MAX_FAULT_MS) / 1000;
        self.add_client_during(3000, 0, Task::Renewer { seconds }, 1);
        self.add_client(Task::Errand { writes }, 120);
        self.add_client(Task::Probe, 100);
        for _ in 0..2 {
            self.add_client(Task::Watch, 6);
        }
    }

    /// Adds a downgrade to some of the plans in which no member joins.
    fn maybe_add_downgrade(&mut self) {
        let adds_member = |step: &Step| matches!(&step.what, What::Fault(planned_fault) if planned_fault.fault.changes_members() || planned_fault.fault.loses_data());
        if !self.steps.iter().any(adds_member) && self.rng.random_ratio(1, 6) {
            self.add_client_during(0, RUN_DURATION_MS - MAX_FAULT_MS, Task::Downgrade, 1);
        }
    }

    /// Chooses the disks that a fault targets: both, or one of them.
    fn random_volume(&mut self) -> Option<Volume> {
        let volume = self.choose(&[None, Some(Volume::Data), Some(Volume::Log)]);
        volume.filter(|_| self.log_disk)
    }

    /// Adds faults of these kinds. Some of them overlap, and some wait for one of the triggers.
    fn add_faults(&mut self, count: usize, kinds: &[Fault], triggers: &[&str]) {
        let overlap_probability = self.choose(&[0.0, 0.4, 0.7]);
        let trigger_probability = self.choose(&[0.3, 0.7]);
        let mut at_ms = self.random_start_ms();
        for _ in 0..count {
            at_ms = if self.rng.random_bool(overlap_probability) {
                at_ms + self.random_duration_ms() / 4
            } else {
                self.random_start_ms()
            };
            let has_trigger = !triggers.is_empty() && self.rng.random_bool(trigger_probability);
            let planned_fault = Strike {
                fault: self.choose(kinds),
                cue: has_trigger.then(|| {
                    (
                        self.choose(triggers).into(),
                        self.choose(&[0, 0, 0, 2, 20, 300]),
                    )
                }),
                first: self.choose(&[0, 0, 0, 1, 2]),
                members: self.choose(&[1, 1, 1, 2, 2, 5]),
                disk: self.random_volume(),
            };
            let for_ms = self.random_duration_ms();
            self.add_fault_step(at_ms, for_ms, planned_fault);
        }
    }

    /// Adds two faults. The second waits for a log line that the first one causes.
    fn add_fault_pair(
        &mut self,
        cause: Fault,
        first_member: usize,
        trigger: &str,
        second_fault: Strike,
    ) {
        let at_ms = self.random_start_ms();
        let cause_ms = self.random_duration_ms();
        let second_ms = self.random_duration_ms();
        let cue = Some((trigger.into(), self.choose(&[0, 0, 1, 20])));
        self.add_fault_step(
            at_ms,
            second_ms,
            Strike {
                cue,
                ..second_fault
            },
        );
        self.add_fault_step(
            at_ms + 1,
            cause_ms,
            Strike {
                first: first_member,
                ..on_leader(cause)
            },
        );
    }

    fn random_fault(&mut self) -> Fault {
        let ms = self.choose(&[50, 400, 3000]);
        let percent = self.choose(&[5, 30, 100]);
        let seconds = self.choose(&[-3600, -20, -2, 2, 20, 3600]);
        let writes = self.rng.random();
        let full_disk_fault = self.choose(&FULL_DISK_FAULTS);
        self.choose(&[
            Fault::Cut,
            Fault::Split,
            Fault::Deaf,
            Fault::Mute,
            Fault::SlowNetwork { ms },
            Fault::PacketLoss { percent },
            Fault::Narrow { mb: 1 },
            Fault::Reset,
            Fault::Reject(Connections::Both),
            Fault::Reject(Connections::Inbound),
            Fault::Kill,
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::Stop,
            Fault::Pause,
            Fault::Clock { seconds },
            Fault::SlowDisk { ms },
            Fault::SlowDisk { ms },
            Fault::HungDisk { writes },
            full_disk_fault,
            Fault::DiskErrors { percent },
            Fault::MoveLeader,
            Fault::Add,
            Fault::Learner,
            Fault::Remove,
            Fault::Replace,
            Fault::Update,
        ])
    }

    fn random_start_ms(&mut self) -> u64 {
        self.rng.random_range(0..RUN_DURATION_MS - MAX_FAULT_MS)
    }

    fn random_duration_ms(&mut self) -> u64 {
        let max_ms = self.choose(&[100, 3000, MAX_FAULT_MS]);
        self.rng.random_range(0..max_ms)
    }

    fn add_fault_step(&mut self, at_ms: u64, for_ms: u64, planned_fault: Strike) {
        let action = What::Fault(planned_fault);
        self.steps.push(Step {
            at_ms,
            for_ms,
            what: action,
        });
    }
}

/// A fault that targets only the leader.
fn on_leader(fault: Fault) -> Strike {
    Strike {
        fault,
        cue: None,
        first: 0,
        members: 1,
        disk: None,
    }
}
