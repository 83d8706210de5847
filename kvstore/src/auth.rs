//! Role-based access control (RBAC): users, roles and permissions, as replicated state.
//!
//! This module holds the state and its backend rows. `apply` modifies the state, `check` authorizes requests, `ranges`
//! implements key range arithmetic, and [`password`] hashes passwords. Tokens are not replicated and are not stored
//! here.
//!
//! User and role names are byte strings, because etcd up to 3.6 accepts arbitrary bytes and writes them to the raft
//! log.
//!
//! Invariant: the state only changes when a request is applied. Every change except enabling auth increments the auth
//! revision. All members return the same results (etcd: server/auth/store.go).

mod apply;
mod check;
pub mod password;
mod ranges;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use prost::Message;

pub use self::check::{Access, Identity, LeaseKeys};
use self::ranges::UserRanges;
use crate::{
    backend::{ALL_ROWS, BackendError, Batch, Bucket, View},
    pb::authpb::{Role, User},
};

/// This user must exist before auth can be enabled.
const ROOT_USER: &str = "root";
/// The role with all permissions.
const ROOT_ROLE: &str = "root";

const ENABLED_KEY: &[u8] = b"authEnabled";
const REVISION_KEY: &[u8] = b"authRevision";

/// The replicated auth state. Clones share their data and copy it on write.
#[derive(Clone, Debug, Default)]
pub struct AuthStore {
    enabled: bool,
    /// Whether the backend has a row for `enabled`. Like etcd, the store first writes it when auth is enabled.
    was_ever_enabled: bool,
    revision: u64,
    users: Arc<BTreeMap<Bytes, User>>,
    roles: Arc<BTreeMap<Bytes, Role>>,
    /// The permitted key ranges of each user, computed from users and roles.
    ranges: Arc<HashMap<Bytes, UserRanges>>,
}

impl AuthStore {
    /// Loads the state from the `auth`, `authUsers` and `authRoles` buckets.
    pub fn load(view: &dyn View) -> Result<AuthStore, BackendError> {
        let enabled_row = view.get(Bucket::Auth, ENABLED_KEY)?;
        let mut store = AuthStore {
            enabled: enabled_row.as_deref() == Some(&[1]),
            was_ever_enabled: enabled_row.is_some(),
            revision: match view.get(Bucket::Auth, REVISION_KEY)? {
                Some(row) => u64::from_be_bytes(row.as_slice().try_into().map_err(|_| {
                    BackendError::Damaged(format!("invalid auth revision {row:02x?}"))
                })?),
                None => 0,
            },
            users: Arc::new(load_rows(view, Bucket::AuthUsers)?),
            roles: Arc::new(load_rows(view, Bucket::AuthRoles)?),
            ranges: Arc::default(),
        };
        store.refresh_range_permissions();
        Ok(store)
    }

    /// Initializes the auth revision of a new store. Every member does this at startup.
    pub fn ensure_initialised(&mut self, batch: &mut Batch) {
        if self.revision == 0 {
            self.commit_revision(batch);
        }
    }

    /// Returns whether auth is enabled.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// Returns whether auth is enabled, or was enabled and has been disabled since.
    pub fn was_ever_enabled(&self) -> bool {
        self.was_ever_enabled
    }

    /// Returns the auth revision, which counts the changes to the auth state. Requests that were authenticated at an
    /// older auth revision are rejected.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Looks up a user by name.
    pub fn user(&self, name: impl AsRef<[u8]>) -> Option<&User> {
        self.users.get(name.as_ref())
    }

    /// Looks up a role by name.
    pub fn role(&self, name: impl AsRef<[u8]>) -> Option<&Role> {
        self.roles.get(name.as_ref())
    }

    fn commit_revision(&mut self, batch: &mut Batch) {
        self.revision += 1;
        batch.put(
            Bucket::Auth,
            REVISION_KEY,
            self.revision.to_be_bytes().to_vec(),
        );
    }

    fn set_enabled(&mut self, enabled: bool, batch: &mut Batch) {
        self.enabled = enabled;
        self.was_ever_enabled = true;
        batch.put(Bucket::Auth, ENABLED_KEY, vec![u8::from(enabled)]);
    }

    fn put_user(&mut self, user: User, batch: &mut Batch) {
        batch.put(Bucket::AuthUsers, user.name.clone(), user.encode_to_vec());
        Arc::make_mut(&mut self.users).insert(user.name.clone(), user);
    }

    fn put_role(&mut self, role: Role, batch: &mut Batch) {
        batch.put(Bucket::AuthRoles, role.name.clone(), role.encode_to_vec());
        Arc::make_mut(&mut self.roles).insert(role.name.clone(), role);
    }

    /// Recomputes the permitted ranges of all users.
    fn refresh_range_permissions(&mut self) {
        let ranges = |user: &User| {
            let roles = user.roles.iter().filter_map(|role| self.role(role));
            UserRanges::new(roles.flat_map(|role| &role.key_permission))
        };
        let user_ranges = self
            .users
            .iter()
            .map(|(name, user)| (name.clone(), ranges(user)));
        self.ranges = Arc::new(user_ranges.collect());
    }
}

/// Returns whether a user can authenticate only with a certificate.
pub fn has_no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

fn has_root_role(user: &User) -> bool {
    user.roles.iter().any(|role| role == ROOT_ROLE)
}

fn load_rows<M: Message + Default>(
    view: &dyn View,
    bucket: Bucket,
) -> Result<BTreeMap<Bytes, M>, BackendError> {
    let mut rows = BTreeMap::new();
    view.try_for_each_row(bucket, ALL_ROWS, |key, value| {
        let row = M::decode(value).map_err(|error| {
            let key = String::from_utf8_lossy(key);
            BackendError::Damaged(format!("{}/{key}: {error}", bucket.name()))
        })?;
        rows.insert(Bytes::copy_from_slice(key), row);
        Ok::<_, BackendError>(())
    })?;
    Ok(rows)
}

#[cfg(test)]
mod tests;
