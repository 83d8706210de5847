//! The plan of a seed.
//!
//! Each plan uses few kinds of faults, and these often. A bug that needs the same two faults at once is found sooner
//! that way than with all kinds in each run.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{CLOCK_RATES, Fault, Plan, Settings, Step, Strike, Task, What, Work};

/// Length of the part of a run in which clients work and faults happen.
const LENGTH_MS: u64 = 60_000;
/// Longest time of a fault.
const FAULT_MS: u64 = 10_000;
/// Requests for keys in a run. Clients try until so many are answered.
const REQUESTS: u32 = 1000;
/// One of this many runs writes more data than a member may keep in memory.
const LARGE: u32 = 200;
/// Lines in the log of a member at moments when a fault is most dangerous.
const CUES: [&str; 14] = [
    "became candidate",
    "became follower",
    "became leader",
    "sending database snapshot",
    "received and saved database snapshot",
    "applying snapshot",
    "saved snapshot",
    "added member",
    "removed member",
    "starting defragment",
    "disk: sync /data/member/wal",
    "disk: sync /data/member/snap/db",
    "disk: rename",
    "disk: remove",
];

impl Plan {
    /// The plan of a seed.
    pub fn of(seed: u64) -> Plan {
        let mut draft = Draft {
            random: StdRng::seed_from_u64(seed),
            steps: Vec::new(),
        };
        let mut settings = draft.settings(seed);
        if draft.random.random_ratio(1, LARGE) {
            settings.members = 1;
            draft.large();
        } else {
            draft.clients();
            draft.faults();
        }
        let mut steps = draft.steps;
        steps.sort_by_key(|step| step.at_ms);
        Plan { settings, steps }
    }
}

struct Draft {
    random: StdRng,
    steps: Vec<Step>,
}

impl Draft {
    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())]
    }

    fn settings(&mut self, seed: u64) -> Settings {
        let members = self.one_of(&[1, 1, 2, 2, 3, 3, 3, 3, 3, 3, 4, 5]);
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
        }
    }

    /// Adds a client that works during the whole run.
    fn client(&mut self, client: Task, times: u32) {
        let seed = self.random.random_range(0..10_000);
        let what = What::Client(Work {
            client,
            times,
            seed,
        });
        let (at_ms, for_ms) = (0, LENGTH_MS);
        if times > 0 {
            self.steps.push(Step {
                at_ms,
                for_ms,
                what,
            });
        }
    }

    fn clients(&mut self) {
        let (clients, bytes) = (self.one_of(&[4, 8]), self.one_of(&[0, 200, 3000]));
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
        ] {
            let times = self.one_of(&times);
            self.client(task, times);
        }
    }

    /// Large values that are soon compacted, beside watchers that do not read. No fault ends the process.
    fn large(&mut self) {
        for _ in 0..4 {
            self.client(Task::Keys { bytes: 600_000 }, REQUESTS / 4);
        }
        self.client(Task::UnreadWatch, 20);
        self.client(Task::Compact, 60);
        for _ in 0..5 {
            let fault = self.one_of(&[Fault::Pause, Fault::FullDisk, Fault::SlowDisk { ms: 100 }]);
            let at_ms = self.time();
            self.strike(at_ms, 2000, alone(fault));
        }
    }

    fn faults(&mut self) {
        // Each run has a kill, and a cut that is mostly long enough for a snapshot.
        for (fault, for_ms) in [(Fault::Kill, self.length()), (Fault::Cut, FAULT_MS)] {
            let (at_ms, first) = (self.time(), self.random.random_range(0..3));
            self.strike(
                at_ms,
                for_ms,
                Strike {
                    first,
                    ..alone(fault)
                },
            );
        }
        let kinds: Vec<_> = (0..self.random.random_range(2..6))
            .map(|_| self.fault())
            .collect();
        let together = self.one_of(&[0.0, 0.4, 0.7]);
        let mut at_ms = self.time();
        for _ in 0..self.one_of(&[4, 8, 16]) {
            at_ms = match self.random.random_bool(together) {
                true => at_ms + self.length() / 4,
                false => self.time(),
            };
            let strike = Strike {
                fault: self.one_of(&kinds),
                cue: self
                    .random
                    .random_ratio(1, 3)
                    .then(|| self.one_of(&CUES).into()),
                first: self.one_of(&[0, 0, 0, 1, 2]),
                members: self.one_of(&[1, 1, 1, 2, 2, 5]),
            };
            let for_ms = self.length();
            self.strike(at_ms, for_ms, strike);
        }
    }

    fn fault(&mut self) -> Fault {
        let (ms, percent) = (self.one_of(&[50, 400, 3000]), self.one_of(&[5, 30, 100]));
        let seconds = self.one_of(&[-3600, -20, -2, 2, 20, 3600]);
        self.one_of(&[
            Fault::Cut,
            Fault::Split,
            Fault::Deaf,
            Fault::Mute,
            Fault::SlowNetwork { ms },
            Fault::PacketLoss { percent },
            Fault::Reset,
            Fault::Kill,
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::PowerLoss,
            Fault::Stop,
            Fault::Pause,
            Fault::Clock { seconds },
            Fault::SlowDisk { ms },
            Fault::SlowDisk { ms },
            Fault::FullDisk,
            Fault::DiskErrors { percent },
            Fault::MoveLeader,
            Fault::Add,
            Fault::Learner,
            Fault::Remove,
            Fault::Replace,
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
    }
}
