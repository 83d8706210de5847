//! The workflows of `nightly`. `SEED` stands for the commit's seed, and `SEED+N` for N seeds from it on. The seed
//! also picks one side of each `A|B`.

/// Rows that run one after the other. Those that share files in the target directory are in one lane.
type Lane = &'static [&'static str];
/// Lanes that run side by side.
type Stage = &'static [Lane];

/// The gate. Its rows have deadlines, but compare no timings, apart from etcd's own tests of watch delays.
pub const GATE: &[Stage] = &[&[WITH_GO_MEMBERS, WITH_CLIENTS, COMPUTING], &[ALONE]];

const WITH_GO_MEMBERS: Lane = &[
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

const WITH_CLIENTS: Lane = &[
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

/// These rows are CPU-bound. They run with a low priority.
pub const COMPUTING: Lane = &[
    "simulate --seeds SEED+100 --twice",
    "simulate --replica --seeds SEED+200",
    "simulate --heal --seeds SEED+150",
    "simulate --mistakes --seeds SEED+150",
    "simulate --backup --seeds SEED+100",
    "simulate --members-file --seeds SEED+100",
    "simulate --restarts --seeds SEED+100",
    "deny",
    "macos",
    "fuzz --seconds 5",
    "check-crates",
    "check-crates --minimal",
    "check-crates --light",
    "check-crates --abort",
];

/// These rows fail beside other load. `robustness` also replaces the built server.
const ALONE: Lane = &[
    "compare clients --no-timings --seeds SEED+12",
    "suites e2e TestWatchDelay --release 3.6.14|3.7.5",
    "monitoring doctor",
    "soak space --short",
    "check-crates --oldest",
    "suites robustness Exploratory|Regression --release 3.6.14|3.7.5",
];

/// The full lengths. Some judge timings, so nothing runs side by side.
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
    "api",
    "deny",
    "tutorial",
    "check-crates",
    "check-crates --minimal",
    "check-crates --light",
    "check-crates --abort",
    "check-crates --oldest",
    "fuzz --seconds 20",
]]];
