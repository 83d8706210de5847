//! Members have the same hash of their keys as each other, and as a store that had no faults.

use std::{collections::BTreeMap, error::Error, sync::Arc};

use bytes::Bytes;
use kvstore::{
    Request, Store, StoreConfig, backend::memory::MemoryBackend, pb::etcdserverpb::HashKvRequest,
};

use super::{Checked, broken};
use crate::{
    history::{Applied, History},
    model::request_of,
};

pub fn equal(history: &History, log: &[&Applied]) -> Checked {
    let mut hashes = BTreeMap::new();
    for (call, response) in history.answers::<HashKvRequest>() {
        let revisions = (response.compact_revision, response.hash_revision);
        let (first, hash) = *hashes.entry(revisions).or_insert((call, response.hash));
        if hash != response.hash {
            return broken(
                "hash: two members differ",
                call.ended,
                format!("{first}\n{call}"),
            );
        }
    }
    let store = match replay(log) {
        Ok(store) => store,
        Err(error) => {
            return broken(
                "hash: a new store cannot apply the log",
                history.end,
                error.to_string(),
            );
        }
    };
    for ((compacted, revision), (call, hash)) in hashes {
        if let Ok((right, _)) = store.reader().hash_kv(revision)
            && right.compact_revision == compacted
            && right.hash != hash
        {
            let evidence = format!("{call}\na store without faults has {right:?}");
            return broken("hash: a member differs from its log", call.ended, evidence);
        }
    }
    Ok(())
}

/// A store in memory with all entries but those about members.
pub fn replay(log: &[&Applied]) -> Result<Store, Box<dyn Error>> {
    let mut config = StoreConfig::new("");
    // Its threads are real, so these hashes would come at different times in each run.
    config.hash_compactions = false;
    let mut store = Store::open_on(config, Arc::new(MemoryBackend::default()))?;
    for Applied { index, entry, .. } in log {
        let data = match request_of(entry) {
            None | Some((Request::ClusterMemberAttrSet(_), _)) => &Bytes::new(),
            Some(_) => &entry.data,
        };
        store.apply(*index, entry.term, data)?;
    }
    store.publish()?;
    Ok(store)
}
