//! Verifies the contents of a database whose pages are intact, by comparing them with the WAL.
//!
//! Intact pages are not enough: a lost write leaves a stale page with a valid checksum, and pages written by etcd have
//! no checksums at all.
//!
//! Invariant: a database passes only if the WAL contains the last entry that the database applied, and the entries up
//! to that point agree with the database's records.

use kvstore::{
    OpenError,
    salvage::{Inspection, Mismatch, Rebuilt},
};
use raft_node::wal::salvage::{Defect, SalvagedLog};
use transport_core::raftpb::Entry;

/// Why a database with intact pages may still hold wrong data.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    #[error("the database cannot be verified against the WAL")]
    Detached,
    #[error(
        "the database cannot be verified, because its last applied entry ({0}) is not in the WAL"
    )]
    NotInWal(u64),
    #[error(
        "the database contains revision {revision}, which is newer than its last applied entry ({index})"
    )]
    AheadOfIndex { index: u64, revision: i64 },
    #[error(
        "the WAL is corrupt before entry {index}, so revisions after {revision} may be missing"
    )]
    WalCorrupt { index: u64, revision: i64 },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
}

/// Checks a database against the WAL. Returns the index of the first entry that was compared, or `None` if a snapshot
/// has replaced all the entries that the database applied.
pub(super) fn check(
    log: &SalvagedLog,
    inspection: &Inspection,
) -> Result<Option<u64>, VerifyError> {
    let (index, term) = inspection.stored.applied();
    // A database may be ahead of the last hard state.
    let is_applied = |entry: &Entry| (entry.index, entry.term) == (index, term);
    let uncommitted = if log.uncommitted.iter().any(is_applied) {
        Some(&log.uncommitted)
    } else {
        None
    };
    let uncommitted = uncommitted.into_iter().flatten();
    let uncommitted = uncommitted.filter(|entry| !log.committed.contains_key(&entry.index));
    let entries: Vec<&Entry> = log.committed.values().chain(uncommitted).collect();
    let mut runs = entries.chunk_by(|entry, next| entry.index + 1 == next.index);
    let run = runs.find(|run| run.iter().any(|entry| entry.index == index));
    if run.is_none() && !log.snapshots.iter().any(|snapshot| snapshot.index == index) {
        return Err(VerifyError::NotInWal(index));
    }
    let store = Rebuilt::open(Some(inspection), None, &mut drop)?;
    if !store.audit(run.unwrap_or_default())?.has_last_write {
        let revision = inspection.revision;
        if inspection.is_ahead_of_its_index(log.committed.values().chain(&log.uncommitted)) {
            return Err(VerifyError::AheadOfIndex { index, revision });
        }
        let is_gap = |(_, defect): &(_, Defect)| !matches!(defect, Defect::End(_));
        if run.is_none_or(|run| run[0].index > 1) && log.defects.iter().any(is_gap) {
            return Err(VerifyError::WalCorrupt { index, revision });
        }
    }
    Ok(run.map(|run| run[0].index))
}
