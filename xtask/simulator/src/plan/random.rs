//! The plan of a seed.
//!
//! Each plan uses few kinds of faults, and these often. A bug that needs the same two faults at once is found sooner
//! that way than with all kinds in each run. Part of the plans have a theme: a situation that chance alone seldom makes.
//!
//! Three plans of four have at least five faults, and their clients work until a thousand requests are answered. Faults
//! overlap in part of these runs, and some wait for a dangerous moment such as an election or a sync. The other plans
//! have one long fault of a minority, and clients that show who is served meanwhile.

mod forgotten;
mod healing;
mod links;
mod members_file;
mod missed_changes;
mod mistakes;
mod refusals;
mod restarts;
mod themes;
mod wal;

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{
    CLOCK_RATES, Connections, Fault, Plan, Settings, Step, Strike, Task, Volume, What, Work,
};

/// Length of the part of a run in which clients work and faults happen.
const LENGTH_MS: u64 = 60_000;
/// Longest time of a fault.
const FAULT_MS: u64 = 10_000;
/// Time of a fault in the theme where it is the only one.
const LONG_FAULT_MS: u64 = 30_000;
/// After this time, the members of a new cluster count as well.
const SETTLED_MS: u64 = 11_000;
/// Requests for keys in a run. Clients try until so many are answered.
const REQUESTS: u32 = 1000;
/// How long a new machine has no bucket, in the plans that have such an outage.
const BUCKET_OUTAGE_MS: u64 = 3000;
const FULL: [Fault; 2] = [Fault::FullDisk, Fault::UsedQuota];

// Cues: lines in the log of a member at moments when a fault is most dangerous.
const ELECTION: [&str; 3] = ["became candidate", "became follower", "became leader"];
const SNAPSHOT: [&str; 4] = [
    "sending database snapshot",
    "received and saved database snapshot",
    "applying snapshot",
    "saved snapshot",
];
const MEMBERSHIP: [&str; 3] = ["added member", "promote member", "removed member"];
const PARTIAL_WAL_WRITE: &str = "disk: partial write in wal";
const STORAGE: [&str; 9] = [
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
    /// The plan of a seed.
    pub fn of(seed: u64) -> Plan {
        let mut draft = Draft::new(seed);
        let (_, add_steps) = draft.theme();
        let members = add_steps(&mut draft);
        draft.downgrade();
        draft.finish(seed, members)
    }

    /// Returns the name of the theme that [`Plan::of`] chooses for a seed.
    pub fn theme_of(seed: u64) -> &'static str {
        Draft::new(seed).theme().0
    }

    /// The plan of a seed, with a continuous backup at each member. Half of the plans start with a bucket outage, and a
    /// third have a crash loop.
    pub fn of_backup(seed: u64) -> Plan {
        let mut plan = Plan::of(seed);
        plan.settings.backup = true;
        if seed.is_multiple_of(2) {
            plan.settings.bucket_outage_ms = Some(BUCKET_OUTAGE_MS);
            // The first bases are only checked if no fault can have prevented them.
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
            let mut draft = Draft::new(!seed);
            let first_ms = SETTLED_MS + draft.time() / 2;
            let fault = draft.one_of(&[Fault::Kill, Fault::PowerLoss]);
            for crash in 0..4 {
                let members = plan.settings.members;
                draft.strike(
                    first_ms + 4000 * crash,
                    100,
                    Strike {
                        members,
                        ..alone(fault)
                    },
                );
            }
            plan.steps.append(&mut draft.steps);
        }
        plan.steps.sort_by_key(|step| step.at_ms);
        plan
    }
}

struct Draft {
    random: StdRng,
    steps: Vec<Step>,
    log_disk: bool,
    /// The flags of a theme. They replace the random ones.
    flags: Vec<&'static str>,
}

impl Draft {
    fn new(seed: u64) -> Draft {
        let mut random = StdRng::seed_from_u64(seed);
        Draft {
            log_disk: random.random_ratio(1, 3),
            random,
            steps: Vec::new(),
            flags: Vec::new(),
        }
    }

    fn finish(mut self, seed: u64, members: usize) -> Plan {
        let settings = self.settings(seed, members);
        let mut steps = self.steps;
        steps.sort_by_key(|step| step.at_ms);
        Plan { settings, steps }
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    fn settings(&mut self, seed: u64, members: usize) -> Settings {
        let mut flags = vec![
            format!("--snapshot-count={}", self.random.random_range(10..60)),
            format!("--snapshot-catchup-entries={}", self.one_of(&[1, 10])),
            format!(
                "--backend-batch-interval={}",
                self.one_of(&["200ms", "1s", "1s", "5s"])
            ),
        ];
        let rare = [
            "--pre-vote=false",
            "--max-snapshots=1",
            "--max-wals=1",
            "--compaction-batch-limit=10",
            "--auth-token-ttl=2",
            "--corrupt-check-time=5s",
            "--feature-gates=InitialCorruptCheck=true",
        ];
        let rare = rare.into_iter().filter(|_| self.random.random_ratio(1, 5));
        flags.extend(rare.map(String::from));
        flags.extend(self.flags.drain(..).map(String::from));
        let [slowest, fastest] = CLOCK_RATES;
        Settings {
            seed,
            members,
            disk_us: self.one_of(&[100, 2000, 20_000]),
            network_us: self.one_of(&[100, 1000, 10_000]),
            clock_rates: (0..members)
                .map(|_| self.random.random_range(slowest..=fastest))
                .collect(),
            flags,
            log_disk: self.log_disk,
            replica: false,
            heals: false,
            mistakes: false,
            members_file: false,
            graceful: false,
            backup: false,
            bucket_outage_ms: None,
        }
    }

    /// Adds a client that works during the whole run.
    fn client(&mut self, client: Task, times: u32) {
        self.client_in(0, LENGTH_MS, client, times);
    }

    fn client_in(&mut self, at_ms: u64, for_ms: u64, client: Task, times: u32) {
        let seed = self.random.random_range(0..10_000);
        let what = What::Client(Work {
            client,
            times,
            seed,
        });
        if times > 0 {
            self.steps.push(Step {
                at_ms,
                for_ms,
                what,
            });
        }
    }

    /// Adds clients, a kill, and a cut that is mostly long enough for a snapshot.
    fn usual(&mut self) {
        for (fault, for_ms) in [(Fault::Kill, self.length()), (Fault::Cut, FAULT_MS)] {
            let at_ms = self.time();
            let first = self.random.random_range(0..3);
            self.strike(
                at_ms,
                for_ms,
                Strike {
                    first,
                    ..alone(fault)
                },
            );
        }
        let clients = self.one_of(&[4, 8]);
        let bytes = self.one_of(&[0, 200, 3000]);
        for _ in 0..clients {
            self.client(Task::Keys { bytes }, REQUESTS / clients);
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
            let times = self.one_of(&times);
            self.client(task, times);
        }
        if self.random.random_ratio(1, 4) {
            self.witnesses(true);
        }
    }

    /// Adds the clients that show who is served. Without `writes`, they add nothing to the log but a lease.
    fn witnesses(&mut self, writes: bool) {
        let seconds = (LENGTH_MS - FAULT_MS) / 1000;
        self.client_in(3000, 0, Task::Renewer { seconds }, 1);
        self.client(Task::Errand { writes }, 120);
        self.client(Task::Probe, 100);
        for _ in 0..2 {
            self.client(Task::Watch, 6);
        }
    }

    /// Adds a downgrade to some of the plans in which no member joins.
    fn downgrade(&mut self) {
        let joins = |step: &Step| matches!(&step.what, What::Fault(strike) if strike.fault.changes_members() || strike.fault.loses_data());
        if !self.steps.iter().any(joins) && self.random.random_ratio(1, 6) {
            self.client_in(0, LENGTH_MS - FAULT_MS, Task::Downgrade, 1);
        }
    }

    /// The disk that a fault hits: both, or one of them.
    fn volume(&mut self) -> Option<Volume> {
        let volume = self.one_of(&[None, Some(Volume::Data), Some(Volume::Log)]);
        volume.filter(|_| self.log_disk)
    }

    /// Adds faults of these kinds, some of them at once. Some wait for one of the cues.
    fn faults(&mut self, count: usize, kinds: &[Fault], cues: &[&str]) {
        let together = self.one_of(&[0.0, 0.4, 0.7]);
        let cued = self.one_of(&[0.3, 0.7]);
        let mut at_ms = self.time();
        for _ in 0..count {
            at_ms = match self.random.random_bool(together) {
                true => at_ms + self.length() / 4,
                false => self.time(),
            };
            let is_cued = !cues.is_empty() && self.random.random_bool(cued);
            let strike = Strike {
                fault: self.one_of(kinds),
                cue: is_cued.then(|| {
                    (
                        self.one_of(cues).into(),
                        self.one_of(&[0, 0, 0, 2, 20, 300]),
                    )
                }),
                first: self.one_of(&[0, 0, 0, 1, 2]),
                members: self.one_of(&[1, 1, 1, 2, 2, 5]),
                disk: self.volume(),
            };
            let for_ms = self.length();
            self.strike(at_ms, for_ms, strike);
        }
    }

    /// Adds two faults. The second waits for a line that the first one causes.
    fn pair(&mut self, (cause, first): (Fault, usize), cue: &str, second: Strike) {
        let at_ms = self.time();
        let cause_ms = self.length();
        let second_ms = self.length();
        let cue = Some((cue.into(), self.one_of(&[0, 0, 1, 20])));
        self.strike(at_ms, second_ms, Strike { cue, ..second });
        self.strike(
            at_ms + 1,
            cause_ms,
            Strike {
                first,
                ..alone(cause)
            },
        );
    }

    fn fault(&mut self) -> Fault {
        let ms = self.one_of(&[50, 400, 3000]);
        let percent = self.one_of(&[5, 30, 100]);
        let seconds = self.one_of(&[-3600, -20, -2, 2, 20, 3600]);
        let writes = self.random.random();
        let full = self.one_of(&FULL);
        self.one_of(&[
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
            full,
            Fault::DiskErrors { percent },
            Fault::MoveLeader,
            Fault::Add,
            Fault::Learner,
            Fault::Remove,
            Fault::Replace,
            Fault::Update,
        ])
    }

    fn time(&mut self) -> u64 {
        self.random.random_range(0..LENGTH_MS - FAULT_MS)
    }

    fn length(&mut self) -> u64 {
        let most = self.one_of(&[100, 3000, FAULT_MS]);
        self.random.random_range(0..most)
    }

    fn strike(&mut self, at_ms: u64, for_ms: u64, strike: Strike) {
        let what = What::Fault(strike);
        self.steps.push(Step {
            at_ms,
            for_ms,
            what,
        });
    }
}

/// A fault that hits only the leader.
fn alone(fault: Fault) -> Strike {
    Strike {
        fault,
        cue: None,
        first: 0,
        members: 1,
        disk: None,
    }
}
