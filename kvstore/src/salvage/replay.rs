//! Support for continuous backup: validates a copy of the database, and replays entries on top of it.

use std::{path::Path, sync::Arc};

use serde::{Deserialize, Serialize};
use transport_core::{MemberId, raftpb::Entry};

use super::{
    Rebuilt,
    offline_disk::OfflineDisk,
    rebuild::{CACHE_BYTES, PASSWORDS, StatePart, replay_config},
};
use crate::{
    apply::{Decoded, EntryOutcome, check_rows, decode},
    auth::Identity,
    backend::{BackendError, bolt::BoltBackend},
    bolt::{FileView, disk::Disk},
    config::StoreConfig,
    error::{FatalError, OpenError, RestoreError},
    mvcc::restore::checked_revision,
    request::Request,
    store::Store,
};

/// The [`StoreConfig`] settings that affect how entries are applied. An exact replay must use the original member's
/// values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct ApplyRules {
    pub max_learners: usize,
    pub min_lease_ttl_s: i64,
    pub persist_lease_checkpoints: bool,
}

impl ApplyRules {
    /// Copies these settings into a store configuration.
    pub fn configure(self, config: &mut StoreConfig) {
        config.max_learners = self.max_learners;
        config.min_lease_ttl_s = self.min_lease_ttl_s;
        config.persist_lease_checkpoints = self.persist_lease_checkpoints;
    }
}

/// A summary of everything that a restore preserves: keys and their history, leases, users, roles and alarms.
pub struct Fingerprint(Vec<StatePart>);

impl Fingerprint {
    /// Returns the name of the first component in which the two fingerprints differ, or `None` if they are equal.
    pub fn difference(&self, other: &Fingerprint) -> Option<&'static str> {
        let difference = self
            .0
            .iter()
            .zip(&other.0)
            .find(|(left, right)| left != right);
        difference.map(|((name, _), _)| *name)
    }

    /// Drops the password hashes, which may differ between healthy members: in etcd 3.4, each member chose its own salt.
    #[doc(hidden)]
    #[must_use]
    pub fn without_passwords(mut self) -> Fingerprint {
        self.0.retain(|(name, _)| *name != PASSWORDS);
        self
    }
}

impl Rebuilt {
    /// Opens the database on `disk` and modifies it in place. `name` is only used in error messages.
    pub fn open_on(disk: impl Disk, name: &str, rules: ApplyRules) -> Result<Rebuilt, OpenError> {
        let mut config = replay_config(Path::new(name));
        rules.configure(&mut config);
        let backend = BoltBackend::with_disk(OfflineDisk(disk), CACHE_BYTES).map_err(|source| {
            OpenError::Backend {
                path: name.into(),
                source,
            }
        })?;
        let mut store = Store::open_on(config, Arc::new(backend))?;
        store.defer_reads(|_| false);
        let orphaned_rows = 0;
        Ok(Rebuilt {
            store,
            stray_rows: orphaned_rows,
        })
    }

    /// Applies the next entry. Call [`Rebuilt::publish`] after each batch.
    pub fn step(&mut self, entry: &Entry) -> Result<&EntryOutcome, FatalError> {
        self.store.apply_one_without_raft(MemberId(0), entry)?;
        Ok(self.store.outcome())
    }

    /// Makes the applied entries visible to readers.
    pub fn publish(&mut self) -> Result<(), FatalError> {
        self.store.publish()
    }

    /// Computes a fingerprint by reading the entire state.
    pub fn fingerprint(&mut self) -> Result<Fingerprint, FatalError> {
        self.store.flush()?;
        let keys = self.reader().hash_kv(0);
        let (hash, revision) = keys.map_err(|error| FatalError::Read(error.to_string()))?;
        let non_key_state = self.non_key_state();
        let non_key_state = non_key_state.map_err(|error| FatalError::Read(error.to_string()))?;
        let keys = [
            hash.hash.into(),
            hash.revision,
            hash.compact_revision,
            revision,
        ];
        let keys = (
            "keys",
            keys.map(|number| number.to_be_bytes().to_vec()).into(),
        );
        Ok(Fingerprint(
            [keys].into_iter().chain(non_key_state).collect(),
        ))
    }
}

/// Checks that a store could be opened on the database on `disk`, without building a key index. Returns its revision.
pub fn check_copy(disk: impl Disk) -> Result<i64, BackendError> {
    let view = FileView::with_disk(disk, CACHE_BYTES)?;
    let check_result = check_rows(&view).and_then(|()| checked_revision(&view));
    check_result.map_err(|error| match error {
        RestoreError::Backend(error) => error,
        other => BackendError::Damaged(other.to_string()),
    })
}

/// Decodes the v3 request in a normal entry, together with the user who sent it.
pub fn decode_request(entry: &Entry) -> Option<(Identity, Request)> {
    match decode(&entry.data) {
        Ok(Decoded::V3 { user, request, .. }) => Some((user, request)),
        _ => None,
    }
}
