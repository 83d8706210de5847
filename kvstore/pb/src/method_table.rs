//! The table of all gRPC methods, with the properties that determine how the server, client and proxy handle each one.
//!
//! Invariant: every row must specify every property, because there are no defaults. The server does not serve a method
//! that has no row, and such a method is also rejected when a key namespace is in use.

/// Passes the table to the macro `$reader`.
///
/// Each row lists the path, followed by the method's `Traffic`, `WhenBehind`, `AtLearner`, `Effect`, `KeysIn` and
/// `Reserve`. Next comes `impl` if the request type implements `Method`, and finally the request and response types.
///
/// The row's second line tells the server how to serve the method. The braces hold the RPC type and the handler (see
/// `methods.rs` in `node-grpc`), and the brackets hold the method's paths under `/v3/` in the JSON gateway.
///
/// The most frequently used methods come first.
#[doc(hidden)]
#[macro_export]
macro_rules! with_method_table { ($reader:ident) => { $reader! {
    "/etcdserverpb.KV/Put"         Normal  Continues Rejects      Write   Both    None    impl PutRequest PutResponse
        { Unary [often] put } ["kv/put"]
    "/etcdserverpb.KV/Range"       Normal  Continues Serializable OfRange Both    OfRange impl RangeRequest RangeResponse
        { Unary [often] range_chunked } ["kv/range"]
    "/etcdserverpb.KV/Txn"         Normal  Continues Rejects      OfTxn   Both    OfTxn   impl TxnRequest TxnResponse
        { Unary [often] txn_chunked } ["kv/txn"]
    "/etcdserverpb.KV/DeleteRange" Normal  Continues Rejects      Write   Both    None    impl DeleteRangeRequest DeleteRangeResponse
        { Unary delete_range_chunked } ["kv/deleterange"]
    "/etcdserverpb.KV/Compact"     Urgent Continues Rejects      Write   Neither None    impl CompactionRequest CompactionResponse
        { Unary compact } ["kv/compaction"]
    "/etcdserverpb.KV/RangeStream" Normal  Continues Rejects      OfRange Both    Long    -    RangeRequest RangeStreamResponse
        { ServerStream range_stream } []

    "/etcdserverpb.Watch/Watch" Events Terminates Rejects LocalRead Both None impl WatchRequest WatchResponse
        { BidiStream watch } ["watch"]

    "/etcdserverpb.Lease/LeaseKeepAlive"  Urgent FailsOver     Rejects Read      Neither  None impl LeaseKeepAliveRequest LeaseKeepAliveResponse
        { BidiStream lease_keep_alive } ["lease/keepalive"]
    "/etcdserverpb.Lease/LeaseGrant"      Normal  Continues Rejects Write     Neither  None impl LeaseGrantRequest LeaseGrantResponse
        { Unary lease_grant } ["lease/grant"]
    "/etcdserverpb.Lease/LeaseRevoke"     Urgent Continues Rejects Write     Neither  None impl LeaseRevokeRequest LeaseRevokeResponse
        { Unary lease_revoke } ["lease/revoke", "kv/lease/revoke"]
    "/etcdserverpb.Lease/LeaseTimeToLive" Normal  Continues Rejects Read      Response None impl LeaseTimeToLiveRequest LeaseTimeToLiveResponse
        { Unary lease_time_to_live } ["lease/timetolive", "kv/lease/timetolive"]
    "/etcdserverpb.Lease/LeaseLeases"     Normal  Continues Rejects LocalRead Neither  None impl LeaseLeasesRequest LeaseLeasesResponse
        { Unary leases } ["lease/leases", "kv/lease/leases"]

    "/etcdserverpb.Cluster/MemberAdd"     Urgent Continues Rejects Write        Neither None impl MemberAddRequest MemberAddResponse
        { Unary member_add } ["cluster/member/add"]
    "/etcdserverpb.Cluster/MemberRemove"  Urgent Continues Rejects Write        Neither None impl MemberRemoveRequest MemberRemoveResponse
        { Unary member_remove } ["cluster/member/remove"]
    "/etcdserverpb.Cluster/MemberUpdate"  Urgent Continues Rejects Write        Neither None impl MemberUpdateRequest MemberUpdateResponse
        { Unary member_update } ["cluster/member/update"]
    "/etcdserverpb.Cluster/MemberList"    Urgent Continues Rejects OfMemberList Neither None impl MemberListRequest MemberListResponse
        { Unary member_list } ["cluster/member/list"]
    "/etcdserverpb.Cluster/MemberPromote" Urgent Continues Rejects Write        Neither None impl MemberPromoteRequest MemberPromoteResponse
        { Unary member_promote } ["cluster/member/promote"]

    "/etcdserverpb.Maintenance/Alarm"      Urgent Continues Rejects OfAlarm    Neither None impl AlarmRequest AlarmResponse
        { Unary alarm } ["maintenance/alarm"]
    "/etcdserverpb.Maintenance/Status"     Urgent Continues Serves  LocalRead  Neither None impl StatusRequest StatusResponse
        { Unary status } ["maintenance/status"]
    "/etcdserverpb.Maintenance/Hash"       Normal  Continues Rejects LocalRead  Neither None -    HashRequest HashResponse
        { Unary hash } ["maintenance/hash"]
    "/etcdserverpb.Maintenance/HashKV"     Normal  Continues Rejects LocalRead  Neither None impl HashKvRequest HashKvResponse
        { Unary hash_kv } ["maintenance/hashkv"]
    "/etcdserverpb.Maintenance/MoveLeader" Urgent Continues Rejects LocalWrite Neither None impl MoveLeaderRequest MoveLeaderResponse
        { Unary move_leader } ["maintenance/transfer-leadership"]
    "/etcdserverpb.Maintenance/Defragment" Normal  Continues Rejects LocalWrite Neither None impl DefragmentRequest DefragmentResponse
        { Unary defragment } ["maintenance/defragment"]
    "/etcdserverpb.Maintenance/Downgrade"  Normal  Continues Rejects Write      Neither None impl DowngradeRequest DowngradeResponse
        { Unary downgrade } ["maintenance/downgrade"]
    "/etcdserverpb.Maintenance/Snapshot"   Normal  Continues Serves  LocalRead  Neither Long impl SnapshotRequest SnapshotResponse
        { ServerStream snapshot } ["maintenance/snapshot"]

    "/etcdserverpb.Auth/AuthEnable"           Normal Continues Rejects Write Neither None impl AuthEnableRequest AuthEnableResponse
        { Unary propose(AuthEnable) } ["auth/enable"]
    "/etcdserverpb.Auth/AuthDisable"          Normal Continues Rejects Write Neither None impl AuthDisableRequest AuthDisableResponse
        { Unary propose(AuthDisable) } ["auth/disable"]
    "/etcdserverpb.Auth/AuthStatus"           Normal Continues Rejects Read  Neither None impl AuthStatusRequest AuthStatusResponse
        { Unary read_auth(AuthStatus) } ["auth/status"]
    "/etcdserverpb.Auth/Authenticate"         Normal Continues Rejects Read  Neither None impl AuthenticateRequest AuthenticateResponse
        { Unary authenticate } ["auth/authenticate"]
    "/etcdserverpb.Auth/UserAdd"              Normal Continues Rejects Write Neither None impl AuthUserAddRequest AuthUserAddResponse
        { Unary user_add } ["auth/user/add"]
    "/etcdserverpb.Auth/UserGet"              Normal Continues Rejects Read  Neither None impl AuthUserGetRequest AuthUserGetResponse
        { Unary read_auth(AuthUserGet) } ["auth/user/get"]
    "/etcdserverpb.Auth/UserList"             Normal Continues Rejects Read  Neither None impl AuthUserListRequest AuthUserListResponse
        { Unary read_auth(AuthUserList) } ["auth/user/list"]
    "/etcdserverpb.Auth/UserDelete"           Normal Continues Rejects Write Neither None impl AuthUserDeleteRequest AuthUserDeleteResponse
        { Unary propose(AuthUserDelete) } ["auth/user/delete"]
    "/etcdserverpb.Auth/UserChangePassword"   Normal Continues Rejects Write Neither None impl AuthUserChangePasswordRequest AuthUserChangePasswordResponse
        { Unary user_change_password } ["auth/user/changepw"]
    "/etcdserverpb.Auth/UserGrantRole"        Normal Continues Rejects Write Neither None impl AuthUserGrantRoleRequest AuthUserGrantRoleResponse
        { Unary propose(AuthUserGrantRole) } ["auth/user/grant"]
    "/etcdserverpb.Auth/UserRevokeRole"       Normal Continues Rejects Write Neither None impl AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse
        { Unary propose(AuthUserRevokeRole) } ["auth/user/revoke"]
    "/etcdserverpb.Auth/RoleAdd"              Normal Continues Rejects Write Neither None impl AuthRoleAddRequest AuthRoleAddResponse
        { Unary propose(AuthRoleAdd) } ["auth/role/add"]
    "/etcdserverpb.Auth/RoleGet"              Normal Continues Rejects Read  Neither None impl AuthRoleGetRequest AuthRoleGetResponse
        { Unary read_auth(AuthRoleGet) } ["auth/role/get"]
    "/etcdserverpb.Auth/RoleList"             Normal Continues Rejects Read  Neither None impl AuthRoleListRequest AuthRoleListResponse
        { Unary read_auth(AuthRoleList) } ["auth/role/list"]
    "/etcdserverpb.Auth/RoleDelete"           Normal Continues Rejects Write Neither None impl AuthRoleDeleteRequest AuthRoleDeleteResponse
        { Unary propose(AuthRoleDelete) } ["auth/role/delete"]
    "/etcdserverpb.Auth/RoleGrantPermission"  Normal Continues Rejects Write Neither None impl AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse
        { Unary propose(AuthRoleGrantPermission) } ["auth/role/grant"]
    "/etcdserverpb.Auth/RoleRevokePermission" Normal Continues Rejects Write Neither None impl AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse
        { Unary propose(AuthRoleRevokePermission) } ["auth/role/revoke"]

    "/v3lockpb.Lock/Lock"   Blocking Terminates Rejects Write Both    None impl LockRequest LockResponse
        { Unary [uncoded] lock } ["lock/lock"]
    "/v3lockpb.Lock/Unlock" Urgent  Terminates Rejects Write Request None -    UnlockRequest UnlockResponse
        { Unary [uncoded] unlock } ["lock/unlock"]

    "/v3electionpb.Election/Campaign" Blocking Terminates Rejects Write     Both    None - CampaignRequest CampaignResponse
        { Unary [uncoded] campaign } ["election/campaign"]
    "/v3electionpb.Election/Proclaim" Normal   Terminates Rejects Write     Request None - ProclaimRequest ProclaimResponse
        { Unary [uncoded] proclaim } ["election/proclaim"]
    "/v3electionpb.Election/Leader"   Normal   Terminates Rejects Read      Both    None - LeaderRequest LeaderResponse
        { Unary [uncoded] leader } ["election/leader"]
    "/v3electionpb.Election/Resign"   Urgent  Terminates Rejects Write     Request None - ResignRequest ResignResponse
        { Unary [uncoded] resign } ["election/resign"]
    "/v3electionpb.Election/Observe"  Events  Terminates Rejects LocalRead Both    None - LeaderRequest LeaderResponse
        { ServerStream observe } ["election/observe"]

    "/nodebinpb.Usage/Space" Normal  Continues Serves LocalRead Unconfined None impl SpaceRequest SpaceResponse
        { Unary space_usage } []
    "/nodebinpb.Usage/Load"  Urgent Continues Serves LocalRead Unconfined None impl LoadRequest LoadResponse
        { Unary client_load } []

    "/grpc.health.v1.Health/Check" Urgent Continues Rejects LocalRead Neither None - HealthCheckRequest HealthCheckResponse
        { Unary health_check } []
    "/grpc.health.v1.Health/List"  Urgent Continues Rejects LocalRead Neither None - HealthListRequest HealthListResponse
        { Unary health_list } []
    "/grpc.health.v1.Health/Watch" Urgent Continues Rejects LocalRead Neither None - HealthCheckRequest HealthCheckResponse
        { ServerStream health_watch } []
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
    ($($path:literal $traffic:ident $behind:ident $learner:ident $effect:ident $keys:ident $reserve:ident $_impl:tt $_q:ident $_a:ident $_handler:tt $_routes:tt)*) => {
        impl Properties {
            /// Looks up a method by its gRPC path. Returns `None` if there is no such method.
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

/// The admission control class of an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Keeps the cluster and its leases alive, or reduces its load. Never queued behind other requests.
    Urgent,
    /// A stream that is idle most of the time. It waits for memory when it has something to send.
    Events,
    /// An RPC that can wait indefinitely for other clients, such as a lock request. It must not hold capacity that
    /// those clients' requests need.
    Blocking,
    /// Any other RPC.
    Normal,
}

impl Traffic {
    /// Returns the class of the method at `path`. Requests for unknown methods get no priority.
    pub fn for_path(path: &str) -> Traffic {
        Properties::of(path).map_or(Traffic::Normal, |method| method.traffic)
    }
}

/// What happens to an RPC while the member is unable to keep up with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenBehind {
    /// The RPC waits for changes that would never arrive, so it is terminated and new ones are rejected.
    Terminates,
    /// The RPC is terminated so that the client tries another member. New RPCs of this type are still served, because
    /// their responses come from the leader anyway.
    FailsOver,
    /// The RPC continues, because it does not depend on further changes or has its own timeout.
    Continues,
}

/// How a learner handles an RPC (etcd: v3rpc/util.go, `isRPCSupportedForLearner`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtLearner {
    /// The learner serves all requests.
    Serves,
    /// The learner serves a unary range request only if it is serializable.
    Serializable,
    /// The learner rejects all requests.
    Rejects,
}

/// Whether an RPC is idempotent, so that a client may retry it, and whether it needs a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Not idempotent; needs a leader.
    Write,
    /// Not idempotent; needs no leader.
    LocalWrite,
    /// Idempotent; needs a leader. Lease renewals and logins count as reads.
    Read,
    /// Idempotent; needs no leader.
    LocalRead,
    /// `LocalRead` if the request is serializable, otherwise `Read`.
    OfRange,
    /// A read if both branches contain only range requests, and a local read if those are all serializable.
    OfTxn,
    /// `Read` if the request is linearizable, otherwise `LocalRead`.
    OfMemberList,
    /// A read if it lists the alarms; otherwise a write.
    OfAlarm,
}

/// The messages in which a namespace adds or strips its key prefix. Key ranges in role permissions are not translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum KeysIn {
    Neither,
    Request,
    Response,
    Both,
    /// The response describes the whole key space, so the method is rejected in a namespace.
    Unconfined,
}

/// How much memory the proxy reserves for a request before it knows the size of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reserve {
    /// Reserve nothing: the response is usually small, or the request may wait indefinitely, as a lock does.
    None,
    /// Reserve memory for a large response.
    Long,
    /// Reserve memory for a large response, unless the range is a single key.
    OfRange,
    /// Reserve memory for a large response if any operation may return many keys.
    OfTxn,
}
