//! Limits how many large messages are converted to or from JSON at a time.
//!
//! Hundreds of gateway clients can each have a message of a megabyte to convert. Without a limit, the conversions would
//! occupy every offload thread, and compete for the cores with Raft, logins and the delivery of watch events.

use std::sync::Arc;

use node_member_error::Result;
use tokio::{runtime::Handle, sync::Semaphore};
use tokio_util::task::AbortOnDropHandle;

/// A share of the offload threads. Cheap to clone.
#[derive(Clone)]
pub struct Converters {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl Converters {
    pub(super) fn new(runtime: Handle, threads: usize) -> Converters {
        let permits = Arc::new(Semaphore::new(threads));
        Converters { runtime, permits }
    }

    /// Runs `work` after the conversions that were submitted before it. `work` must not block, and the caller must have
    /// charged its input to the in-flight budget. That bounds both the queue and the wait.
    ///
    /// # Errors
    /// Returns `Other` if `work` panicked, and `Stopped` if the runtime has shut down.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let permits = Arc::clone(&self.permits);
        let task = self.runtime.spawn(async move {
            let permit = permits.acquire_owned().await;
            let conversion = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            conversion.await
        });
        let outcome = AbortOnDropHandle::new(task).await.flatten();
        outcome.map_err(super::task_error)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_conversion_waits_for_a_thread_and_is_dropped_with_its_request() {
        let converters = Converters::new(Handle::current(), 1);
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let (started_tx, started_rx) = oneshot::channel();
        let mut first = Box::pin(converters.run(move || {
            started_tx.send(()).unwrap();
            release_rx.recv()
        }));
        assert!((&mut first).now_or_never().is_none());
        started_rx.await.unwrap();

        let (ran_tx, ran_rx) = oneshot::channel();
        let mut second = Box::pin(converters.run(move || ran_tx.send(())));
        assert!((&mut second).now_or_never().is_none());
        tokio::task::yield_now().await;
        drop(second);
        assert!(ran_rx.await.is_err());

        // The first request is never polled again, but its permit is released.
        drop(release_tx);
        assert_eq!(converters.run(|| 7).await, Ok(7));
    }
}
