//! The methods of etcd's API, by the types of their requests.

use std::fmt::Debug;

use prost::Message;

use crate::{etcdserverpb::*, v3lockpb::*};

/// A request, with its method.
pub trait Method: Message + Clone + Debug + Default + 'static {
    /// The path of the method.
    const PATH: &'static str;
    /// The response, or one of a stream.
    type Response: Message + Debug + Default + 'static;

    /// The header of a response.
    fn header(response: &mut Self::Response) -> &mut Option<ResponseHeader>;
}

/// Lists the path, the request and the response of each method.
macro_rules! methods {
    ($($path:literal $request:ident $response:ident)*) => {$(
        impl Method for $request {
            const PATH: &'static str = $path;
            type Response = $response;

            fn header(response: &mut $response) -> &mut Option<ResponseHeader> {
                &mut response.header
            }
        }
    )*};
}

methods! {
    "/etcdserverpb.KV/Range" RangeRequest RangeResponse
    "/etcdserverpb.KV/Put" PutRequest PutResponse
    "/etcdserverpb.KV/DeleteRange" DeleteRangeRequest DeleteRangeResponse
    "/etcdserverpb.KV/Txn" TxnRequest TxnResponse
    "/etcdserverpb.KV/Compact" CompactionRequest CompactionResponse
    "/etcdserverpb.Watch/Watch" WatchRequest WatchResponse
    "/etcdserverpb.Lease/LeaseGrant" LeaseGrantRequest LeaseGrantResponse
    "/etcdserverpb.Lease/LeaseRevoke" LeaseRevokeRequest LeaseRevokeResponse
    "/etcdserverpb.Lease/LeaseKeepAlive" LeaseKeepAliveRequest LeaseKeepAliveResponse
    "/etcdserverpb.Lease/LeaseTimeToLive" LeaseTimeToLiveRequest LeaseTimeToLiveResponse
    "/etcdserverpb.Lease/LeaseLeases" LeaseLeasesRequest LeaseLeasesResponse
    "/etcdserverpb.Cluster/MemberAdd" MemberAddRequest MemberAddResponse
    "/etcdserverpb.Cluster/MemberRemove" MemberRemoveRequest MemberRemoveResponse
    "/etcdserverpb.Cluster/MemberUpdate" MemberUpdateRequest MemberUpdateResponse
    "/etcdserverpb.Cluster/MemberList" MemberListRequest MemberListResponse
    "/etcdserverpb.Cluster/MemberPromote" MemberPromoteRequest MemberPromoteResponse
    "/etcdserverpb.Maintenance/Alarm" AlarmRequest AlarmResponse
    "/etcdserverpb.Maintenance/Status" StatusRequest StatusResponse
    "/etcdserverpb.Maintenance/Defragment" DefragmentRequest DefragmentResponse
    "/etcdserverpb.Maintenance/HashKV" HashKvRequest HashKvResponse
    "/etcdserverpb.Maintenance/Snapshot" SnapshotRequest SnapshotResponse
    "/etcdserverpb.Maintenance/MoveLeader" MoveLeaderRequest MoveLeaderResponse
    "/etcdserverpb.Maintenance/Downgrade" DowngradeRequest DowngradeResponse
    "/etcdserverpb.Auth/AuthEnable" AuthEnableRequest AuthEnableResponse
    "/etcdserverpb.Auth/AuthDisable" AuthDisableRequest AuthDisableResponse
    "/etcdserverpb.Auth/AuthStatus" AuthStatusRequest AuthStatusResponse
    "/etcdserverpb.Auth/Authenticate" AuthenticateRequest AuthenticateResponse
    "/etcdserverpb.Auth/UserAdd" AuthUserAddRequest AuthUserAddResponse
    "/etcdserverpb.Auth/UserGet" AuthUserGetRequest AuthUserGetResponse
    "/etcdserverpb.Auth/UserList" AuthUserListRequest AuthUserListResponse
    "/etcdserverpb.Auth/UserDelete" AuthUserDeleteRequest AuthUserDeleteResponse
    "/etcdserverpb.Auth/UserChangePassword" AuthUserChangePasswordRequest AuthUserChangePasswordResponse
    "/etcdserverpb.Auth/UserGrantRole" AuthUserGrantRoleRequest AuthUserGrantRoleResponse
    "/etcdserverpb.Auth/UserRevokeRole" AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
    "/etcdserverpb.Auth/RoleAdd" AuthRoleAddRequest AuthRoleAddResponse
    "/etcdserverpb.Auth/RoleGet" AuthRoleGetRequest AuthRoleGetResponse
    "/etcdserverpb.Auth/RoleList" AuthRoleListRequest AuthRoleListResponse
    "/etcdserverpb.Auth/RoleDelete" AuthRoleDeleteRequest AuthRoleDeleteResponse
    "/etcdserverpb.Auth/RoleGrantPermission" AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
    "/etcdserverpb.Auth/RoleRevokePermission" AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse
    "/v3lockpb.Lock/Lock" LockRequest LockResponse
}
