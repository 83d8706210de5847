//! Audits a recovered database against the raft entries that it should contain according to its consistent index.
//!
//! If a disk loses a write, a stale page remains, and it may have a valid checksum and fit into its B+tree. Only a
//! comparison with the raft log can detect such a page. Entries do not record their revision, so the audit works
//! backwards from the last entry and the last revision. Each entry must either have written the rows of the revision
//! being examined, or have had a reason to write nothing. The `compacted` module continues the audit past the
//! compaction revision, and the `decoded_log` module determines which requests were rejected.
//!
//! Invariant: a database that was produced by these entries passes the audit, unless the log cannot show whether the
//! last write request was rejected. A database that is missing the rows of its last write always fails the audit.

mod compacted;
mod decoded_log;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use transport_core::raftpb::Entry;

use self::{
    compacted::CompactedAudit,
    decoded_log::{Change, DecodedEntry, DecodedLog, Verdict, collect_changes},
};
use super::parse_key_row;
use crate::{
    backend::{ALL_ROWS, Batch, Bucket, View},
    error::ApplyError,
    mvcc::{
        KeyInterval, Revision, RowKey,
        keyspace::{FIRST_REVISION, Keyspace},
        restore::FINISHED_COMPACT,
        row::RowHead,
        txn::TxnPath,
        view::ReadView,
    },
    pb::{etcdserverpb::PutRequest, mvccpb::KeyValue},
    reader::Reader,
    request::Request,
};

/// The result of an audit that found no mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Audit {
    /// Whether one of the audited entries wrote the database's newest revision. If none did, the audit says little
    /// about the keys.
    pub has_last_write: bool,
}

/// The reason that a database cannot have been produced by applying the raft log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// The key history differs from what an entry writes. Holds the entry's index and the revision.
    #[error("the keys at revision {1} do not match WAL entry {0}")]
    Keys(u64, i64),
    /// The last write is missing, and the log cannot show whether it was rejected.
    #[error(
        "the write in WAL entry {0} is missing from the database; this is harmless if the write was rejected by a \
         permission check or an alarm"
    )]
    Inconclusive(u64),
    /// A lease or one of its keys is inconsistent with an entry. Holds the entry's index and the lease ID.
    #[error("lease {1:016x} does not match WAL entry {0}")]
    Lease(u64, i64),
    /// The last auth change, made by the entry with this index, is missing.
    #[error("the user or role change in WAL entry {0} is missing from the database")]
    Auth(u64),
    /// A finished compaction should have removed this revision, so its page is stale.
    #[error("the database has a record at revision {0}, which compaction should have removed")]
    Uncompacted(i64),
    /// A row at this revision must have been written by an entry in the log, but no entry matches its content.
    #[error("the database has a record at revision {0}, which no WAL entry wrote")]
    Unwritten(i64),
    /// A row cannot be read.
    #[error("the database cannot be verified against the WAL: {0}")]
    Unreadable(#[from] ApplyError),
}

/// Audits the database behind `reader`, whose last applied entry is `index`. `entries` must be contiguous, and may
/// extend past `index`.
pub(super) fn audit(reader: &Reader, index: u64, entries: &[&Entry]) -> Result<Audit, Mismatch> {
    let keyspace = reader.keyspace();
    let rows = reader.last_commit();
    let log = DecodedLog::decode(reader, index, entries);
    let history = History {
        keyspace: &keyspace,
        rows: &*rows,
        log: &log,
        last_revision: reader.revision(),
        floor: reader.compact_revision().max(FIRST_REVISION),
    };
    let has_last_write = history.walk_backwards()?;
    let leases = reader.leases();
    let differs = |(id, _, exists): &(i64, u64, bool)| leases.read().exists(*id) != *exists;
    if let Some((id, index, _)) = log.last_lease_changes().find(differs) {
        return Err(Mismatch::Lease(index, id));
    }
    match log.last_auth_change() {
        Some(entry) if is_auth_change_missing(reader, entry) => Err(Mismatch::Auth(entry.index)),
        _ => Ok(Audit { has_last_write }),
    }
}

/// Returns whether the auth change in `entry` is missing from the database. It is missing if applying it again would
/// modify the auth state. A request that was originally rejected is rejected again, so it is not reported as missing.
fn is_auth_change_missing(reader: &Reader, entry: &DecodedEntry) -> bool {
    let auth = reader.auth();
    let mut batch = Batch::default();
    let mut reapplied = (*auth).clone();
    let is_accepted = auth.check_admin(&entry.user).is_ok()
        && reapplied
            .apply(entry.index, 0, &entry.request, 0, &mut batch)
            .is_ok();
    is_accepted
        && match &entry.request {
            // These two requests always write their row, so compare the contents instead.
            Request::AuthRoleGrantPermission(grant) => (auth.role(&grant.name))
                .zip(grant.perm.as_ref())
                .is_some_and(|(role, permission)| !role.key_permission.contains(permission)),
            Request::AuthUserChangePassword(change) => {
                let [current, replayed] = [&*auth, &reapplied].map(|auth| auth.user(&change.name));
                !change.hashed_password.is_empty()
                    && current.map(|user| &user.password) != replayed.map(|user| &user.password)
            }
            _ => !batch.is_empty(),
        }
}

/// The lowest and highest revision that the store may have had at a given entry.
type RevisionSpan = (i64, i64);

/// The key history of a database, and the raft entries that must have written it.
struct History<'h> {
    keyspace: &'h Keyspace,
    rows: &'h dyn View,
    log: &'h DecodedLog,
    last_revision: i64,
    /// The oldest revision that can be read.
    floor: i64,
}

impl<'h> History<'h> {
    fn view_at(&self, revision: i64) -> ReadView<'h> {
        ReadView::new(self.keyspace, revision, self.floor)
    }

    /// Walks backwards through the entries. Returns whether one of them wrote the last revision.
    fn walk_backwards(&self) -> Result<bool, Mismatch> {
        let mut span = Some((self.last_revision, self.last_revision));
        let mut compacted_audit: Option<CompactedAudit<'_>> = None;
        let compaction = self.log.last_compaction_at(self.floor);
        for entry in self.log.applied().iter().rev() {
            // Only entries before the compaction request can have written the compacted revisions.
            if span.is_some_and(|(low, _)| low == self.floor) && Some(entry.index) < compaction {
                compacted_audit.get_or_insert_with(|| CompactedAudit::new(self));
            }
            let revision = span.map_or(self.floor, |(_, high)| high);
            if let Some(span_after) = span {
                span = self.span_before(entry, span_after)?;
            }
            let is_consistent = match &mut compacted_audit {
                Some(compacted_audit) => {
                    compacted_audit.audit_entry(entry, span.is_none())? || span.is_some()
                }
                None => span.is_some(),
            };
            if !is_consistent && entry.verdict == Verdict::Unknown && revision == self.last_revision
            {
                return Err(Mismatch::Inconclusive(entry.index));
            } else if !is_consistent {
                return Err(Mismatch::Keys(entry.index, revision));
            }
        }
        self.check_rows(compacted_audit.as_ref())?;
        Ok(span.is_none_or(|(_, high)| high < self.last_revision))
    }

    /// Given the range of revisions that the store may have had after an entry, returns the range that it may have had
    /// before it. Only the ends of the range are checked, which keeps the audit linear in the number of entries and
    /// revisions.
    fn span_before(
        &self,
        entry: &DecodedEntry,
        (low, high): RevisionSpan,
    ) -> Result<Option<RevisionSpan>, ApplyError> {
        let mut remaining = low..=high;
        let mut highest = None;
        let mut lowest = None;
        while let Some(revision) = highest.is_none().then(|| remaining.next_back()).flatten() {
            highest = self.span_before_revision(entry, revision)?;
        }
        while let Some(revision) = lowest.is_none().then(|| remaining.next()).flatten() {
            lowest = self.span_before_revision(entry, revision)?;
        }
        Ok(highest.map(|(low, high)| (lowest.map_or(low, |(lowest, _)| lowest), high)))
    }

    /// Returns the revisions that the store may have had before an entry, if it was at `revision` afterwards. Returns
    /// `None` if the entry cannot have left the store at `revision`.
    fn span_before_revision(
        &self,
        entry: &DecodedEntry,
        revision: i64,
    ) -> Result<Option<RevisionSpan>, ApplyError> {
        // At the newest revision, an entry's rows may only be missing if the entry is known to have been rejected.
        let min_verdict = if revision == self.last_revision {
            Verdict::Rejected
        } else {
            Verdict::Unknown
        };
        let is_noop = self.is_noop(entry, revision, min_verdict)?;
        let has_written = revision > self.floor && self.has_written(entry, revision)?;
        let span = (
            revision - i64::from(has_written),
            revision - i64::from(!is_noop),
        );
        Ok((is_noop || has_written).then_some(span))
    }

    /// Returns the changes that an entry would make if it were applied at `revision`.
    fn chosen_changes<'s>(
        &self,
        entry: &'s DecodedEntry,
        revision: i64,
    ) -> Result<Vec<Change<'s>>, ApplyError> {
        Ok(match &entry.request {
            Request::Put(put) => vec![Change::Put(put)],
            Request::DeleteRange(delete) => vec![Change::delete(delete)],
            Request::Txn(txn) => {
                collect_changes(TxnPath::evaluate(&self.view_at(revision), txn)?.operations(txn))
            }
            _ => Vec::new(),
        })
    }

    /// Returns whether applying an entry at `revision` may have changed no keys. With a `min_verdict` of
    /// `Verdict::Rejected`, the entry only counts as rejected if that is certain. With `Verdict::Unknown`, a possible
    /// rejection is enough.
    fn is_noop(
        &self,
        entry: &DecodedEntry,
        revision: i64,
        min_verdict: Verdict,
    ) -> Result<bool, ApplyError> {
        let mut verdict = entry.verdict;
        let mut has_changes = false;
        for change in self.chosen_changes(entry, revision)? {
            let Change::Put(put) = change else {
                has_changes |= !self.live_revisions(change.keys(), revision, 1)?.is_empty();
                continue;
            };
            has_changes = true;
            verdict = verdict.max(self.log.lease_verdict(put.lease, entry.index));
            if change.needs_key() && self.live_revisions(change.keys(), revision, 1)?.is_empty() {
                verdict = Verdict::Rejected;
            }
        }
        Ok(!has_changes || verdict >= min_verdict)
    }

    /// Returns whether the rows of `revision` match what the entry would have written.
    fn has_written(&self, entry: &DecodedEntry, revision: i64) -> Result<bool, ApplyError> {
        if let Request::LeaseRevoke(revoke) = &entry.request {
            let rows = self.rows_at(revision)?;
            let before = self.view_at(revision - 1);
            for (row_key, row) in &rows {
                let lease = before.get(&row.key, before.current)?.map(|old| old.lease);
                if !row_key.tombstone || lease != Some(revoke.id) {
                    return Ok(false);
                }
            }
            return Ok(!rows.is_empty());
        }
        let changes = self.chosen_changes(entry, revision - 1)?;
        if changes.is_empty() {
            return Ok(false);
        }
        let rows = self.rows_at(revision)?;
        let (tombstones, puts): (Vec<_>, Vec<_>) =
            rows.iter().partition(|(row_key, _)| row_key.tombstone);
        let mut puts = puts.into_iter();
        for change in &changes {
            let is_applied = match change {
                Change::Put(request) => puts
                    .next()
                    .is_some_and(|(_, row)| row_matches_put(request, row)),
                Change::Delete(keys) => {
                    (self.live_revisions(*keys, revision, changes.len())?.iter())
                        .all(|live| live.main == revision)
                }
            };
            if !is_applied {
                return Ok(false);
            }
        }
        let is_deleted_by_entry = |key: &Bytes| changes.iter().any(|change| change.deletes(key));
        Ok(!rows.is_empty()
            && puts.next().is_none()
            && tombstones
                .iter()
                .all(|(_, row)| is_deleted_by_entry(&row.key)))
    }

    /// Returns the mod revisions of the first `limit` keys in `keys` that exist at `revision`.
    fn live_revisions(
        &self,
        keys: KeyInterval<'_>,
        revision: i64,
        limit: usize,
    ) -> Result<Vec<Revision>, ApplyError> {
        let view = self.view_at(revision).stop_at_limit();
        Ok(view.revisions(keys, revision, limit)?.0)
    }

    fn rows_at(&self, revision: i64) -> Result<Vec<(RowKey, KeyValue)>, ApplyError> {
        let [from, to] = [revision - 1, revision].map(|main| Revision::after(main).row_key());
        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
        let mut rows = Vec::new();
        self.rows
            .try_for_each_row(Bucket::Key, range, |key, value| {
                rows.extend(parse_key_row(key, value));
                Ok::<_, ApplyError>(())
            })?;
        Ok(rows)
    }

    /// Looks for rows that a compaction or lease revocation should have removed, or that no entry wrote.
    fn check_rows(&self, compacted_audit: Option<&CompactedAudit<'_>>) -> Result<(), Mismatch> {
        let finished_compaction = self.rows.get(Bucket::Meta, FINISHED_COMPACT.as_bytes());
        let finished_compaction = finished_compaction.map_err(ApplyError::from)?;
        let finished_compaction = finished_compaction.and_then(|row| RowKey::parse(&row));
        let is_finished =
            finished_compaction.is_some_and(|row_key| row_key.revision.main == self.floor);
        let revoked_leases = self.log.last_lease_changes().filter(|(.., exists)| !exists);
        let revoked_leases: BTreeSet<(i64, u64)> =
            revoked_leases.map(|(id, index, _)| (id, index)).collect();
        let mut mismatch = None;
        self.rows
            .try_for_each_row(Bucket::Key, ALL_ROWS, |key, value| {
                let row_key =
                    RowKey::parse(key).filter(|row_key| !row_key.tombstone && !value.is_empty());
                let (Some(RowKey { revision, .. }), Some(row), None) =
                    (row_key, RowHead::parse(value), &mismatch)
                else {
                    return Ok(());
                };
                let is_live = |at_rev| {
                    let live = self.live_revisions(KeyInterval::One(row.key), at_rev, 1);
                    live.map(|live| live == [revision])
                };
                if is_finished && revision.main < self.floor && !is_live(self.floor)? {
                    mismatch = Some(Mismatch::Uncompacted(revision.main));
                }
                if compacted_audit.is_some_and(|compacted_audit| {
                    compacted_audit.is_unexplained(row.key, revision.main)
                }) && is_live(self.floor)?
                {
                    mismatch = Some(Mismatch::Unwritten(revision.main));
                }
                if let Some((id, index)) = revoked_leases
                    .range((row.lease, 0)..=(row.lease, u64::MAX))
                    .next()
                    && is_live(self.last_revision)?
                {
                    mismatch = Some(Mismatch::Lease(*index, *id));
                }
                Ok::<_, ApplyError>(())
            })?;
        mismatch.map_or(Ok(()), Err)
    }
}

fn row_matches_put(put: &PutRequest, row: &KeyValue) -> bool {
    put.key == row.key
        && (put.ignore_value || put.value == row.value)
        && (put.ignore_lease || put.lease == row.lease)
}
