//! Calls that wait until the database has written something: backups, defragmentations and physical compactions.
//!
//! Invariant: such a wait holds no thread, and ends with an error when the disk is full or hangs.

use std::time::Duration;

use node_member::{backend::ServerBackend, error::CallError};
use raft_node::Trouble;
use tokio::time::{Instant, sleep};

use super::{error::Result, services::Call};

/// Interval at which a call checks the progress of the database.
const POLL: Duration = Duration::from_millis(5);
/// Longest wait for one commit of the database.
const COMMIT_MAX: Duration = Duration::from_secs(30);
/// How long a call that frees space waits for some. The log gives back space within this time, if it has any.
pub(super) const SPACE_TIMEOUT: Duration = Duration::from_secs(3);

impl<B: ServerBackend> Call<'_, B> {
    /// Waits until `is_done`. Fails if the database lacks space for longer than `timeout`.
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
