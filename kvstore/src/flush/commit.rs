//! Lets a caller wait for a commit without blocking a thread.

use std::sync::Arc;

use super::Backlog;
use crate::error::FatalError;

/// A handle to the commit of all changes that had been published when
/// [`Reader::start_flush`](crate::Reader::start_flush) was called. Dropping the handle does not affect the commit.
pub struct PendingCommit {
    backlog: Arc<Backlog>,
    /// Sequence number of the last batch that contains those changes.
    batch: u64,
}

impl PendingCommit {
    pub(crate) fn start(backlog: Arc<Backlog>) -> Self {
        let batch = backlog.start_flush();
        PendingCommit { backlog, batch }
    }

    /// Returns whether the changes have been committed to the backend, without blocking.
    ///
    /// # Errors
    /// Returns an error if the store has failed, has been closed, or has installed a snapshot.
    pub fn is_done(&self) -> Result<bool, FatalError> {
        self.backlog.is_committed(self.batch)
    }
}
