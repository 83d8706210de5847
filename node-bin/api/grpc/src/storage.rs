//! Support for RPCs that wait for database writes: snapshots, defragmentation and physical compaction.
//!
//! Invariant: waiting does not block a thread, and fails with an error if the disk is full or stalled.

use std::time::Duration;

use node_member_core::{backend::ServerBackend, error::ServerError};
use raft_node::Fault;
use tokio::time::{Instant, sleep};

use super::{error::Result, services::Rpc};

/// How often a waiting RPC checks the database's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time to wait for a single database commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an RPC that frees space, such as a defragmentation, waits while the disk is full. This is long enough for
/// the WAL to release any space that it can.
pub(super) const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(3);

impl<B: ServerBackend> Rpc<'_, B> {
    /// Waits until `is_done` returns true. Fails if the disk stays full for longer than `timeout`, or if a commit
    /// stalls.
    pub(super) async fn wait_for_storage(
        &self,
        timeout: Duration,
        mut is_done: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let reader = self.backend.reader();
        let mut last_had_space_at = Instant::now();
        while !is_done()? {
            if !reader.disk_is_full() {
                last_had_space_at = Instant::now();
            } else if last_had_space_at.elapsed() >= timeout {
                return Err(ServerError::from(Fault::DiskFull));
            }
            if reader.commit_duration() > COMMIT_TIMEOUT {
                return Err(ServerError::from(Fault::DiskStalled));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
