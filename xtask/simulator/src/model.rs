//! A simple model of etcd's keys and leases that shares no code with the store. It replays the log and retains the full
//! history.

mod auth;

use std::{collections::HashMap, ops::Range, time::Duration};

use kvstore::{
    ApplyError, Request,
    pb::{
        etcdserverpb::{
            InternalRaftRequest, PutRequest, RequestHeader, RequestOp, alarm_request::AlarmAction,
            request_op::Request as Operation,
        },
        mvccpb::KeyValue,
    },
};
use prost::Message;
use testkit::keyspace::Keyspace;

use self::auth::Auth;
use crate::history::{Applied, Entry};

/// The state after each entry of a log.
#[derive(Default)]
pub struct Model {
    pub keys: Keyspace,
    /// The log entries of writes, keyed by encoded request.
    pub writes: HashMap<Vec<u8>, Vec<WriteOutcome>>,
    /// The revisions of compactions, and when the first member applied them.
    pub compactions: Vec<(Duration, i64)>,
    pub leases: Vec<Lease>,
    /// When each revision was first applied by any member, starting with revision 2.
    revision_times: Vec<Duration>,
    /// Whether the `NOSPACE` alarm is raised.
    pub alarm: Timeline<bool>,
    pub auth: Auth,
}

/// The successive values of something, each with the time when a member first applied it. The initial value is the
/// default.
#[derive(Default)]
pub struct Timeline<T>(Vec<(Duration, T)>);

impl<T: Copy + Default> Timeline<T> {
    fn set(&mut self, at: Duration, value: T) {
        self.0.push((at, value));
    }

    fn last(&self) -> T {
        self.0.last().map_or_else(T::default, |(_, value)| *value)
    }

    /// The values that a linearizable read during this period may observe.
    pub fn values_during(&self, period: Range<Duration>) -> Vec<T> {
        let before = self.0.iter().rfind(|(at, _)| *at < period.start);
        let before = before.map_or_else(T::default, |(_, value)| *value);
        let changes = self.0.iter().filter(|(at, _)| period.contains(at));
        [before]
            .into_iter()
            .chain(changes.map(|(_, value)| *value))
            .collect()
    }
}

/// The index of a write's entry, and its result.
type WriteOutcome = (u64, Result<KvResponse, ApplyError>);

/// The contents of a KV service response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KvResponse {
    pub revision: i64,
    /// Whether the request has changed a key.
    pub changed: bool,
    /// The keys that were read, or the previous ones.
    pub keys: Vec<KeyValue>,
}

/// The lifetime of a lease, with the times when a member first applied its entries.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub id: i64,
    pub ttl: Duration,
    pub granted_at: Duration,
    pub revoked_at: Option<Duration>,
}

/// The request in an entry, with its header.
pub fn decode_request(entry: &Entry) -> Option<(Request, RequestHeader)> {
    let message = InternalRaftRequest::decode(entry.data.clone())
        .ok()
        .filter(|_| !entry.changes_members)?;
    let header = message.header.clone().unwrap_or_default();
    Some((Request::new(message)?, header))
}

impl Model {
    pub fn replay(log: &[&Applied]) -> Model {
        let mut model = Model::default();
        for applied in log {
            if let Some((request, header)) = decode_request(&applied.entry) {
                model.apply(applied, request, &header);
            }
            model
                .revision_times
                .resize(model.keys.revision as usize - 1, applied.at);
        }
        model
    }

    /// When the first member applied a revision that has an event.
    pub fn revision_time(&self, revision: i64) -> Duration {
        self.revision_times[revision as usize - 2]
    }

    /// The highest compaction revision that any member had applied at the given time.
    pub fn compact_revision_at(&self, at: Duration) -> i64 {
        let last = self
            .compactions
            .iter()
            .rfind(|(applied_at, _)| *applied_at <= at);
        last.map_or(0, |(_, revision)| *revision)
    }

    /// The lease that had this ID at the given time, or most recently before it.
    pub fn lease(&self, id: i64, at: Duration) -> Option<&Lease> {
        self.leases
            .iter()
            .rfind(|lease| lease.id == id && lease.granted_at <= at)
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
        let is_out_of_space = needs_space && self.alarm.last();
        let (encoded, operations) = match request {
            Request::Put(put) => (put.encode_to_vec(), vec![Operation::RequestPut(put)]),
            Request::DeleteRange(delete) => (
                delete.encode_to_vec(),
                vec![Operation::RequestDeleteRange(delete)],
            ),
            Request::Txn(txn) => {
                let succeeded = txn
                    .compare
                    .iter()
                    .all(|compare| self.keys.evaluate_compare(compare));
                let branch = if succeeded {
                    &txn.success
                } else {
                    &txn.failure
                };
                let operations = branch
                    .iter()
                    .filter_map(|RequestOp { request }| request.clone());
                (txn.encode_to_vec(), operations.collect())
            }
            Request::Compaction(compaction)
                if (self.compact_revision_at(at) + 1..=self.keys.revision)
                    .contains(&compaction.revision) =>
            {
                return self.compactions.push((at, compaction.revision));
            }
            Request::LeaseGrant(grant)
                if self.find_live_lease(grant.id).is_none() && !is_out_of_space =>
            {
                let id = grant.id;
                let ttl = Duration::from_secs(grant.ttl as u64);
                return self.leases.push(Lease {
                    id,
                    ttl,
                    granted_at: at,
                    revoked_at: None,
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
        let result = if is_out_of_space {
            Err(ApplyError::NoSpace)
        } else {
            self.auth
                .authorize(header)
                .and_then(|()| self.write(operations))
        };
        self.writes
            .entry(encoded)
            .or_default()
            .push((applied.index, result));
    }

    fn find_live_lease(&self, id: i64) -> Option<usize> {
        self.leases
            .iter()
            .position(|lease| lease.id == id && lease.revoked_at.is_none())
    }

    /// Runs operations in one revision.
    fn write(&mut self, operations: Vec<Operation>) -> Result<KvResponse, ApplyError> {
        let is_lease_missing =
            |put: &PutRequest| put.lease != 0 && self.find_live_lease(put.lease).is_none();
        if operations.iter().any(
            |operation| matches!(operation, Operation::RequestPut(put) if is_lease_missing(put)),
        ) {
            return Err(ApplyError::LeaseNotFound);
        }
        let mut keys = Vec::new();
        for operation in operations {
            match operation {
                Operation::RequestRange(range) => {
                    keys.extend(self.keys.current_range(&range.key, &range.range_end))
                }
                Operation::RequestPut(put) => {
                    keys.extend(self.keys.put(&put).filter(|_| put.prev_kv))
                }
                Operation::RequestDeleteRange(delete) => {
                    let deleted = self.keys.delete(&delete.key, &delete.range_end);
                    keys.extend(deleted.into_iter().filter(|_| delete.prev_kv));
                }
                // No simulated client nests transactions.
                Operation::RequestTxn(_) => {}
            }
        }
        let changed = self.keys.commit();
        Ok(KvResponse {
            revision: self.keys.revision,
            changed,
            keys,
        })
    }

    fn revoke(&mut self, id: i64, at: Duration, may_write: bool) {
        let mut keys = self.keys.current_range(b"", b"\0");
        keys.retain(|kv| kv.lease == id);
        if let Some(index) = self.find_live_lease(id)
            && (may_write || keys.is_empty())
        {
            self.leases[index].revoked_at = Some(at);
            for kv in keys {
                self.keys.delete(&kv.key, b"");
            }
            self.keys.commit();
        }
    }
}
