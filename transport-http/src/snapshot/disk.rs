//! Runs the disk work of snapshots on blocking threads, one read or a few writes at a time.
//!
//! A transfer that waits for the network holds no blocking thread.

use std::io;

/// Runs `work` on a blocking thread if `may_block` is set. Otherwise runs it inline, which keeps tests with a simulated
/// clock deterministic.
pub(crate) async fn run_blocking<T: Send + 'static>(
    may_block: bool,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if !may_block {
        return work();
    }
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(io::Error::other(error)))
}
