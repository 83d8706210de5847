//! Reads a database file's raft log position and membership, for the consistency checks at startup.
//!
//! Invariant: unlike opening a store, this never modifies a file.

use std::{ops::ControlFlow, path::Path};

use transport_core::raftpb::{Entry, EntryType, Snapshot};

use super::{corrections::corrected_state, load::open_error};
use crate::{
    apply::may_affect_cluster,
    backend::{ALL_ROWS, BackendError, Bucket, View},
    bolt::FileView,
    error::{OpenError, RestoreError},
    files::retry_on_eintr,
    membership::Membership,
    position::Position,
};

/// Size of the page cache. Only a few rows are read.
const CACHE_BYTES: usize = 1 << 20;

/// The raft log position and membership stored in a database file. The default value describes a new database.
#[derive(Debug, Default)]
pub struct Stored {
    position: Position,
    membership: Membership,
    has_keys: bool,
}

impl Stored {
    pub(crate) fn new(position: Position, membership: Membership, has_keys: bool) -> Stored {
        Stored {
            position,
            membership,
            has_keys,
        }
    }

    /// Reads the raft log position and membership from a file that no store has open. A missing or empty file counts as
    /// a new database.
    pub fn read(path: &Path) -> Result<Stored, OpenError> {
        let read = || -> Result<Stored, RestoreError> {
            match retry_on_eintr(|| path.metadata()) {
                Ok(file) if file.len() > 0 => {}
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(BackendError::from(error).into());
                }
                _ => return Ok(Stored::default()),
            }
            let view = FileView::peek(path, CACHE_BYTES).map_err(BackendError::from)?;
            let mut has_keys = false;
            View::scan(&view, Bucket::Key, ALL_ROWS, &mut |_, _| {
                has_keys = true;
                ControlFlow::Break(())
            })?;
            Ok(Stored {
                position: Position::read(&view)?,
                membership: Membership::load(&view)?,
                has_keys,
            })
        };
        read().map_err(|error| open_error(path, error))
    }

    /// Returns the index and term of the last entry in the database. The term is 0 for etcd 3.4, which does not store
    /// it.
    pub fn applied(&self) -> (u64, u64) {
        (self.position.index, self.position.term)
    }

    /// Returns the members in the database.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the membership that [`Store::correct_membership`](super::Store::correct_membership) would produce from
    /// this log.
    pub fn corrected_membership(
        &self,
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
    ) -> Result<Membership, OpenError> {
        let corrected = corrected_state(self.position.index, &self.membership, snapshot, entries)?;
        Ok(corrected.map_or_else(
            || self.membership.clone(),
            |logged_state| logged_state.membership,
        ))
    }

    /// Returns whether the database was freshly restored from a backup. Such a database has only applied the entries
    /// that add the initial members, but contains data that those entries cannot have written.
    pub fn is_restored(&self) -> bool {
        let members = self.membership.members().len() as u64;
        let has_data = self.has_keys || self.membership.cluster_version().is_some();
        has_data && self.position.term <= 1 && (1..=members).contains(&self.position.index)
    }

    /// Returns whether `entries` contains a client request that has not been applied to the database. Other kinds of
    /// entries do not count, because members write them at startup and etcd 3.4 does not advance its consistent
    /// index for them.
    pub fn has_unapplied_requests(&self, entries: &[Entry]) -> bool {
        let is_request = |entry: &Entry| {
            entry.kind() != Some(EntryType::Normal)
                || !(entry.data.is_empty() || may_affect_cluster(&entry.data))
        };
        let mut unapplied = entries.iter().filter(|e| e.index > self.position.index);
        unapplied.any(is_request)
    }
}
