//! A summary of a request that contains only what the alarm and permission checks need.
//!
//! A member checks a client's request before proposing it, and every member checks the entry again when applying it.
//! Both checks operate on an [`Operation`].

use bytes::Bytes;

use crate::{
    pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest},
    request::Request,
};

/// The parts of a request that matter for alarm and permission checks.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub enum Operation<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
    Compaction,
    LeaseGrant,
    /// Revokes the lease with this ID.
    LeaseRevoke(i64),
    /// Reads the user with this name.
    UserGet(&'a Bytes),
    /// Reads the role with this name.
    RoleGet(&'a Bytes),
    /// Any other auth request, except logins.
    Administration,
    /// Any other request. Applying it needs no check.
    Other,
}

impl<'a> From<&'a Request> for Operation<'a> {
    fn from(request: &'a Request) -> Self {
        match request {
            Request::Range(range) => Operation::Range(range),
            Request::Put(put) => Operation::Put(put),
            Request::DeleteRange(delete) => Operation::DeleteRange(delete),
            Request::Txn(txn) => Operation::Txn(txn),
            Request::Compaction(_) => Operation::Compaction,
            Request::LeaseGrant(_) => Operation::LeaseGrant,
            Request::LeaseRevoke(revoke) => Operation::LeaseRevoke(revoke.id),
            Request::AuthUserGet(get) => Operation::UserGet(&get.name),
            Request::AuthRoleGet(get) => Operation::RoleGet(&get.role),
            Request::LeaseCheckpoint(_)
            | Request::Alarm(_)
            | Request::Authenticate(_)
            | Request::ClusterVersionSet(_)
            | Request::ClusterMemberAttrSet(_)
            | Request::DowngradeInfoSet(_)
            | Request::DowngradeVersionTest(_) => Operation::Other,
            _ => Operation::Administration,
        }
    }
}
