//! The rules of locks and elections, for the server's services and for `etcdctl` (etcd: client/v3/concurrency).
//!
//! Each contender has a key below the name, attached to a lease. The oldest key owns the name; the other contenders
//! wait until all older keys are deleted. This module builds the requests and reads their responses; the caller sends
//! them. Invariant: a contender owns the name only at a revision at which its own key exists.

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

/// Result of entering a contest.
pub struct Entry {
    /// The contender's key.
    pub own: LeaderKey,
    /// Header of the transaction that created or found the key.
    pub header: Option<ResponseHeader>,
    /// Previous value of the key, if it existed.
    pub found: Option<Bytes>,
    /// Whether the contender already owns the name.
    pub is_owner: bool,
}

impl Entry {
    /// Creates the key of a lease, or finds the one that it created earlier.
    pub fn request(name: &[u8], lease: i64, value: Bytes) -> TxnRequest {
        let key = key_of(name, lease);
        TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![put(&key, lease, value), get(owner(name))],
            failure: vec![get(range(key)), get(owner(name))],
        }
    }

    /// As [`Entry::request`], but creates the key only if the name has no contender.
    pub(crate) fn request_if_free(name: &[u8], lease: i64) -> TxnRequest {
        let all = owner(name);
        TxnRequest {
            compare: vec![Compare {
                range_end: all.range_end,
                ..created_at(&all.key, 0)
            }],
            ..Entry::request(name, lease, Bytes::new())
        }
    }

    /// Reads the response to [`Entry::request`].
    pub fn read(name: Bytes, lease: i64, response: TxnResponse) -> Entry {
        let header = response.header;
        let mut found = first_keys(response);
        let (own, oldest) = (found.next().flatten(), found.next().flatten());
        let created = own.as_ref().map(|own| own.create_revision);
        let rev = created.unwrap_or(header.unwrap_or_default().revision);
        Entry {
            own: LeaderKey {
                key: key_of(&name, lease),
                name,
                rev,
                lease,
            },
            header,
            found: own.map(|own| own.value),
            is_owner: oldest.is_none_or(|oldest| oldest.create_revision == rev),
        }
    }
}

/// The place of a contender in the queue. The contender asks for it again after each wait.
pub enum Place {
    /// It owns the name at the revision of this header.
    First(Option<ResponseHeader>),
    /// It must wait until this watch reports a deletion, or ends.
    Behind(WatchCreateRequest),
    /// Its key is gone, as after the end of its lease.
    Lost,
}

impl Place {
    /// Reads the own key and the next older one at the same revision. Changes nothing.
    pub fn request(own: &LeaderKey) -> TxnRequest {
        let next_older = RangeRequest {
            max_create_revision: own.rev - 1,
            sort_order: SortOrder::Descend as i32,
            ..owner(&own.name)
        };
        while_present(own, get(next_older))
    }

    /// Reads the response to [`Place::request`].
    pub fn read(response: TxnResponse) -> Place {
        if !response.succeeded {
            return Place::Lost;
        }
        let header = response.header;
        match first_keys(response).next().flatten() {
            Some(older) => Place::Behind(watch(range(older.key), header)),
            None => Place::First(header),
        }
    }
}

/// Reads the key that owns a name.
pub fn owner(name: &[u8]) -> RangeRequest {
    RangeRequest {
        // The byte after the slash.
        range_end: [name, b"0"].concat().into(),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..range([name, b"/"].concat().into())
    }
}

/// The condition that no key of the name is older than this one.
pub(crate) fn none_older(own: &LeaderKey) -> Compare {
    let all = owner(&own.name);
    Compare {
        result: CompareResult::Greater as i32,
        range_end: all.range_end,
        ..created_at(&all.key, own.rev - 1)
    }
}

/// The watch of an observer that has read the [`owner`] with this header: of the leader's key, or without a leader of all
/// keys, because any of them may become the leader.
pub fn observation(
    name: &[u8],
    leader: Option<&KeyValue>,
    header: Option<ResponseHeader>,
) -> WatchCreateRequest {
    let keys = leader.map_or_else(|| owner(name), |leader| range(leader.key.clone()));
    watch(keys, header)
}

/// Changes the value of a contender's key. Does not succeed if the key is gone.
pub fn proclamation(own: &LeaderKey, value: Bytes) -> TxnRequest {
    while_present(own, put(&own.key, own.lease, value))
}

/// Deletes a contender's key if it still exists.
pub fn withdrawal(own: &LeaderKey) -> TxnRequest {
    while_present(own, delete(own.key.clone()))
}

/// A key that was deleted and created again has lost its place, so the revision counts too.
fn while_present(own: &LeaderKey, operation: RequestOp) -> TxnRequest {
    TxnRequest {
        compare: vec![created_at(&own.key, own.rev)],
        success: vec![operation],
        failure: Vec::new(),
    }
}

/// The key for a lease. etcd writes the lease id as a signed hexadecimal number.
fn key_of(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let lease = format!("/{sign}{:x}", lease.unsigned_abs());
    [name, lease.as_bytes()].concat().into()
}

/// The first key that each operation has read.
fn first_keys(response: TxnResponse) -> impl Iterator<Item = Option<KeyValue>> {
    let results = response.responses.into_iter();
    results.map(|result| match result.response {
        Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
        _ => None,
    })
}

/// Watches keys after the revision at which they were read.
fn watch(keys: RangeRequest, read: Option<ResponseHeader>) -> WatchCreateRequest {
    WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: read.unwrap_or_default().revision + 1,
        ..Default::default()
    }
}
