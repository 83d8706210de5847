//! Requests for a few keys, which all clients share.

use std::time::Duration;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::{
    AuthenticateRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
    compare::{CompareResult, TargetUnion},
};
use node_api::grpc::error::Result;
use rand::RngExt;
use testkit::request;

use crate::{
    client::{Client, MAX_BURST_DELAY, ROOT},
    system,
};

const KEY_COUNT: u32 = 8;

/// Sends a random request, with values of up to `max_bytes`.
pub async fn send_random_request(client: &mut Client, max_bytes: usize) -> Result<()> {
    let key = random_key(client);
    let bytes = client.rng.random_range(0..=max_bytes);
    let mut read = request::get(&key);
    let recent_revision = (client.revision - client.rng.random_range(0..20)).max(1);
    match client.rng.random_range(0..20) {
        0..6 => {
            let request = put_request(client, key, bytes);
            return client.call(request).await.map(drop);
        }
        6 => {
            let request = DeleteRangeRequest {
                range_end: [self::random_key(client), client.unique_value(0)]
                    .concat()
                    .into(),
                key,
                prev_kv: true,
            };
            return client.call(request).await.map(drop);
        }
        7..9 => {
            let target = TargetUnion::ModRevision(recent_revision);
            let unchanged = request::compare(&key, CompareResult::Less, target);
            let puts = [key, "last".into()].map(|key| request::op(put_request(client, key, bytes)));
            let request = TxnRequest {
                compare: vec![unchanged],
                success: puts.into(),
                failure: vec![request::op(read)],
            };
            return client.call(request).await.map(drop);
        }
        9 => read = read_all(),
        10..12 => read.revision = recent_revision,
        12..15 => read.serializable = true,
        _ => {}
    }
    client.call(read).await.map(drop)
}

/// Sends requests and occasional logins to random members for `duration`. The history records their errors.
pub async fn burst(client: &mut Client, duration: Duration) {
    client.backoff = Duration::ZERO;
    let end = system::now() + duration;
    while system::now() < end {
        client.switch_to_random_member();
        if client.rng.random_ratio(1, 20) {
            let name = ROOT.into();
            let password = ROOT.into();
            drop(client.call(AuthenticateRequest { name, password }).await);
        } else {
            drop(send_random_request(client, 0).await);
        }
        client.sleep_up_to(MAX_BURST_DELAY).await;
    }
}

/// One of the shared keys.
pub fn random_key(client: &mut Client) -> Bytes {
    format!("key-{}", client.rng.random_range(0..KEY_COUNT)).into()
}

/// Builds a put of a new value.
pub fn put_request(client: &mut Client, key: Bytes, bytes: usize) -> PutRequest {
    PutRequest {
        key,
        value: client.unique_value(bytes),
        prev_kv: client.rng.random(),
        ..Default::default()
    }
}

/// A linearizable read of all keys.
pub fn read_all() -> RangeRequest {
    request::range("a", "z")
}
