//! Applies raft entries on top of a recovered database, and saves the result as a snapshot file.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use sha2::{Digest, Sha256};
use transport_core::{MemberId, raftpb::Entry};

use super::{
    Audit, Flaw, Mismatch, Survey, audit::audit, key_row, offline_disk::OfflineDisk, revisions_in,
};
use crate::{
    backend::{Backend, BackendError, Batch, Bucket, WHOLE, bolt::BoltBackend},
    bolt::{
        disk::{DatabaseFile, Disk, MemoryDisk},
        salvage::Overlay,
    },
    config::StoreConfig,
    error::OpenError,
    lease::LeaseTimes,
    offline::{OfflineError, SnapshotFile},
    reader::Reader,
    store::Store,
};

/// Size in bytes of the page cache, and also of the row cache.
pub(super) const CACHE_BYTES: usize = 16 << 20;
/// Number of bytes to process at a time, both when committing copied rows and when writing the snapshot file.
const STEP_BYTES: usize = 8 << 20;

/// The name under which a difference in the users' password hashes is reported when two stores are compared.
pub(super) const PASSWORDS: &str = "passwords";

/// A store opened on a recovered database. Its changes go to a scratch file or to memory, never to the original file.
pub struct Rebuilt {
    pub(super) store: Store,
    /// Number of rows recovered from orphaned pages, which no branch page refers to.
    pub stray_rows: u64,
}

impl Rebuilt {
    /// Opens the commit that `state` describes, or an empty store if `state` is `None`. If the survey found flaws, the
    /// readable rows are copied into a new database.
    ///
    /// `scratch` is the path for a temporary file, which must not exist and is unlinked immediately. Without it,
    /// changes are kept in memory. `progress` is called with the length of each copied row.
    pub fn open(
        state: Option<&Survey>,
        scratch: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Rebuilt, OpenError> {
        let mut config = settings(scratch.unwrap_or(Path::new("memory")));
        // The learner limit is irrelevant, because a restore replaces the members.
        config.max_learners = usize::MAX;
        let mut fill = || -> Result<(BoltBackend, u64), BackendError> {
            let scratch = scratch_disk(scratch)?;
            let disk = match state.filter(|state| state.flaws.is_empty()) {
                Some(whole) => whole.walk.overlay(scratch)?,
                None => Overlay::empty(scratch),
            };
            let backend = BoltBackend::on(OfflineDisk(disk), CACHE_BYTES)?;
            let stray_rows = match state.filter(|state| !state.flaws.is_empty()) {
                Some(damaged) => copy_rows(damaged, &backend, progress)?,
                None => 0,
            };
            Ok((backend, stray_rows))
        };
        let (backend, stray_rows) = fill().map_err(|source| OpenError::Backend {
            path: config.path.clone(),
            source,
        })?;
        let mut store = Store::open_on(config, Arc::new(backend))?;
        store.defer_reads(|_| false);
        Ok(Rebuilt { store, stray_rows })
    }

    /// Applies committed entries. They must continue directly from the last applied entry.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<(), OpenError> {
        self.store.apply_alone(MemberId(0), entries)?;
        Ok(())
    }

    /// Checks that the store's contents are consistent with raft entries. The entries must be contiguous, and may
    /// extend past the last applied entry.
    pub fn audit(&self, entries: &[&Entry]) -> Result<Audit, Mismatch> {
        audit(&self.store.reader(), self.applied().0, entries)
    }

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (u64, u64) {
        self.store.applied()
    }

    /// Returns a handle for reads.
    pub fn reader(&self) -> Reader {
        self.store.reader()
    }

    /// Compares the auth state, leases and alarms with those of another store, and returns the name of the first one
    /// that differs. Both stores must have applied the same entries.
    ///
    /// Rows are compared semantically, because different etcd versions encode them differently.
    pub fn difference_beside_keys(
        &self,
        other: &Rebuilt,
    ) -> Result<Option<&'static str>, BackendError> {
        let own = self.non_key_state()?;
        let its = other.non_key_state()?;
        let differing = own.iter().zip(&its).find(|(own, its)| own != its);
        Ok(differing.map(|((name, _), _)| *name))
    }

    pub(super) fn non_key_state(&self) -> Result<[(&'static str, Vec<String>); 6], BackendError> {
        /// Lease TTLs below this value are treated as equal, because each member raises short TTLs to a minimum that
        /// depends on its flags.
        const TTL_MIN_S: i64 = 100;
        let reader = self.store.reader();
        let view = reader.last_commit();
        let auth = reader.auth();
        let leases = reader.leases();
        let described = |bucket, describe: &dyn Fn(&[u8]) -> String| {
            let mut rows = Vec::new();
            view.each_row(bucket, WHOLE, |name, _| {
                rows.push(format!("{name:?} {}", describe(name)));
                Ok::<_, BackendError>(())
            })?;
            Ok::<_, BackendError>(rows)
        };
        let user = |name: &[u8]| {
            format!(
                "{:?}",
                auth.user(name).map(|user| (&user.name, &user.roles))
            )
        };
        let password = |name: &[u8]| format!("{:?}", auth.user(name).map(|user| &user.password));
        let role = |name: &[u8]| {
            let permissions = auth
                .role(name)
                .into_iter()
                .flat_map(|role| &role.key_permission);
            let permissions: BTreeSet<String> = permissions.map(|one| format!("{one:?}")).collect();
            format!("{permissions:?}")
        };
        let lease =
            |(id, times): (i64, LeaseTimes)| format!("{id} {}", times.granted_s.max(TTL_MIN_S));
        let leases: BTreeSet<String> = leases.read().iter().map(lease).collect();
        Ok([
            ("the auth status", vec![auth.enabled().to_string()]),
            ("users", described(Bucket::AuthUsers, &user)?),
            (PASSWORDS, described(Bucket::AuthUsers, &password)?),
            ("roles", described(Bucket::AuthRoles, &role)?),
            ("leases", leases.into_iter().collect()),
            ("alarms", vec![format!("{:?}", reader.alarms())]),
        ])
    }

    /// Writes a snapshot file and returns its length. `progress` is called with the length of each chunk.
    pub fn save(
        &mut self,
        path: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<u64, OfflineError> {
        let about = |source| OfflineError::Backend {
            path: path.into(),
            source,
        };
        let flushed = self.store.flush();
        flushed.map_err(|error| about(BackendError::Other(error.to_string())))?;
        let view = self.store.reader().last_commit();
        let mut file = SnapshotFile::create(path)?;
        let mut sum = Sha256::new();
        let mut buffer = vec![0; view.image_len().min(STEP_BYTES as u64) as usize];
        for at in (0..view.image_len()).step_by(STEP_BYTES) {
            let piece = &mut buffer[..(view.image_len() - at).min(STEP_BYTES as u64) as usize];
            view.read_image(at, piece).map_err(about)?;
            sum.update(&*piece);
            file.write(piece)?;
            progress(piece.len() as u64);
        }
        file.write(&sum.finalize())?;
        file.finish()
    }
}

/// Returns the configuration for a store that only replays entries. `path` is only used in error messages.
pub(super) fn settings(path: &Path) -> StoreConfig {
    let mut config = StoreConfig::new(path);
    config.backend_cache_bytes = CACHE_BYTES;
    config.row_cache_bytes = CACHE_BYTES;
    // The quota only affects responses, not the state.
    config.quota_bytes = -1;
    config.hash_compactions = false;
    // No callback is needed, because the next call into the store returns the error.
    config.on_fatal = Arc::new(drop);
    config
}

fn scratch_disk(path: Option<&Path>) -> Result<Box<dyn Disk>, BackendError> {
    let Some(path) = path else {
        return Ok(Box::new(MemoryDisk::default()));
    };
    fs::File::create_new(path)?;
    let file = DatabaseFile::open(path);
    fs::remove_file(path)?;
    Ok(Box::new(file?))
}

/// Copies the readable rows. Returns how many of them came from orphaned pages, which no branch page refers to.
///
/// Each revision is written only once, so a `key` row on a free page is still valid history. However, a compaction may
/// have removed both that row and the tombstone that later deleted its key, in which case the key reappears.
fn copy_rows(
    state: &Survey,
    backend: &BoltBackend,
    progress: &mut dyn FnMut(u64),
) -> Result<u64, BackendError> {
    backend.commit(&state.small_rows)?;
    let mut batch = Batch::default();
    let mut bytes = 0;
    let mut outcome = Ok(());
    let mut add = |key: &[u8], value: &[u8]| {
        progress((key.len() + value.len()) as u64);
        batch.put(Bucket::Key, key.to_vec(), value.to_vec());
        bytes += key.len() + value.len();
        if bytes >= STEP_BYTES {
            let full = std::mem::take(&mut batch);
            bytes = 0;
            if outcome.is_ok() {
                outcome = backend.commit(&full);
            }
        }
    };
    let keys = Bucket::Key.name().as_bytes();
    let mut walk = state.remains.walk();
    walk.state(state.list, &mut |bucket, key, value| {
        if bucket == keys && key_row(key, value).is_some() {
            add(key, value);
        }
    });
    let mut missing: Vec<(i64, i64)> = Vec::new();
    for flaw in &state.flaws {
        match flaw {
            Flaw::Missing(gap) if gap.bucket.as_deref() == Some(keys) => {
                let (first, last) = revisions_in(gap);
                missing.push((first, last.unwrap_or(i64::MAX)));
            }
            Flaw::Skipped(last, next) => missing.push((*last, *next)),
            _ => {}
        }
    }
    if !walk.buckets.iter().any(|name| name == keys) {
        missing = vec![(0, i64::MAX)];
    }
    let mut stray_rows = 0;
    if !missing.is_empty() {
        walk.strays(&mut |_, bucket, key, value| {
            let Some((at, _)) = key_row(key, value).filter(|_| bucket.is_none_or(|b| b == keys))
            else {
                return;
            };
            let place = missing.partition_point(|(_, last)| *last < at.revision.main);
            if (missing.get(place)).is_some_and(|(first, _)| *first <= at.revision.main) {
                stray_rows += 1;
                add(key, value);
            }
        });
    }
    outcome?;
    backend.commit(&batch)?;
    Ok(stray_rows)
}
