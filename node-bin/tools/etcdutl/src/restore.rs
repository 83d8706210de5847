//! `snapshot restore`: restores a snapshot file into the data directory for a member of a new cluster.
//!
//! Every member of the new cluster is restored from the same file with the same `--initial-cluster`, and then started
//! with those flags. The new WAL holds one entry for adding each member, and a snapshot that covers those entries
//! (etcd: etcdutl/snapshot/v3_snapshot.go, `saveWALAndSnap`).
//!
//! Invariant: the `member` directory appears only once it is complete.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use clap::Args;
use go_fmt::{quoted_list, quoted_path};
use kvstore::{
    membership::{Member, json},
    offline::{self, OfflineError, RestoreOptions},
};
use node_cli::{cleanup::Cleanup, optional_path, progress, snapshot_file, warn};
use node_config::{
    Config, Url,
    cluster::{ClusterError, InitialCluster, SystemResolver},
};
use node_go::url::UrlError;
use raft_node::{
    DurableLog, DurableLogError, DurableLogOptions,
    bootstrap::bootstrap_entries,
    disk::{Disk, RealDisk},
    wal::Metadata,
};
use transport_core::raftpb::{ConfState, SnapshotMetadata};

/// Temporary name of the `member` directory while it is being written.
const STAGING_DIR_NAME: &str = "member.part";

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    /// Only one of `--bump-revision` and `--mark-compacted` was specified.
    #[error("--mark-compacted required if --bump-revision > 0")]
    BumpFlagsMismatch,
    /// `--initial-advertise-peer-urls` is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// `--initial-cluster` is invalid.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The data directory is not empty.
    #[error("data-dir {} not empty or could not be read", quoted_path(.0))]
    DataDir(PathBuf),
    /// The WAL directory is not empty.
    #[error("wal-dir {} exists", quoted_path(.0))]
    WalDir(PathBuf),
    /// The snapshot file is compressed, truncated or corrupt.
    #[error("{0}")]
    Unusable(String),
    /// The snapshot file is a complete database, but has no checksum.
    #[error(
        "{0}; the file may be truncated, so copy it again from its source. If it was copied from a data \
     directory, add --skip-hash-check"
    )]
    MissingChecksum(OfflineError),
    /// The snapshot file is invalid, or the database cannot be written.
    #[error(transparent)]
    File(#[from] OfflineError),
    /// The WAL cannot be created.
    #[error(transparent)]
    Wal(#[from] DurableLogError),
    /// The signal handlers cannot be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(io::Error),
    /// An operation on a directory failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Directory {
        /// The failed operation.
        operation: &'static str,
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Restores a snapshot file into the data directory for a member of a new cluster
#[derive(Args)]
pub struct Restore {
    /// Path to the snapshot file
    filename: PathBuf,
    /// Data directory to create; default: NAME.etcd
    #[arg(long)]
    data_dir: Option<String>,
    /// Dedicated directory for the write-ahead log
    #[arg(long)]
    wal_dir: Option<String>,
    /// Name of this member
    #[arg(long, default_value = "default")]
    name: String,
    /// Members of the new cluster, as comma-separated NAME=URL pairs
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Token that identifies the new cluster
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs that this member advertises to the rest of the cluster
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Accept a file without a valid checksum, such as a database copied from a data directory
    #[arg(long)]
    skip_hash_check: bool,
    /// Amount to add to the latest revision, so that revisions never decrease for clients
    #[arg(long, default_value = "0", allow_negative_numbers = true)]
    bump_revision: u64,
    /// Mark the latest revision as compacted; required with --bump-revision
    #[arg(long)]
    mark_compacted: bool,
    /// Has no effect: files are not mapped into memory
    #[arg(
        long = "initial-memory-map-size",
        default_value = "0",
        allow_negative_numbers = true
    )]
    initial_memory_map_size: u64,
}

impl Restore {
    /// Runs the command.
    pub(crate) fn run(&self) -> Result<(), RestoreError> {
        if self.mark_compacted != (self.bump_revision > 0) {
            return Err(RestoreError::BumpFlagsMismatch);
        }
        if self.initial_memory_map_size != 0 {
            warn::no_effect(
                "initial-memory-map-size",
                "files are not mapped into memory",
            );
        }
        let options = Options::Command(RestoreOptions {
            skip_hash_check: self.skip_hash_check,
            bump_revision: self.bump_revision,
        });
        let advertised_urls = Url::parse_list(&self.initial_advertise_peer_urls)?;
        let initial_cluster = InitialCluster::parse(&self.initial_cluster)?;
        initial_cluster.verify_bootstrap(&self.name, &advertised_urls, &SystemResolver::start())?;
        let members = initial_cluster.members(&self.initial_cluster_token)?;
        let data_dir = optional_path(&self.data_dir);
        let data_dir = data_dir.unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let target = Target::new(data_dir, optional_path(&self.wal_dir))?;
        let file = self.filename.display();
        let data_dir = target.data_dir.display();
        tracing::info!(path = %file, %data_dir, "restoring snapshot");
        let cleanup_target = target.clone();
        let cleanup =
            Cleanup::on_signal(move || cleanup_target.remove()).map_err(RestoreError::Signals)?;
        let result = create_member_dir(&self.filename, &target, &self.name, members, options);
        cleanup.finish(|| {
            result
                .and_then(|()| target.finish())
                .inspect_err(|_| target.remove())
        })?;
        tracing::info!(path = %file, %data_dir, "restored snapshot");
        Ok(())
    }
}

/// Restores a snapshot for the server's `--initial-snapshot-file`. Unlike the command, this allows other files in the
/// data directory, such as the snapshot itself. An existing member is never overwritten.
pub fn restore_for_server(
    snapshot: &Path,
    config: &Config,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let initial_cluster = InitialCluster::parse(&config.initial_cluster)?;
    let members = initial_cluster.members(&config.initial_cluster_token)?;
    let target = Target {
        data_dir: config.data_dir.clone(),
        wal_dir: Some(config.wal_dir()).filter(|dir| *dir != config.member_dir().join("wal")),
    };
    let result = create_member_dir(snapshot, &target, &config.name, members, Options::Server);
    result.and_then(|()| target.finish()).map_err(|error| {
        // Only free the space. The empty directory tells the server that a separate WAL belongs to this attempt.
        let _ = fs::remove_dir_all(target.staging_dir().join("snap"));
        match error {
            RestoreError::MissingChecksum(_) => {
                "the file has no checksum; create it with `etcdctl snapshot save`".into()
            }
            error => error.into(),
        }
    })
}

/// Who restores, and how.
#[derive(Clone, Copy)]
enum Options {
    /// The command runs once for each member, so the result must depend only on its options.
    Command(RestoreOptions),
    /// A single member restores for the whole cluster. It raises the revision, because clients may have seen later ones.
    Server,
}

/// The directories of the new member.
#[derive(Clone)]
struct Target {
    data_dir: PathBuf,
    /// The dedicated WAL directory, if requested.
    wal_dir: Option<PathBuf>,
}

impl Target {
    /// Checks that the directories are empty.
    fn new(data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Result<Target, RestoreError> {
        if !is_empty_dir(&data_dir) {
            return Err(RestoreError::DataDir(data_dir));
        }
        match wal_dir {
            // An empty directory is allowed, because it may be the mount point of a dedicated WAL disk.
            Some(dir) if !is_empty_dir(&dir) => Err(RestoreError::WalDir(dir)),
            wal_dir => Ok(Target { data_dir, wal_dir }),
        }
    }

    fn staging_dir(&self) -> PathBuf {
        self.data_dir.join(STAGING_DIR_NAME)
    }

    /// Renames the complete directory to `member_dir`.
    fn finish(&self) -> Result<(), RestoreError> {
        let member_dir = self.data_dir.join("member");
        fs::rename(self.staging_dir(), &member_dir)
            .map_err(dir_error("rename a directory to", &member_dir))?;
        RealDisk
            .sync_dir(&self.data_dir)
            .map_err(dir_error("sync", &self.data_dir))
    }

    /// Deletes the files of a failed or interrupted restore.
    fn remove(&self) {
        // The directories may not exist yet. Keep the WAL directory itself, which may be a mount point or a symlink.
        let _ = fs::remove_dir_all(self.staging_dir());
        let wal_files = self.wal_dir.iter().flat_map(fs::read_dir).flatten();
        for file in wal_files.flatten() {
            let _ = fs::remove_file(file.path());
        }
    }
}

/// Whether the directory is missing or empty, ignoring leftovers from an interrupted restore and ext4's `lost+found`.
fn is_empty_dir(dir: &Path) -> bool {
    let ignored = [STAGING_DIR_NAME, "lost+found"];
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.all(|entry| {
            entry.is_ok_and(|entry| ignored.iter().any(|name| entry.file_name() == *name))
        }),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn dir_error(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> RestoreError {
    move |source| RestoreError::Directory {
        operation,
        path: path.into(),
        source,
    }
}

fn create_member_dir(
    snapshot: &Path,
    target: &Target,
    name: &str,
    members: Vec<Member>,
    options: Options,
) -> Result<(), RestoreError> {
    let staging_dir = target.staging_dir();
    if staging_dir.exists() {
        fs::remove_dir_all(&staging_dir).map_err(dir_error("remove", &staging_dir))?;
    }
    let snap_dir = staging_dir.join("snap");
    RealDisk
        .create_dir(&snap_dir)
        .map_err(dir_error("create", &snap_dir))?;
    let metadata = Metadata {
        // The lookup always succeeds, because the member list was validated earlier.
        node_id: members
            .iter()
            .find(|member| member.name == name)
            .map(|member| member.id)
            .unwrap_or_default(),
        cluster_id: InitialCluster::cluster_id(&members),
    };
    for member in &members {
        tracing::info!(
            cluster_id = %metadata.cluster_id, added_peer_id = %member.id,
            added_peer_peer_urls = %quoted_list(&member.peer_urls), "added member"
        );
    }
    let encoded_members: Vec<_> = members
        .iter()
        .map(|member| (member.id, json::member(member).into()))
        .collect();
    let (_, hard_state) = bootstrap_entries(&encoded_members);
    let snapshot_metadata = SnapshotMetadata {
        index: hard_state.commit,
        term: hard_state.term,
        conf_state: Some(ConfState {
            voters: members.iter().map(|member| member.id.0).collect(),
            ..ConfState::default()
        }),
    };
    let database = snap_dir.join("db");
    let bytes = fs::metadata(snapshot).map_or(0, |file| file.len());
    let state = progress::while_writing(&database, bytes, || match options {
        Options::Command(options) => {
            offline::restore(snapshot, &database, members, snapshot_metadata, options)
        }
        Options::Server => {
            let revision = |epoch: offline::Epoch, latest| {
                Ok(Some(epoch.unused_revision(latest, SystemTime::now())))
            };
            offline::restore_at_revision(
                snapshot,
                &database,
                members,
                snapshot_metadata,
                false,
                revision,
            )
        }
    });
    let state = state.map_err(|error| match snapshot_file::cause(&error, snapshot) {
        Some(cause) => RestoreError::Unusable(cause),
        None if matches!(error, OfflineError::Unsigned(_)) => RestoreError::MissingChecksum(error),
        None => error.into(),
    })?;
    let wal_dir = target
        .wal_dir
        .clone()
        .unwrap_or_else(|| staging_dir.join("wal"));
    if let Some(parent) = wal_dir.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        RealDisk
            .create_dir(parent)
            .map_err(dir_error("create", parent))?;
    }
    let log_options = DurableLogOptions::new(Arc::new(RealDisk), wal_dir, snap_dir);
    let mut log = DurableLog::create(&log_options, metadata)?;
    log.bootstrap(&encoded_members)?;
    Ok(log.reset_to_snapshot(state)?)
}
