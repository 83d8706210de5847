//! The result of applying an entry.

use bytes::Bytes;

use crate::{error::ApplyError, mvcc::Deferred, pb::etcdserverpb as pb, version::Version};

/// The response to a request, as its gRPC method returns it. The header contains only the revision; the member that
/// responds to the client fills in the rest.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
#[non_exhaustive]
pub enum Response {
    /// No content: cluster version, member attributes, downgrade information, requests of the v2 API.
    Empty,
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compaction(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    Alarm(pb::AlarmResponse),
    Authenticate(pb::AuthenticateResponse),
    AuthEnable(pb::AuthEnableResponse),
    AuthDisable(pb::AuthDisableResponse),
    AuthStatus(pb::AuthStatusResponse),
    AuthUserAdd(pb::AuthUserAddResponse),
    AuthUserGet(pb::AuthUserGetResponse),
    AuthUserDelete(pb::AuthUserDeleteResponse),
    AuthUserChangePassword(pb::AuthUserChangePasswordResponse),
    AuthUserGrantRole(pb::AuthUserGrantRoleResponse),
    AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse),
    AuthUserList(pb::AuthUserListResponse),
    AuthRoleAdd(pb::AuthRoleAddResponse),
    AuthRoleGet(pb::AuthRoleGetResponse),
    AuthRoleDelete(pb::AuthRoleDeleteResponse),
    AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse),
    AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse),
    AuthRoleList(pb::AuthRoleListResponse),
    /// The response of a range, a delete or a transaction whose records are not read yet; only after
    /// [`Store::defer_reads`](crate::Store::defer_reads).
    Deferred(Box<Deferred>),
}

/// The result of applying an entry.
#[derive(Clone, Debug)]
pub struct Applied {
    /// Index of the entry.
    pub index: u64,
    /// The id that the proposer waits for; `None` if no proposer waits.
    pub request_id: Option<u64>,
    /// The response to the request.
    pub outcome: Result<Response, ApplyError>,
    /// The store's revision after the entry.
    pub revision: i64,
    /// An action that this member must take.
    pub duty: Option<Duty>,
    /// The change of leases, for the [`Lessor`](crate::lease::Lessor). May be set even if `outcome` is an error.
    pub leases: Option<LeaseChange>,
}

impl Applied {
    /// The result of an entry that changes nothing.
    pub(crate) fn nothing(index: u64, revision: i64) -> Applied {
        Applied {
            index,
            request_id: None,
            outcome: Ok(Response::Empty),
            revision,
            duty: None,
            leases: None,
        }
    }
}

/// How an entry has changed leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// Its id.
        id: i64,
        /// The TTL in seconds.
        ttl_s: i64,
    },
    /// The lease with this id was revoked.
    Revoked(i64),
    /// These checkpoints were stored.
    Checkpointed(Vec<pb::LeaseCheckpoint>),
}

/// An action that a member must take after an entry, besides responding.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "SideEffect")]
pub enum Duty {
    /// Propose the "no space" alarm, because this member exceeds its quota.
    RaiseNoSpace,
    /// Only needed by clients that wait for the compaction to finish: its rows are deleted when
    /// [`Reader::finished_compaction`](crate::Reader) reaches this revision.
    Compacted(i64),
    /// Store the token of a user who has logged in.
    RememberToken {
        /// The token.
        token: Bytes,
        /// Name of the user.
        username: Bytes,
    },
    /// Delete the tokens of this user; `None`: of all users.
    ForgetTokens(Option<Bytes>),
    /// Check the new cluster version. A member with an older version must stop. If the version fell, take a raft
    /// snapshot at once.
    ClusterVersion {
        /// The old version.
        previous: Option<Version>,
        /// The new version.
        current: Version,
    },
}
