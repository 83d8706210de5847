//! A plain model of etcd's keys and leases, which shares no code with the store. It replays the log and forgets nothing.

mod auth;

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use kvstore::{
    ApplyError, Request,
    pb::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, InternalRaftRequest, PutRequest, RequestHeader, RequestOp,
            alarm_request::AlarmAction,
            compare::{CompareResult, TargetUnion},
            request_op::Request as Operation,
        },
        mvccpb::{Event, KeyValue, event::EventType},
    },
};
use prost::Message;

use self::auth::Auth;
use crate::history::{Applied, Entry};

/// The state after each entry of a log.
#[derive(Default)]
pub struct Model {
    pub revision: i64,
    /// All changes, in order.
    pub events: Vec<Event>,
    /// The entries of writes, by their encoded requests.
    pub writes: HashMap<Vec<u8>, Vec<Written>>,
    /// The revisions of compactions, and when the first member applied them.
    pub compactions: Vec<(Duration, i64)>,
    pub leases: Vec<Lease>,
    /// When the first member applied each revision, from the second on.
    revised: Vec<Duration>,
    /// Whether the alarm `NOSPACE` is raised.
    pub alarm: Timeline<bool>,
    pub auth: Auth,
    /// All versions of each key. A deletion has version 0.
    versions: BTreeMap<Bytes, Vec<KeyValue>>,
}

/// The values of something, with the times at which the first member applied them. It begins with the default.
#[derive(Default)]
pub struct Timeline<T>(Vec<(Duration, T)>);

impl<T: Copy + Default> Timeline<T> {
    fn set(&mut self, at: Duration, value: T) {
        self.0.push((at, value));
    }

    fn last(&self) -> T {
        self.0.last().map_or_else(T::default, |(_, value)| *value)
    }

    /// The values that a linearizable read in this time may see.
    pub fn during(&self, time: Range<Duration>) -> Vec<T> {
        let before = self.0.iter().rfind(|(at, _)| *at < time.start);
        let before = before.map_or_else(T::default, |(_, value)| *value);
        let within = self.0.iter().filter(|(at, _)| time.contains(at));
        [before]
            .into_iter()
            .chain(within.map(|(_, value)| *value))
            .collect()
    }
}

/// The index of a write's entry, and its result.
type Written = (u64, Result<Answer, ApplyError>);

/// What an answer of the KV service says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    pub revision: i64,
    /// Whether the request has changed a key.
    pub changed: bool,
    /// The keys that were read, or the previous ones.
    pub keys: Vec<KeyValue>,
}

/// The life of a lease, with the times at which the first member applied its entries.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub id: i64,
    pub ttl: Duration,
    pub granted: Duration,
    pub revoked: Option<Duration>,
}

/// The request in an entry, with its header.
pub fn request_of(entry: &Entry) -> Option<(Request, RequestHeader)> {
    let message = InternalRaftRequest::decode(entry.data.clone())
        .ok()
        .filter(|_| !entry.changes_members)?;
    let header = message.header.clone().unwrap_or_default();
    Some((Request::new(message)?, header))
}

/// Whether a key is in a range of a request.
pub fn is_within(key: &Bytes, first: &Bytes, end: &Bytes) -> bool {
    match end.is_empty() {
        true => key == first,
        false => first <= key && key < end,
    }
}

impl Model {
    pub fn replay(log: &[&Applied]) -> Model {
        let mut model = Model {
            revision: 1,
            ..Model::default()
        };
        for applied in log {
            if let Some((request, header)) = request_of(&applied.entry) {
                model.apply(applied, request, &header);
            }
            model
                .revised
                .resize(model.revision as usize - 1, applied.at);
        }
        model
    }

    /// The keys of a range at a revision.
    pub fn range(&self, first: &Bytes, end: &Bytes, revision: i64) -> Vec<KeyValue> {
        let keys = self
            .versions
            .range(first.clone()..)
            .take_while(|(key, _)| is_within(key, first, end));
        let found = keys.filter_map(|(_, all)| {
            all[..all.partition_point(|kv| kv.mod_revision <= revision)].last()
        });
        found.filter(|kv| kv.version > 0).cloned().collect()
    }

    /// When the first member applied a revision that has an event.
    pub fn time_of(&self, revision: i64) -> Duration {
        self.revised[revision as usize - 2]
    }

    /// The highest compaction that any member had applied at a time.
    pub fn compacted(&self, at: Duration) -> i64 {
        let last = self.compactions.iter().rfind(|(applied, _)| *applied <= at);
        last.map_or(0, |(_, revision)| *revision)
    }

    /// The lease that had this id at a time, or last before it.
    pub fn lease(&self, id: i64, at: Duration) -> Option<&Lease> {
        self.leases
            .iter()
            .rfind(|lease| lease.id == id && lease.granted <= at)
    }

    fn apply(&mut self, applied: &Applied, request: Request, header: &RequestHeader) {
        let at = applied.at;
        let is_put =
            |operation: &RequestOp| matches!(operation.request, Some(Operation::RequestPut(_)));
        let needs_space = match &request {
            Request::Put(_) | Request::LeaseGrant(_) => true,
            Request::Txn(txn) => txn.success.iter().chain(&txn.failure).any(is_put),
            _ => false,
        };
        let lacks_space = needs_space && self.alarm.last();
        let (encoded, operations) = match request {
            Request::Put(put) => (put.encode_to_vec(), vec![Operation::RequestPut(put)]),
            Request::DeleteRange(delete) => (
                delete.encode_to_vec(),
                vec![Operation::RequestDeleteRange(delete)],
            ),
            Request::Txn(txn) => {
                let holds = txn.compare.iter().all(|compare| self.holds(compare));
                let branch = if holds { &txn.success } else { &txn.failure };
                let operations = branch
                    .iter()
                    .filter_map(|RequestOp { request }| request.clone());
                (txn.encode_to_vec(), operations.collect())
            }
            Request::Compaction(to)
                if (self.compacted(at) + 1..=self.revision).contains(&to.revision) =>
            {
                return self.compactions.push((at, to.revision));
            }
            Request::LeaseGrant(grant) if self.living(grant.id).is_none() && !lacks_space => {
                let (id, ttl) = (grant.id, Duration::from_secs(grant.ttl as u64));
                return self.leases.push(Lease {
                    id,
                    ttl,
                    granted: at,
                    revoked: None,
                });
            }
            Request::LeaseRevoke(revoke) => {
                return self.revoke(revoke.id, at, self.auth.is_root(header));
            }
            Request::Alarm(alarm) if alarm.action() != AlarmAction::Get => {
                return self.alarm.set(at, alarm.action() == AlarmAction::Activate);
            }
            other => return self.auth.apply(at, other, header),
        };
        let result = match lacks_space {
            true => Err(ApplyError::NoSpace),
            false => self
                .auth
                .permit(header)
                .and_then(|()| self.write(operations)),
        };
        self.writes
            .entry(encoded)
            .or_default()
            .push((applied.index, result));
    }

    fn now(&self, first: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        self.range(first, end, i64::MAX)
    }

    fn living(&self, id: i64) -> Option<usize> {
        self.leases
            .iter()
            .position(|lease| lease.id == id && lease.revoked.is_none())
    }

    /// Knows the comparisons of simulated clients and of locks.
    fn holds(&self, compare: &Compare) -> bool {
        let kv = self
            .now(&compare.key, &Bytes::new())
            .pop()
            .unwrap_or_default();
        match (compare.result(), &compare.target_union) {
            (CompareResult::Less, Some(TargetUnion::ModRevision(revision))) => {
                kv.mod_revision < *revision
            }
            (CompareResult::Equal, Some(TargetUnion::CreateRevision(revision))) => {
                kv.create_revision == *revision
            }
            _ => false,
        }
    }

    /// Runs operations in one revision.
    fn write(&mut self, operations: Vec<Operation>) -> Result<Answer, ApplyError> {
        let lacks_lease = |put: &PutRequest| put.lease != 0 && self.living(put.lease).is_none();
        if operations
            .iter()
            .any(|operation| matches!(operation, Operation::RequestPut(put) if lacks_lease(put)))
        {
            return Err(ApplyError::LeaseNotFound);
        }
        let (before, mut keys) = (self.events.len(), Vec::new());
        for operation in operations {
            match operation {
                Operation::RequestRange(range) => {
                    keys.extend(self.now(&range.key, &range.range_end))
                }
                Operation::RequestPut(put) => keys.extend(self.put(put)),
                Operation::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv,
                }) => {
                    let deleted = self.now(&key, &range_end);
                    self.delete(&deleted);
                    keys.extend(deleted.into_iter().filter(|_| prev_kv));
                }
                // No simulated client nests transactions.
                Operation::RequestTxn(_) => {}
            }
        }
        let changed = self.events.len() > before;
        self.revision += i64::from(changed);
        Ok(Answer {
            revision: self.revision,
            changed,
            keys,
        })
    }

    fn put(&mut self, put: PutRequest) -> Option<KeyValue> {
        let (previous, revision) = (self.now(&put.key, &Bytes::new()).pop(), self.revision + 1);
        let kv = KeyValue {
            key: put.key,
            value: put.value,
            lease: put.lease,
            mod_revision: revision,
            create_revision: previous.as_ref().map_or(revision, |kv| kv.create_revision),
            version: previous.as_ref().map_or(1, |kv| kv.version + 1),
        };
        self.change(EventType::Put, kv, previous.clone());
        previous.filter(|_| put.prev_kv)
    }

    fn delete(&mut self, keys: &[KeyValue]) {
        for previous in keys {
            let (key, mod_revision) = (previous.key.clone(), self.revision + 1);
            let kv = KeyValue {
                key,
                mod_revision,
                ..KeyValue::default()
            };
            self.change(EventType::Delete, kv, Some(previous.clone()));
        }
    }

    fn revoke(&mut self, id: i64, at: Duration, may_write: bool) {
        let newest = self.versions.values().filter_map(|all| all.last());
        let keys: Vec<_> = newest.filter(|kv| kv.lease == id).cloned().collect();
        if let Some(lease) = self.living(id)
            && (may_write || keys.is_empty())
        {
            self.leases[lease].revoked = Some(at);
            self.delete(&keys);
            self.revision += i64::from(!keys.is_empty());
        }
    }

    fn change(&mut self, kind: EventType, kv: KeyValue, prev_kv: Option<KeyValue>) {
        self.versions
            .entry(kv.key.clone())
            .or_default()
            .push(kv.clone());
        self.events.push(Event {
            r#type: kind as i32,
            kv: Some(kv),
            prev_kv,
        });
    }
}
