//! Startup errors.

use std::{io, path::PathBuf};

use kvstore::version::Downgraded;
use metrics_exporter_prometheus::BuildError;
use node_auth::TokenError;
use node_config::{LoadError, version::advice_for_newer_cluster};
use node_host::{listen::ListenError, open_files::TooFewFiles};
use node_lifecycle::{DataState, HealError};
use node_member_core::bootstrap::boot::BootError;
use node_upkeep::corruption::Inconsistent;
use transport_http::tls::TlsError;

/// An error that prevents a member from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A socket cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The open file limit is too low.
    #[error(transparent)]
    Files(#[from] TooFewFiles),
    /// Bootstrapping or joining the cluster failed, or the log cannot be opened.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The log cannot be changed for `--force-new-cluster`.
    #[error(transparent)]
    Log(#[from] raft_node::DurableLogError),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] kvstore::OpenError),
    /// The log starts from a snapshot, but the database that holds the snapshot's state is missing.
    #[error(
        "database file ({}) of the backend is missing", .0.display()
    )]
    DatabaseMissing(PathBuf),
    /// The store of an earlier release cannot be converted.
    #[error("cannot convert store.redb: {0}")]
    Conversion(io::Error),
    /// The cluster version is above this member's version.
    #[error("{}, or {}", .0, advice_for_newer_cluster(.0.cluster))]
    Version(#[from] Downgraded),
    /// This member's data differs from the other members'.
    #[error(transparent)]
    Inconsistent(#[from] Inconsistent),
    /// The TLS files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The transport cannot start.
    #[error(transparent)]
    Transport(#[from] transport_http::StartError),
    /// The Raft node cannot start.
    #[error(transparent)]
    Node(#[from] raft_node::StartError),
    /// The database exists, but its WAL is missing.
    #[error(
        "the database has applied entries up to index {index}, but there is no WAL in {}; if the WAL is stored \
         elsewhere, set --wal-dir",
        wal_dir.display()
    )]
    LogLost {
        /// Index of the last entry applied to the database.
        index: u64,
        /// The directory where the WAL was expected.
        wal_dir: PathBuf,
    },
    /// A thread cannot start.
    #[error("cannot start a thread: {0}")]
    Threads(io::Error),
    /// `--auth-token` is invalid.
    #[error(transparent)]
    Tokens(#[from] TokenError),
    /// Discovery of the other members failed. Holds the flag name and the reason.
    #[error("--{0}: {1}")]
    Discovery(&'static str, &'static str),
    /// The trace collector's address is invalid.
    #[error("--distributed-tracing-address: {0}")]
    Collector(transport_http::UrlError),
    /// Another member has an invalid URL.
    #[error(transparent)]
    Url(#[from] transport_http::UrlError),
    /// The settings of `--backup-url` cannot be used.
    #[cfg(feature = "backup")]
    #[error("cannot start the backup: {0}")]
    Backup(#[source] node_backup::BackupError),
    /// The files are intact, but the listed members must be asked before Raft starts on them.
    #[error(
        "the members in --members-file have not confirmed that this data directory belongs to their cluster"
    )]
    Unconfirmed(DataState),
    /// `--force-new-cluster` is set, but the member must start without it.
    #[error("--force-new-cluster is set, but the cluster has a quorum")]
    QuorumExists,
    /// The membership mode rejects the data, or cannot read its own files.
    #[error(transparent)]
    Lifecycle(HealError),
}

/// An error from starting or stopping an embedded member.
#[derive(Debug, thiserror::Error)]
pub enum EmbedError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] LoadError),
    /// The metrics cannot be set up.
    #[error("cannot set up metrics: {0}")]
    Metrics(#[from] BuildError),
    /// The member cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The member failed. Its WAL may be missing the most recent entries.
    #[error("the member failed: {0}")]
    Failed(String),
}
