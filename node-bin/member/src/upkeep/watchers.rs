//! The tasks that deliver events to watchers: new events as they are published, and old ones.
//!
//! Invariant: what needs the disk or takes long runs on the offload threads.

use std::sync::Arc;

use kvstore::{ApplyError, watch::WatchHub};
use tokio_util::sync::CancellationToken;

use crate::{backend::ServerBackend, error::MemberError, offload::Offload};

/// Serves watchers until `stop`. Returns early only with an error, when the store cannot be read.
pub async fn drive(
    backend: Arc<impl ServerBackend>,
    stop: CancellationToken,
) -> Option<MemberError> {
    let hub = backend.watch_hub();
    let driving = async {
        tokio::select! {
            error = deliver(hub, backend.offload()) => error,
            error = catch_up(hub, backend.offload()) => error,
        }
    };
    stop.run_until_cancelled(driving).await
}

/// Delivers newly published events.
async fn deliver(hub: &WatchHub, offload: &Offload) -> MemberError {
    loop {
        hub.published().await;
        loop {
            match deliver_some(hub, offload).await {
                Ok(true) => tokio::task::yield_now().await,
                Ok(false) => break,
                Err(error) => return error,
            }
        }
    }
}

/// One step of a delivery. Returns whether there is more to deliver.
async fn deliver_some(hub: &WatchHub, offload: &Offload) -> Result<bool, MemberError> {
    if let Some(more) = hub.try_deliver()? {
        return Ok(more);
    }
    let hub = hub.clone();
    Ok(offload.compute(move || hub.deliver()).await??)
}

/// Delivers history to watchers that are behind.
async fn catch_up(hub: &WatchHub, offload: &Offload) -> MemberError {
    loop {
        hub.behind().await;
        let reading = hub.clone();
        let caught_up = offload.compute(move || -> Result<(), ApplyError> {
            while reading.catch_up()? {}
            Ok(())
        });
        if let Err(error) = caught_up.await.and_then(|outcome| Ok(outcome?)) {
            return error;
        }
    }
}
