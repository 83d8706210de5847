//! A model of auth, limited to what affects the requests of simulated clients. Their only user is root.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvstore::{ApplyError, Request, pb::etcdserverpb::RequestHeader};

use super::Timeline;

#[derive(Default)]
pub struct Auth {
    pub is_enabled: bool,
    /// The number of user and role changes so far. The auth revision is one higher.
    change_count: u64,
    has_user: bool,
    user_is_root: bool,
    /// For each role, whether it has a permission; `None` while it does not exist.
    pub roles: BTreeMap<Bytes, Timeline<Option<bool>>>,
}

impl Auth {
    /// Whether a request with this header may perform root-only operations.
    pub fn is_root(&self, header: &RequestHeader) -> bool {
        !self.is_enabled || !header.username.is_empty()
    }

    /// Checks that a request with this header may access keys. Its auth revision must include the latest auth change.
    pub fn authorize(&self, header: &RequestHeader) -> Result<(), ApplyError> {
        if !self.is_root(header) {
            Err(ApplyError::UserEmpty)
        } else if self.is_enabled && header.auth_revision <= self.change_count {
            Err(ApplyError::AuthOldRevision)
        } else {
            Ok(())
        }
    }

    /// Applies an auth request, and ignores all other requests.
    pub fn apply(&mut self, time: Duration, request: Request, header: &RequestHeader) {
        if !self.is_root(header) {
            return;
        }
        let exists = |name: &Bytes| {
            self.roles
                .get(name)
                .is_some_and(|role| role.last().is_some())
        };
        let (name, state) = match request {
            Request::AuthEnable(_) => return self.is_enabled |= self.user_is_root,
            Request::AuthUserAdd(_) if !self.has_user => {
                self.has_user = true;
                return self.change_count += 1;
            }
            Request::AuthUserGrantRole(_) if self.has_user && !self.user_is_root => {
                self.user_is_root = true;
                return self.change_count += 1;
            }
            Request::AuthRoleAdd(add) if !exists(&add.name) => (add.name, Some(false)),
            Request::AuthRoleGrantPermission(grant) if exists(&grant.name) => {
                (grant.name, Some(true))
            }
            Request::AuthRoleDelete(delete) if exists(&delete.role) => (delete.role, None),
            _ => return,
        };
        self.change_count += 1;
        self.roles.entry(name).or_default().set(time, state);
    }
}
