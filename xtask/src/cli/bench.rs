//! The benchmarks and their options.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::requirements::{KUBERNETES, requirements_help};

/// The options of `bench`.
#[derive(Args, Debug, PartialEq)]
pub struct Bench {
    /// The subcommand.
    #[command(subcommand)]
    pub part: Option<Benchmark>,
    /// Measure only the cases whose names contain this text.
    #[arg(long, value_name = "TEXT", global = true)]
    pub case: Option<String>,
    /// Benchmark this prebuilt server.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub server: Option<PathBuf>,
    /// Use another node-bin build as the baseline instead of etcd.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub against: Option<PathBuf>,
    /// Also write the results to this file.
    #[arg(long, value_name = "FILE", global = true)]
    pub json: Option<PathBuf>,
}

/// The subcommands of `bench`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum Benchmark {
    /// Run every benchmark on the performance pages and update them; takes only --server.
    #[command(after_help = requirements_help(
        "Linux, root, Go, curl, micromamba, OpenSSL's headers, 24 GB of disk, and a clean work tree",
        "two hours"
    ))]
    All {
        /// Measure only the tables whose commands contain this text.
        text: Option<String>,
    },
    /// Single-key puts and ranges over TLS.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Tls,
    /// Puts and ranges from etcd's own load generator.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Generator,
    /// Three members behind a real Kubernetes API server; does not support --case.
    #[command(after_help = requirements_help(KUBERNETES, "10 minutes"))]
    Kubernetes,
    /// Lease renewals from 130 000 and from a million Kubernetes nodes, and updates of 16 kB pods.
    #[command(after_help = requirements_help("Linux, Go, and 10 GB of disk", "20 minutes"))]
    Nodes,
    /// CPU time, disk writes and memory of a mostly idle cluster.
    #[command(after_help = requirements_help("Linux and Go; for the writes, root and mkfs.ext4", "5 minutes"))]
    Quiet,
    /// Puts with and without continuous backup; does not support --case or --against.
    #[command(after_help = requirements_help("Linux", "5 minutes"))]
    Backup,
    /// Messages between two transports; takes only --json.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Transport,
    /// Follower catch-up and puts over slow links.
    #[command(after_help = requirements_help(KUBERNETES, "20 minutes"))]
    Links,
    /// raft-node-replica compared with other Raft libraries; takes only --json.
    #[command(after_help = requirements_help("Linux, Go, pkg-config and OpenSSL's headers", "5 minutes"))]
    Replica,
    /// Puts during full keyspace scans.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Ranges,
    /// Client errors during 30 graceful restarts; with a baseline, also failover and catch-up times.
    #[command(after_help = requirements_help("Linux and Go", "15 minutes; two with --no-baseline"))]
    Restarts {
        /// Benchmark only node-bin, without the baseline.
        #[arg(long = "no-baseline", alias = "only-ours")]
        only_ours: bool,
    },
    /// Watches.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Watch,
    /// Leases.
    #[command(after_help = requirements_help("Linux and Go", "5 minutes"))]
    Lease,
    /// The CPU time of 170 features, each through the interface that users call; --case is the start of a row's name.
    #[command(after_help = requirements_help("Linux and Go", "20 minutes"))]
    Features {
        /// Chooses the sizes and the order in which keys are written (default: a new one).
        #[arg(long, value_name = "N")]
        seed: Option<u64>,
        /// The number of measurements of each row.
        #[arg(long, value_name = "N", default_value_t = 3)]
        rounds: u32,
    },
    /// etcdctl and etcdutl commands; does not support --case or --against.
    #[command(after_help = requirements_help("Linux and Go", "2 minutes"))]
    Tools,
    /// The overhead of `du` and of accounting for `top`; pass a build without accounting to --against.
    #[command(after_help = requirements_help("Linux and 2 GB of disk; valgrind for --against", "5 minutes"))]
    Usage {
        /// The number of keys for `du`, which is also measured with a tenth of them.
        #[arg(long, value_name = "N", default_value_t = 10_000_000)]
        keys: u64,
    },
    /// Time and peak memory of each stage in a large member's lifecycle; does not support --case.
    #[command(after_help = requirements_help("Linux, Go, and free disk space of three times the data", "10 minutes"))]
    Store(Store),
    /// Clients that overload a member.
    #[command(after_help = requirements_help("Linux and Go", "20 minutes; two with --short"))]
    Storms(Storms),
    /// Restart, list, compact and replace members whose database is much larger than their memory.
    #[command(after_help = requirements_help("Linux, permission to create cgroups, and 64 GB of free disk space", "30 minutes"))]
    Large {
        /// The number of keys, each with a value of 1200 bytes.
        #[arg(long, value_name = "N", default_value_t = 10_000_000)]
        #[arg(value_parser = clap::value_parser!(u64).range(1000..100_000_000))]
        keys: u64,
    },
}

/// The options of `bench store`.
#[derive(Args, Debug, PartialEq)]
pub struct Store {
    /// The number of keys; more than the default implies --no-baseline.
    #[arg(long, value_name = "N", default_value_t = Store::DEFAULT_KEYS)]
    pub keys: u64,
    /// The size of each value.
    #[arg(long, value_name = "N", default_value_t = Store::DEFAULT_VALUE_BYTES)]
    pub value_bytes: usize,
    /// Benchmark only node-bin, without the baseline.
    #[arg(long = "no-baseline", alias = "only-ours")]
    pub only_ours: bool,
}

impl Store {
    /// Default number of keys.
    pub const DEFAULT_KEYS: u64 = 1_000_000;
    const DEFAULT_VALUE_BYTES: usize = 256;

    /// The ratios on the performance page hold only for this size.
    pub fn has_default_size(&self) -> bool {
        (self.keys, self.value_bytes) == (Store::DEFAULT_KEYS, Store::DEFAULT_VALUE_BYTES)
    }
}

/// The options of `bench storms`.
#[derive(Args, Debug, PartialEq)]
pub struct Storms {
    /// Run each storm once for 3 s, with a tenth of the data and clients, and no baseline.
    #[arg(long)]
    pub short: bool,
    /// The duration of each storm (default: 20).
    #[arg(long, value_name = "N")]
    pub seconds: Option<u64>,
    /// The number of node-bin threads that serve clients (`TOKIO_WORKER_THREADS`).
    #[arg(long, value_name = "N")]
    pub workers: Option<usize>,
    /// Limit each member to 512 MiB in a child cgroup; skipped if none can be created.
    #[arg(long)]
    pub container: bool,
    /// Benchmark only node-bin, without the baseline.
    #[arg(long = "no-baseline", alias = "only-ours")]
    pub only_ours: bool,
}
