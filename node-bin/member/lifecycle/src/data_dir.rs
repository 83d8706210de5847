//! File operations on the data directory: the records of a healing and of a conflict, and setting old files aside.
//!
//! Invariant: a saved record alone never causes a file to be moved. If the process crashes while moving the files, the
//! remaining files are checked again, and are moved only if that check also fails or their member has been removed.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::Timestamp;
use kvstore::{
    bolt::files::{create_private, remove_if_exists, rename, sync_parent, with_suffix},
    membership::Member,
};
use node_config::Config;
use raft_node::{
    disk::{Disk, RealDisk},
    wal::{self, Metadata},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::task::spawn_blocking;
use transport_core::{ClusterId, MemberId};

use super::{
    data::{Cause, Finding},
    error::HealError,
};

/// Name prefix of a directory with old files. It is followed by a timestamp.
const QUARANTINE_PREFIX: &str = "damaged-";
const TIMESTAMP_FORMAT: &str = "%Y%m%dT%H%M%S";

/// The persistent record of a member's decision to replace itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct HealingRecord {
    pub cluster_id: u64,
    pub old_id: u64,
    /// The new member ID. It is known once the learner is added, and saved before the learner starts.
    pub new_id: Option<u64>,
    /// The old member's peer URLs. `others` holds those of the other members.
    pub peer_urls: Vec<String>,
    pub others: Vec<String>,
    /// Whether the old member was a learner.
    pub stays_learner: bool,
    pub cause: String,
    pub reason: String,
    /// When self-healing started, in Unix seconds.
    pub began: u64,
    /// Whether the old files have been moved aside. From then on, the `member` directory belongs to the new member.
    pub is_moved: bool,
}

impl HealingRecord {
    /// Creates a record, starting now, to replace the member `id`.
    pub(super) fn new(
        cluster: ClusterId,
        id: MemberId,
        members: &[Member],
        finding: Option<&Finding>,
    ) -> HealingRecord {
        let (old, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.id == id);
        let urls = |members: &[&Member]| members.iter().flat_map(|m| m.peer_urls.clone()).collect();
        let is_empty = finding.is_none_or(|finding| matches!(finding.cause, Cause::Empty));
        HealingRecord {
            cluster_id: cluster.0,
            old_id: id.0,
            peer_urls: urls(&old),
            others: urls(&others),
            stays_learner: old.iter().any(|old| old.is_learner),
            cause: if is_empty { "empty" } else { "damaged" }.into(),
            reason: finding
                .map(|finding| finding.reason.clone())
                .unwrap_or_default(),
            began: unix_now(),
            ..HealingRecord::default()
        }
    }
}

pub(super) fn unix_now() -> u64 {
    node_go::clock::unix_time().as_secs()
}

/// A file's path with its device, inode, size and mtime. The device is included because files on two freshly created
/// volumes may be identical in every other respect.
pub(super) type FileIdentity = (PathBuf, Option<[u64; 4]>);

/// The identities of the member's files, and that of the record file.
pub(super) type Identities = (Vec<FileIdentity>, FileIdentity);

/// Whether this is a database or a WAL segment whose inode is not among `earlier_files`.
pub(super) fn is_new_data_file(file: &FileIdentity, earlier_files: &[FileIdentity]) -> bool {
    let inode = |(_, stat): &FileIdentity| stat.map(|[device, inode, ..]| (device, inode));
    let has_data = file.0.ends_with("snap/db") || file.0.extension() == Some("wal".as_ref());
    has_data && earlier_files.iter().all(|old| inode(old) != inode(file))
}

/// The listed URLs at which a starting member has seen another cluster serve, each with that cluster's ID.
pub(super) type Conflicts = BTreeMap<String, u64>;

/// The directories of a member.
#[derive(Clone)]
pub(super) struct DataDir {
    data_dir: PathBuf,
    member_dir: PathBuf,
    wal_dir: PathBuf,
    segment_bytes: u64,
    has_members_file: bool,
}

fn file_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> HealError + use<> {
    let path = path.to_path_buf();
    move |source| HealError::File {
        action,
        path: path.clone(),
        source,
    }
}

impl DataDir {
    pub(super) fn from_config(config: &Config) -> DataDir {
        DataDir {
            data_dir: config.data_dir.clone(),
            member_dir: config.member_dir(),
            wal_dir: config.wal_dir(),
            segment_bytes: config.wal_segment_bytes.unwrap_or(wal::SEGMENT_BYTES),
            has_members_file: config.has_members_file(),
        }
    }

    /// Runs `work` on a blocking thread, so that probes and signals are still handled.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&DataDir) -> Result<T, HealError> + Send + 'static,
    ) -> Result<T, HealError> {
        let data_dir = self.clone();
        let result = spawn_blocking(move || work(&data_dir)).await;
        result.map_err(|panic| file_error("change", &self.data_dir)(io::Error::other(panic)))?
    }

    pub(super) fn record_path(&self) -> PathBuf {
        self.data_dir.join("member.healing")
    }

    fn last_healing_path(&self) -> PathBuf {
        self.data_dir.join("member.healed")
    }

    /// Whether a WAL exists. An unreadable directory counts as having one, so that startup reports the error.
    pub(super) fn has_wal(&self) -> bool {
        wal::exists(&RealDisk, &self.wal_dir).unwrap_or(true)
    }

    /// Returns the IDs stored in the old WAL, if any part of it is readable.
    pub(super) fn wal_metadata(&self) -> Result<Option<Metadata>, HealError> {
        let metadata = wal::salvage::owner(&RealDisk, &self.wal_dir);
        metadata.map_err(|error| file_error("read", &self.wal_dir)(io::Error::other(error)))
    }

    /// Returns the identities of the member's files and of the record file, which are used to detect changes.
    pub(super) fn identity(&self) -> Result<Identities, HealError> {
        let mut wal_names = RealDisk.list(&self.wal_dir).unwrap_or_default();
        wal_names.retain(|name| is_wal_file(name));
        let wal_paths = wal_names.iter().map(|name| self.wal_dir.join(name));
        let stat = |file: fs::Metadata| [file.dev(), file.ino(), file.len(), file.mtime() as u64];
        let identify = |path: PathBuf| (path.clone(), path.metadata().ok().map(stat));
        let paths = wal_paths.chain(list_files_recursively(&self.member_dir));
        Ok((paths.map(identify).collect(), identify(self.record_path())))
    }

    pub(super) fn unfinished_record(&self) -> Result<Option<HealingRecord>, HealError> {
        load(&self.record_path())
    }

    /// Loads the record, provided that the old files have already been moved aside. Fails if the record is not for the
    /// `expected_cluster` cluster, or if there is a WAL that does not belong to the learner that the record added.
    pub(super) fn resumable_record(
        &self,
        expected_cluster: Option<ClusterId>,
    ) -> Result<Option<HealingRecord>, HealError> {
        let Some(record) = self.unfinished_record()?.filter(|record| record.is_moved) else {
            return Ok(None);
        };
        let is_learner = |metadata: Metadata| {
            (metadata.cluster_id.0, Some(metadata.node_id.0)) == (record.cluster_id, record.new_id)
        };
        if expected_cluster.is_none_or(|id| id.0 == record.cluster_id)
            && self.wal_metadata()?.is_none_or(is_learner)
        {
            Ok(Some(record))
        } else {
            Err(HealError::StaleRecord(self.record_path()))
        }
    }

    /// Moves `old_files` aside, and saves the record. The new database needs `database_bytes` bytes.
    pub(super) fn start_healing(
        &self,
        mut record: HealingRecord,
        database_bytes: u64,
        old_files: &[FileIdentity],
    ) -> Result<HealingRecord, HealError> {
        self.check_free_space(database_bytes)?;
        match self.unfinished_record()? {
            // The member being replaced may be a learner that an earlier attempt added in place of a voter. In that
            // case, its replacement must still be promoted.
            Some(earlier_record) => record.stays_learner &= earlier_record.stays_learner,
            // Save the record first, so that the cluster ID survives while the WAL is moved.
            None => save(&self.record_path(), &record)?,
        }
        // Check the files again, because a volume may have been mounted while the record was being synced.
        if self.identity()?.0 != old_files {
            let cause = io::Error::other(
                "the member's files changed in the meantime; start the member again",
            );
            return Err(file_error("move", &self.member_dir)(cause));
        }
        if let Some(quarantine_dir) = self.move_aside(record.began)? {
            tracing::warn!(kept = %quarantine_dir.display(), "healing: moved the old files aside");
        }
        record.is_moved = true;
        save(&self.record_path(), &record).map(|()| record)
    }

    /// Like [`start_healing`](Self::start_healing), for a record whose new member the leader has already added. Only a healing is
    /// recorded for [`last_healing`](Self::last_healing).
    pub(super) fn replace(
        &self,
        record: HealingRecord,
        is_healing: bool,
        old_files: &[FileIdentity],
    ) -> Result<(), HealError> {
        self.check_free_space(0)?;
        save(&self.record_path(), &record)?;
        let record = self.start_healing(record, 0, old_files)?;
        if is_healing {
            self.save(&record)
        } else {
            Ok(())
        }
    }

    /// Whether [`replace`](Self::replace) was interrupted before it had moved the old member's WAL.
    pub(super) fn is_replace_interrupted(&self) -> Result<bool, HealError> {
        let record = self.unfinished_record()?;
        let Some(record) = record.filter(|record| !record.is_moved && record.new_id.is_some())
        else {
            return Ok(false);
        };
        let owner = self
            .wal_metadata()?
            .map(|metadata| (metadata.cluster_id.0, metadata.node_id.0));
        Ok(owner == Some((record.cluster_id, record.old_id)))
    }

    /// Sets aside the empty WAL of an interrupted bootstrap, and removes the empty directories that would block a
    /// restore.
    pub(super) fn clear_for_bootstrap(&self) -> Result<(), HealError> {
        self.move_aside(unix_now())?;
        let child_names = RealDisk.list(&self.member_dir).unwrap_or_default();
        for name in child_names {
            // This fails for a mount point, which does not get in the way of a plain bootstrap.
            let _ = fs::remove_dir(self.member_dir.join(name));
        }
        Ok(())
    }

    /// A restore renames `member.part` last, but writes a separate WAL directory in place.
    pub(super) fn undo_interrupted_restore(&self) -> Result<(), HealError> {
        if with_suffix(&self.member_dir, ".part").exists()
            && list_files_recursively(&self.member_dir).is_empty()
        {
            self.move_aside(unix_now())?;
        }
        Ok(())
    }

    /// Saves the record just before the learner starts. Also saves a copy, which records when the member was last healed.
    pub(super) fn save(&self, record: &HealingRecord) -> Result<(), HealError> {
        save(&self.record_path(), record).and_then(|()| save(&self.last_healing_path(), record))
    }

    pub(super) fn finish(&self) -> Result<(), HealError> {
        remove(&self.record_path())
    }

    fn conflicts_path(&self, id: MemberId) -> PathBuf {
        self.member_dir.join(format!("{id}.conflict"))
    }

    pub(super) fn conflicts(&self, id: MemberId) -> Result<Conflicts, HealError> {
        Ok(load(&self.conflicts_path(id))?.unwrap_or_default())
    }

    pub(super) fn save_conflicts(
        &self,
        id: MemberId,
        conflicts: &Conflicts,
    ) -> Result<(), HealError> {
        let path = self.conflicts_path(id);
        if conflicts.is_empty() {
            remove(&path)
        } else {
            save(&path, conflicts)
        }
    }

    /// Returns how long ago the last healing started, and the file that records it.
    pub(super) fn last_healing(&self) -> Result<Option<(Duration, PathBuf)>, HealError> {
        let path = self.last_healing_path();
        let elapsed = load::<HealingRecord>(&path)?
            .map(|last| Duration::from_secs(unix_now().saturating_sub(last.began)));
        Ok(elapsed.map(|elapsed| (elapsed, path)))
    }

    fn has_separate_wal_dir(&self) -> bool {
        !self.wal_dir.starts_with(&self.member_dir)
    }

    /// Checks that the old files can be moved, and that the disk has room for a new database of `database_bytes` while
    /// they are kept.
    pub(super) fn check_free_space(&self, database_bytes: u64) -> Result<(), HealError> {
        let dir = &self.data_dir;
        RealDisk
            .create_dir(dir)
            .map_err(file_error("create", dir))?;
        let device = fs::metadata(dir).map_err(file_error("read", dir))?.dev();
        let inner_dirs = [self.member_dir.clone(), self.member_dir.join("snap")].into_iter();
        let is_foreign = |metadata: fs::Metadata| metadata.is_symlink() || metadata.dev() != device;
        let mut inner_dirs =
            inner_dirs.chain((!self.has_separate_wal_dir()).then(|| self.wal_dir.clone()));
        // With a members file, every new member gets here, although it has nothing to move.
        let is_new = self.has_members_file && list_files_recursively(&self.member_dir).is_empty();
        if !is_new
            && let Some(path) =
                inner_dirs.find(|path| path.symlink_metadata().is_ok_and(is_foreign))
        {
            return Err(HealError::Immovable(path));
        }
        // The WAL needs its current segment and the preallocated next one.
        let log_bytes = 2 * self.segment_bytes;
        let is_on_other_device =
            fs::metadata(&self.wal_dir).is_ok_and(|metadata| metadata.dev() != device);
        let requirements = if is_on_other_device {
            vec![(dir, database_bytes), (&self.wal_dir, log_bytes)]
        } else {
            vec![(dir, database_bytes + log_bytes)]
        };
        for (path, needed) in requirements {
            let sizes = rustix::fs::statvfs(path)
                .map_err(|error| file_error("measure", path)(error.into()))?;
            let free = sizes.f_bavail.saturating_mul(sizes.f_frsize);
            // Some file systems do not report their size.
            if free < needed && sizes.f_blocks > 0 {
                let path = path.clone();
                return Err(HealError::NoRoom { path, needed, free });
            }
        }
        Ok(())
    }

    /// Moves the old files into a new directory and returns its path, or `None` if there were no files.
    fn move_aside(&self, started_at: u64) -> Result<Option<PathBuf>, HealError> {
        let time = Timestamp::from_second(started_at as i64).unwrap_or_default();
        let stamp = time.strftime(TIMESTAMP_FORMAT).to_string();
        // Move the member directory only if it contains files, because a failed start leaves empty directories behind.
        let names = Vec::from_iter(
            (!list_files_recursively(&self.member_dir).is_empty()).then(|| "member".into()),
        );
        let mut quarantine_dir = move_into_subdir(
            &self.data_dir,
            &names,
            &format!("{QUARANTINE_PREFIX}{stamp}"),
        )
        .map_err(file_error("move", &self.member_dir))?;
        if self.has_separate_wal_dir() && self.wal_dir.exists() {
            // The WAL directory may be a mount point, so move the old segments into a hidden subdirectory of it. The
            // WAL ignores hidden names.
            let mut names = RealDisk
                .list(&self.wal_dir)
                .map_err(file_error("list", &self.wal_dir))?;
            names.retain(|name| is_wal_file(name));
            let move_result = move_into_subdir(
                &self.wal_dir,
                &names,
                &format!(".{QUARANTINE_PREFIX}{stamp}"),
            );
            quarantine_dir = quarantine_dir
                .or(move_result.map_err(file_error("move the files of", &self.wal_dir))?);
        }
        Ok(quarantine_dir)
    }
}

/// Whether this is a WAL segment or a `.broken` remainder of one. Any other files belong to the operator.
fn is_wal_file(name: &str) -> bool {
    name.split_once(".wal").is_some_and(|(numbers, rest)| {
        let is_number = |text: &str| text.len() == 16 && u64::from_str_radix(text, 16).is_ok();
        numbers.split('-').all(is_number) && (rest.is_empty() || rest.ends_with(".broken"))
    })
}

fn save(path: &Path, record: &impl Serialize) -> Result<(), HealError> {
    let temp_path = with_suffix(path, ".part");
    let write = || {
        let mut file = create_private(&temp_path)?;
        file.write_all(&serde_json::to_vec_pretty(record)?)?;
        file.sync_all()?;
        rename(&temp_path, path)?;
        sync_parent(path)
    };
    write().map_err(file_error("write", path))
}

fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, HealError> {
    match fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        // If the data directory is inaccessible or is not a directory, startup reports that.
        Err(_) if !path.exists() => Ok(None),
        result => result.map(Some).map_err(file_error("read", path)),
    }
}

fn remove(path: &Path) -> Result<(), HealError> {
    let result = remove_if_exists(path).and_then(|()| sync_parent(path));
    result.map_err(file_error("remove", path))
}

fn list_files_recursively(path: &Path) -> Vec<PathBuf> {
    match RealDisk.list(path) {
        Ok(names) => (names
            .iter()
            .flat_map(|name| list_files_recursively(&path.join(name))))
        .collect(),
        Err(_) => Vec::from_iter(path.exists().then(|| path.into())),
    }
}

/// Moves the entries `names` of `dir` into a new subdirectory whose name starts with `stem`, and returns its path.
fn move_into_subdir(dir: &Path, names: &[String], stem: &str) -> io::Result<Option<PathBuf>> {
    // The timestamp may not be unique.
    let mut candidates = (0..).map(|repeats| dir.join(stem.to_owned() + &"+".repeat(repeats)));
    let Some(subdir) = candidates
        .find(|subdir| !subdir.exists())
        .filter(|_| !names.is_empty())
    else {
        return Ok(None);
    };
    RealDisk.create_dir(&subdir)?;
    RealDisk.sync_dir(dir)?;
    for name in names {
        rename(&dir.join(name), &subdir.join(name))?;
    }
    RealDisk.sync_dir(&subdir)?;
    RealDisk.sync_dir(dir).map(|()| Some(subdir))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn all_old_files_are_preserved_even_if_the_timestamp_repeats() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let wal_dir = root.path().join("log");
        let flags = [
            format!("--data-dir={}", data.display()),
            format!("--wal-dir={}", wal_dir.display()),
        ];
        let data_dir = DataDir::from_config(&Config::from_flags(&[&flags[0], &flags[1]]).unwrap());
        let segment = format!("{0:016x}-{0:016x}.wal", 0);
        fs::create_dir_all(wal_dir.join("backup.wal.d")).unwrap();
        let quarantine_dirs = ["damaged-19700101T000000", "damaged-19700101T000000+"];
        for name in quarantine_dirs {
            fs::create_dir_all(data.join("member/snap")).unwrap();
            assert_eq!(data_dir.move_aside(0).unwrap(), None, "nothing to keep");
            fs::write(data.join("member/snap/db"), name).unwrap();
            fs::write(wal_dir.join(&segment), "").unwrap();
            assert_eq!(data_dir.move_aside(0).unwrap(), Some(data.join(name)));
        }
        for name in quarantine_dirs {
            let database = data.join(name).join("member/snap/db");
            assert_eq!(fs::read_to_string(database).unwrap(), name);
            assert!(wal_dir.join(format!(".{name}")).join(&segment).exists());
        }
        assert!(wal_dir.join("backup.wal.d").exists() && !data_dir.has_wal());
        assert_matches!(
            data_dir.check_free_space(1 << 62),
            Err(HealError::NoRoom { .. })
        );
        std::os::unix::fs::symlink(&wal_dir, data.join("member")).unwrap();
        assert_matches!(data_dir.check_free_space(0), Err(HealError::Immovable(_)));
    }
}
