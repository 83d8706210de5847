//! Watchers, which continue at another member where they were.

use std::{future::pending, mem, time::Duration};

use futures_util::TryStreamExt;
use kvstore::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use node_bin::grpc::error::{Result, ServerError};
use prost::Message;
use rand::Rng;
use testkit::request;
use tokio::time::timeout;

use super::keys::{key, read_all};
use crate::{client::Client, history::Watch, system};

/// Time at one member while a watcher catches up. It is longer than the time between two reports of progress.
const CATCH_UP: Duration = Duration::from_millis(1500);

/// The request with which a watcher continues.
pub struct Watcher(WatchCreateRequest);

impl Watcher {
    /// A watcher of one key or of all, from the first revision on.
    pub fn new(client: &mut Client) -> Watcher {
        let mut request = WatchCreateRequest {
            start_revision: 1,
            prev_kv: client.random.random(),
            progress_notify: true,
            ..watch_all()
        };
        if client.random.random_ratio(1, 4) {
            request.key = key(client);
            request.range_end = "".into();
        }
        Watcher(request)
    }

    /// Watches at the client's member for a time, or until an error.
    pub async fn follow(&mut self, client: &mut Client, time: Duration) {
        let mut watch = Watch {
            member: client.member,
            time: system::now()..Duration::MAX,
            request: self.0.clone(),
            responses: Vec::new(),
        };
        let ended = timeout(time, self.read(client, &mut watch)).await;
        watch.time.end = system::now();
        client.cluster.journal.open().history.watches.push(watch);
        match ended {
            Ok(Err(error)) => client.recover(&error).await,
            _ => client.change_member(),
        }
    }

    /// Watches until it has seen the present revision.
    pub async fn catch_up(&mut self, client: &mut Client) {
        while client.call(read_all()).await.is_err() {}
        while self.0.start_revision <= client.revision {
            self.follow(client, CATCH_UP).await;
        }
    }

    async fn read(&mut self, client: &Client, watch: &mut Watch) -> Result<()> {
        let request = self.0.clone();
        let mut answers = client.open(|connection, answers| async move {
            let member = connection.lock().clone();
            let mut responses = member.watch(request).await?;
            while let Some(response) = responses.try_next().await? {
                answers.send(Ok(response.encode_to_vec()));
            }
            Err(ServerError::WatchCanceled)
        })?;
        loop {
            let response: WatchResponse = answers.next().await?;
            let next = match response.events.last().and_then(|event| event.kv.as_ref()) {
                Some(last) => last.mod_revision + 1,
                None if response.canceled => response.compact_revision,
                None => response.header.unwrap_or_default().revision + 1,
            };
            self.0.start_revision = self.0.start_revision.max(next);
            watch.responses.push((system::now(), response));
        }
    }
}

/// Opens a watch of all keys that stays for ever, and never reads its events.
pub fn leave_unread(client: &Client) {
    client.cluster.journal.open().history.unread_watches += 1;
    mem::forget(client.open(|connection, _| async move {
        let member = connection.lock().clone();
        let _responses = member.watch(watch_all()).await?;
        pending().await
    }));
}

fn watch_all() -> WatchCreateRequest {
    let all = read_all();
    request::watch(all.key, all.range_end, 0)
}
