//! The tasks that deliver events to watchers: new events as they are published, and historical events for watchers that
//! are behind.
//!
//! Invariant: work that reads the disk or takes a long time runs on the offload threads.

use std::sync::Arc;

use kvstore::{ApplyError, watch::WatchHub};
use node_admission::offload::Offload;
use node_member_core::{backend::ServerBackend, error::ServerError};
use tokio_util::sync::CancellationToken;

/// Serves watchers until `stop` is canceled. Returns early, with an error, only if the store cannot be read.
/// Corruption does not end this task: it is reported as a fault of the member, and cancels only the watch streams that
/// encounter it.
pub async fn drive(
    backend: Arc<impl ServerBackend>,
    stop: CancellationToken,
) -> Option<ServerError> {
    let delivery = async {
        tokio::select! {
            error = deliver(&*backend) => error,
            error = catch_up(&*backend) => error,
        }
    };
    stop.run_until_cancelled(delivery).await
}

/// Delivers newly published events.
async fn deliver(backend: &impl ServerBackend) -> ServerError {
    let hub = backend.watch_hub();
    loop {
        hub.published().await;
        loop {
            match deliver_batch(hub, backend.offload()).await {
                Ok(false) => break,
                Err(error) if !is_corruption(backend, &error) => return error,
                Ok(true) | Err(_) => tokio::task::yield_now().await,
            }
        }
    }
}

fn is_corruption(backend: &impl ServerBackend, error: &ServerError) -> bool {
    matches!(error, ServerError::Apply(ApplyError::Backend(_)))
        && backend.reader().has_found_corruption()
}

/// Delivers one batch of events from memory if possible. Otherwise, delivers all pending events on an offload thread.
/// Returns whether more events are pending.
async fn deliver_batch(hub: &WatchHub, offload: &Offload) -> Result<bool, ServerError> {
    if let Some(has_more) = hub.try_deliver()? {
        return Ok(has_more);
    }
    // Deliver all batches in one go. This task shares its thread with client requests, so returning to it after each
    // batch would delay events.
    let hub = hub.clone();
    let deliver_all = move || -> Result<bool, ApplyError> {
        while hub.deliver()? {}
        Ok(false)
    };
    Ok(offload.compute(deliver_all).await??)
}

/// Delivers history to watchers that are behind.
async fn catch_up(backend: &impl ServerBackend) -> ServerError {
    let hub = backend.watch_hub();
    let offload = backend.offload();
    loop {
        hub.wait_unsynced().await;
        let task_hub = hub.clone();
        let catch_up_task = offload.compute(move || -> Result<(), ApplyError> {
            while task_hub.catch_up()? {}
            Ok(())
        });
        if let Err(error) = catch_up_task.await.and_then(|outcome| Ok(outcome?))
            && !is_corruption(backend, &error)
        {
            return error;
        }
    }
}
