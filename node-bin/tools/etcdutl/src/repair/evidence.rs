//! Reads a member's files and finds the *base states*: the database states onto which its WAL can be replayed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kvstore::{
    Stored,
    bolt::{BoltError, disk::DatabaseFile, salvage::SalvageFile},
    membership::Membership,
    offline,
    salvage::{Defect as DatabaseDefect, Inspection, inspect},
    v2store,
};
use node_cli::progress;
use raft_node::{
    disk::RealDisk,
    snap::{self, SnapError},
    wal::salvage::{self, Defect, SalvagedLog},
};
use transport_core::{
    MemberId,
    raftpb::{Entry, EntryType, Snapshot, decode_conf_change},
};

use super::{RepairError, verify};

/// Everything that could be read from a member's files.
#[derive(Default)]
pub(crate) struct Evidence {
    pub log: SalvagedLog,
    /// The base states: first those in `db`, newest first, then databases received as snapshots, then the empty state.
    pub base_states: Vec<Base>,
    /// The readable `.snap` files, oldest first.
    snapshots: Vec<Snapshot>,
    /// Corruption that affects an entire file. The WAL and each base list their own defects.
    pub findings: Vec<(PathBuf, String)>,
    /// If a restored database has been started in this directory, an upper bound of the revision that was restored.
    pub restored_revision: Option<i64>,
}

/// A database state onto which WAL entries can be replayed.
pub(crate) struct Base {
    /// Where the state came from, for the report.
    pub name: String,
    /// Whether defects in this state are expected and not a sign of corruption. For example, etcd's commits overwrite
    /// the older state in a healthy database file.
    pub is_superseded: bool,
    /// The result of scanning the database, or `None` for the empty state before the first entry.
    pub inspection: Option<Inspection>,
    /// If set, the reason why the WAL must not be replayed onto this state.
    pub detached_reason: Option<String>,
    /// If set, the reason why this state is unverified even though its pages are intact.
    pub verify_error: Option<verify::VerifyError>,
    /// The first WAL entry that this state was checked against.
    pub checked_from: Option<u64>,
}

impl Base {
    pub(crate) fn stored(&self) -> Option<&Stored> {
        self.inspection
            .as_ref()
            .map(|inspection| &inspection.stored)
    }

    /// Returns the index of the last applied entry, or 0 if it is unknown.
    pub(crate) fn index(&self) -> u64 {
        self.stored().map_or(0, |stored| stored.applied().0)
    }

    pub(crate) fn revision(&self) -> i64 {
        self.inspection
            .as_ref()
            .map_or(1, |inspection| inspection.revision)
    }

    /// Whether the state has keys, or might have some on pages that salvaging can recover.
    pub(crate) fn may_have_keys(&self) -> bool {
        self.revision() > 1 || !self.is_intact()
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.verify_error.is_none() && self.has_intact_pages()
    }

    pub(crate) fn has_intact_pages(&self) -> bool {
        self.inspection
            .as_ref()
            .is_none_or(|s| s.defects.is_empty())
    }
}

impl Evidence {
    pub(crate) fn gather(data_dir: &Path, wal_dir: Option<PathBuf>) -> Result<Self, RepairError> {
        let member_dir = data_dir.join("member");
        let has_dedicated_wal_dir = wal_dir.is_some();
        let snap_dir = member_dir.join("snap");
        let wal_dir = wal_dir.unwrap_or(member_dir.join("wal"));
        let mut evidence = Evidence::default();
        // Open the database first, because its file lock shows whether the member is still running.
        let has_database = evidence.add_database(&snap_dir.join("db"))?;
        if salvage::is_in_use(&RealDisk, &wal_dir) {
            return Err(RepairError::Running(wal_dir));
        }
        // Keep only the newest state of a database that was restored from a backup. Its older state is the backup
        // itself, whose applied index refers to a different WAL.
        let newest = evidence
            .base_states
            .first()
            .filter(|newest| newest.is_intact());
        if (newest.and_then(Base::stored)).is_some_and(Stored::is_restored) {
            evidence.base_states.truncate(1);
        }
        let db_state_count = evidence.base_states.len();
        for file in list_files(&snap_dir, ".snap.db")?.iter().rev() {
            evidence.add_database(file)?;
        }
        for file in list_files(&snap_dir, ".snap")? {
            match snap::read(&RealDisk, &file) {
                Ok(snapshot) => evidence.snapshots.push(snapshot),
                Err(SnapError::Broken { reason, .. }) => evidence.add_finding(&file, reason),
                Err(error) => evidence.add_finding(&file, error),
            }
        }
        let bytes = list_files(&wal_dir, ".wal")?
            .iter()
            .map(|file| file_size(file))
            .sum();
        let applied = evidence
            .base_states
            .iter()
            .map(Base::index)
            .max()
            .unwrap_or(0);
        let read = |on_progress: &mut dyn FnMut(u64)| {
            salvage::read_with_applied(&RealDisk, &wal_dir, applied, on_progress)
        };
        evidence.log = progress::step(&format!("reading {}", wal_dir.display()), bytes, read)?;
        if evidence.log.segments == 0 {
            if !has_database && evidence.base_states.is_empty() {
                return Err(RepairError::NoMember(data_dir.into()));
            }
            evidence.add_finding(&wal_dir, "no WAL files found");
        }
        // Reject a WAL that belongs to another cluster. It could be intact, and replaying it would recover the wrong
        // data.
        let intact_base = evidence
            .base_states
            .first()
            .filter(|base| base.has_intact_pages());
        let is_foreign = |stored: &Stored| !stored.is_restored() && evidence.is_foreign(stored);
        if has_dedicated_wal_dir && intact_base.and_then(Base::stored).is_some_and(is_foreign) {
            return Err(RepairError::ForeignWal(wal_dir));
        }
        // An empty `db.started` file means that a restored database is running with the WAL that belongs to it.
        let marker = snap_dir.join("db.started");
        let marker_len = fs::metadata(&marker).ok().map(|file| file.len());
        let revision = || fs::read_to_string(&marker).ok()?.trim().parse().ok();
        evidence.restored_revision = marker_len.map(|_| revision().unwrap_or(i64::MAX));
        let wal_belongs_to_db = marker_len.map_or(!has_dedicated_wal_dir, |len| len == 0);
        let mut base_states = std::mem::take(&mut evidence.base_states);
        for base in &mut base_states {
            let Some(inspection) = &base.inspection else {
                continue;
            };
            base.detached_reason = evidence.wal_mismatch(inspection, wal_belongs_to_db);
            if !base.has_intact_pages() || (base.index() == 0 && !base.may_have_keys()) {
                continue;
            }
            let name = format!("verifying {} against the WAL", base.name);
            let result = match base.detached_reason {
                Some(_) => Err(verify::VerifyError::Detached),
                None => progress::step(&name, 0, |_| verify::check(&evidence.log, inspection)),
            };
            (base.checked_from, base.verify_error) =
                result.map_or_else(|error| (None, Some(error)), |first| (first, None));
        }
        // An old database that was received as a snapshot may be unverifiable only because its entries have been purged
        // from the WAL. Do not report that as corruption.
        let intact_bases = base_states.iter().filter(|base| base.is_intact());
        let newest = intact_bases.map(Base::index).max();
        for base in &mut base_states[db_state_count..] {
            base.is_superseded |= base.verify_error.is_some() && Some(base.index()) < newest;
        }
        evidence.base_states = base_states;
        evidence.mark_applied_entries();
        if evidence.starts_empty() {
            evidence.base_states.push(Base {
                name: "an empty database".into(),
                is_superseded: false,
                inspection: None,
                detached_reason: None,
                verify_error: None,
                checked_from: None,
            });
        }
        Ok(evidence)
    }

    /// Reads a snapshot file, which has no WAL and needs none.
    pub(crate) fn from_snapshot(file: &Path) -> Result<Self, RepairError> {
        let mut evidence = Evidence::default();
        evidence.add_database(file)?;
        // The other meta page of a snapshot refers to the state before its last commit.
        evidence.base_states.truncate(1);
        for inspection in evidence
            .base_states
            .iter_mut()
            .flat_map(|base| &mut base.inspection)
        {
            // These are guesses about pages without checksums, but the file has its own.
            (inspection.defects).retain(|defect| !matches!(defect, DatabaseDefect::Doubtful(_)));
        }
        offline::verify_checksum(file)?;
        Ok(evidence)
    }

    fn add_finding(&mut self, file: &Path, finding: impl ToString) {
        self.findings.push((file.into(), finding.to_string()));
    }

    /// Adds the states found in a database file. Returns whether the file exists.
    fn add_database(&mut self, file: &Path) -> Result<bool, RepairError> {
        let salvage_file = match DatabaseFile::open_read_only(file).and_then(SalvageFile::with_disk)
        {
            Ok(salvage_file) => salvage_file,
            Err(BoltError::Locked) => return Err(RepairError::Running(file.into())),
            Err(BoltError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                self.add_finding(file, "the file is missing");
                return Ok(false);
            }
            Err(BoltError::Io(source)) => {
                let path = file.into();
                return Err(RepairError::Open { path, source });
            }
            Err(_) => {
                self.add_finding(file, "the file contains no readable database page");
                return Ok(true);
            }
        };
        match salvage_file.bucket_list_roots().len() {
            0 => self.add_finding(file, "both meta pages are invalid"),
            1 => self.add_finding(file, "one of the two meta pages is invalid"),
            _ => {}
        }
        let read = |on_progress: &mut dyn FnMut(u64)| inspect(&salvage_file, on_progress);
        let name = file.display();
        let inspections = progress::step(&format!("reading {name}"), 2 * file_size(file), read);
        let is_newest_intact = inspections
            .first()
            .is_some_and(|newest| newest.defects.is_empty());
        for (position, inspection) in inspections.into_iter().enumerate() {
            self.base_states.push(Base {
                name: match position {
                    0 => name.to_string(),
                    _ if inspection.is_unreferenced() => {
                        format!("{name} (commit found by scanning)")
                    }
                    _ => format!("{name} (previous commit)"),
                },
                is_superseded: position > 0 && is_newest_intact,
                inspection: Some(inspection),
                detached_reason: None,
                verify_error: None,
                checked_from: None,
            });
        }
        Ok(true)
    }

    /// Marks applied entries, and all earlier ones, as committed. The database may be ahead of the last hard state.
    fn mark_applied_entries(&mut self) {
        let intact_bases = self
            .base_states
            .iter()
            .filter(|base| base.is_intact() && base.detached_reason.is_none());
        let applied: Vec<_> = intact_bases
            .flat_map(Base::stored)
            .map(Stored::applied)
            .collect();
        let log = &mut self.log;
        let last = (log.uncommitted.iter())
            .rposition(|entry| applied.contains(&(entry.index, entry.term)));
        for entry in log.uncommitted.drain(..last.map_or(0, |last| last + 1)) {
            log.committed.entry(entry.index).or_insert(entry);
        }
    }

    /// Whether the member had v2 API keys, which a snapshot file cannot hold.
    pub(crate) fn has_v2_keys(&self) -> bool {
        let snapshot = self.snapshots.last();
        let later_entries = self
            .entries()
            .filter(|entry| entry.index > snapshot.map_or(0, Snapshot::index));
        let later_entries: Vec<Entry> = later_entries.cloned().collect();
        v2store::log_holds_client_keys(snapshot, &later_entries).unwrap_or(false)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.log.committed.values().chain(&self.log.uncommitted)
    }

    /// Whether replaying the WAL onto an empty database reproduces all of the member's data. This is not true for a
    /// member that was restored from a backup: its WAL starts at index 1, but the restored data exists only in the
    /// database. Such a member is recognized by a snapshot in term 1.
    fn starts_empty(&self) -> bool {
        let wal_snapshots = self.log.snapshots.iter().map(|s| (s.index, s.term));
        let snapshot_metadata = self.snapshots.iter().flat_map(|s| &s.metadata);
        let mut snapshots = wal_snapshots.chain(snapshot_metadata.map(|s| (s.index, s.term)));
        // If the first WAL segment is corrupt, the record of a snapshot in term 1 may have been lost.
        let is_first = |file: &Path| file.ends_with(format!("{0:016x}-{0:016x}.wal", 0));
        let has_hole = |(file, defect): &(PathBuf, Defect)| {
            is_first(file) && !matches!(defect, Defect::End(_))
        };
        self.log.committed.contains_key(&1)
            && !snapshots.any(|(index, term)| index > 0 && term == 1)
            && !self.log.defects.iter().any(has_hole)
            && !self
                .base_states
                .iter()
                .flat_map(Base::stored)
                .any(Stored::is_restored)
    }

    /// Checks whether the WAL belongs to this database, using the same rules as server startup. Returns the reason if
    /// it does not.
    fn wal_mismatch(&self, inspection: &Inspection, wal_belongs_to_db: bool) -> Option<String> {
        let stored = &inspection.stored;
        let log = &self.log;
        let (index, term) = stored.applied();
        if index == 0 {
            let has_data =
                inspection.revision > 1 || !inspection.defects.is_empty() || !self.starts_empty();
            return has_data.then(|| "the database's applied index is unknown".into());
        }
        let wal_term = log.committed.get(&index).map(|entry| entry.term);
        let is_restored_log = log
            .snapshots
            .iter()
            .any(|s| (s.index, s.term) == (index, 1));
        if let Some(wal_term) = wal_term.filter(|wal_term| *wal_term < term && !is_restored_log) {
            return Some(format!(
                "entry {index} has term {term} in the database, but term {wal_term} in the WAL"
            ));
        }
        if stored.is_restored() && !(wal_belongs_to_db && is_restored_log) {
            return Some(
                "the database was restored from a backup, and the WAL may predate the restore"
                    .into(),
            );
        }
        (self.is_foreign(stored))
            .then(|| "the database and the WAL belong to different clusters".into())
    }

    /// Whether this state contains none of the members that the WAL mentions.
    fn is_foreign(&self, stored: &Stored) -> bool {
        let Some(owner) = self.log.owner else {
            return false;
        };
        let states = self.log.snapshots.iter().flat_map(|s| &s.conf_state);
        let changes = self
            .entries()
            .filter(|entry| entry.kind() == Some(EntryType::ConfChange));
        let conf_changes = changes.filter_map(|entry| decode_conf_change(entry.data.clone()).ok());
        let mut wal_member_ids = (states.flat_map(|state| state.voters.iter().copied()))
            .chain(conf_changes.map(|change| change.node_id))
            .map(MemberId)
            .chain([owner.node_id]);
        let members = stored.membership();
        let is_known = |id| members.member(id).is_some() || members.is_removed(id);
        members.members().len() > 0 && !wal_member_ids.any(is_known)
    }

    /// The committed entries that follow a base without a gap.
    pub(crate) fn entries_after<'e>(
        &'e self,
        base: &Base,
    ) -> impl Iterator<Item = &'e Entry> + use<'e> {
        let index = base.index();
        let is_attached = base.detached_reason.is_none();
        let later_entries = self.log.committed.range(index.saturating_add(1)..).zip(1..);
        let contiguous_entries = later_entries.take_while(move |((entry_index, _), count)| {
            is_attached && **entry_index - index == *count
        });
        contiguous_entries.map(|((_, entry), _)| entry)
    }

    /// Returns the index of the last committed entry that can be replayed onto a base.
    pub(crate) fn last_replayable_index(&self, base: &Base) -> u64 {
        base.index() + self.entries_after(base).count() as u64
    }

    /// Returns the highest index that any file shows as committed.
    pub(crate) fn commit_index(&self) -> u64 {
        // The index of an unverified state may be wrong.
        let verified_bases = self
            .base_states
            .iter()
            .filter(|base| base.verify_error.is_none());
        let base_indexes = verified_bases.map(Base::index);
        let snapshot_indexes = self.snapshots.iter().map(Snapshot::index);
        base_indexes
            .chain(snapshot_indexes)
            .fold(self.log.commit, u64::max)
    }

    /// Returns the membership from the newest file that lists any members.
    pub(crate) fn membership(&self) -> Membership {
        let stored = self.base_states.iter().flat_map(Base::stored);
        let stored = stored.map(|stored| (stored.applied().0, stored.membership().clone()));
        let snapshots = self.snapshots.iter();
        let snapshot_memberships =
            snapshots.filter_map(|s| Some((s.index(), v2store::parse(&s.data).ok()?)));
        let memberships = snapshot_memberships
            .chain(stored)
            .filter(|(_, membership)| membership.members().len() > 0);
        memberships
            .max_by_key(|(index, _)| *index)
            .unwrap_or_default()
            .1
    }
}

fn file_size(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |file| file.len())
}

/// Lists the files in a directory that have this suffix, sorted by name. Skips temporary files.
fn list_files(dir: &Path, suffix: &str) -> Result<Vec<PathBuf>, RepairError> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(|source| RepairError::Open {
            path: dir.into(),
            source,
        })?,
    };
    let names = entries
        .iter()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let names = names.filter(|name| name.ends_with(suffix) && !name.starts_with("tmp"));
    let mut files: Vec<PathBuf> = names.map(|name| dir.join(name)).collect();
    files.sort();
    Ok(files)
}
