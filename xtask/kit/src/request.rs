//! Shorthand constructors for etcd requests. To set other fields, write `RangeRequest { limit, ..request::get("k") }`.

use bytes::Bytes;
use kvstore_pb::etcdserverpb::{
    alarm_request::AlarmAction,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    watch_request::RequestUnion,
    *,
};

fn bytes(data: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(data.as_ref())
}

/// Puts a key.
pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }
}

/// Puts a key with a lease.
pub fn leased_put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, value)
    }
}

/// Reads one key.
pub fn get(key: impl AsRef<[u8]>) -> RangeRequest {
    range(key, "")
}

/// Reads the keys from `key` up to `end`.
pub fn range(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> RangeRequest {
    RangeRequest {
        key: bytes(key),
        range_end: bytes(end),
        ..Default::default()
    }
}

/// Reads one key at a revision.
pub fn get_at(key: impl AsRef<[u8]>, revision: i64) -> RangeRequest {
    range_at(key, "", revision)
}

/// Reads the keys from `key` up to `end` at a revision.
pub fn range_at(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>, revision: i64) -> RangeRequest {
    RangeRequest {
        revision,
        ..range(key, end)
    }
}

/// Reads all keys.
pub fn all_keys() -> RangeRequest {
    range("\0", "\0")
}

/// Makes a read serializable, so that it skips ReadIndex.
pub fn serializable(mut request: RangeRequest) -> RangeRequest {
    request.serializable = true;
    request
}

/// Makes a read return only the number of keys.
pub fn count_only(mut request: RangeRequest) -> RangeRequest {
    request.count_only = true;
    request
}

/// Makes a read return only keys, without values.
pub fn keys_only(mut request: RangeRequest) -> RangeRequest {
    request.keys_only = true;
    request
}

/// Deletes the keys from `key` up to `end`; only `key` if `end` is empty.
pub fn delete(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(end),
        prev_kv: false,
    }
}

/// A transaction without a comparison.
pub fn txn(operations: impl IntoIterator<Item: Operation>) -> TxnRequest {
    TxnRequest {
        success: operations.into_iter().map(op).collect(),
        ..Default::default()
    }
}

/// A comparison on one key. The compare target is derived from the variant of `value`.
pub fn compare(key: impl AsRef<[u8]>, result: CompareResult, value: TargetUnion) -> Compare {
    let target = match value {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: result.into(),
        target: target.into(),
        key: bytes(key),
        range_end: Bytes::new(),
        target_union: Some(value),
    }
}

/// A transaction that runs one operation if the comparison succeeds, and does nothing otherwise.
pub fn txn_if(compare: Compare, operation: impl Operation) -> TxnRequest {
    TxnRequest {
        compare: vec![compare],
        ..txn([operation])
    }
}

/// An operation of a transaction.
pub fn op(operation: impl Operation) -> RequestOp {
    RequestOp {
        request: operation.request(),
    }
}

/// A request that a transaction can contain.
pub trait Operation {
    /// Converts this to the `request` field of [`RequestOp`].
    fn request(self) -> Option<Request>;
}

macro_rules! operations {
    ($($kind:ty: $request:expr,)*) => {$(
        impl Operation for $kind {
            fn request(self) -> Option<Request> {
                $request(self).into()
            }
        }
    )*};
}

operations! {
    PutRequest: Request::RequestPut,
    RangeRequest: Request::RequestRange,
    DeleteRangeRequest: Request::RequestDeleteRange,
    TxnRequest: Request::RequestTxn,
    Request: Some,
}

impl Operation for RequestOp {
    fn request(self) -> Option<Request> {
        self.request
    }
}

/// Makes a request also return the previous key-value pairs.
pub fn with_prev_kv<R: HasPrevKv>(mut request: R) -> R {
    *request.prev_kv() = true;
    request
}

/// A request that can ask for the previous key-value pairs.
pub trait HasPrevKv {
    /// Returns its `prev_kv` field.
    fn prev_kv(&mut self) -> &mut bool;
}

macro_rules! has_prev_kv {
    ($($kind:ty),*) => {$(
        impl HasPrevKv for $kind {
            fn prev_kv(&mut self) -> &mut bool {
                &mut self.prev_kv
            }
        }
    )*};
}

has_prev_kv!(PutRequest, DeleteRangeRequest, WatchCreateRequest);

/// A compaction that responds before the compacted revisions are removed.
pub fn compaction(revision: i64) -> CompactionRequest {
    let physical = false;
    CompactionRequest { revision, physical }
}

/// A compaction that responds once the compacted revisions have been removed.
pub fn physical_compaction(revision: i64) -> CompactionRequest {
    let physical = true;
    CompactionRequest { revision, physical }
}

/// Watches the keys from `key` up to `end`; only `key` if `end` is empty. Revision 0 is the next one.
pub fn watch(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>, revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(end),
        start_revision: revision,
        ..Default::default()
    }
}

/// The watch stream request that creates this watcher.
pub fn create_watch(watch: WatchCreateRequest) -> WatchRequest {
    let request_union = Some(RequestUnion::CreateRequest(watch));
    WatchRequest { request_union }
}

/// Grants a lease for `ttl` seconds. With id 0, the server chooses one.
pub fn grant_lease(id: i64, ttl: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { id, ttl }
}

/// Raises or clears an alarm.
pub fn alarm(action: AlarmAction, member_id: u64, alarm: AlarmType) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id,
        alarm: alarm.into(),
    }
}

/// Adds a voter.
pub fn add_voter(peer_url: impl Into<String>) -> MemberAddRequest {
    MemberAddRequest {
        peer_urls: vec![peer_url.into()],
        is_learner: false,
    }
}

/// Adds a learner.
pub fn add_learner(peer_url: impl Into<String>) -> MemberAddRequest {
    MemberAddRequest {
        is_learner: true,
        ..add_voter(peer_url)
    }
}

/// Adds a user.
pub fn add_user(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: bytes(name),
        password: bytes(password),
        ..Default::default()
    }
}

/// Grants a role to a user.
pub fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    let user = bytes(user);
    let role = bytes(role);
    AuthUserGrantRoleRequest { user, role }
}

/// Requests an auth token.
pub fn authenticate(name: &str, password: &str) -> AuthenticateRequest {
    let name = bytes(name);
    let password = bytes(password);
    AuthenticateRequest { name, password }
}

/// The header of a raft entry, without a user.
pub fn header(id: u64) -> RequestHeader {
    RequestHeader {
        id,
        ..Default::default()
    }
}

/// The data of a raft entry, with one field set: `internal!(put = request::put("k", "v"))`.
#[macro_export]
macro_rules! internal {
    ($field:ident = $request:expr) => {
        $crate::InternalRaftRequest {
            $field: Some($request),
            ..Default::default()
        }
    };
}
