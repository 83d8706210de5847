//! The expected state of the member: the applied entries and two states computed from them.
//!
//! [`Ledger`] records the entries that the state machine applies; an applied entry must keep its index forever.
//! [`Model`] applies them to the reference model of the keyspace. It also contains a real store without faults, for
//! comparing hashes.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use kvstore::{
    KeyValueHash, Reader, Store, StoreConfig,
    backend::memory::MemoryBackend,
    pb::{
        etcdserverpb::{InternalRaftRequest, RequestOp, request_op::Request},
        mvccpb::KeyValue,
    },
};
use parking_lot::Mutex;
use prost::Message;
use testkit::{keyspace::Keyspace, request::op};
use transport_core::raftpb::{ConfState, Entry, decode_conf_change};

/// The applied entries by index, starting with 1.
#[derive(Default)]
pub(crate) struct Ledger(Mutex<LedgerState>);

#[derive(Default)]
struct LedgerState {
    entries: Vec<Entry>,
    conf_states: HashMap<u64, ConfState>,
    violation: Option<String>,
}

impl Ledger {
    /// Records an applied entry.
    pub(crate) fn record_entry(&self, entry: &Entry) {
        let ledger_state = &mut *self.0.lock();
        let next = ledger_state.entries.len() as u64 + 1;
        let message = match entry.index.cmp(&next) {
            std::cmp::Ordering::Equal => {
                ledger_state.entries.push(entry.clone());
                return;
            }
            std::cmp::Ordering::Greater => {
                format!("entry {} is applied after {}", entry.index, next - 1)
            }
            std::cmp::Ordering::Less => {
                let recorded_entry = &ledger_state.entries[entry.index as usize - 1];
                if recorded_entry == entry {
                    return;
                }
                format!(
                    "entry {} was of term {} and is of term {}",
                    entry.index, recorded_entry.term, entry.term
                )
            }
        };
        ledger_state.violation.get_or_insert(message);
    }

    /// Records raft's configuration after the entry at `index`.
    pub(crate) fn record_conf_state(&self, index: u64, state: &ConfState) {
        self.0.lock().conf_states.insert(index, state.clone());
    }

    /// The first inconsistency between two applications of the same entry.
    pub(crate) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    /// Index of the last applied entry.
    pub(crate) fn last_index(&self) -> u64 {
        self.0.lock().entries.len() as u64
    }
}

/// The effect of a request on the keys.
pub(crate) struct Effect {
    /// The revision after the request.
    pub revision: i64,
    /// The written keys with their values; `None` for deleted keys.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
}

/// The key space after a number of entries.
pub(crate) struct Model {
    keys: Keyspace,
    pub compact_revision: i64,
    applied: u64,
    effects: HashMap<u64, Effect>,
    reference_store: Store,
}

impl Model {
    pub(crate) fn new() -> Self {
        let reference_store = Store::open_on(
            StoreConfig::new("unused"),
            Arc::new(MemoryBackend::default()),
        );
        Model {
            keys: Keyspace::default(),
            compact_revision: -1,
            applied: 0,
            effects: HashMap::new(),
            reference_store: reference_store.expect("an empty backend in memory"),
        }
    }

    /// Applies the entries that were added to the ledger.
    pub(crate) fn catch_up(&mut self, ledger: &Ledger) -> Result<(), String> {
        let (new_entries, conf_states) = {
            let ledger_state = ledger.0.lock();
            (
                ledger_state.entries[self.applied as usize..].to_vec(),
                ledger_state.conf_states.clone(),
            )
        };
        for entry in new_entries {
            self.applied = entry.index;
            if entry.entry_type != 0 {
                let change =
                    decode_conf_change(entry.data.clone()).map_err(|error| error.to_string())?;
                self.reference_store
                    .conf_change(entry.index, &change)
                    .map_err(|error| error.to_string())?;
                let state = conf_states.get(&entry.index).cloned().unwrap_or_default();
                self.reference_store
                    .set_conf_state(entry.index, entry.term, &state)
                    .map_err(|error| error.to_string())?;
                continue;
            }
            self.reference_store
                .apply(entry.index, entry.term, &entry.data)
                .map_err(|error| error.to_string())?;
            if !entry.data.is_empty() {
                let request = InternalRaftRequest::decode(&entry.data[..])
                    .map_err(|error| error.to_string())?;
                self.apply(&request);
            }
        }
        self.reference_store
            .publish()
            .map_err(|error| error.to_string())
    }

    fn apply(&mut self, request: &InternalRaftRequest) {
        let mut operations = Vec::from_iter(request.put.clone().map(op));
        operations.extend(request.delete_range.clone().map(op));
        if let Some(txn) = &request.txn {
            let succeeded = txn
                .compare
                .iter()
                .all(|compare| self.keys.evaluate_compare(compare));
            operations.clone_from(if succeeded {
                &txn.success
            } else {
                &txn.failure
            });
        }
        let mut writes = Vec::new();
        for RequestOp { request } in operations {
            match request {
                Some(Request::RequestPut(put)) => {
                    self.keys.put(&put);
                    writes.push((put.key, Some(put.value)));
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let deleted = self.keys.delete(&delete.key, &delete.range_end);
                    writes.extend(deleted.into_iter().map(|kv| (kv.key, None)));
                }
                _ => {}
            }
        }
        if let Some(compaction) = &request.compaction
            && compaction.revision > self.compact_revision
            && compaction.revision <= self.keys.revision
        {
            self.compact_revision = compaction.revision;
        }
        self.keys.commit();
        let id = request.header.as_ref().map_or(0, |header| header.id);
        self.effects.insert(
            id,
            Effect {
                revision: self.keys.revision,
                writes,
            },
        );
    }

    pub(crate) fn revision(&self) -> i64 {
        self.keys.revision
    }

    /// The current keys and values.
    pub(crate) fn rows(&self) -> Vec<KeyValue> {
        self.keys.current_range(b"", b"\0")
    }

    /// The effect of the request with this id; `None` if it was not applied.
    pub(crate) fn effect(&self, id: u64) -> Option<&Effect> {
        self.effects.get(&id)
    }

    /// The expected hash at `revision`.
    pub(crate) fn hash(&self, revision: i64) -> Result<KeyValueHash, String> {
        hash(&self.reference_store.reader(), revision)
    }
}

/// The hash of a store at `revision`.
pub(crate) fn hash(reader: &Reader, revision: i64) -> Result<KeyValueHash, String> {
    reader
        .hash_kv(revision)
        .map(|(hash, _)| hash)
        .map_err(|error| format!("HashKV of {revision}: {error}"))
}
