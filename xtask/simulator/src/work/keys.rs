//! Requests for a few keys, which all clients share.

use std::time::Duration;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::{
    AuthenticateRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
    compare::{CompareResult, TargetUnion},
};
use node_bin::grpc::error::Result;
use rand::Rng;
use testkit::request;

use crate::{
    client::{BURST_PAUSE_MAX, Client, ROOT},
    system,
};

const KEYS: u32 = 8;

/// Sends a random request, with values of up to `bytes`.
pub async fn any(client: &mut Client, bytes: usize) -> Result<()> {
    let key = key(client);
    let bytes = client.random.random_range(0..=bytes);
    let mut read = request::get(&key);
    let recently = (client.revision - client.random.random_range(0..20)).max(1);
    match client.random.random_range(0..20) {
        0..6 => {
            let request = put(client, key, bytes);
            return client.call(request).await.map(drop);
        }
        6 => {
            let request = DeleteRangeRequest {
                range_end: [self::key(client), client.unique(0)].concat().into(),
                key,
                prev_kv: true,
            };
            return client.call(request).await.map(drop);
        }
        7..9 => {
            let recently = TargetUnion::ModRevision(recently);
            let unchanged = request::compare(&key, CompareResult::Less, recently);
            let puts = [key, "last".into()].map(|key| request::op(put(client, key, bytes)));
            let request = TxnRequest {
                compare: vec![unchanged],
                success: puts.into(),
                failure: vec![request::op(read)],
            };
            return client.call(request).await.map(drop);
        }
        9 => read = read_all(),
        10..12 => read.revision = recently,
        12..15 => read.serializable = true,
        _ => {}
    }
    client.call(read).await.map(drop)
}

/// Sends requests and occasional logins to random members for `time`. The history records their errors.
pub async fn burst(client: &mut Client, time: Duration) {
    client.backoff = Duration::ZERO;
    let end = system::now() + time;
    while system::now() < end {
        client.change_member();
        if client.random.random_ratio(1, 20) {
            let name = ROOT.into();
            let password = ROOT.into();
            drop(client.call(AuthenticateRequest { name, password }).await);
        } else {
            drop(any(client, 0).await);
        }
        client.rest(BURST_PAUSE_MAX).await;
    }
}

/// One of the shared keys.
pub fn key(client: &mut Client) -> Bytes {
    format!("key-{}", client.random.random_range(0..KEYS)).into()
}

/// A put of a new value.
pub fn put(client: &mut Client, key: Bytes, bytes: usize) -> PutRequest {
    PutRequest {
        key,
        value: client.unique(bytes),
        prev_kv: client.random.random(),
        ..Default::default()
    }
}

/// A linearizable read of all keys.
pub fn read_all() -> RangeRequest {
    request::range("a", "z")
}
