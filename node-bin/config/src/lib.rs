//! Configuration for the `node-bin` server. Turns flags, environment variables or a configuration file into a validated
//! [`Config`].
//!
//! [`load()`] is the entry point. A single table of settings, in the `table` module, drives all three sources and the
//! help text. The `validate` module implements etcd's validation rules, and the `cluster` module validates
//! `--initial-cluster`.
//!
//! Invariant: a loaded `Config` has passed every check that requires neither disk nor network access.

#![forbid(unsafe_code)]

mod advice;
mod auth_token;
pub mod backup;
pub mod cluster;
mod command_line;
pub mod discovery;
pub mod dropped_flag;
mod effective;
mod environment;
pub mod features;
mod file;
mod flags;
pub mod healing;
pub mod help;
pub mod internal;
pub mod lenient;
mod load;
mod log_settings;
pub mod overlooked_data;
mod resolve;
mod settings;
pub mod space;
pub mod srv;
mod table;
mod tls;
mod unused;
mod validate;
mod value;
pub mod version;
mod yaml;

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, time::Duration};

pub use node_go::{duration, url, url::Url};

pub use self::load::embedded;
pub use self::validate::MAX_SAMPLING_RATE;
pub use self::{
    auth_token::AuthToken,
    features::FeatureGates,
    help::usage,
    load::{Outcome, load},
    settings::Note,
    tls::TlsConfig,
};
use self::{discovery::Discovery, settings::Settings};
use crate::version::Version;

/// Value of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// Bootstrap a new cluster.
    New,
    /// Join a running cluster that has added this member.
    Existing,
}

/// Automatic compaction of history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Compact revisions older than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revisions(u64),
}

/// Value of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsDetail {
    /// All metrics except the gRPC request histograms.
    Basic,
    /// All metrics.
    Extensive,
}

/// The minimum severity to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Details for debugging.
    Debug,
    /// Normal operation.
    Info,
    /// Conditions that an operator should check.
    Warn,
    /// Failures.
    Error,
    /// Errors that terminate the process.
    Fatal,
}

/// The type of traffic that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Other members.
    Peers,
    /// Clients and probes.
    Clients,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Text for a terminal.
    Console,
}

/// Destination of log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard error, with the priority of each line if systemd has connected it to the journal.
    Journal,
    /// Standard output.
    Stdout,
    /// A file, opened for appending.
    File(PathBuf),
}

/// Rotation of log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRotation {
    /// File size that triggers rotation, in bytes.
    pub size_max: u64,
    /// Days to keep old files; 0 means forever.
    pub days_max: u64,
    /// Number of old files to keep; 0 means all.
    pub files_max: u64,
}

/// Logging settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The minimum severity to log.
    pub level: LogLevel,
    /// Format of log lines.
    pub format: LogFormat,
    /// Destinations; an empty list discards the log.
    pub outputs: Vec<LogOutput>,
    /// Rotation of the output file.
    pub rotation: Option<LogRotation>,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            level: LogLevel::Info,
            format: LogFormat::Json,
            outputs: vec![LogOutput::Stderr],
            rotation: None,
        }
    }
}

/// Distributed tracing settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracingConfig {
    /// Address of the collector.
    pub address: String,
    /// The service name reported in spans.
    pub service_name: String,
    /// The service instance ID reported in spans. May be empty.
    pub instance_id: String,
    /// Number of requests sampled per million, among those that arrive without a trace context.
    pub sampling_rate: u32,
}

/// The complete configuration of a member. Fields are named after the corresponding flags.
///
/// Most fields are public, because the server's other crates read them.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // each field is the flag of its name, documented in `table`
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    pub(crate) dedicated_wal_dir: Option<PathBuf>,
    pub listen_peer_urls: Vec<Url>,
    pub listen_client_urls: Vec<Url>,
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    pub initial_cluster: String,
    /// The discovery mechanism that a new member uses instead of `initial_cluster`.
    pub discovery: Option<Discovery>,
    pub initial_cluster_state: ClusterState,
    pub initial_cluster_token: String,
    pub heartbeat_ms: u64,
    pub(crate) election_ms: u64,
    pub initial_election_tick_advance: bool,
    pub snapshot_count: u64,
    pub snapshot_catchup_entries: u64,
    /// Whether the operator has set `snapshot_catchup_entries`.
    pub has_snapshot_catchup_entries: bool,
    pub max_snapshots: usize,
    pub max_wals: usize,
    pub quota_backend_bytes: i64,
    pub backend_batch_interval: Option<Duration>,
    /// The value of `--backend-batch-limit`. `None` selects the default.
    pub backend_batch_limit: Option<usize>,
    pub bootstrap_defrag_threshold_megabytes: u64,
    pub compaction_batch_limit: usize,
    pub compaction_sleep_interval: Duration,
    pub corrupt_check_time: Option<Duration>,
    pub downgrade_check_time: Option<Duration>,
    pub compact_hash_check_time: Duration,
    pub max_request_bytes: u64,
    /// The memory budget for in-flight requests and responses. `None` selects a default based on the memory limit.
    pub max_in_flight_bytes: Option<u64>,
    /// The rate limit for sending snapshots. 0 means no limit.
    pub snapshot_bytes_per_second: u64,
    pub snapshot_compression: bool,
    pub max_txn_ops: usize,
    pub max_concurrent_streams: u32,
    pub enable_grpc_gateway: bool,
    pub enable_console: bool,
    pub enable_pprof: bool,
    pub max_learners: usize,
    pub grpc_keepalive_interval: Option<Duration>,
    pub grpc_keepalive_timeout: Option<Duration>,
    pub socket_reuse_port: bool,
    pub peer_tls: TlsConfig,
    pub client_tls: TlsConfig,
    pub raft_read_timeout: Duration,
    pub raft_write_timeout: Duration,
    pub strict_reconfig_check: bool,
    pub pre_vote: bool,
    pub force_new_cluster: bool,
    /// Whether to start even if that discards v2 API data.
    pub drop_v2_data: bool,
    pub unsafe_no_fsync: bool,
    pub auto_compaction: AutoCompaction,
    pub space: space::SpaceConfig,
    /// Self-healing settings, or `None` unless `--self-heal` or `--members-file` is set.
    pub healing: Option<healing::HealingConfig>,
    /// Continuous backup settings, or `None` unless `--backup-url` is set.
    pub backup: Option<backup::BackupConfig>,
    /// Warnings about likely mistakes in `--config-file`.
    pub file_warnings: Vec<String>,
    /// Speed-up factor for the timers of space management, self-healing and continuous backup. Always 1 outside tests.
    pub upkeep_speed: u32,
    pub auth_token: AuthToken,
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,
    pub warning_apply_duration: Duration,
    pub warning_unary_request_duration: Duration,
    pub watch_progress_interval: Duration,
    /// Empty unless `--cors` is set, because only an explicit `*` opens the JSON gateway to all web pages.
    pub cors: BTreeSet<String>,
    pub host_whitelist: BTreeSet<String>,
    pub metrics: MetricsDetail,
    /// Tracing settings, or `None` unless `--enable-distributed-tracing` is set.
    pub tracing: Option<TracingConfig>,
    pub features: FeatureGates,
    pub log: LogConfig,
    /// The etcd version that this member reports.
    pub server_version: Version,
    /// Size of a WAL segment. `None` selects the default.
    pub wal_segment_bytes: Option<u64>,
    /// The settings as the user specified them, for logging.
    pub(crate) explicit_settings: Settings,
}

/// The part of the request timeout that covers queueing, computation and disk I/O. Two election timeouts are added to
/// it (etcd: server/config/config.go).
const BASE_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Config {
    /// Returns the highest version that this member may report: `--announced-server-version` if set, otherwise the
    /// newest supported version.
    pub fn highest_version(&self) -> Version {
        match self.explicit_settings.text("announced-server-version") {
            "" => version::NEWEST.max(self.server_version),
            _ => self.server_version,
        }
    }

    /// Number of heartbeat intervals in an election timeout.
    pub fn election_ticks(&self) -> u64 {
        self.election_ms / self.heartbeat_ms
    }

    /// Duration of one tick.
    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// The election timeout, rounded down to whole ticks.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_ticks() * self.heartbeat_ms)
    }

    /// How long a request may take before it times out.
    pub fn request_timeout(&self) -> Duration {
        BASE_REQUEST_TIMEOUT + 2 * self.election_timeout()
    }

    /// Timeout for connecting to another member.
    pub fn peer_dial_timeout(&self) -> Duration {
        Duration::from_secs(1) + self.election_timeout()
    }

    /// The source address for peer connections. With the `SetMemberLocalAddr` feature gate, this is the first IP address
    /// in the advertised peer URLs that is neither loopback nor unspecified (etcd: embed/config.go, `InferLocalAddr`).
    pub fn peer_local_address(&self) -> Option<IpAddr> {
        if !self.features.in_effect(&features::SET_MEMBER_LOCAL_ADDR) {
            return None;
        }
        self.advertise_peer_urls
            .iter()
            .filter_map(|url| url.host_port()?.0.parse().ok())
            .find(|ip: &IpAddr| !ip.to_canonical().is_loopback() && !ip.is_unspecified())
    }

    /// Whether `--enable-pprof` is set. Unlike `enable_pprof`, this does not include the debug log level.
    pub fn has_pprof_flag(&self) -> bool {
        self.explicit_settings.get("enable-pprof")
    }

    /// The `member` directory in the data directory.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// The directory of the write-ahead log.
    pub fn wal_dir(&self) -> PathBuf {
        self.dedicated_wal_dir
            .clone()
            .unwrap_or_else(|| self.member_dir().join("wal"))
    }

    /// The directory of the snapshots.
    pub fn snap_dir(&self) -> PathBuf {
        self.member_dir().join("snap")
    }

    /// The database file.
    pub fn database_path(&self) -> PathBuf {
        self.snap_dir().join("db")
    }

    /// Builds a configuration from flags only.
    pub fn from_flags(flags: &[&str]) -> Result<Config, LoadError> {
        let flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        match load(&flags, &[], &mut Vec::new())? {
            Outcome::Run(config) => Ok(*config),
            Outcome::Print(text) => Err(LoadError::Usage(text)),
        }
    }
}

/// An error in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The command line is invalid. Printed on the terminal together with [`usage`].
    #[error("{0}")]
    Usage(String),
    /// An error in the configuration file that etcd prints to the terminal instead of logging it.
    #[error("{0}")]
    Terminal(String),
    /// A setting is specified both as a flag and as an environment variable.
    #[error(
        "conflicting environment variable is shadowed by corresponding command-line flag \
         (either unset environment variable or disable flag))"
    )]
    Conflict {
        /// The variable.
        variable: String,
    },
    /// A setting is invalid, or two settings conflict.
    #[error("{0}")]
    Invalid(String),
}

fn invalid<T>(message: impl Into<String>) -> Result<T, LoadError> {
    Err(LoadError::Invalid(message.into()))
}

/// The error message for setting `--listen-client-urls` without `--advertise-client-urls`.
pub const ADVERTISE_UNSET: &str =
    "--advertise-client-urls is required when --listen-client-urls is set explicitly";

impl LoadError {
    /// Returns the exit code that etcd uses for this error.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, LoadError::Usage(_)) {
            2
        } else {
            1
        }
    }
}

#[cfg(test)]
mod tests;
