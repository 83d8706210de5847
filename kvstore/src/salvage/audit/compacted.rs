//! Audits the entries whose revisions have been compacted. For those revisions, only the last write to each key still
//! has a row.
//!
//! Invariant: a key that is not in `written_keys` did not change between the entry being audited and the compaction
//! revision, unless its lease was revoked.

use super::{
    History,
    decoded_log::{Change, DecodedEntry, Verdict, collect_changes, flatten},
    row_matches_put,
};
use crate::{
    error::ApplyError,
    mvcc::{KeyInterval, KeySet},
    pb::etcdserverpb::request_op,
    request::Request,
};

/// Maximum number of keys checked per range delete, so that the cost does not depend on the size of the range.
const MAX_DELETED_KEYS: usize = 16;

/// Tracks the audit of the entries whose revisions have been compacted. They are processed from last to first.
pub(super) struct CompactedAudit<'h> {
    history: &'h History<'h>,
    /// The keys that may have been written by entries after the one being audited.
    written_keys: KeySet<'h>,
    /// The oldest revision that an entry is known to have written. The entries must account for all later rows.
    oldest: i64,
}

impl<'h> CompactedAudit<'h> {
    pub(super) fn new(history: &'h History<'h>) -> Self {
        CompactedAudit {
            history,
            written_keys: KeySet::default(),
            oldest: i64::MAX,
        }
    }

    /// Returns whether the keys at the compaction revision are consistent with an entry. They are if they reflect the
    /// entry's changes, or if the entry may have changed nothing. `is_compacted` is true if the entry cannot have
    /// written a revision after the compaction revision.
    pub(super) fn audit_entry(
        &mut self,
        entry: &'h DecodedEntry,
        is_compacted: bool,
    ) -> Result<bool, ApplyError> {
        let is_txn = |operation: &_| matches!(operation, &&request_op::Request::RequestTxn(_));
        let is_nested = entry.operations().iter().any(is_txn);
        let branches = match &entry.request {
            Request::Txn(txn) if !is_nested => {
                vec![
                    collect_changes(flatten(&txn.success)),
                    collect_changes(flatten(&txn.failure)),
                ]
            }
            _ => vec![entry.changes()],
        };
        let mut reflected_changes = Vec::new();
        for branch in &branches {
            if is_nested || self.reflects(entry, branch)? {
                reflected_changes.extend(branch);
            }
        }
        let is_consistent = !reflected_changes.is_empty() || self.may_be_noop(entry)?;
        if let Request::Put(put) = &entry.request
            && is_compacted
            && !self.written_keys.contains(&put.key)
            && !self.may_be_noop(entry)?
        {
            let History { floor, .. } = *self.history;
            let row = self
                .history
                .live_revisions(KeyInterval::One(&put.key), floor, 1)?;
            self.oldest = row.first().map_or(self.oldest, |row| row.main);
        }
        for change in reflected_changes {
            self.written_keys.add(Change::keys(change));
        }
        Ok(is_consistent)
    }

    /// Returns whether the row for `key` at `revision` is unexplained: its revision is in the range that the audited
    /// entries cover, but none of them could have written the key.
    pub(super) fn is_unexplained(&self, key: &[u8], revision: i64) -> bool {
        (self.oldest..=self.history.floor).contains(&revision) && !self.written_keys.contains(key)
    }

    /// Returns whether the keys are consistent with all changes in `branch` having been applied.
    fn reflects(&self, entry: &DecodedEntry, branch: &[Change<'_>]) -> Result<bool, ApplyError> {
        let History { floor, log, .. } = *self.history;
        let view = self.history.view_at(floor);
        for change in branch {
            let is_reflected = match *change {
                Change::Put(put) if self.written_keys.contains(&put.key) => true,
                Change::Put(put) => match view.get(&put.key, floor)? {
                    Some(row) => row_matches_put(put, &row),
                    None => {
                        put.ignore_lease
                            || log.is_revoked_after(put.lease, entry.index)
                            || branch.iter().any(|other| other.deletes(&put.key))
                    }
                },
                Change::Delete(keys) => {
                    let live = self.history.live_revisions(keys, floor, MAX_DELETED_KEYS)?;
                    view.fetch_all(&live)?.iter().all(|row| {
                        let puts_key =
                            |other: &_| matches!(other, &Change::Put(put) if put.key == row.key);
                        self.written_keys.contains(&row.key) || branch.iter().any(puts_key)
                    })
                }
            };
            if !is_reflected {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn may_be_noop(&self, entry: &DecodedEntry) -> Result<bool, ApplyError> {
        let History { floor, log, .. } = *self.history;
        if entry.changes().into_iter().any(Change::needs_key) {
            return Ok(true);
        }
        let compares = match &entry.request {
            Request::Txn(txn) => &txn.compare[..],
            _ => &[],
        };
        for compare in compares {
            let key = &compare.key;
            let interval = KeyInterval::One(&compare.key);
            let has_changed = !compare.range_end.is_empty()
                || self.written_keys.contains(key)
                || (log.may_expire_after(key, entry.index)
                    && self.history.live_revisions(interval, floor, 1)?.is_empty());
            if has_changed {
                return Ok(true);
            }
        }
        // A delete may have had no effect if all keys now in its range were written by later entries.
        let changes = self.history.chosen_changes(entry, floor)?;
        let only_deletes = changes
            .iter()
            .all(|change| matches!(change, Change::Delete(_)));
        Ok((only_deletes && self.reflects(entry, &changes)?)
            || self.history.is_noop(entry, floor, Verdict::Unknown)?)
    }
}
