//! Applies raft entries on top of a recovered database, and saves the result as a snapshot file.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use kvstore_pb::authpb::User;
use prost::Message;
use sha2::{Digest, Sha256};
use transport_core::{MemberId, raftpb::Entry};

use super::{
    Audit, Defect, Inspection, Mismatch, audit::audit, offline_disk::OfflineDisk, parse_key_row,
    revisions_in,
};
use crate::{
    backend::{ALL_ROWS, Backend, BackendError, Batch, Bucket, bolt::BoltBackend},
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
const CHUNK_BYTES: usize = 8 << 20;

/// The name under which a difference in the users' password hashes is reported when two stores are compared.
pub(super) const PASSWORDS: &str = "passwords";

/// The name of a part of the state, and its contents in a form that can be compared.
pub(super) type StatePart = (&'static str, Vec<Vec<u8>>);

/// A store opened on a recovered database. Its changes go to a scratch file or to memory, never to the original file.
pub struct Rebuilt {
    pub(super) store: Store,
    /// Number of rows recovered from orphaned pages, which no branch page refers to.
    pub stray_rows: u64,
}

impl Rebuilt {
    /// Opens the commit that `inspection` describes, or an empty store if `inspection` is `None`. If the inspection
    /// found defects, the readable rows are copied into a new database.
    ///
    /// `scratch` is the path for a temporary file, which must not exist and is unlinked immediately. Without it,
    /// changes are kept in memory. `progress` is called with the length of each copied row.
    pub fn open(
        inspection: Option<&Inspection>,
        scratch: Option<&Path>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Rebuilt, OpenError> {
        let mut config = replay_config(scratch.unwrap_or(Path::new("memory")));
        // The learner limit is irrelevant, because a restore replaces the members.
        config.max_learners = usize::MAX;
        let mut build_backend = || -> Result<(BoltBackend, u64), BackendError> {
            let scratch = scratch_disk(scratch)?;
            let disk = match inspection.filter(|state| state.defects.is_empty()) {
                Some(intact) => intact.walk.overlay(scratch)?,
                None => Overlay::empty(scratch),
            };
            let backend = BoltBackend::with_disk(OfflineDisk(disk), CACHE_BYTES)?;
            let orphaned_rows = match inspection.filter(|state| !state.defects.is_empty()) {
                Some(corrupt) => copy_rows(corrupt, &backend, progress)?,
                None => 0,
            };
            Ok((backend, orphaned_rows))
        };
        let (backend, orphaned_rows) = build_backend().map_err(|source| OpenError::Backend {
            path: config.path.clone(),
            source,
        })?;
        let mut store = Store::open_on(config, Arc::new(backend))?;
        store.defer_reads(|_| false);
        Ok(Rebuilt {
            store,
            stray_rows: orphaned_rows,
        })
    }

    /// Applies committed entries. They must continue directly from the last applied entry.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<(), OpenError> {
        self.store.apply_without_raft(MemberId(0), entries)?;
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
    pub fn non_key_difference(
        &self,
        other: &Rebuilt,
    ) -> Result<Option<&'static str>, BackendError> {
        let local_state = self.non_key_state()?;
        let other_state = other.non_key_state()?;
        let difference = local_state
            .iter()
            .zip(&other_state)
            .find(|(local_state, other_state)| local_state != other_state);
        Ok(difference.map(|((name, _), _)| *name))
    }

    pub(super) fn non_key_state(&self) -> Result<[StatePart; 6], BackendError> {
        /// Lease TTLs below this value are treated as equal, because each member raises short TTLs to a minimum that
        /// depends on its flags.
        const TTL_MIN_S: i64 = 100;
        let reader = self.store.reader();
        let view = reader.last_commit();
        let auth = reader.auth();
        let leases = reader.leases();
        let encode_rows = |bucket, encode: &dyn Fn(&[u8]) -> Option<Vec<u8>>| {
            let mut rows = Vec::new();
            view.try_for_each_row(bucket, ALL_ROWS, |name, _| {
                rows.extend([name.to_vec(), encode(name).unwrap_or_default()]);
                Ok::<_, BackendError>(())
            })?;
            Ok::<_, BackendError>(rows)
        };
        let user = |name: &[u8]| {
            let user = auth.user(name)?;
            let name_and_roles = User {
                name: user.name.clone(),
                roles: user.roles.clone(),
                ..User::default()
            };
            Some(name_and_roles.encode_to_vec())
        };
        let password = |name: &[u8]| Some(auth.user(name)?.password.to_vec());
        let role = |name: &[u8]| {
            let permissions = auth
                .role(name)
                .into_iter()
                .flat_map(|role| &role.key_permission);
            let permissions: BTreeSet<_> = permissions
                .map(Message::encode_length_delimited_to_vec)
                .collect();
            Some(permissions.into_iter().flatten().collect())
        };
        let lease = |(id, times): (i64, LeaseTimes)| {
            format!("{id} {}", times.granted_s.max(TTL_MIN_S)).into_bytes()
        };
        let leases: BTreeSet<_> = leases.read().iter().map(lease).collect();
        Ok([
            ("the auth status", vec![vec![auth.enabled().into()]]),
            ("users", encode_rows(Bucket::AuthUsers, &user)?),
            (PASSWORDS, encode_rows(Bucket::AuthUsers, &password)?),
            ("roles", encode_rows(Bucket::AuthRoles, &role)?),
            ("leases", leases.into_iter().collect()),
            (
                "alarms",
                reader.alarms().iter().map(Message::encode_to_vec).collect(),
            ),
        ])
    }

    /// Writes a snapshot file and returns its length. `progress` is called with the length of each chunk.
    pub fn save(
        &mut self,
        path: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<u64, OfflineError> {
        let backend_error = |source| OfflineError::Backend {
            path: path.into(),
            source,
        };
        let flush_result = self.store.flush();
        flush_result.map_err(|error| backend_error(BackendError::Other(error.to_string())))?;
        let view = self.store.reader().last_commit();
        let mut file = SnapshotFile::create(path)?;
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; view.image_len().min(CHUNK_BYTES as u64) as usize];
        for offset in (0..view.image_len()).step_by(CHUNK_BYTES) {
            let chunk = &mut buffer[..(view.image_len() - offset).min(CHUNK_BYTES as u64) as usize];
            view.read_image(offset, chunk).map_err(backend_error)?;
            hasher.update(&*chunk);
            file.write(chunk)?;
            progress(chunk.len() as u64);
        }
        file.write(&hasher.finalize())?;
        file.finish()
    }
}

/// Returns the configuration for a store that only replays entries. `path` is only used in error messages.
pub(super) fn replay_config(path: &Path) -> StoreConfig {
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
    inspection: &Inspection,
    backend: &BoltBackend,
    progress: &mut dyn FnMut(u64),
) -> Result<u64, BackendError> {
    backend.commit(&inspection.metadata_rows)?;
    let mut batch = Batch::default();
    let mut bytes = 0;
    let mut outcome = Ok(());
    let mut add = |key: &[u8], value: &[u8]| {
        progress((key.len() + value.len()) as u64);
        batch.put(Bucket::Key, key.to_vec(), value.to_vec());
        bytes += key.len() + value.len();
        if bytes >= CHUNK_BYTES {
            let full_batch = std::mem::take(&mut batch);
            bytes = 0;
            if outcome.is_ok() {
                outcome = backend.commit(&full_batch);
            }
        }
    };
    let key_bucket = Bucket::Key.name().as_bytes();
    let mut walk = inspection.file.walk();
    walk.visit_rows(inspection.root_page, &mut |bucket, key, value| {
        if bucket == key_bucket && parse_key_row(key, value).is_some() {
            add(key, value);
        }
    });
    let mut missing: Vec<(i64, i64)> = Vec::new();
    for defect in &inspection.defects {
        match defect {
            Defect::Missing(gap) if gap.bucket.as_deref() == Some(key_bucket) => {
                let (first, last) = revisions_in(gap);
                missing.push((first, last.unwrap_or(i64::MAX)));
            }
            Defect::Skipped(last, next) => missing.push((*last, *next)),
            _ => {}
        }
    }
    if !walk.buckets.iter().any(|name| name == key_bucket) {
        missing = vec![(0, i64::MAX)];
    }
    let mut orphaned_rows = 0;
    if !missing.is_empty() {
        walk.visit_orphans(&mut |_, bucket, key, value| {
            let Some((row_key, _)) =
                parse_key_row(key, value).filter(|_| bucket.is_none_or(|b| b == key_bucket))
            else {
                return;
            };
            let index = missing.partition_point(|(_, last)| *last < row_key.revision.main);
            if (missing.get(index)).is_some_and(|(first, _)| *first <= row_key.revision.main) {
                orphaned_rows += 1;
                add(key, value);
            }
        });
    }
    outcome?;
    backend.commit(&batch)?;
    Ok(orphaned_rows)
}
