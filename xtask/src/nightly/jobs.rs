//! The jobs that `nightly` runs. `SEED` stands for the commit's seed, and `SEED+N` for N consecutive seeds starting at
//! it. The seed also picks one alternative of each `A|B`.

/// Jobs that run sequentially. Jobs that share files in the target directory must be in the same queue.
type Queue = &'static [&'static str];
/// Queues that run in parallel.
type Stage = &'static [Queue];

/// The default set of jobs. They have deadlines but do not compare timings, except for etcd's own watch delay tests.
pub const GATE: &[Stage] = &[&[WITH_ETCD_MEMBERS, WITH_CLIENTS, CPU_BOUND], &[EXCLUSIVE]];

const WITH_ETCD_MEMBERS: Queue = &[
    "interop transport",
    "interop tls",
    "interop members",
    "interop pairs",
    "interop proxies",
    "interop sockets",
    "interop discovery",
    "interop dns",
    "interop database",
    "interop swap",
    "interop upgrade",
    "interop downgrade",
    "interop watch",
    "interop lease",
    "interop auth",
    "interop backup",
    "interop repair --short",
    "interop corruption",
    "interop earlier",
    "crash --seed SEED",
    "soak uniform|mixed --minutes 6 --seed SEED",
    "soak healing --short --seed SEED",
    "soak kubernetes",
    "compare faults --no-timings",
];

const WITH_CLIENTS: Queue = &[
    "compare --seed SEED --sequences 300",
    "compare certificates --seed SEED",
    "compare settings",
    "suites e2e --release 3.6.14|3.7.5 --sample SEED",
    "suites proxy --sample SEED",
    "suites common --release 3.7.5 --sample SEED",
    "suites kubernetes",
    "clients",
    "clients faults --sample SEED",
    "monitoring alerts",
    "monitoring layouts --sample SEED",
    "monitoring console",
];

/// These jobs are CPU-bound, so they run at low priority.
pub const CPU_BOUND: Queue = &[
    "simulate --seeds SEED+100 --twice",
    "simulate --replica --seeds SEED+200",
    "simulate --heal --seeds SEED+150",
    "simulate --mistakes --seeds SEED+150",
    "simulate --backup --seeds SEED+100",
    "simulate --members-file --seeds SEED+100",
    "simulate --restarts --seeds SEED+100",
    "simulate --recovery --seeds SEED+100",
    "deny",
    "macos",
    "fuzz --seconds 5",
    "check-crates",
    "check-crates --minimal",
    "check-crates --light",
    "check-crates --abort",
];

/// These jobs fail if the machine is under other load. `robustness` also replaces the server binary.
const EXCLUSIVE: Queue = &[
    "compare clients --no-timings --seeds SEED+12",
    "suites e2e TestWatchDelay --release 3.6.14|3.7.5",
    "monitoring doctor",
    "soak space --short",
    "suites robustness Exploratory|Regression --release 3.6.14|3.7.5",
];

/// The full-length jobs. Some of them check timings, so nothing runs in parallel.
pub const LONG: &[Stage] = &[&[&[
    "interop",
    "crash --seed 1",
    "crash --seed 2",
    "crash --seed 3",
    "simulate --seeds 0..500 --twice",
    "simulate --seconds 3600",
    "simulate --planted",
    "simulate --replica --seeds 0..2000",
    "simulate --heal --seeds 0..5000",
    "simulate --mistakes --seeds 0..5000",
    "simulate --backup --seeds 0..2000",
    "simulate --members-file --seeds 0..2000",
    "simulate --restarts --seeds 0..2000",
    "simulate --recovery --seeds 0..2000",
    "soak",
    "soak space",
    "soak healing",
    "soak kubernetes",
    "clients",
    "clients faults",
    "suites",
    "suites proxy",
    "suites --release 3.7.5",
    "suites kubernetes",
    "suites robustness --rounds 5",
    "suites robustness --rounds 5 --release 3.7.5",
    "compare",
    "compare certificates",
    "compare settings",
    "compare faults",
    "compare clients",
    "monitoring",
    "monitoring doctor",
    "monitoring layouts",
    "monitoring console",
    "monitoring lint",
    "monitoring idle",
    "failover",
    "bench restarts --no-baseline",
    "released",
    "deny",
    "tutorial",
    "check-crates",
    "check-crates --minimal",
    "check-crates --light",
    "check-crates --abort",
    "fuzz --seconds 20",
]]];
