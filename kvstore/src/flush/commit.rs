//! Lets a caller wait for a commit without blocking a thread.

use std::sync::Arc;

use super::Backlog;
use crate::error::FatalError;

/// The commit of all changes that were published when [`Reader::begin_flush`](crate::Reader::begin_flush) was called.
/// Dropping it does not affect the commit.
pub struct PendingCommit {
    backlog: Arc<Backlog>,
    /// Number of the last batch with those changes.
    batch: u64,
}

impl PendingCommit {
    pub(crate) fn begin(backlog: Arc<Backlog>) -> Self {
        let batch = backlog.begin_flush();
        PendingCommit { backlog, batch }
    }

    /// Whether the changes are in the backend. Does not wait.
    ///
    /// # Errors
    /// The store has failed, was closed, or has installed a snapshot.
    pub fn is_done(&self) -> Result<bool, FatalError> {
        self.backlog.is_committed(self.batch)
    }
}
