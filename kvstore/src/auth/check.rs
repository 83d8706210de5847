//! Authorization (RBAC): checks the permissions that a request needs.
//!
//! Every member runs these checks when it applies an entry, using the user name and auth revision in the entry's
//! header, so all members reach the same decision (etcd: server/etcdserver/apply/apply_auth.go; server/auth/store.go).

use std::collections::HashSet;

use bytes::Bytes;

use super::{AuthStore, has_root_role, ranges::UserRanges};
use crate::{
    error::ApplyError,
    operation::Operation,
    pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestHeader, RequestOp, TxnRequest, request_op::Request,
    },
};

/// Returns the keys that are attached to a lease.
pub type LeaseKeys<'a> = dyn Fn(i64) -> Vec<Bytes> + 'a;

/// The user who sent a request. The default is an unauthenticated client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Name of the user.
    pub username: Bytes,
    /// The auth revision at which the user authenticated; 0 if unauthenticated.
    pub auth_revision: u64,
}

impl Identity {
    /// Builds the request header for an entry proposed on behalf of this user.
    pub fn header(self, id: u64) -> RequestHeader {
        RequestHeader {
            id,
            username: self.username,
            auth_revision: self.auth_revision,
        }
    }
}

impl From<&RequestHeader> for Identity {
    fn from(header: &RequestHeader) -> Self {
        Identity {
            username: header.username.clone(),
            auth_revision: header.auth_revision,
        }
    }
}

/// Whether keys are read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Access {
    Read,
    Write,
}

/// The `range_end` of a single key.
static NO_RANGE_END: Bytes = Bytes::new();

impl AuthStore {
    /// Checks whether a user may execute an operation. `lease_keys` returns the keys of a lease.
    pub fn check(
        &self,
        user: &Identity,
        operation: &Operation<'_>,
        lease_keys: &LeaseKeys<'_>,
    ) -> Result<(), ApplyError> {
        if !self.enabled {
            return Ok(());
        }
        let mut checker = PermissionChecker {
            auth: self,
            user,
            lease_keys,
            checked_leases: HashSet::new(),
        };
        match operation {
            Operation::Range(range) => checker.read(&range.key, &range.range_end),
            Operation::Put(put) => checker.put(put),
            Operation::DeleteRange(delete) => checker.delete(delete),
            Operation::Txn(txn) => checker.txn(txn),
            Operation::LeaseRevoke(id) => checker.lease(*id),
            Operation::UserGet(name) if user.username == *name => Ok(()),
            Operation::RoleGet(role) if self.has_role(&user.username, role) => Ok(()),
            Operation::UserGet(_) | Operation::RoleGet(_) | Operation::Administration => {
                self.check_admin(user)
            }
            Operation::Compaction | Operation::LeaseGrant | Operation::Other => Ok(()),
        }
    }

    /// Checks that the client is authenticated.
    pub fn check_user(&self, user: &Identity) -> Result<(), ApplyError> {
        if self.enabled && *user == Identity::default() {
            Err(ApplyError::UserEmpty)
        } else {
            Ok(())
        }
    }

    /// Checks that the user is an administrator. The auth revision is ignored, as in etcd.
    pub fn check_admin(&self, user: &Identity) -> Result<(), ApplyError> {
        if !self.enabled {
            return Ok(());
        }
        if user.username.is_empty() {
            return Err(ApplyError::UserEmpty);
        }
        let user = self.user(&user.username).ok_or(ApplyError::UserNotFound)?;
        if has_root_role(user) {
            Ok(())
        } else {
            Err(ApplyError::PermissionDenied)
        }
    }

    /// Checks whether a user may read or write a range of keys.
    pub fn check_range(
        &self,
        user: &Identity,
        access: Access,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ApplyError> {
        if !self.enabled {
            return Ok(());
        }
        if user.auth_revision == 0 {
            return Err(ApplyError::UserEmpty);
        }
        if user.auth_revision < self.revision {
            return Err(ApplyError::AuthOldRevision);
        }
        let is_permitted = |ranges: &UserRanges| match access {
            Access::Read => ranges.read.contains(key, range_end),
            Access::Write => ranges.write.contains(key, range_end),
        };
        match self.user(&user.username) {
            Some(user) if has_root_role(user) => Ok(()),
            Some(user) if self.ranges.get(&user.name).is_some_and(is_permitted) => Ok(()),
            _ => Err(ApplyError::PermissionDenied),
        }
    }

    /// Checks whether a user may read or write all keys of a lease. Listing the keys of a lease needs read access, and
    /// renewing or revoking the lease needs write access. Administrators always pass this check.
    pub fn check_keys<'k>(
        &self,
        user: &Identity,
        access: Access,
        mut keys: impl Iterator<Item = &'k Bytes>,
    ) -> Result<(), ApplyError> {
        if self.check_admin(user).is_ok() {
            return Ok(());
        }
        keys.try_for_each(|key| self.check_range(user, access, key, &NO_RANGE_END))
    }

    fn has_role(&self, username: &Bytes, role: &Bytes) -> bool {
        self.user(username)
            .is_some_and(|user| user.roles.iter().any(|granted_role| granted_role == role))
    }
}

struct PermissionChecker<'a> {
    auth: &'a AuthStore,
    user: &'a Identity,
    lease_keys: &'a LeaseKeys<'a>,
    /// Leases whose keys have already been checked. A lease can have many keys, and a transaction can refer to it many
    /// times.
    checked_leases: HashSet<i64>,
}

impl PermissionChecker<'_> {
    fn read(&self, key: &Bytes, range_end: &Bytes) -> Result<(), ApplyError> {
        self.auth
            .check_range(self.user, Access::Read, key, range_end)
    }

    fn write(&self, key: &Bytes, range_end: &Bytes) -> Result<(), ApplyError> {
        self.auth
            .check_range(self.user, Access::Write, key, range_end)
    }

    fn put(&mut self, put: &PutRequest) -> Result<(), ApplyError> {
        self.write(&put.key, &NO_RANGE_END)?;
        // Without this check, a user could attach a key to someone else's lease, and the lease's owner could then no
        // longer revoke the lease.
        self.lease(put.lease)?;
        if put.prev_kv {
            self.read(&put.key, &NO_RANGE_END)
        } else {
            Ok(())
        }
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), ApplyError> {
        self.write(&delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.read(&delete.key, &delete.range_end)
        } else {
            Ok(())
        }
    }

    /// Checks both branches, because it is not yet known which one will run. The decoder limits the nesting depth.
    fn txn(&mut self, txn: &TxnRequest) -> Result<(), ApplyError> {
        for compare in &txn.compare {
            self.read(&compare.key, &compare.range_end)?;
        }
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(Request::RequestRange(range)) => self.read(&range.key, &range.range_end)?,
                Some(Request::RequestPut(put)) => self.put(put)?,
                Some(Request::RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(Request::RequestTxn(nested)) => self.txn(nested)?,
                None => {}
            }
        }
        Ok(())
    }

    fn lease(&mut self, lease: i64) -> Result<(), ApplyError> {
        if lease == 0 || self.auth.check_admin(self.user).is_ok() {
            return Ok(());
        }
        if !self.checked_leases.insert(lease) {
            return Ok(());
        }
        let keys = (self.lease_keys)(lease);
        self.auth.check_keys(self.user, Access::Write, keys.iter())
    }
}
