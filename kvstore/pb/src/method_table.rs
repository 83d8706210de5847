//! The table of all gRPC methods, with the properties that the server, the client and the proxy act on.
//!
//! Invariant: no column has a default. The server does not serve a method without a row, and a namespace refuses it.

/// Passes the table to the macro `$reader`.
///
/// A row has the path, `Traffic`, `WhenBehind`, `AtLearner`, `Effect` and `KeysIn`. Then `impl` says that the request
/// implements `Method`. The request and the response are last. The most frequent methods come first.
#[doc(hidden)]
#[macro_export]
macro_rules! with_method_table { ($reader:ident) => { $reader! {
    "/etcdserverpb.KV/Put"         Plain  Continues Refuses      Write   Both    impl PutRequest PutResponse
    "/etcdserverpb.KV/Range"       Plain  Continues Serializable OfRange Both    impl RangeRequest RangeResponse
    "/etcdserverpb.KV/Txn"         Plain  Continues Refuses      OfTxn   Both    impl TxnRequest TxnResponse
    "/etcdserverpb.KV/DeleteRange" Plain  Continues Refuses      Write   Both    impl DeleteRangeRequest DeleteRangeResponse
    "/etcdserverpb.KV/Compact"     Urgent Continues Refuses      Write   Neither impl CompactionRequest CompactionResponse
    "/etcdserverpb.KV/RangeStream" Plain  Continues Refuses      OfRange Both    -    RangeRequest RangeStreamResponse

    "/etcdserverpb.Watch/Watch" Events Ends Refuses LocalRead Both impl WatchRequest WatchResponse

    "/etcdserverpb.Lease/LeaseKeepAlive"  Urgent Moves     Refuses Read      Neither  impl LeaseKeepAliveRequest LeaseKeepAliveResponse
    "/etcdserverpb.Lease/LeaseGrant"      Plain  Continues Refuses Write     Neither  impl LeaseGrantRequest LeaseGrantResponse
    "/etcdserverpb.Lease/LeaseRevoke"     Urgent Continues Refuses Write     Neither  impl LeaseRevokeRequest LeaseRevokeResponse
    "/etcdserverpb.Lease/LeaseTimeToLive" Plain  Continues Refuses Read      Response impl LeaseTimeToLiveRequest LeaseTimeToLiveResponse
    "/etcdserverpb.Lease/LeaseLeases"     Plain  Continues Refuses LocalRead Neither  impl LeaseLeasesRequest LeaseLeasesResponse

    "/etcdserverpb.Cluster/MemberAdd"     Urgent Continues Refuses Write        Neither impl MemberAddRequest MemberAddResponse
    "/etcdserverpb.Cluster/MemberRemove"  Urgent Continues Refuses Write        Neither impl MemberRemoveRequest MemberRemoveResponse
    "/etcdserverpb.Cluster/MemberUpdate"  Urgent Continues Refuses Write        Neither impl MemberUpdateRequest MemberUpdateResponse
    "/etcdserverpb.Cluster/MemberList"    Urgent Continues Refuses OfMemberList Neither impl MemberListRequest MemberListResponse
    "/etcdserverpb.Cluster/MemberPromote" Urgent Continues Refuses Write        Neither impl MemberPromoteRequest MemberPromoteResponse

    "/etcdserverpb.Maintenance/Alarm"      Urgent Continues Refuses OfAlarm    Neither impl AlarmRequest AlarmResponse
    "/etcdserverpb.Maintenance/Status"     Urgent Continues Serves  LocalRead  Neither impl StatusRequest StatusResponse
    "/etcdserverpb.Maintenance/Hash"       Plain  Continues Refuses LocalRead  Neither -    HashRequest HashResponse
    "/etcdserverpb.Maintenance/HashKV"     Plain  Continues Refuses LocalRead  Neither impl HashKvRequest HashKvResponse
    "/etcdserverpb.Maintenance/MoveLeader" Urgent Continues Refuses LocalWrite Neither impl MoveLeaderRequest MoveLeaderResponse
    "/etcdserverpb.Maintenance/Defragment" Plain  Continues Refuses LocalWrite Neither impl DefragmentRequest DefragmentResponse
    "/etcdserverpb.Maintenance/Downgrade"  Plain  Continues Refuses Write      Neither impl DowngradeRequest DowngradeResponse
    "/etcdserverpb.Maintenance/Snapshot"   Plain  Continues Serves  LocalRead  Neither impl SnapshotRequest SnapshotResponse

    "/etcdserverpb.Auth/AuthEnable"           Plain Continues Refuses Write Neither impl AuthEnableRequest AuthEnableResponse
    "/etcdserverpb.Auth/AuthDisable"          Plain Continues Refuses Write Neither impl AuthDisableRequest AuthDisableResponse
    "/etcdserverpb.Auth/AuthStatus"           Plain Continues Refuses Read  Neither impl AuthStatusRequest AuthStatusResponse
    "/etcdserverpb.Auth/Authenticate"         Plain Continues Refuses Read  Neither impl AuthenticateRequest AuthenticateResponse
    "/etcdserverpb.Auth/UserAdd"              Plain Continues Refuses Write Neither impl AuthUserAddRequest AuthUserAddResponse
    "/etcdserverpb.Auth/UserGet"              Plain Continues Refuses Read  Neither impl AuthUserGetRequest AuthUserGetResponse
    "/etcdserverpb.Auth/UserList"             Plain Continues Refuses Read  Neither impl AuthUserListRequest AuthUserListResponse
    "/etcdserverpb.Auth/UserDelete"           Plain Continues Refuses Write Neither impl AuthUserDeleteRequest AuthUserDeleteResponse
    "/etcdserverpb.Auth/UserChangePassword"   Plain Continues Refuses Write Neither impl AuthUserChangePasswordRequest AuthUserChangePasswordResponse
    "/etcdserverpb.Auth/UserGrantRole"        Plain Continues Refuses Write Neither impl AuthUserGrantRoleRequest AuthUserGrantRoleResponse
    "/etcdserverpb.Auth/UserRevokeRole"       Plain Continues Refuses Write Neither impl AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
    "/etcdserverpb.Auth/RoleAdd"              Plain Continues Refuses Write Neither impl AuthRoleAddRequest AuthRoleAddResponse
    "/etcdserverpb.Auth/RoleGet"              Plain Continues Refuses Read  Neither impl AuthRoleGetRequest AuthRoleGetResponse
    "/etcdserverpb.Auth/RoleList"             Plain Continues Refuses Read  Neither impl AuthRoleListRequest AuthRoleListResponse
    "/etcdserverpb.Auth/RoleDelete"           Plain Continues Refuses Write Neither impl AuthRoleDeleteRequest AuthRoleDeleteResponse
    "/etcdserverpb.Auth/RoleGrantPermission"  Plain Continues Refuses Write Neither impl AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
    "/etcdserverpb.Auth/RoleRevokePermission" Plain Continues Refuses Write Neither impl AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse

    "/v3lockpb.Lock/Lock"   Contest Ends Refuses Write Both    impl LockRequest LockResponse
    "/v3lockpb.Lock/Unlock" Urgent  Ends Refuses Write Request -    UnlockRequest UnlockResponse

    "/v3electionpb.Election/Campaign" Contest Ends Refuses Write     Both    - CampaignRequest CampaignResponse
    "/v3electionpb.Election/Proclaim" Plain   Ends Refuses Write     Request - ProclaimRequest ProclaimResponse
    "/v3electionpb.Election/Leader"   Plain   Ends Refuses Read      Both    - LeaderRequest LeaderResponse
    "/v3electionpb.Election/Resign"   Urgent  Ends Refuses Write     Request - ResignRequest ResignResponse
    "/v3electionpb.Election/Observe"  Events  Ends Refuses LocalRead Both    - LeaderRequest LeaderResponse

    "/grpc.health.v1.Health/Check" Urgent Continues Refuses LocalRead Neither - HealthCheckRequest HealthCheckResponse
    "/grpc.health.v1.Health/List"  Urgent Continues Refuses LocalRead Neither - HealthListRequest HealthListResponse
    "/grpc.health.v1.Health/Watch" Urgent Continues Refuses LocalRead Neither - HealthCheckRequest HealthCheckResponse
} } }

/// One row of the table.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Properties {
    pub traffic: Traffic,
    pub when_behind: WhenBehind,
    pub at_learner: AtLearner,
    pub effect: Effect,
    pub keys_in: KeysIn,
}

macro_rules! lookup {
    ($($path:literal $traffic:ident $behind:ident $learner:ident $effect:ident $keys:ident $_impl:tt $_q:ident $_a:ident)*) => {
        impl Properties {
            /// The row of the method with this path; `None` if there is no such method.
            #[inline]
            pub fn of(path: &str) -> Option<&'static Properties> {
                match path {
                    $($path => Some(&Properties {
                        traffic: Traffic::$traffic,
                        when_behind: WhenBehind::$behind,
                        at_learner: AtLearner::$learner,
                        effect: Effect::$effect,
                        keys_in: KeysIn::$keys,
                    }),)*
                    _ => None,
                }
            }
        }
    };
}

with_method_table!(lookup);

/// The class of a call for admission control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Keeps the cluster and its leases alive, or relieves it. Never waits behind other calls.
    Urgent,
    /// A stream that is idle most of the time. It waits for memory when it has something to send.
    Events,
    /// Waits for other clients, for any time. It must not keep a share that their calls need.
    Contest,
    /// Any other call.
    Plain,
}

impl Traffic {
    /// The class of a call. A call of an unknown method has no privilege while it waits for its error.
    pub fn of(path: &str) -> Traffic {
        Properties::of(path).map_or(Traffic::Plain, |method| method.traffic)
    }
}

/// What happens to a call while the member cannot follow the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenBehind {
    /// It waits for changes that would not come. So it ends, and so does each new one.
    Ends,
    /// It ends, so that its client tries another member. A new one is served, because only the leader answers it.
    Moves,
    /// It needs no further change, or has a timeout of its own.
    Continues,
}

/// What a learner does with a call (etcd: v3rpc/util.go, `isRPCSupportedForLearner`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtLearner {
    /// It serves each call.
    Serves,
    /// It serves a unary range if that is serializable.
    Serializable,
    /// It serves no call.
    Refuses,
}

/// Whether a call is idempotent, so that a client may retry it, and whether it needs a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Not idempotent; needs a leader.
    Write,
    /// Not idempotent; needs no leader.
    LocalWrite,
    /// Idempotent; needs a leader. Renewals and logins count as reads.
    Read,
    /// Idempotent; needs no leader.
    LocalRead,
    /// A read; local if it is serializable.
    OfRange,
    /// A read if both branches have only ranges; local if all are serializable.
    OfTxn,
    /// A read; local unless it is linearizable.
    OfMemberList,
    /// A read if it lists the alarms; otherwise a write.
    OfAlarm,
}

/// The messages whose keys a namespace translates. The key ranges of roles are not translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum KeysIn {
    Neither,
    Request,
    Response,
    Both,
}
