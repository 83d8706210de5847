//! Runs S3 requests on the calling thread, so that hashing and TLS never delay the member's clients.

use std::io;

use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

use super::failure::classify_error;

/// A single-threaded runtime. Several threads may block on it at once, and take turns driving the connections.
pub(super) struct Runtime {
    /// `None` only during drop.
    inner: Option<tokio::runtime::Runtime>,
    abort: CancellationToken,
}

impl Runtime {
    pub(super) fn new(abort: CancellationToken) -> io::Result<Runtime> {
        let inner = Some(Builder::new_current_thread().enable_all().build()?);
        Ok(Runtime { inner, abort })
    }

    pub(super) fn wait<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> io::Result<T> {
        let request = self.abort.run_until_cancelled(request);
        match self
            .inner
            .as_ref()
            .and_then(|runtime| runtime.block_on(request))
        {
            Some(outcome) => outcome.map_err(classify_error),
            None => Err(io::Error::other("the member is shutting down")),
        }
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        // Dropping a runtime normally would panic inside an async task.
        if let Some(runtime) = self.inner.take() {
            runtime.shutdown_background();
        }
    }
}
