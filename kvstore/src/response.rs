//! The result of applying an entry.

use bytes::Bytes;

use crate::{error::ApplyError, mvcc::Deferred, pb::etcdserverpb as pb, version::Version};

/// The response to a request, as its gRPC method returns it. The header contains only the revision; the member that
/// responds to the client fills in the rest.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
#[non_exhaustive]
pub enum Response {
    /// An empty response, used for v2 requests and for updates to the cluster version, member attributes or downgrade
    /// information.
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
    /// The response to a range, delete or transaction whose records have not been read yet. Only returned after
    /// [`Store::defer_reads`](crate::Store::defer_reads) has been called.
    Deferred(Box<Deferred>),
}

/// The result of applying an entry.
#[derive(Clone, Debug)]
pub struct Applied {
    /// Index of the entry.
    pub index: u64,
    /// The request ID that the proposer is waiting on, or `None` if the entry has none.
    pub request_id: Option<u64>,
    /// The response to the request.
    pub outcome: Result<Response, ApplyError>,
    /// The store's revision after the entry.
    pub revision: i64,
    /// An action that this member must take.
    pub side_effect: Option<SideEffect>,
    /// The lease change to report to the [`Lessor`](crate::lease::Lessor). May be set even if `outcome` is an error.
    pub leases: Option<LeaseChange>,
}

impl Applied {
    /// Creates the result of an entry that changes nothing.
    pub(crate) fn noop(index: u64, revision: i64) -> Applied {
        Applied {
            index,
            request_id: None,
            outcome: Ok(Response::Empty),
            revision,
            side_effect: None,
            leases: None,
        }
    }
}

/// The effect of an entry on the leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease ID.
        id: i64,
        /// The TTL in seconds.
        ttl_s: i64,
    },
    /// The lease with this ID was revoked.
    Revoked(i64),
    /// These checkpoints were stored.
    Checkpointed(Vec<pb::LeaseCheckpoint>),
}

/// A side effect that the member must carry out after applying an entry, in addition to sending the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SideEffect {
    /// Propose the NOSPACE alarm, because this member has exceeded its quota.
    RaiseNoSpace,
    /// A compaction was scheduled at this revision. This only matters if a client is waiting for it to finish. Its rows
    /// have been deleted once [`Reader::finished_compaction`](crate::Reader) reaches the revision.
    Compacted(i64),
    /// Store the token of a user who has logged in.
    RememberToken {
        /// The token.
        token: Bytes,
        /// Name of the user.
        username: Bytes,
    },
    /// Delete this user's tokens, or all users' tokens if `None`.
    ForgetTokens(Option<Bytes>),
    /// The cluster version has changed. The member must stop if its own version is older than the new cluster version.
    /// If the cluster version was lowered, the member must take a raft snapshot immediately.
    ClusterVersion {
        /// The old version.
        previous: Option<Version>,
        /// The new version.
        current: Version,
    },
}
