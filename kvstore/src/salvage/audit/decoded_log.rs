//! Decodes the entries' requests, and determines whether each was rejected because of an alarm, auth or a missing
//! lease.
//!
//! The database only holds the latest alarms, auth state and leases, so it can only decide this for entries after their
//! last change. For an earlier entry, the outcome is derived from preceding changes in the log. If the log has none,
//! the outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use transport_core::raftpb::{Entry, EntryType};

use crate::{
    alarm::Alarms,
    apply::{Decoded, decode},
    auth::Identity,
    backend::Batch,
    lease::TTL_MAX_S,
    mvcc::KeyInterval,
    operation::Operation,
    pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, alarm_request::AlarmAction, request_op,
    },
    reader::Reader,
    request::Request,
};

/// Whether a request was accepted, was rejected, or cannot be shown to be either. The results of several checks are
/// combined by taking their maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Accepted,
    Unknown,
    Rejected,
}

/// An entry with a v3 request.
pub(super) struct DecodedEntry {
    pub index: u64,
    pub user: Identity,
    pub request: Request,
    /// The outcome of the alarm and auth checks.
    pub verdict: Verdict,
}

/// An operation that may write.
#[derive(Clone, Copy)]
pub(super) enum Change<'r> {
    Put(&'r PutRequest),
    Delete(KeyInterval<'r>),
}

impl<'r> Change<'r> {
    pub(super) fn delete(request: &'r DeleteRangeRequest) -> Self {
        Change::Delete(KeyInterval::new(&request.key, &request.range_end))
    }

    pub(super) fn keys(self) -> KeyInterval<'r> {
        match self {
            Change::Put(put) => KeyInterval::One(&put.key),
            Change::Delete(keys) => keys,
        }
    }

    pub(super) fn deletes(self, key: &[u8]) -> bool {
        matches!(self, Change::Delete(keys) if keys.contains(key))
    }

    /// Returns whether the operation is rejected if its key does not exist.
    pub(super) fn needs_key(self) -> bool {
        matches!(self, Change::Put(put) if put.ignore_value || put.ignore_lease)
    }
}

/// Returns the puts and deletes among these operations.
pub(super) fn collect_changes(operations: Vec<&request_op::Request>) -> Vec<Change<'_>> {
    let changes = operations
        .into_iter()
        .filter_map(|operation| match operation {
            request_op::Request::RequestPut(put) => Some(Change::Put(put)),
            request_op::Request::RequestDeleteRange(delete) => Some(Change::delete(delete)),
            _ => None,
        });
    changes.collect()
}

/// Flattens a branch into a list of operations. Each nested transaction is followed by the operations of both its
/// branches.
pub(super) fn flatten(branch: &[RequestOp]) -> Vec<&request_op::Request> {
    let mut operations = Vec::new();
    for operation in branch.iter().flat_map(|operation| &operation.request) {
        operations.push(operation);
        if let request_op::Request::RequestTxn(txn) = operation {
            operations.extend(
                [&txn.success, &txn.failure]
                    .into_iter()
                    .flat_map(|b| flatten(b)),
            );
        }
    }
    operations
}

impl DecodedEntry {
    /// Returns the operations of both branches if the request is a transaction.
    pub(super) fn operations(&self) -> Vec<&request_op::Request> {
        match &self.request {
            Request::Txn(txn) => [flatten(&txn.success), flatten(&txn.failure)].concat(),
            _ => Vec::new(),
        }
    }

    /// Returns all puts and deletes in the request, from both branches of a transaction.
    pub(super) fn changes(&self) -> Vec<Change<'_>> {
        match &self.request {
            Request::Put(put) => vec![Change::Put(put)],
            Request::DeleteRange(delete) => vec![Change::delete(delete)],
            _ => collect_changes(self.operations()),
        }
    }

    /// Returns the keys that the request may attach to a lease.
    fn leased_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.changes()
            .into_iter()
            .filter_map(|change| match change {
                Change::Put(put) if put.lease != 0 => Some(&put.key),
                _ => None,
            })
    }
}

/// The decoded raft entries, both before and after the database's consistent index.
pub(super) struct DecodedLog {
    reader: Reader,
    entries: Vec<DecodedEntry>,
    /// Number of `entries` that have been applied to the database.
    applied_count: usize,
    /// Lease grants and revocations, keyed by lease ID and entry index. Each value holds whether the entry is a grant,
    /// and whether it was accepted.
    leases: BTreeMap<(i64, u64), (bool, Verdict)>,
    /// The keys that an entry may have attached to a lease.
    leased_keys: BTreeSet<Bytes>,
    /// Index of the last entry that revokes a lease whose grant is not among the decoded entries.
    last_ungranted_revoke: u64,
}

impl DecodedLog {
    /// Decodes the entries. `index` is the last entry that has been applied to the database behind `reader`.
    pub(super) fn decode(reader: &Reader, index: u64, entries: &[&Entry]) -> DecodedLog {
        let mut decoded = Vec::new();
        let is_normal = |entry: &&&Entry| entry.kind() == Some(EntryType::Normal);
        for entry in entries.iter().filter(is_normal) {
            match decode(&entry.data) {
                Ok(Decoded::V3 { user, request, .. }) => decoded.push(DecodedEntry {
                    index: entry.index,
                    user,
                    request,
                    verdict: Verdict::Unknown,
                }),
                // A newer version wrote this entry, so its effect is unknown.
                Err(_) if entry.index <= index => decoded.clear(),
                _ => {}
            }
        }
        let mut log = DecodedLog {
            reader: reader.clone(),
            applied_count: decoded.partition_point(|entry| entry.index <= index),
            entries: decoded,
            leases: BTreeMap::new(),
            leased_keys: BTreeSet::new(),
            last_ungranted_revoke: 0,
        };
        log.assign_verdicts();
        log.record_leases();
        log
    }

    /// Returns the entries that have been applied to the database.
    pub(super) fn applied(&self) -> &[DecodedEntry] {
        &self.entries[..self.applied_count]
    }

    fn assign_verdicts(&mut self) {
        let reader = self.reader.clone();
        let auth = self.reader.auth();
        let disables_auth = |entry: &DecodedEntry| matches!(entry.request, Request::AuthDisable(_));
        let had_auth = auth.enabled() || self.applied().iter().any(disables_auth);
        let last_auth_change = self.last_auth_change().filter(|_| had_auth);
        let last_alarm_change = self.applied().iter().rfind(|entry| {
            matches!(&entry.request, Request::Alarm(alarm) if alarm.action() != AlarmAction::Get)
        });
        let stable_since = last_auth_change.into_iter().chain(last_alarm_change);
        let stable_since = stable_since.map(|entry| entry.index).max();
        let mut active_alarms = Alarms::default();
        let rows = &mut Batch::default();
        for entry in &mut self.entries[..self.applied_count] {
            if let Request::Alarm(alarm) = &entry.request {
                match alarm.action() {
                    AlarmAction::Activate => {
                        _ = active_alarms.activate(alarm.member_id, alarm.alarm, rows)
                    }
                    AlarmAction::Deactivate => {
                        active_alarms.deactivate(alarm.member_id, alarm.alarm, rows);
                    }
                    AlarmAction::Get => {}
                }
            }
            let operation = Operation::from(&entry.request);
            // For a non-admin user, the permission depends on which keys were attached to the lease at the time.
            let depends_on_lease = auth.check_admin(&entry.user).is_err()
                && (matches!(operation, Operation::LeaseRevoke(_))
                    || entry.leased_keys().next().is_some());
            let may_read_compacted = entry.operations().iter().any(
                |operation| matches!(operation, request_op::Request::RequestRange(range) if range.revision != 0),
            );
            entry.verdict = if active_alarms.check_allowed(&operation).is_err() {
                Verdict::Rejected
            } else if Some(entry.index) < stable_since || depends_on_lease {
                Verdict::Unknown
            } else if reader.permit(&entry.user, &operation).is_err() {
                Verdict::Rejected
            } else if may_read_compacted {
                Verdict::Unknown
            } else {
                Verdict::Accepted
            };
        }
    }

    fn record_leases(&mut self) {
        for entry in &self.entries[..self.applied_count] {
            self.leased_keys.extend(entry.leased_keys().cloned());
            let (id, is_grant) = match &entry.request {
                Request::LeaseGrant(grant) if grant.ttl <= TTL_MAX_S => (grant.id, true),
                Request::LeaseRevoke(revoke) => (revoke.id, false),
                _ => continue,
            };
            let mut earlier = self.leases.range((id, 0)..(id, entry.index));
            if !is_grant && earlier.next().is_none_or(|(_, (is_grant, _))| !is_grant) {
                self.last_ungranted_revoke = entry.index;
            }
            if id != 0 {
                self.leases
                    .insert((id, entry.index), (is_grant, entry.verdict));
            }
        }
    }

    /// Returns whether the lease existed at entry `index`: `Accepted` if it did, `Rejected` if it did not, and
    /// otherwise `Unknown`. An ID of 0 means no lease, and always gives `Accepted`.
    pub(super) fn lease_verdict(&self, id: i64, index: u64) -> Verdict {
        let earlier = self.leases.range((id, 0)..(id, index)).next_back();
        let later = self.leases.range((id, index)..=(id, u64::MAX)).next();
        let exists = match (earlier, later) {
            _ if id == 0 => true,
            (Some((_, (is_grant, Verdict::Accepted))), _) => *is_grant,
            (_, None) => self.reader.leases().read().exists(id),
            (None, Some((_, (true, _)))) => false,
            _ => return Verdict::Unknown,
        };
        if exists {
            Verdict::Accepted
        } else {
            Verdict::Rejected
        }
    }

    /// Returns whether an entry after `index` may have revoked this lease.
    pub(super) fn is_revoked_after(&self, id: i64, index: u64) -> bool {
        let mut later = self.leases.range((id, index)..=(id, u64::MAX));
        later.any(|(_, (is_grant, _))| !is_grant)
    }

    /// Returns whether a lease revocation may have deleted `key` after entry `index`.
    pub(super) fn may_expire_after(&self, key: &Bytes, index: u64) -> bool {
        index < self.last_ungranted_revoke || self.leased_keys.contains(key)
    }

    /// Returns the last grant or revocation of each lease, if that request is known to have been accepted. Each item
    /// holds the lease ID, the entry's index, and whether the entry is a grant.
    pub(super) fn last_lease_changes(&self) -> impl Iterator<Item = (i64, u64, bool)> {
        let mut previous_id = None;
        let last = (self.leases.iter().rev())
            .filter(move |((id, _), _)| previous_id.replace(*id) != Some(*id));
        last.filter(|(_, (_, verdict))| *verdict == Verdict::Accepted)
            .map(|((id, index), (is_grant, _))| (*id, *index, *is_grant))
    }

    /// Returns the last request that may have changed users or roles, or enabled or disabled auth.
    pub(super) fn last_auth_change(&self) -> Option<&DecodedEntry> {
        let auth = self.reader.auth();
        self.applied().iter().rfind(|entry| {
            matches!(Operation::from(&entry.request), Operation::Administration)
                && auth.read(&entry.request, 0).is_none()
        })
    }

    /// Returns the last entry that requests a compaction at this revision. Entries after the consistent index are
    /// searched too, because etcd may persist a compaction before it persists the entry's index.
    pub(super) fn last_compaction_at(&self, revision: i64) -> Option<u64> {
        let is_compaction = |entry: &&DecodedEntry| matches!(&entry.request, Request::Compaction(request) if request.revision == revision);
        self.entries
            .iter()
            .rfind(is_compaction)
            .map(|entry| entry.index)
    }
}
