//! The checks that have subcommands, and the options of both.

use std::{ops::Range, path::PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use super::{
    options::parse_seed_range,
    requirements::{FAULTS, KUBERNETES, NAMESPACES, PROMETHEUS, requirements_help},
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
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<SoakPart>,
    /// The duration of `uniform` and `mixed`.
    #[arg(long, value_name = "N", global = true, default_value_t = 30)]
    pub minutes: u32,
    /// The seed for `uniform`, `mixed` and `healing --short` (default: based on the time).
    #[arg(long, value_name = "N", global = true)]
    pub seed: Option<u64>,
    /// Test this prebuilt server.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub server: Option<PathBuf>,
}

/// The subcommands of `soak`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum SoakPart {
    /// Kill, wipe or corrupt one of three node-bin members, twelve times.
    #[command(after_help = requirements_help("Linux", "30 minutes"))]
    #[command(name = "uniform", alias = "ours")]
    Ours,
    /// Like `uniform`, with two node-bin members and one etcd member.
    #[command(after_help = requirements_help("Linux and Go", "30 minutes"))]
    Mixed,
    /// Fill a quota of 256 MiB with history and with live data.
    #[command(after_help = requirements_help("Linux and Go", "15 minutes"))]
    Space {
        /// Write three times the quota, instead of twenty.
        #[arg(long)]
        short: bool,
    },
    /// Inject each kind of corruption into 100 MB of data, with peers running node-bin and etcd 3.5, 3.6 and 3.7.
    #[command(after_help = requirements_help("Linux and Go", "15 minutes"))]
    Healing {
        /// Use only the peers that --seed selects.
        #[arg(long)]
        short: bool,
    },
    /// Restore deleted namespaces, fill the quota and wipe members under a real API server.
    #[command(after_help = requirements_help(KUBERNETES, "10 minutes"))]
    Kubernetes {
        /// Only restore the namespaces.
        #[arg(long)]
        short: bool,
    },
}

/// The options of `compare`.
#[derive(Args, Debug, PartialEq)]
pub struct Compare {
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<ComparePart>,
    /// The seed for the random requests, the certificate chains, or one `clients` mix.
    #[arg(long, value_name = "N", global = true)]
    pub seed: Option<u64>,
    /// The number of random request sequences.
    #[arg(long, value_name = "N", global = true, default_value_t = 10_000)]
    pub sequences: u64,
}

/// The subcommands of `compare`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum ComparePart {
    /// Compare 30 real deployments, the manual's commands, and 630 command lines, environments and configuration files.
    #[command(after_help = requirements_help(NAMESPACES, "5 minutes"))]
    Settings(Filter),
    /// Compare how both servers verify 20 000 random chains, 213 kinds of certificate and 7 revocation lists.
    #[command(after_help = requirements_help("Go", "6 minutes"))]
    Certificates,
    /// Compare the HTTP/2 frames and HTTP/1 chunks of the responses to every method.
    #[command(after_help = requirements_help("Go", "two minutes"))]
    Frames,
    /// Inject a fault into one of three members.
    #[command(after_help = requirements_help(FAULTS, "10 minutes; two with --short"))]
    Faults(CompareFaults),
    /// Run mixes of slow, distant, frozen and healthy clients.
    #[command(after_help = requirements_help("Linux and Go", "7 seconds per mix"))]
    Clients(CompareClients),
}

/// The options of `compare faults`.
#[derive(Args, Debug, PartialEq)]
pub struct CompareFaults {
    /// Run only the rows whose names contain this text, such as "hang leader".
    pub text: Option<String>,
    /// Run one row per fault.
    #[arg(long)]
    pub short: bool,
    /// Check only for lost writes and leases, wrong responses and recovery; run etcd only where node-bin fails.
    #[arg(long)]
    pub no_timings: bool,
    /// Use this prebuilt server.
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<PathBuf>,
}

/// The options of `compare clients`.
#[derive(Args, Debug, PartialEq)]
pub struct CompareClients {
    /// Run the mixes of these seeds (default: 0..200).
    #[arg(long, value_name = "A..B", value_parser = parse_seed_range)]
    pub seeds: Option<Range<u64>>,
    /// Run four mixes with smaller loads and wider limits.
    #[arg(long)]
    pub short: bool,
    /// Check for errors, but ignore latency.
    #[arg(long)]
    pub no_timings: bool,
    /// The number of mixes to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 2)]
    pub jobs: usize,
    /// Use this prebuilt server.
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<String>,
}

/// The options of `clients`.
#[derive(Args, Debug, PartialEq)]
pub struct Clients {
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<ClientsPart>,
    /// Run only the quick clients; `faults` ignores it.
    #[arg(long, global = true)]
    pub short: bool,
    /// Run `faults` in the one layout that this seed picks.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
}

/// The subcommands of `clients`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum ClientsPart {
    /// Compare both etcdctl implementations while the first member is faulty, in every layout.
    #[command(after_help = requirements_help("Go and nginx", "20 minutes; one with --sample"))]
    Faults(Filter),
}

/// The parts of `interop`.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum InteropPart {
    /// The transport against etcd's `rafthttp`, and node-bin with etcd 3.4 to 3.7, with and without TLS.
    Transport,
    /// Certificate rotation in a mixed cluster.
    Tls,
    /// Mixed clusters without TLS, and WAL files exchanged with etcd.
    Members,
    /// Snapshots and a rolling upgrade with the last node-bin release, which is built from git history.
    Earlier,
    /// Two-member clusters, mixed or not, whose leader removes itself.
    Pairs,
    /// Mixed clusters with nginx and haproxy between the members, with and without keep-alive. It needs both programs.
    Proxies,
    /// A mixed cluster whose members and clients use Unix sockets.
    Sockets,
    /// A mixed cluster bootstrapped from a discovery service, hosted by etcd and by node-bin in turn.
    Discovery,
    /// The built-in resolver compared with etcd's, and a mixed cluster bootstrapped from DNS SRV records.
    Dns,
    /// One database file, modified alternately by etcd's and node-bin's storage engines.
    Database,
    /// A data directory used alternately by etcd and node-bin, and rolling replacement under load.
    Swap,
    /// Rolling upgrades under load from etcd 3.4.23, 3.5.4 and 3.5.35, with promoted learners, users, leases and an alarm.
    Upgrade,
    /// Downgrading a mixed cluster from 3.6 to 3.5 and upgrading it again, with either server as the leader.
    Downgrade,
    /// The same watches on etcd and node-bin, separately and in a mixed cluster.
    Watch,
    /// Leases in a mixed cluster, with either server as the leader.
    Lease,
    /// Users, tokens and permissions in a mixed cluster.
    Auth,
    /// Snapshots saved and restored by both servers, and continuous backup while etcd peers upgrade from 3.5 to 3.7.
    Backup,
    /// Corrupt etcd data directories, salvaged by `etcdutl repair` and restored with etcd.
    Repair,
    /// Each server detecting that the other's data has diverged.
    Corruption,
}

/// The options of `suites`.
#[derive(Args, Debug, PartialEq)]
pub struct Suites {
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<Suite>,
    /// Run only the tests whose names contain this text.
    #[arg(global = true)]
    pub test: Option<String>,
    /// Use the tests from this etcd release, such as 3.7.5 (default: 3.6.14); not with `kubernetes`.
    #[arg(long, value_name = "VERSION", global = true)]
    pub release: Option<String>,
    /// Run half of the tests, without those that take minutes or need idle cores; not with `robustness`.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
    /// Test this prebuilt server; not with `robustness`, which needs a build with failpoints.
    #[arg(long, value_name = "PROGRAM", global = true, conflicts_with = "go")]
    pub server: Option<PathBuf>,
    /// Test etcd instead of node-bin.
    #[arg(long, global = true)]
    pub go: bool,
    /// Use node-bin's etcdctl and etcdutl; not with `robustness` or `kubernetes`.
    #[arg(long, global = true)]
    pub tools: bool,
}

/// The subcommands of `suites`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum Suite {
    /// etcd's `common` suite.
    #[command(after_help = requirements_help(NAMESPACES, "8 minutes; two with --sample"))]
    Common,
    /// etcd's `e2e` suite.
    #[command(after_help = requirements_help(NAMESPACES, "6 minutes"))]
    E2e,
    /// etcd's `e2e` suite, with a gRPC proxy in front of each member.
    #[command(after_help = requirements_help(NAMESPACES, "4 minutes"))]
    Proxy,
    /// The storage tests of Kubernetes' API server (`k8s.io/apiserver`), unmodified.
    #[command(after_help = requirements_help(NAMESPACES, "3 minutes"))]
    Kubernetes,
    /// Kill, delay, partition, replace and downgrade members under load, including in mixed clusters.
    #[command(after_help = requirements_help(NAMESPACES, "10 minutes per round"))]
    Robustness {
        /// Repeat the scenarios.
        #[arg(long, value_name = "N")]
        rounds: Option<usize>,
    },
}

/// The options of `monitoring`.
#[derive(Args, Debug, PartialEq)]
pub struct Monitoring {
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<MonitoringPart>,
    /// Use this prebuilt server.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub server: Option<PathBuf>,
    /// Run `layouts` in the one layout that this seed picks.
    #[arg(long, value_name = "SEED", global = true)]
    pub sample: Option<u64>,
}

/// The subcommands of `monitoring`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum MonitoringPart {
    /// Trigger each alert and query each dashboard panel.
    #[command(after_help = requirements_help(PROMETHEUS, "3 minutes"))]
    Alerts(Filter),
    /// Run `doctor` during each fault from `compare faults`, and follow its advice.
    #[command(after_help = requirements_help(FAULTS, "10 minutes"))]
    Doctor(Filter),
    /// Inject nine operational faults in each layout, and follow `doctor`'s advice.
    #[command(after_help = requirements_help(NAMESPACES, "20 minutes; two with --sample"))]
    Layouts(Filter),
    /// Test the console in a browser.
    #[command(after_help = requirements_help("chromium, npm, Go, and apt to unpack Prometheus", "5 minutes"))]
    Console,
    /// Run ESLint and TypeScript on the console's scripts.
    #[command(after_help = requirements_help("npm", "20 seconds"))]
    Lint,
    /// Measure the console's overhead when it is not in use.
    #[command(after_help = requirements_help("Linux", "5 minutes"))]
    Idle,
    /// Take the screenshot for the README.
    #[command(after_help = requirements_help("chromium, npm and strace", "5 minutes"))]
    Screenshot,
}
