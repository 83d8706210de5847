//! A client that remembers its acknowledged writes, and checks for them on members that report ready.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;

use super::{put_request, read_all};
use crate::{
    client::{Client, query_readiness},
    history::Observation,
};

const TIMEOUT: Duration = Duration::from_millis(500);

/// Writes a new key on one member, and reads all keys from another.
pub async fn write_and_verify(client: &mut Client, acknowledged_keys: &mut BTreeSet<Bytes>) {
    client.timeout = TIMEOUT;
    client.is_flaky = false;
    let is_cluster_member = |client: &Client| !client.cluster.is_foreign(client.member);
    let key = Bytes::from([b"k", &client.unique_value(0)[..]].concat());
    let request = put_request(client, key.clone(), 0);
    if is_cluster_member(client) && client.call(request).await.is_ok() {
        acknowledged_keys.insert(key);
    }
    client.switch_to_random_member();
    let member = client.member;
    if query_readiness(client).await.is_ok_and(|is_ready| is_ready)
        && is_cluster_member(client)
        && let Ok(response) = client.call(read_all()).await
    {
        let found_keys = BTreeSet::from_iter(response.kvs.into_iter().map(|kv| kv.key));
        let mut journal = client.cluster.journal.lock();
        journal.count("looks for all writes");
        if let Some(key) = acknowledged_keys.difference(&found_keys).next() {
            journal.record_observation(member, Observation::Lacks(key.clone()));
        }
    }
}
