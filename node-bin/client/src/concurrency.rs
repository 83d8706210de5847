//! etcd's lock and election protocol, shared by the server's services and `etcdctl` (etcd: client/v3/concurrency).
//!
//! Each contender creates a key under the name of the lock or election, and attaches the key to a lease. The contender
//! with the oldest key owns the name, which means that it holds the lock or is the leader. Every other contender waits
//! until all older keys have been deleted. This module only builds the requests and interprets the responses; the
//! caller sends them.
//!
//! Invariant: a contender owns the name only at revisions at which its own key exists.

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{
        Compare, RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
        WatchCreateRequest,
        compare::CompareResult,
        range_request::{SortOrder, SortTarget},
        response_op::Response,
    },
    mvccpb::KeyValue,
    v3electionpb::LeaderKey,
};

use crate::operations::{created_at, delete, get, put, range};

/// The result of joining the queue for a lock or an election.
pub struct Entry {
    /// The contender's key.
    pub own: LeaderKey,
    /// Header of the transaction that created or found the key.
    pub header: Option<ResponseHeader>,
    /// Previous value of the key, if it existed.
    pub found: Option<Bytes>,
    /// Whether the contender already holds the lock or is the leader.
    pub is_owner: bool,
}

impl Entry {
    /// Builds a transaction that creates the contender's key for `lease`, or reads it if it already exists.
    pub fn request(name: &[u8], lease: i64, value: Bytes) -> TxnRequest {
        let key = contender_key(name, lease);
        TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![put(&key, lease, value), get(owner(name))],
            failure: vec![get(range(key)), get(owner(name))],
        }
    }

    /// Like [`Entry::request`], but creates the key only if there are no contenders yet.
    pub(crate) fn request_if_free(name: &[u8], lease: i64) -> TxnRequest {
        let contenders = owner(name);
        TxnRequest {
            compare: vec![Compare {
                range_end: contenders.range_end,
                ..created_at(&contenders.key, 0)
            }],
            ..Entry::request(name, lease, Bytes::new())
        }
    }

    /// Interprets the response to [`Entry::request`].
    pub fn read(name: Bytes, lease: i64, response: TxnResponse) -> Entry {
        let header = response.header;
        let mut results = first_keys(response);
        let own_kv = results.next().flatten();
        let oldest = results.next().flatten();
        let create_revision = own_kv.as_ref().map(|kv| kv.create_revision);
        let rev = create_revision.unwrap_or(header.unwrap_or_default().revision);
        Entry {
            own: LeaderKey {
                key: contender_key(&name, lease),
                name,
                rev,
                lease,
            },
            header,
            found: own_kv.map(|kv| kv.value),
            is_owner: oldest.is_none_or(|oldest| oldest.create_revision == rev),
        }
    }
}

/// A contender's position in the queue. The contender checks it again after each wait.
pub enum QueuePosition {
    /// The contender holds the lock or is the leader, as of this header's revision.
    First(Option<ResponseHeader>),
    /// The contender must wait until this watch reports a deletion or ends.
    Behind(WatchCreateRequest),
    /// The contender's key is gone, for example because its lease expired.
    Lost,
}

impl QueuePosition {
    /// Builds a read-only transaction that reads the contender's key and its predecessor at the same revision.
    pub fn request(leader_key: &LeaderKey) -> TxnRequest {
        let predecessor = RangeRequest {
            max_create_revision: leader_key.rev - 1,
            sort_order: SortOrder::Descend as i32,
            ..owner(&leader_key.name)
        };
        while_present(leader_key, get(predecessor))
    }

    /// Interprets the response to [`QueuePosition::request`].
    pub fn read(response: TxnResponse) -> QueuePosition {
        if !response.succeeded {
            return QueuePosition::Lost;
        }
        let header = response.header;
        match first_keys(response).next().flatten() {
            Some(predecessor) => QueuePosition::Behind(watch(range(predecessor.key), header)),
            None => QueuePosition::First(header),
        }
    }
}

/// Builds a request that reads the key of the current lock holder or election leader.
pub fn owner(name: &[u8]) -> RangeRequest {
    RangeRequest {
        // '0' is the byte that follows '/'.
        range_end: [name, b"0"].concat().into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..range([name, b"/"].concat().into())
    }
}

/// Builds a comparison that is true if no contender for the same lock or election has a key older than `leader_key`.
pub(crate) fn no_older_contender(leader_key: &LeaderKey) -> Compare {
    let contenders = owner(&leader_key.name);
    Compare {
        result: CompareResult::Greater as i32,
        range_end: contenders.range_end,
        ..created_at(&contenders.key, leader_key.rev - 1)
    }
}

/// Builds the watch request for an election observer. `header` comes from the observer's read of the [`owner`]. The
/// watch covers the leader's key. If there is no leader, it covers all keys under the election's name, because any of
/// them may become the leader.
pub fn observe_request(
    name: &[u8],
    leader: Option<&KeyValue>,
    header: Option<ResponseHeader>,
) -> WatchCreateRequest {
    let keys = leader.map_or_else(|| owner(name), |leader| range(leader.key.clone()));
    watch(keys, header)
}

/// Builds a transaction that changes the value of a contender's key. It does not succeed if the key is gone.
pub fn proclaim_request(leader_key: &LeaderKey, value: Bytes) -> TxnRequest {
    while_present(leader_key, put(&leader_key.key, leader_key.lease, value))
}

/// Builds a transaction that deletes a contender's key if it still exists.
pub fn resign_request(leader_key: &LeaderKey) -> TxnRequest {
    while_present(leader_key, delete(leader_key.key.clone()))
}

/// Runs `operation` only if the key still has its original create revision. A key that was deleted and recreated has
/// lost its position in the queue.
fn while_present(leader_key: &LeaderKey, operation: RequestOp) -> TxnRequest {
    TxnRequest {
        compare: vec![created_at(&leader_key.key, leader_key.rev)],
        success: vec![operation],
        failure: Vec::new(),
    }
}

/// Returns the contender key for a lease. etcd formats the lease ID as a signed hexadecimal number.
fn contender_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let lease = format!("/{sign}{:x}", lease.unsigned_abs());
    [name, lease.as_bytes()].concat().into()
}

/// Returns the first key that each operation read.
fn first_keys(response: TxnResponse) -> impl Iterator<Item = Option<KeyValue>> {
    let results = response.responses.into_iter();
    results.map(|result| match result.response {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}

/// Builds a watch that starts just after the revision at which the keys were read.
fn watch(keys: RangeRequest, header: Option<ResponseHeader>) -> WatchCreateRequest {
    WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: header.unwrap_or_default().revision + 1,
        ..Default::default()
    }
}
