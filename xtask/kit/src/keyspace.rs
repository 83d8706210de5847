//! A reference model of etcd's MVCC keyspace. It keeps every version, and shares no code with the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{
        Compare, PutRequest,
        compare::{CompareResult, TargetUnion},
    },
    mvccpb::{Event, KeyValue, event::EventType},
};

/// The keys at all revisions. The writes between two calls to [`Self::commit`] form one transaction.
pub struct Keyspace {
    /// The revision of the last commit.
    pub revision: i64,
    /// All changes, in order.
    pub events: Vec<Event>,
    /// All versions of each key. A deletion has version 0.
    versions: BTreeMap<Bytes, Vec<KeyValue>>,
}

impl Default for Keyspace {
    fn default() -> Keyspace {
        Keyspace {
            revision: 1,
            events: Vec::new(),
            versions: BTreeMap::new(),
        }
    }
}

/// Whether a key is in the range of a request.
pub fn is_in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => start <= key,
        end => start <= key && key < end,
    }
}

impl Keyspace {
    /// The keys of a range at a revision.
    pub fn range(&self, start: &[u8], end: &[u8], revision: i64) -> Vec<KeyValue> {
        let keys = self.versions.range(Bytes::copy_from_slice(start)..);
        let keys = keys.take_while(|(key, _)| is_in_range(key, start, end));
        let kvs = keys.filter_map(|(_, versions)| {
            versions[..versions.partition_point(|kv| kv.mod_revision <= revision)].last()
        });
        kvs.filter(|kv| kv.version > 0).cloned().collect()
    }

    /// The current keys in a range, including the writes of the open transaction.
    pub fn current_range(&self, start: &[u8], end: &[u8]) -> Vec<KeyValue> {
        self.range(start, end, i64::MAX)
    }

    /// Evaluates a comparison of one key.
    pub fn evaluate_compare(&self, compare: &Compare) -> bool {
        let kv = self
            .current_range(&compare.key, b"")
            .pop()
            .unwrap_or_default();
        let order = match &compare.target_union {
            Some(TargetUnion::Version(version)) => kv.version.cmp(version),
            Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
            Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
            Some(TargetUnion::Value(value)) if kv.version > 0 => kv.value.cmp(value),
            _ => return false,
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Less => order.is_lt(),
            CompareResult::Greater => order.is_gt(),
        }
    }

    /// Puts a key, and returns its previous version.
    pub fn put(&mut self, put: &PutRequest) -> Option<KeyValue> {
        let previous = self.current_range(&put.key, b"").pop();
        let revision = self.revision + 1;
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease,
            mod_revision: revision,
            create_revision: previous.as_ref().map_or(revision, |kv| kv.create_revision),
            version: previous.as_ref().map_or(1, |kv| kv.version + 1),
        };
        self.record_change(EventType::Put, kv, previous.clone());
        previous
    }

    /// Deletes the keys of a range, and returns them.
    pub fn delete(&mut self, start: &[u8], end: &[u8]) -> Vec<KeyValue> {
        let deleted = self.current_range(start, end);
        for previous in &deleted {
            let kv = KeyValue {
                key: previous.key.clone(),
                mod_revision: self.revision + 1,
                ..KeyValue::default()
            };
            self.record_change(EventType::Delete, kv, Some(previous.clone()));
        }
        deleted
    }

    /// Commits the transaction. Returns whether it changed any key, and therefore advanced the revision.
    pub fn commit(&mut self) -> bool {
        let last = self.events.last().and_then(|event| event.kv.as_ref());
        let changed = last.is_some_and(|kv| kv.mod_revision > self.revision);
        self.revision += i64::from(changed);
        changed
    }

    fn record_change(&mut self, kind: EventType, kv: KeyValue, prev_kv: Option<KeyValue>) {
        let versions = self.versions.entry(kv.key.clone()).or_default();
        versions.push(kv.clone());
        self.events.push(Event {
            r#type: kind as i32,
            kv: Some(kv),
            prev_kv,
        });
    }
}
