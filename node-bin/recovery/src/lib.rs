//! The result of `etcdutl recover`, which the tool stages and the server installs at its next start.
//!
//! The result is the directory `member/snap/recovered`, with a database and a [`Plan`]. The server renames it to
//! `recovering` once its peers do not object, sets the old files aside, and creates a WAL.
//!
//! Invariants: until that rename, the member's files are unchanged. After it, a start resumes the installation if the
//! peers still do not object. No old file is deleted or overwritten.
//!
//! All functions block. This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

use std::{
    cell::LazyCell,
    fs,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

use kvstore::{
    bolt::files::{create_private, exists, rename, sync_parent},
    offline::Epoch,
};
use node_config::Config;
use raft_node::{
    DurableLog, DurableLogOptions,
    disk::{Disk, RealDisk},
    wal::{Metadata, salvage},
};
use raft_node_runtime::marker::{Marker, MarkerKind};
use serde::{Deserialize, Serialize};
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfState, Snapshot, SnapshotMetadata},
};

/// The names of the result's directory before and after the server has accepted it.
pub const STAGED_DIR: &str = "recovered";
/// See [`STAGED_DIR`].
pub const ACCEPTED_DIR: &str = "recovering";
/// The name of the database in that directory.
pub const DATABASE_FILE: &str = "db";
/// The prefix of that name once the result has been set aside.
const UNUSED_PREFIX: &str = "unused-recovery-";
const PLAN_FILE: &str = "plan.json";
/// This file appears in that directory once all old files have been set aside.
const MOVED_FILE: &str = "moved";

/// Everything except the database that the server needs for a recovery.
#[derive(Serialize, Deserialize)]
pub struct Plan {
    /// The cluster's ID, which does not change.
    pub cluster_id: u64,
    /// The ID of the member that becomes the only voter.
    pub member_id: u64,
    /// The index at which the new log starts.
    pub index: u64,
    /// The term in which it starts, which identifies the recovery.
    pub term: u64,
    /// The v2store document of the new membership, for the Raft snapshot.
    pub document: String,
    /// The members before the recovery, as `/members` lists them.
    pub old_members: String,
    /// All other members that appear in any copy.
    pub dropped: Vec<u64>,
    /// The end of the member's log when the recovery was staged.
    pub log_end: LogEnd,
    /// The term and index of the last entry of the copy that the data comes from.
    pub source_end: (u64, u64),
}

/// Identifies the entries of a WAL, which may be damaged. It does not change when they become committed, which a member can
/// learn from a peer's vote, without a quorum.
#[derive(PartialEq, Serialize, Deserialize)]
pub struct LogEnd {
    owner: Option<(u64, u64)>,
    /// Above the last entry if the log ends with a snapshot.
    last_index: u64,
    last_entry: Option<(u64, u64)>,
}

impl LogEnd {
    /// Reads the WAL in `dir`.
    pub fn read(dir: &Path) -> io::Result<LogEnd> {
        let log = salvage::read(&RealDisk, dir, &mut drop).map_err(io::Error::other)?;
        let last = (log.uncommitted.back()).or(log.committed.values().next_back());
        Ok(LogEnd {
            owner: log.owner.map(|ids| (ids.cluster_id.0, ids.node_id.0)),
            last_index: log.commit.max(last.map_or(0, |entry| entry.index)),
            last_entry: last.map(|entry| (entry.index, entry.term)),
        })
    }
}

impl Plan {
    /// Writes the plan durably to a result's directory.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(PLAN_FILE);
        let mut file = create_private(&path)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        sync_parent(&path)
    }

    /// Reads the plan in a result's directory.
    pub fn load(dir: &Path) -> io::Result<Plan> {
        Ok(serde_json::from_slice(&fs::read(dir.join(PLAN_FILE))?)?)
    }

    /// The IDs of the recovered member.
    pub fn ids(&self) -> Metadata {
        Metadata {
            node_id: MemberId(self.member_id),
            cluster_id: ClusterId(self.cluster_id),
        }
    }

    /// The position and configuration with which the new log starts.
    pub fn snapshot_metadata(&self) -> SnapshotMetadata {
        SnapshotMetadata {
            index: self.index,
            term: self.term,
            conf_state: Some(ConfState {
                voters: vec![self.member_id],
                ..ConfState::default()
            }),
        }
    }
}

/// The name of the directory that receives the files that a recovery replaces.
pub fn old_files_dir(epoch: Epoch) -> String {
    format!("before-recovery-{}", epoch.unix_seconds())
}

/// Returns the staged recovery, unless the member has run since, in which case it is set aside.
pub fn staged(config: &Config) -> io::Result<Option<Plan>> {
    let dir = config.snap_dir().join(STAGED_DIR);
    if !dir.is_dir() {
        return Ok(None);
    }
    let plan = Plan::load(&dir)?;
    if salvage::is_in_use(&RealDisk, &config.wal_dir()) {
        return Err(io::Error::other("another process is using the WAL"));
    }
    let log_end = LogEnd::read(&config.wal_dir())?;
    if log_end.owner.is_none() {
        let dir = config.wal_dir();
        let reason = format!("there is no WAL in {}; check --wal-dir", dir.display());
        return Err(io::Error::other(reason));
    }
    if log_end == plan.log_end {
        return Ok(Some(plan));
    }
    let kept = set_aside(&config.snap_dir())?;
    tracing::warn!(kept = %kept.display(), "ignoring the staged recovery, because the WAL has changed since `etcdutl recover` ran");
    Ok(None)
}

/// Renames the staged recovery in `snap_dir`, so that it is never used. Returns its new path.
pub fn set_aside(snap_dir: &Path) -> io::Result<PathBuf> {
    let mut seconds = node_go::clock::unix_time().as_secs();
    let path = |seconds| snap_dir.join(format!("{UNUSED_PREFIX}{seconds}"));
    while exists(&path(seconds))? {
        seconds += 1;
    }
    rename(&snap_dir.join(STAGED_DIR), &path(seconds))?;
    RealDisk.sync_dir(snap_dir).map(|()| path(seconds))
}

/// Returns the staged or unused result with the most recent data. Ignores a result if the WAL has changed since it was
/// staged.
pub fn most_recent_result(snap_dir: &Path, wal_dir: &Path) -> Option<(PathBuf, Plan)> {
    let names = RealDisk.list(snap_dir).ok()?.into_iter();
    let dirs = names.filter(|name| name == STAGED_DIR || name.starts_with(UNUSED_PREFIX));
    let dirs = dirs.map(|name| snap_dir.join(name));
    let log_end = LazyCell::new(|| LogEnd::read(wal_dir).ok());
    dirs.filter_map(|dir| Some((dir.clone(), Plan::load(&dir).ok()?)))
        .filter(|(_, plan)| log_end.as_ref() == Some(&plan.log_end))
        .max_by_key(|(dir, plan)| (plan.source_end, dir.ends_with(STAGED_DIR)))
}

/// Commits the member to its staged recovery.
pub fn accept(config: &Config) -> io::Result<()> {
    let snap_dir = config.snap_dir();
    rename(&snap_dir.join(STAGED_DIR), &snap_dir.join(ACCEPTED_DIR))?;
    RealDisk.sync_dir(&snap_dir)
}

/// Returns an accepted recovery whose installation was interrupted before the member could start on it.
pub fn interrupted(config: &Config) -> io::Result<Option<Plan>> {
    let dir = config.snap_dir().join(ACCEPTED_DIR);
    let is_pending = dir.is_dir() && exists(&dir.join(DATABASE_FILE))?;
    is_pending.then(|| Plan::load(&dir)).transpose()
}

/// Installs an accepted recovery, and returns whether there was one.
pub fn install(config: &Config, options: &DurableLogOptions) -> io::Result<bool> {
    let snap_dir = config.snap_dir();
    let dir = snap_dir.join(ACCEPTED_DIR);
    let database = dir.join(DATABASE_FILE);
    if !dir.is_dir() {
        return Ok(false);
    }
    // The database leaves the directory last.
    if exists(&database)? {
        let plan = Plan::load(&dir)?;
        let old_files = old_files_dir(Epoch::of_term(plan.term));
        if !exists(&dir.join(MOVED_FILE))? {
            move_old_files(config, &old_files)?;
            create_private(&dir.join(MOVED_FILE))?;
            RealDisk.sync_dir(&dir)?;
        }
        create_log(&plan, options)?;
        for id in plan.dropped.iter().copied().map(MemberId) {
            let marker = Marker::new(&RealDisk, &config.member_dir(), id, MarkerKind::Dropped);
            marker.write("`etcdutl recover` has removed this member.\n")?;
        }
        rename(&database, &config.database_path())?;
        RealDisk.sync_dir(&snap_dir)?;
        tracing::warn!(
            local_member_id = %plan.ids().node_id, old_files = %config.data_dir.join(old_files).display(),
            "recovered the cluster, with this member as its only voter"
        );
    }
    fs::remove_dir_all(&dir)?;
    RealDisk.sync_dir(&snap_dir).map(|()| true)
}

/// Moves the member's files into `DATA_DIR/name`, with the layout of a data directory. Each of the member's directories may be
/// a link or a mount point, so they stay in place. Files on another volume go into a hidden directory there.
fn move_old_files(config: &Config, name: &str) -> io::Result<()> {
    let root = config.data_dir.join(name);
    for (source, target) in [
        (config.snap_dir(), root.join("member/snap")),
        (config.member_dir(), root.join("member")),
        (config.wal_dir(), root.join("member/wal")),
    ] {
        let fallback = source.join(format!(".{name}"));
        let mut names = RealDisk.list(&source)?;
        names.retain(|name| !name.starts_with('.') && !source.join(name).is_dir());
        let move_to = |target: &Path, name: &str| {
            RealDisk.create_dir(target)?;
            rename(&source.join(name), &target.join(name))?;
            RealDisk.sync_dir(target)
        };
        for name in names {
            match move_to(&target, &name) {
                Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                    move_to(&fallback, &name)?;
                }
                result => result?,
            }
        }
        RealDisk.sync_dir(&source)?;
    }
    Ok(())
}

/// Creates the new WAL, or completes one that an interrupted attempt has left.
fn create_log(plan: &Plan, options: &DurableLogOptions) -> io::Result<()> {
    let snapshot = Snapshot {
        data: plan.document.clone().into(),
        metadata: Some(plan.snapshot_metadata()),
    };
    let mut log = DurableLog::open_or_create(options, plan.ids()).map_err(io::Error::other)?;
    if log.term(plan.index) == Some(plan.term) {
        return log.repair().map_err(io::Error::other);
    }
    log.bootstrap_from_snapshot(snapshot)
        .map_err(io::Error::other)
}
