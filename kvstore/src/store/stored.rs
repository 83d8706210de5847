//! What a database file says of its place in the log, for the checks of a start.
//!
//! Invariant: reading it changes no file. Opening a store may.

use std::{ops::ControlFlow, path::Path};

use transport_core::raftpb::{Entry, EntryType, Snapshot};

use super::{corrections::corrected, load::open_error};
use crate::{
    apply::concerns_cluster,
    backend::{BackendError, Bucket, View, WHOLE},
    bolt::FileView,
    error::{OpenError, RestoreError},
    files::uninterrupted,
    membership::Membership,
    position::Position,
};

/// Pages kept in memory while a few rows are read.
const CACHE_BYTES: usize = 1 << 20;

/// The position and the members in a database file. The default describes a new database.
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

    /// Reads a few rows of a file that no store has open. A missing or empty file counts as a new database.
    pub fn read(path: &Path) -> Result<Stored, OpenError> {
        let read = || -> Result<Stored, RestoreError> {
            match uninterrupted(|| path.metadata()) {
                Ok(file) if file.len() > 0 => {}
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(BackendError::from(error).into());
                }
                _ => return Ok(Stored::default()),
            }
            let view = FileView::peek(path, CACHE_BYTES).map_err(BackendError::from)?;
            let mut has_keys = false;
            View::scan(&view, Bucket::Key, WHOLE, &mut |_, _| {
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

    /// Index and term of the last entry in the database. etcd 3.4 stores no term; it is 0 then.
    pub fn applied(&self) -> (u64, u64) {
        (self.position.index, self.position.term)
    }

    /// The members in the database.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The members after [`Store::correct_membership`](super::Store::correct_membership) with this log.
    pub fn corrected_membership(
        &self,
        snapshot: Option<&Snapshot>,
        entries: &[Entry],
    ) -> Result<Membership, OpenError> {
        let corrected = corrected(self.position.index, &self.membership, snapshot, entries)?;
        Ok(corrected.map_or_else(|| self.membership.clone(), |logged| logged.membership))
    }

    /// Whether the database is as the restore of a backup has left it: it contains only the entries that add the first
    /// members, but has data that they cannot have written.
    pub fn is_restored(&self) -> bool {
        let members = self.membership.members().len() as u64;
        let has_data = self.has_keys || self.membership.cluster_version().is_some();
        has_data && self.position.term <= 1 && (1..=members).contains(&self.position.index)
    }

    /// Whether one of the entries that the database lacks is a request of a client. Members write the others at each
    /// start, and etcd 3.4 does not count them.
    pub fn lacks_requests(&self, entries: &[Entry]) -> bool {
        let is_request = |entry: &Entry| {
            entry.kind() != Some(EntryType::Normal)
                || !(entry.data.is_empty() || concerns_cluster(&entry.data))
        };
        let mut lacking = entries.iter().filter(|e| e.index > self.position.index);
        lacking.any(is_request)
    }
}
