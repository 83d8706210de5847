//! Watchers that resume on another member from where they left off.

use std::{future::pending, mem, time::Duration};

use futures_util::TryStreamExt;
use kvstore::{
    ApplyError,
    pb::etcdserverpb::{WatchCreateRequest, WatchResponse},
};
use node_api::grpc::error::{Result, ServerError};
use prost::Message;
use rand::RngExt;
use testkit::request;
use tokio::time::timeout;

use super::keys::{random_key, read_all};
use crate::{
    client::Client,
    history::{Watch, is_denial},
    system,
};

/// Time spent on one member while a watcher catches up. It is longer than the progress notification interval.
const CATCH_UP_WATCH_TIME: Duration = Duration::from_millis(1500);

/// Holds the request with which the watcher resumes.
pub struct Watcher(WatchCreateRequest);

impl Watcher {
    /// Creates a watcher of one key or of all keys, starting at the first revision.
    pub fn new(client: &mut Client) -> Watcher {
        let mut request = WatchCreateRequest {
            start_revision: 1,
            prev_kv: client.rng.random(),
            progress_notify: true,
            ..watch_all()
        };
        if client.rng.random_ratio(1, 4) {
            request.key = random_key(client);
            request.range_end = "".into();
        }
        Watcher(request)
    }

    /// Watches on the client's member for `duration`, or until an error occurs.
    pub async fn watch_for(&mut self, client: &mut Client, duration: Duration) {
        let mut watch = Watch {
            member: client.member,
            time: system::now()..Duration::MAX,
            request: self.0.clone(),
            responses: Vec::new(),
        };
        let result = timeout(duration, self.receive_responses(client, &mut watch)).await;
        watch.time.end = system::now();
        client.cluster.journal.lock().history.watches.push(watch);
        match result {
            Ok(Err(error)) => client.recover(&error).await,
            _ => client.switch_to_random_member(),
        }
    }

    /// Watches until it has observed the current revision.
    pub async fn catch_up(&mut self, client: &mut Client) {
        while client.call(read_all()).await.is_err() {}
        while self.0.start_revision <= client.revision {
            self.watch_for(client, CATCH_UP_WATCH_TIME).await;
        }
    }

    async fn receive_responses(&mut self, client: &Client, watch: &mut Watch) -> Result<()> {
        let request = self.0.clone();
        let mut stream = client.start_rpc(|connection, stream| async move {
            let member = connection.lock().clone();
            let mut responses = member.watch(request).await?;
            while let Some(response) = responses.try_next().await? {
                stream.send(Ok(response.encode_to_vec()));
            }
            Err(ServerError::WatchCanceled)
        })?;
        loop {
            let response: WatchResponse = stream.next().await?;
            let next_revision = match response.events.last().and_then(|event| event.kv.as_ref()) {
                Some(last_kv) => last_kv.mod_revision + 1,
                None if response.canceled => response.compact_revision,
                None => response.header.unwrap_or_default().revision + 1,
            };
            self.0.start_revision = self.0.start_revision.max(next_revision);
            let is_denied = is_denial(&response);
            watch.responses.push((system::now(), response));
            if is_denied {
                return Err(ApplyError::UserEmpty.into());
            }
        }
    }
}

/// Opens a watch on all keys that stays open forever, and never reads its events.
pub fn open_unread_watch(client: &Client) {
    client.cluster.journal.lock().history.unread_watches += 1;
    mem::forget(client.start_rpc(|connection, _| async move {
        let member = connection.lock().clone();
        let _responses = member.watch(watch_all()).await?;
        pending().await
    }));
}

fn watch_all() -> WatchCreateRequest {
    let range = read_all();
    request::watch(range.key, range.range_end, 0)
}
