//! Short forms of etcd's requests. For other fields, write `PutRequest { lease, ..request::put("k", "v") }`.

use bytes::Bytes;
use kvstore_pb::etcdserverpb::{
    alarm_request::AlarmAction, request_op::Request, watch_request::RequestUnion, *,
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

/// Reads all keys.
pub fn all_keys() -> RangeRequest {
    range("\0", "\0")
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

/// An operation of a transaction.
pub fn op(operation: impl Operation) -> RequestOp {
    RequestOp {
        request: operation.request(),
    }
}

/// A request that a transaction can contain.
pub trait Operation {
    /// The field of [`RequestOp`].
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

/// A compaction that is answered before the rows are removed.
pub fn compaction(revision: i64) -> CompactionRequest {
    let physical = false;
    CompactionRequest { revision, physical }
}

/// A compaction that is answered when the rows are removed.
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

/// The message of a watch stream that creates this watcher.
pub fn create(watch: WatchCreateRequest) -> WatchRequest {
    let request_union = Some(RequestUnion::CreateRequest(watch));
    WatchRequest { request_union }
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

/// Gives a role to a user.
pub fn grant_role(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    let (user, role) = (bytes(user), bytes(role));
    AuthUserGrantRoleRequest { user, role }
}

/// Asks for a token.
pub fn authenticate(name: &str, password: &str) -> AuthenticateRequest {
    let (name, password) = (bytes(name), bytes(password));
    AuthenticateRequest { name, password }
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
