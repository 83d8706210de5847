//! The benchmarks and their options.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::cost::{KUBERNETES, cost};

/// The options of `bench`.
#[derive(Args, Debug, PartialEq)]
pub struct Bench {
    /// The sub-verb.
    #[command(subcommand)]
    pub part: Option<Benchmark>,
    /// Measure only the cases whose names contain this text.
    #[arg(long, value_name = "TEXT", global = true)]
    pub case: Option<String>,
    /// Measure a server that is already built.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub server: Option<PathBuf>,
    /// Compare with another build of ours instead of Go's server.
    #[arg(long, value_name = "PROGRAM", global = true)]
    pub against: Option<PathBuf>,
    /// Also write the figures to this file.
    #[arg(long, value_name = "FILE", global = true)]
    pub json: Option<PathBuf>,
}

/// The sub-verbs of `bench`.
#[derive(Debug, PartialEq, Subcommand)]
pub enum Benchmark {
    /// Measure all tables of the performance page, and write it; takes no option.
    #[command(after_help = cost(
        "Linux, root, Go, curl, micromamba, OpenSSL's headers, 24 GB of disk, and a commit without changes",
        "more than an hour"
    ))]
    All {
        /// Measure only the tables whose commands contain this text.
        text: Option<String>,
    },
    /// Puts and ranges of one key over TLS.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Tls,
    /// Puts and ranges from etcd's own load generator.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Generator,
    /// Three members under a real API server; takes no --case.
    #[command(after_help = cost(KUBERNETES, "10 minutes"))]
    Kubernetes,
    /// Renewals of the leases of 130 000 Kubernetes nodes, and of a million.
    #[command(after_help = cost("Linux, Go, and 10 GB of disk", "15 minutes"))]
    Nodes,
    /// CPU time, writes and memory of a cluster that does little.
    #[command(after_help = cost("Linux and Go; for the writes, root and mkfs.ext4", "5 minutes"))]
    Quiet,
    /// Puts with a continuous backup and without; takes neither --case nor --against.
    #[command(after_help = cost("Linux", "5 minutes"))]
    Backup,
    /// Messages between two transports; takes only --json.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Transport,
    /// Catching up and puts over slow links.
    #[command(after_help = cost(KUBERNETES, "30 minutes"))]
    Links,
    /// Commands of raft-node-replica, compared with other Raft libraries; takes only --json.
    #[command(after_help = cost("Linux, Go, pkg-config and OpenSSL's headers", "5 minutes"))]
    Replica,
    /// Puts during reads of all keys.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Ranges,
    /// Failed requests, waits and duplicates under etcd's Go client, during 30 graceful restarts.
    #[command(after_help = cost("Linux and Go", "10 minutes; two with --only-ours"))]
    Restarts {
        /// Leave out the other server.
        #[arg(long)]
        only_ours: bool,
    },
    /// Watches.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Watch,
    /// Leases.
    #[command(after_help = cost("Linux and Go", "5 minutes"))]
    Lease,
    /// Commands of etcdctl and etcdutl; takes only --json.
    #[command(after_help = cost("Linux and Go", "2 minutes"))]
    Tools,
    /// The cost of `du` and of the counting for `top`; --against names a build without that counting.
    #[command(after_help = cost("Linux and 2 GB of disk; valgrind for --against", "5 minutes"))]
    Usage {
        /// The number of keys for `du`, which is also measured with a tenth of them.
        #[arg(long, value_name = "N", default_value_t = 10_000_000)]
        keys: u64,
    },
    /// Time and peak memory of each step in the life of one large member; takes no --case.
    #[command(after_help = cost("Linux, Go, and free disk space of three times the data", "10 minutes"))]
    Store(Store),
    /// Busy clients that ask a member for more than it can give.
    #[command(after_help = cost("Linux and Go", "25 minutes; two with --short"))]
    Storms(Storms),
    /// Restart, list, compact and replace members whose database is much larger than their memory.
    #[command(after_help = cost("Linux, permission to create cgroups, and 37 GB of free disk space", "25 minutes"))]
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
    /// The number of keys; more than the default implies --only-ours.
    #[arg(long, value_name = "N", default_value_t = Store::KEYS)]
    pub keys: u64,
    /// The size of a value.
    #[arg(long, value_name = "N", default_value_t = Store::VALUE_BYTES)]
    pub value_bytes: usize,
    /// Leave out the other server.
    #[arg(long)]
    pub only_ours: bool,
}

impl Store {
    /// Default number of keys.
    pub const KEYS: u64 = 1_000_000;
    const VALUE_BYTES: usize = 256;

    /// The ratios on the performance page hold only for this size.
    pub fn has_default_size(&self) -> bool {
        (self.keys, self.value_bytes) == (Store::KEYS, Store::VALUE_BYTES)
    }
}

/// The options of `bench storms`.
#[derive(Args, Debug, PartialEq)]
pub struct Storms {
    /// Run each storm once for 3 s, with a tenth of the data and the clients, and only our server.
    #[arg(long)]
    pub short: bool,
    /// The length of a storm; by default 20.
    #[arg(long, value_name = "N")]
    pub seconds: Option<u64>,
    /// Give our server this many threads for clients, by `TOKIO_WORKER_THREADS`.
    #[arg(long, value_name = "N")]
    pub workers: Option<usize>,
    /// Limit each member to 512 MiB, in a new cgroup below the workflow's own; skipped if the system allows none.
    #[arg(long)]
    pub container: bool,
    /// Leave out the other server.
    #[arg(long)]
    pub only_ours: bool,
}
