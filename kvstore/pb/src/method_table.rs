//! The table of all gRPC methods, with the properties that the server, the client and the proxy act on.
//!
//! Invariant: no column has a default. The server does not serve a method without a row, and a namespace refuses it.

/// Passes the table to the macro `$reader`.
///
/// A row has the path, `Traffic`, `WhenBehind`, `AtLearner`, `Effect`, `KeysIn` and `Reserve`. Then `impl` says that the
/// request implements `Method`. The request and the response are last. The most frequent methods come first.
#[doc(hidden)]
#[macro_export]
macro_rules! with_method_table { ($reader:ident) => { $reader! {
    "/etcdserverpb.KV/Put"         Plain  Continues Refuses      Write   Both    None    impl PutRequest PutResponse
    "/etcdserverpb.KV/Range"       Plain  Continues Serializable OfRange Both    OfRange impl RangeRequest RangeResponse
    "/etcdserverpb.KV/Txn"         Plain  Continues Refuses      OfTxn   Both    OfTxn   impl TxnRequest TxnResponse
    "/etcdserverpb.KV/DeleteRange" Plain  Continues Refuses      Write   Both    None    impl DeleteRangeRequest DeleteRangeResponse
    "/etcdserverpb.KV/Compact"     Urgent Continues Refuses      Write   Neither None    impl CompactionRequest CompactionResponse
    "/etcdserverpb.KV/RangeStream" Plain  Continues Refuses      OfRange Both    Long    -    RangeRequest RangeStreamResponse

    "/etcdserverpb.Watch/Watch" Events Ends Refuses LocalRead Both None impl WatchRequest WatchResponse

    "/etcdserverpb.Lease/LeaseKeepAlive"  Urgent Moves     Refuses Read      Neither  None impl LeaseKeepAliveRequest LeaseKeepAliveResponse
    "/etcdserverpb.Lease/LeaseGrant"      Plain  Continues Refuses Write     Neither  None impl LeaseGrantRequest LeaseGrantResponse
    "/etcdserverpb.Lease/LeaseRevoke"     Urgent Continues Refuses Write     Neither  None impl LeaseRevokeRequest LeaseRevokeResponse
    "/etcdserverpb.Lease/LeaseTimeToLive" Plain  Continues Refuses Read      Response None impl LeaseTimeToLiveRequest LeaseTimeToLiveResponse
    "/etcdserverpb.Lease/LeaseLeases"     Plain  Continues Refuses LocalRead Neither  None impl LeaseLeasesRequest LeaseLeasesResponse

    "/etcdserverpb.Cluster/MemberAdd"     Urgent Continues Refuses Write        Neither None impl MemberAddRequest MemberAddResponse
    "/etcdserverpb.Cluster/MemberRemove"  Urgent Continues Refuses Write        Neither None impl MemberRemoveRequest MemberRemoveResponse
    "/etcdserverpb.Cluster/MemberUpdate"  Urgent Continues Refuses Write        Neither None impl MemberUpdateRequest MemberUpdateResponse
    "/etcdserverpb.Cluster/MemberList"    Urgent Continues Refuses OfMemberList Neither None impl MemberListRequest MemberListResponse
    "/etcdserverpb.Cluster/MemberPromote" Urgent Continues Refuses Write        Neither None impl MemberPromoteRequest MemberPromoteResponse

    "/etcdserverpb.Maintenance/Alarm"      Urgent Continues Refuses OfAlarm    Neither None impl AlarmRequest AlarmResponse
    "/etcdserverpb.Maintenance/Status"     Urgent Continues Serves  LocalRead  Neither None impl StatusRequest StatusResponse
    "/etcdserverpb.Maintenance/Hash"       Plain  Continues Refuses LocalRead  Neither None -    HashRequest HashResponse
    "/etcdserverpb.Maintenance/HashKV"     Plain  Continues Refuses LocalRead  Neither None impl HashKvRequest HashKvResponse
    "/etcdserverpb.Maintenance/MoveLeader" Urgent Continues Refuses LocalWrite Neither None impl MoveLeaderRequest MoveLeaderResponse
    "/etcdserverpb.Maintenance/Defragment" Plain  Continues Refuses LocalWrite Neither None impl DefragmentRequest DefragmentResponse
    "/etcdserverpb.Maintenance/Downgrade"  Plain  Continues Refuses Write      Neither None impl DowngradeRequest DowngradeResponse
    "/etcdserverpb.Maintenance/Snapshot"   Plain  Continues Serves  LocalRead  Neither Long impl SnapshotRequest SnapshotResponse

    "/etcdserverpb.Auth/AuthEnable"           Plain Continues Refuses Write Neither None impl AuthEnableRequest AuthEnableResponse
    "/etcdserverpb.Auth/AuthDisable"          Plain Continues Refuses Write Neither None impl AuthDisableRequest AuthDisableResponse
    "/etcdserverpb.Auth/AuthStatus"           Plain Continues Refuses Read  Neither None impl AuthStatusRequest AuthStatusResponse
    "/etcdserverpb.Auth/Authenticate"         Plain Continues Refuses Read  Neither None impl AuthenticateRequest AuthenticateResponse
    "/etcdserverpb.Auth/UserAdd"              Plain Continues Refuses Write Neither None impl AuthUserAddRequest AuthUserAddResponse
    "/etcdserverpb.Auth/UserGet"              Plain Continues Refuses Read  Neither None impl AuthUserGetRequest AuthUserGetResponse
    "/etcdserverpb.Auth/UserList"             Plain Continues Refuses Read  Neither None impl AuthUserListRequest AuthUserListResponse
    "/etcdserverpb.Auth/UserDelete"           Plain Continues Refuses Write Neither None impl AuthUserDeleteRequest AuthUserDeleteResponse
    "/etcdserverpb.Auth/UserChangePassword"   Plain Continues Refuses Write Neither None impl AuthUserChangePasswordRequest AuthUserChangePasswordResponse
    "/etcdserverpb.Auth/UserGrantRole"        Plain Continues Refuses Write Neither None impl AuthUserGrantRoleRequest AuthUserGrantRoleResponse
    "/etcdserverpb.Auth/UserRevokeRole"       Plain Continues Refuses Write Neither None impl AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
    "/etcdserverpb.Auth/RoleAdd"              Plain Continues Refuses Write Neither None impl AuthRoleAddRequest AuthRoleAddResponse
    "/etcdserverpb.Auth/RoleGet"              Plain Continues Refuses Read  Neither None impl AuthRoleGetRequest AuthRoleGetResponse
    "/etcdserverpb.Auth/RoleList"             Plain Continues Refuses Read  Neither None impl AuthRoleListRequest AuthRoleListResponse
    "/etcdserverpb.Auth/RoleDelete"           Plain Continues Refuses Write Neither None impl AuthRoleDeleteRequest AuthRoleDeleteResponse
    "/etcdserverpb.Auth/RoleGrantPermission"  Plain Continues Refuses Write Neither None impl AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
    "/etcdserverpb.Auth/RoleRevokePermission" Plain Continues Refuses Write Neither None impl AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse

    "/v3lockpb.Lock/Lock"   Contest Ends Refuses Write Both    None impl LockRequest LockResponse
    "/v3lockpb.Lock/Unlock" Urgent  Ends Refuses Write Request None -    UnlockRequest UnlockResponse

    "/v3electionpb.Election/Campaign" Contest Ends Refuses Write     Both    None - CampaignRequest CampaignResponse
    "/v3electionpb.Election/Proclaim" Plain   Ends Refuses Write     Request None - ProclaimRequest ProclaimResponse
    "/v3electionpb.Election/Leader"   Plain   Ends Refuses Read      Both    None - LeaderRequest LeaderResponse
    "/v3electionpb.Election/Resign"   Urgent  Ends Refuses Write     Request None - ResignRequest ResignResponse
    "/v3electionpb.Election/Observe"  Events  Ends Refuses LocalRead Both    None - LeaderRequest LeaderResponse

    "/grpc.health.v1.Health/Check" Urgent Continues Refuses LocalRead Neither None - HealthCheckRequest HealthCheckResponse
    "/grpc.health.v1.Health/List"  Urgent Continues Refuses LocalRead Neither None - HealthListRequest HealthListResponse
    "/grpc.health.v1.Health/Watch" Urgent Continues Refuses LocalRead Neither None - HealthCheckRequest HealthCheckResponse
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
    pub reserve: Reserve,
}

macro_rules! lookup {
    ($($path:literal $traffic:ident $behind:ident $learner:ident $effect:ident $keys:ident $reserve:ident $_impl:tt $_q:ident $_a:ident)*) => {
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
                        reserve: Reserve::$reserve,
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

/// The memory that the proxy reserves for a call before it knows the length of the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// The answer is short as a rule, or the call may wait for ever, as a lock does.
    None,
    /// That for a long answer.
    Long,
    /// That for a long answer, unless the range is a single key.
    OfRange,
    /// That for a long answer if an operation may return many keys.
    OfTxn,
}
