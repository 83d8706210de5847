//! A client that remembers its acknowledged writes, and looks for them at members that say that they are ready.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;

use super::{put, read_all};
use crate::{
    client::{Client, ask_readiness},
    history::Sign,
};

const TIMEOUT: Duration = Duration::from_millis(500);

/// Writes a new key at one member, and reads all keys at another.
pub async fn write_and_look(client: &mut Client, acknowledged: &mut BTreeSet<Bytes>) {
    client.timeout = TIMEOUT;
    client.is_unlucky = false;
    let is_own = |client: &Client| !client.cluster.is_stranger(client.member);
    let key = Bytes::from([b"k", &client.unique(0)[..]].concat());
    let request = put(client, key.clone(), 0);
    if is_own(client) && client.call(request).await.is_ok() {
        acknowledged.insert(key);
    }
    client.change_member();
    let member = client.member;
    if ask_readiness(client).await.is_ok_and(|is_ready| is_ready)
        && is_own(client)
        && let Ok(found) = client.call(read_all()).await
    {
        let found = BTreeSet::from_iter(found.kvs.into_iter().map(|kv| kv.key));
        let mut pages = client.cluster.journal.open();
        pages.count("looks for all writes");
        if let Some(key) = acknowledged.difference(&found).next() {
            pages.sign(member, Sign::Lacks(key.clone()));
        }
    }
}
