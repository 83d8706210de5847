//! Checks that members have the same KV hash as each other, and as a store that had no faults.

use std::{collections::BTreeMap, error::Error, sync::Arc};

use bytes::Bytes;
use kvstore::{
    Request, Store, StoreConfig, backend::memory::MemoryBackend, pb::etcdserverpb::HashKvRequest,
};

use super::{CheckResult, report_violation};
use crate::{
    history::{Applied, History},
    model::decode_request,
};

pub fn check_hashes_match(history: &History, log: &[&Applied]) -> CheckResult {
    let mut hashes = BTreeMap::new();
    for (rpc, response) in history.responses::<HashKvRequest>() {
        let revisions = (response.compact_revision, response.hash_revision);
        let (first, hash) = *hashes.entry(revisions).or_insert((rpc, response.hash));
        if hash != response.hash {
            return report_violation(
                "hash: two members differ",
                rpc.finished_at,
                format!("{first}\n{rpc}"),
            );
        }
    }
    let store = match replay(log) {
        Ok(store) => store,
        Err(error) => {
            return report_violation(
                "hash: a new store cannot apply the log",
                history.end,
                error.to_string(),
            );
        }
    };
    for ((compact_revision, revision), (rpc, hash)) in hashes {
        if let Ok((expected, _)) = store.reader().hash_kv(revision)
            && expected.compact_revision == compact_revision
            && expected.hash != hash
        {
            let evidence = format!("{rpc}\na store without faults has {expected:?}");
            return report_violation(
                "hash: a member differs from its log",
                rpc.finished_at,
                evidence,
            );
        }
    }
    Ok(())
}

/// Builds an in-memory store by applying all entries except those about members.
pub fn replay(log: &[&Applied]) -> Result<Store, Box<dyn Error>> {
    let mut config = StoreConfig::new("");
    // The store's threads are not simulated, so these hashes would be computed at different times in each run.
    config.hash_compactions = false;
    let mut store = Store::open_on(config, Arc::new(MemoryBackend::default()))?;
    for Applied { index, entry, .. } in log {
        let data = match decode_request(entry) {
            None | Some((Request::ClusterMemberAttrSet(_), _)) => &Bytes::new(),
            Some(_) => &entry.data,
        };
        store.apply(*index, entry.term, data)?;
    }
    store.publish()?;
    Ok(store)
}
