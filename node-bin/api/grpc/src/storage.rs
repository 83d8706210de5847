//! Support for RPCs that wait for database writes: snapshots, defragmentation and physical compaction.
//!
//! Invariant: waiting does not block a thread, and fails with an error if the disk is full or stalled.

use std::time::Duration;

use node_member_core::{backend::ServerBackend, error::CallError};
use raft_node::Trouble;
use tokio::time::{Instant, sleep};

use super::{error::Result, services::Call};

/// How often a waiting RPC checks the database's progress.
const POLL: Duration = Duration::from_millis(5);
/// Maximum time to wait for a single database commit.
const COMMIT_MAX: Duration = Duration::from_secs(30);
/// How long an RPC that frees space, such as a defragmentation, waits while the disk is full. This is long enough for
/// the WAL to release any space that it can.
pub(super) const SPACE_TIMEOUT: Duration = Duration::from_secs(3);

impl<B: ServerBackend> Call<'_, B> {
    /// Waits until `is_done` returns true. Fails if the disk stays full for longer than `timeout`, or if a commit
    /// stalls.
    pub(super) async fn until_stored(
        &self,
        timeout: Duration,
        mut is_done: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let reader = self.backend.reader();
        let mut had_space = Instant::now();
        while !is_done()? {
            if !reader.disk_is_full() {
                had_space = Instant::now();
            } else if had_space.elapsed() >= timeout {
                return Err(CallError::Unwell(Trouble::DiskFull).into());
            }
            if reader.commit_duration() > COMMIT_MAX {
                return Err(CallError::Unwell(Trouble::DiskStalled).into());
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}
