//! The checks that have parts, and the options of both.

use std::{ops::Range, path::PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use super::{
    cost::{FAULTS, KUBERNETES, NAMESPACES, PROMETHEUS, cost},
    options::seeds,
};

/// Selects some cases of a part.
#[derive(Args, Debug, PartialEq)]
pub struct Filter {
    /// Run only the cases that contain this text.
    #[arg(default_value = "", hide_default_value = true)]
    pub text: String,
}

/// The options of `soak`.
#[derive(Args, Debug, PartialEq)]
pub struct Soak {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<SoakPart>,
    /// The length of `ours` and of `mixed`.
    #[arg(long, value_name = "N", global = true, default_value_t = 30)]
    pub minutes: u32,
    /// The seed of `ours`, `mixed` and `healing --short`; by default from the clock.
    #[arg(long, value_name = "N", global = true)]
    pub seed: Option<u64>,
}

/// The sub-verbs of `soak`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum SoakPart {
    /// Three of ours; twelve times a member is killed, wiped or damaged.
    #[command(after_help = cost("Linux", "30 minutes"))]
    Ours,
    /// The same with two of ours beside one of Go.
    #[command(after_help = cost("Linux and Go", "30 minutes"))]
    Mixed,
    /// Fill a quota of 256 MiB with history and with live data.
    #[command(after_help = cost("Linux and Go", "15 minutes"))]
    Space {
        /// Write three times the quota, instead of twenty.
        #[arg(long)]
        short: bool,
    },
    /// Each damage once, with 100 MB: beside two of ours, and two of Go 3.5, 3.6 and 3.7.
    #[command(after_help = cost("Linux and Go", "15 minutes"))]
    Healing {
        /// Run only beside the servers that --seed picks.
        #[arg(long)]
        short: bool,
    },
    /// Restore deleted namespaces, fill the quota and wipe members under a real API server.
    #[command(after_help = cost(KUBERNETES, "10 minutes"))]
    Kubernetes {
        /// Only restore the namespaces.
        #[arg(long)]
        short: bool,
    },
}

/// The options of `compare`.
#[derive(Args, Debug, PartialEq)]
pub struct Compare {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<ComparePart>,
    /// The seed of the random calls, of the random chains, or of one mix of `clients`.
    #[arg(long, value_name = "N", global = true)]
    pub seed: Option<u64>,
    /// The number of sequences of random calls.
    #[arg(long, value_name = "N", global = true, default_value_t = 10_000)]
    pub sequences: u64,
}

/// The sub-verbs of `compare`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum ComparePart {
    /// 30 real invocations and the manual's commands, with their real paths; then 630 command lines, environments and files.
    #[command(after_help = cost(NAMESPACES, "5 minutes"))]
    Settings(Filter),
    /// 20 000 random chains at both verifiers; then 213 kinds of certificates and 7 revocation lists, from clients and members of both servers.
    #[command(after_help = cost("Go", "6 minutes"))]
    Certificates,
    /// A fault at one of three members.
    #[command(after_help = cost(FAULTS, "10 minutes; two with --short"))]
    Faults(CompareFaults),
    /// Mixes of slow, far, frozen and healthy clients.
    #[command(after_help = cost("Linux and Go", "7 seconds for each mix"))]
    Clients(CompareClients),
}

/// The options of `compare faults`.
#[derive(Args, Debug, PartialEq)]
pub struct CompareFaults {
    /// Run only the rows whose names contain this text, such as "hang leader".
    pub text: Option<String>,
    /// Run one row of each fault.
    #[arg(long)]
    pub short: bool,
    /// Judge only lost writes and leases, wrong answers and recovery; Go's server runs only where ours has such a loss.
    #[arg(long)]
    pub no_timings: bool,
    /// Use a server that is already built.
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<PathBuf>,
}

/// The options of `compare clients`.
#[derive(Args, Debug, PartialEq)]
pub struct CompareClients {
    /// Run the mixes of these seeds; by default 0..200.
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    pub seeds: Option<Range<u64>>,
    /// Run four mixes with smaller loads and wider limits.
    #[arg(long)]
    pub short: bool,
    /// Judge errors, but not the lengths of waits.
    #[arg(long)]
    pub no_timings: bool,
    /// How many mixes run at the same time.
    #[arg(long, value_name = "N", default_value_t = 2)]
    pub jobs: usize,
    /// Use a server that is already built.
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<String>,
}

/// The options of `clients`.
#[derive(Args, Debug, PartialEq)]
pub struct Clients {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<ClientsPart>,
    /// Run only the quick clients; `faults` ignores it.
    #[arg(long, global = true)]
    pub short: bool,
    /// Run `faults` in the one layout that this seed picks.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
}

/// The sub-verbs of `clients`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum ClientsPart {
    /// Run only Go's etcdctl and ours while the first member has a fault, in all layouts.
    #[command(after_help = cost("Go and nginx", "20 minutes; one with --sample"))]
    Faults(Filter),
}

/// The parts of `interop`.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum InteropPart {
    /// Our transport with Go's `rafthttp`, and our member beside servers from 3.4 to 3.7, plain and over TLS.
    Transport,
    /// A cluster with Go members over TLS whose certificates change.
    Tls,
    /// Plain clusters, and WAL files exchanged with Go's server.
    Members,
    /// A cluster of this server, Go's and our last release, which is built from the history; snapshots between all.
    Earlier,
    /// Clusters of two, mixed and not, whose leader removes itself.
    Pairs,
    /// Mixed clusters with nginx and haproxy between the members, with and without keep-alive. It needs both programs.
    Proxies,
    /// A mixed cluster whose members and clients use Unix sockets.
    Sockets,
    /// A mixed cluster that is found through a discovery service, which Go's server and ours provide in turn.
    Discovery,
    /// The built-in resolver against Go's, and a mixed cluster that is found in the SRV records of a domain.
    Dns,
    /// One database file, changed by Go's engine and ours in turn.
    Database,
    /// A data directory used by Go's server and ours in turn; members of a cluster replaced one by one under load.
    Swap,
    /// Clusters of 3.4.23, 3.5.4 and 3.5.35 with promoted learners, users, leases and an alarm; ours replace their members one by one under load.
    Upgrade,
    /// Mixed clusters that go back from 3.6 to 3.5 and forward again, led by ours and by Go's.
    Downgrade,
    /// The same watches at Go's server and ours; watchers at members of both kinds.
    Watch,
    /// Leases through members of both kinds, while each leads in turn.
    Lease,
    /// Users, tokens and permissions at members of both kinds.
    Auth,
    /// Backups that both servers save, restore and start from; a continuous backup beside two Go members that go from 3.5 to 3.7.
    Backup,
    /// Damaged directories of Go's server; our `etcdutl repair` saves them, and Go's tool and server restore the files.
    Repair,
    /// A member with different data, found by a member of the other kind.
    Corruption,
}

/// The options of `suites`.
#[derive(Args, Debug, PartialEq)]
pub struct Suites {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<Suite>,
    /// Run only the tests whose names contain this text.
    #[arg(global = true)]
    pub test: Option<String>,
    /// Take the tests of this release, such as 3.7.3; by default 3.6.14. Not with `kubernetes`.
    #[arg(long, value_name = "VERSION", global = true)]
    pub release: Option<String>,
    /// Run half of the tests, without the two that take minutes; not with `robustness`.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
    /// Test Go's server.
    #[arg(long, global = true)]
    pub go: bool,
    /// Use our etcdctl and etcdutl; not with `robustness` or `kubernetes`.
    #[arg(long, global = true)]
    pub tools: bool,
}

/// The sub-verbs of `suites`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum Suite {
    /// The suite `common`.
    #[command(after_help = cost(NAMESPACES, "8 minutes; two with --sample"))]
    Common,
    /// The suite `e2e`.
    #[command(after_help = cost(NAMESPACES, "6 minutes"))]
    E2e,
    /// The suite `e2e` with a gRPC proxy before each member.
    #[command(after_help = cost(NAMESPACES, "4 minutes"))]
    Proxy,
    /// The storage tests of Kubernetes' API server (`k8s.io/apiserver`), unmodified.
    #[command(after_help = cost(NAMESPACES, "3 minutes"))]
    Kubernetes,
    /// End, delay, cut off, replace and downgrade members under load, some of them Go's.
    #[command(after_help = cost(NAMESPACES, "10 minutes for each round"))]
    Robustness {
        /// Repeat the scenarios.
        #[arg(long, value_name = "N")]
        rounds: Option<usize>,
    },
}

/// The options of `monitoring`.
#[derive(Args, Debug, PartialEq)]
pub struct Monitoring {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<MonitoringPart>,
    /// Use a server that is already built.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub server: Option<PathBuf>,
    /// Run `layouts` in the one layout that this seed picks.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
}

/// The sub-verbs of `monitoring`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum MonitoringPart {
    /// Provoke each alert, and query each panel.
    #[command(after_help = cost(PROMETHEUS, "3 minutes"))]
    Alerts(Filter),
    /// Show `doctor` each fault of `compare faults`, and follow its advice.
    #[command(after_help = cost(FAULTS, "10 minutes"))]
    Doctor(Filter),
    /// Make nine faults of operation in each layout, and follow the advice of `doctor`.
    #[command(after_help = cost(NAMESPACES, "20 minutes; two with --sample"))]
    Layouts(Filter),
    /// Test the console in a browser.
    #[command(after_help = cost("chromium, npm, Go, and apt to unpack Prometheus", "5 minutes"))]
    Console,
    /// Run ESLint and TypeScript on the console's scripts.
    #[command(after_help = cost("npm", "20 seconds"))]
    Lint,
    /// Measure what the console costs while nobody looks.
    #[command(after_help = cost("Linux", "5 minutes"))]
    Idle,
    /// Make the picture of the README.
    #[command(after_help = cost("chromium, npm and strace", "5 minutes"))]
    Screenshot,
}
