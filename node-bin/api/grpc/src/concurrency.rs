//! Operations shared by the Lock and Election services. See [`concurrency`] for the protocol.
//!
//! Each operation goes through the KV service with the client's permissions.
//!
//! Invariant: if a client stops waiting, its key is deleted, at the latest when its lease expires.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::{
    ApplyError, EventKind,
    pb::{
        etcdserverpb::{LeaseGrantRequest, ResponseHeader, WatchCreateRequest},
        mvccpb::KeyValue,
        v3electionpb::LeaderKey,
    },
    watch::{Content, EventBatch, WatchStream},
};
use node_client::concurrency::{self, Entry, QueuePosition};
use node_member_core::backend::ServerBackend;
use tokio::runtime::Handle;

use super::{
    error::{Result, ServerError},
    services::Rpc,
};

/// TTL in seconds of a lease granted on the client's behalf (etcd: client/v3/concurrency/session.go,
/// `defaultSessionTTL`).
const LEASE_TTL_S: i64 = 60;

impl<B: ServerBackend> Rpc<'_, B> {
    /// Joins the queue for a lock or election, or finds the key that was created earlier for this lease. If `lease` is
    /// 0, a new lease is granted. The client must keep the lease alive.
    pub async fn enter_contest(&self, name: Bytes, lease: i64, value: Bytes) -> Result<Entry> {
        let lease = match lease {
            0 => {
                let request = LeaseGrantRequest {
                    id: 0,
                    ttl: LEASE_TTL_S,
                };
                self.lease_grant(request).await?.id
            }
            lease => lease,
        };
        let request = Entry::request(&name, lease, value);
        let response = self.txn(request).await?.into_message()?;
        Ok(Entry::read(name, lease, response))
    }

    /// Waits until the client wins an election. Fails if the client's candidate key has been deleted.
    pub async fn win_contest(&self, leader_key: &LeaderKey) -> Result<()> {
        self.wait_until_first(leader_key, "election")
            .await
            .map(drop)
    }

    /// Waits until the keys of all older contenders have been deleted, and returns the header of the read that
    /// confirmed this. If the client's own key has been deleted, returns an error whose message starts with `service`.
    ///
    /// If the client stops waiting or an error occurs, its key is deleted. If this member shuts down, the key is kept
    /// so that the client can continue waiting on another member.
    pub(super) async fn wait_until_first(
        &self,
        leader_key: &LeaderKey,
        service: &str,
    ) -> Result<Option<ResponseHeader>> {
        let mut guard = WaitGuard {
            rpc: self,
            leader_key: Some(leader_key),
        };
        let rpc = self.established();
        let wait_future = rpc.wait_for_predecessors(leader_key, service);
        let outcome = self.services.stop.run_until_cancelled(wait_future).await;
        let outcome = outcome.unwrap_or(Err(ServerError::Stopped));
        if matches!(outcome, Ok(_) | Err(ServerError::Stopped)) {
            guard.leader_key = None;
        }
        outcome
    }

    async fn wait_for_predecessors(
        &self,
        leader_key: &LeaderKey,
        service: &str,
    ) -> Result<Option<ResponseHeader>> {
        loop {
            let read = || self.txn(QueuePosition::request(leader_key));
            let response = self.step(read).await?.into_message()?;
            let mut changes = match QueuePosition::read(response) {
                QueuePosition::First(header) => return Ok(header),
                QueuePosition::Behind(predecessor) => self.changes(
                    predecessor.key,
                    predecessor.range_end,
                    predecessor.start_revision - 1,
                ),
                QueuePosition::Lost => {
                    return Err(ServerError::Other(format!("{service}: session is expired")));
                }
            };
            while let Some(batch) = changes.next().await {
                let mut events = batch.events().iter();
                if events.any(|event| event.kind() == EventKind::Delete) {
                    break;
                }
            }
        }
    }

    /// Deletes a contender's key if it still exists.
    pub async fn withdraw(&self, leader_key: LeaderKey) -> Result<Option<ResponseHeader>> {
        let delete = || self.txn(concurrency::resign_request(&leader_key));
        Ok(self.step(delete).await?.into_message()?.header)
    }

    /// Reads the key of the current lock holder or election leader.
    pub async fn owner(&self, name: &[u8]) -> Result<(Option<ResponseHeader>, Option<KeyValue>)> {
        let read = || self.range(concurrency::owner(name));
        let response = self.step(read).await?.into_message()?;
        Ok((response.header, response.kvs.into_iter().next()))
    }

    /// Makes a request. In an established RPC, the client cannot retry one that a change of users or roles has overtaken,
    /// so it is repeated here, with the new permissions.
    async fn step<T, F: Future<Output = Result<T>>>(&self, request: impl Fn() -> F) -> Result<T> {
        loop {
            match request().await {
                Err(ServerError::Apply(ApplyError::AuthOldRevision)) if self.is_established => {}
                result => return result,
            }
        }
    }

    /// Watches keys for changes after `revision`. The client must already have been identified. The changes end if it
    /// may not read the keys.
    pub fn changes(&self, key: Bytes, range_end: Bytes, revision: i64) -> Changes {
        let stream = self.backend.watch_hub().open();
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..Default::default()
        };
        stream.set_user(self.client.permission_holder());
        stream.create(request, |_, _| Ok(()));
        Changes { stream }
    }
}

/// The events of a watched key or range.
pub struct Changes {
    stream: WatchStream,
}

impl Changes {
    /// Returns the next events, or `None` if the caller must read the current state instead: the events have been
    /// compacted, belong to a large revision, or cannot or may not be read.
    pub async fn next(&mut self) -> Option<Arc<EventBatch>> {
        loop {
            match self.stream.next_or_broken().await?.content {
                Content::Events { batch, .. } => return Some(batch),
                Content::Created | Content::Progress => {}
                Content::Compacted(_)
                | Content::Canceled
                | Content::Refused(_)
                | Content::LargeRevision(_) => return None,
            }
        }
    }
}

/// Deletes the contender's key on drop, unless `leader_key` has been cleared.
struct WaitGuard<'a, B: ServerBackend> {
    rpc: &'a Rpc<'a, B>,
    leader_key: Option<&'a LeaderKey>,
}

impl<B: ServerBackend> Drop for WaitGuard<'_, B> {
    fn drop(&mut self) {
        // Without a runtime the member has already shut down, and the key will be deleted when its lease expires.
        let (Some(leader_key), Ok(runtime)) = (self.leader_key, Handle::try_current()) else {
            return;
        };
        let services = self.rpc.services.clone();
        let client = self.rpc.client.clone();
        let leader_key = leader_key.clone();
        let cleanup = async move {
            let rpc = Rpc::new(&services, &client).established();
            let delete_future = rpc.withdraw(leader_key);
            if let Some(Err(error)) = services.stop.run_until_cancelled(delete_future).await {
                tracing::debug!(%error, "failed to delete the key of a canceled lock or campaign request; the key \
                    will expire with its lease");
            }
        };
        let mut cleanup_tasks = self.rpc.services.cleanup_tasks.lock();
        while cleanup_tasks.try_join_next().is_some() {}
        cleanup_tasks.spawn_on(cleanup, &runtime);
    }
}

/// Strips the gRPC status code from an error, as etcd's Lock and Election services do. `Stopped` keeps its code so that
/// clients fail over to another member.
pub(crate) fn strip_status_code(error: ServerError) -> ServerError {
    match error {
        ServerError::Stopped => error,
        other => ServerError::Other(other.to_string()),
    }
}
