//! A plain model of etcd's keys and leases, which shares no code with the store. It replays the log and forgets nothing.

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

impl Model {
    pub fn replay(log: &[&Applied]) -> Model {
        let mut model = Model::default();
        for applied in log {
            if let Some((request, header)) = request_of(&applied.entry) {
                model.apply(applied, request, &header);
            }
            model
                .revised
                .resize(model.keys.revision as usize - 1, applied.at);
        }
        model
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
                let holds = txn.compare.iter().all(|compare| self.keys.holds(compare));
                let branch = if holds { &txn.success } else { &txn.failure };
                let operations = branch
                    .iter()
                    .filter_map(|RequestOp { request }| request.clone());
                (txn.encode_to_vec(), operations.collect())
            }
            Request::Compaction(to)
                if (self.compacted(at) + 1..=self.keys.revision).contains(&to.revision) =>
            {
                return self.compactions.push((at, to.revision));
            }
            Request::LeaseGrant(grant) if self.living(grant.id).is_none() && !lacks_space => {
                let id = grant.id;
                let ttl = Duration::from_secs(grant.ttl as u64);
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

    fn living(&self, id: i64) -> Option<usize> {
        self.leases
            .iter()
            .position(|lease| lease.id == id && lease.revoked.is_none())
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
        let mut keys = Vec::new();
        for operation in operations {
            match operation {
                Operation::RequestRange(range) => {
                    keys.extend(self.keys.now(&range.key, &range.range_end))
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
        Ok(Answer {
            revision: self.keys.revision,
            changed,
            keys,
        })
    }

    fn revoke(&mut self, id: i64, at: Duration, may_write: bool) {
        let mut keys = self.keys.now(b"", b"\0");
        keys.retain(|kv| kv.lease == id);
        if let Some(lease) = self.living(id)
            && (may_write || keys.is_empty())
        {
            self.leases[lease].revoked = Some(at);
            for kv in keys {
                self.keys.delete(&kv.key, b"");
            }
            self.keys.commit();
        }
    }
}
