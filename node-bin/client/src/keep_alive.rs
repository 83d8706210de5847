//! A lease keep-alive stream that stays open between renewals (etcd: client/v3/lease.go).
//!
//! During a graceful shutdown, etcd rejects new streams for 7 s but continues to serve open ones. For a client with a
//! single endpoint, an open stream is the only way to keep a short lease alive through that period.
//!
//! Invariant: every outstanding request on the stream corresponds to a renewal in the queue, so the response to an
//! earlier renewal is never mistaken for the response to a later one.

use std::{collections::VecDeque, time::Duration};

use kvstore_pb::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
    methods::Method,
};
use prost::Message;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use crate::{Client, Result, Rpc, client::RpcKind, rpc::decode};

/// How long to wait for the member to close a stream after it is dropped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long etcd keeps serving open streams after SIGTERM, with the default election timeout.
const DRAIN_TIME: Duration = Duration::from_secs(7);

/// How long a renewal waits for an unresponsive member before failing over.
fn renewal_timeout(ttl: i64) -> Duration {
    time_to_live(ttl) / 4
}

pub(crate) fn for_renewal(client: &Client, ttl: i64) -> Client {
    let mut client = client.clone();
    if ttl > 0 && client.has_other_members() {
        client.attempt_timeout = renewal_timeout(ttl);
    }
    client
}

pub(crate) fn time_to_live(ttl: i64) -> Duration {
    Duration::from_secs(ttl.clamp(0, u32::MAX.into()).unsigned_abs())
}

/// A queue of lease renewals that are pipelined on one stream.
#[derive(Default)]
pub struct KeepAliveStream {
    /// The open stream, and how many renewals from the front of the queue have been sent on it.
    open_stream: Option<(Rpc, usize)>,
    queue: VecDeque<i64>,
}

impl KeepAliveStream {
    /// Replaces the queue with renewals for these leases.
    pub fn start(&mut self, ids: impl Into<VecDeque<i64>>) {
        self.open_stream.take_if(|(_, sent)| *sent > 0);
        self.queue = ids.into();
    }

    /// Whether every renewal has received its response.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Sends the queued renewals and returns the next response. The queue must not be empty. A failed stream is
    /// replaced. If the stream is unresponsive, a second one is tried in parallel (a hedged request).
    ///
    /// # Errors
    /// Same as [`Client::renew`].
    pub async fn next(&mut self, client: &Client, ttl: i64) -> Result<LeaseKeepAliveResponse> {
        let request = |&id: &i64| LeaseKeepAliveRequest { id }.encode_to_vec();
        let reopen = || async {
            let client = for_renewal(client, ttl);
            let first = request(&self.queue[0]).into();
            let open_rpc = client.send_rpc(LeaseKeepAliveRequest::PATH, first, RpcKind::KeepAlive);
            open_rpc.await.map(|(rpc, response)| (rpc, 1, response))
        };
        let mut outcome = None;
        if let Some((mut rpc, sent)) = self.open_stream.take() {
            let connection = rpc.responses.slot.connection.clone();
            // Errors are ignored here, because a persistent one will recur on the new stream.
            let renewal = async {
                for id in self.queue.range(sent..) {
                    rpc.requests.send(&request(id)).await.ok()?;
                }
                let response = rpc.responses.next_encoded().await.ok()??;
                Some((rpc, self.queue.len(), response))
            };
            let hedge = async {
                sleep(renewal_timeout(ttl).min(client.timeout)).await;
                client.fail_over(&connection);
                let opened = reopen().await;
                // After a GOAWAY, only the stream that is already open can still renew the lease.
                if opened.is_err() && connection.is_draining() {
                    sleep(DRAIN_TIME).await;
                }
                opened
            };
            outcome = tokio::select! {
                biased;
                renewed = renewal => renewed,
                opened = hedge => Some(opened?),
            };
        }
        let (rpc, sent, response) = match outcome {
            Some(renewed) => renewed,
            None => reopen().await?,
        };
        let response: LeaseKeepAliveResponse = decode(response)?;
        // etcd's gRPC proxy may respond out of order.
        let index = self.queue.range(..sent).position(|id| *id == response.id);
        self.queue.remove(index.unwrap_or(0));
        self.open_stream = Some((rpc, sent - 1));
        Ok(response)
    }
}

/// Closes the stream gracefully in a background task, because etcd counts a canceled stream as a failure.
impl Drop for KeepAliveStream {
    fn drop(&mut self) {
        if let (Some((mut rpc, _)), Ok(runtime)) = (self.open_stream.take(), Handle::try_current())
        {
            rpc.requests.finish();
            runtime.spawn(async move { timeout(CLOSE_TIMEOUT, rpc.responses.next_bytes()).await });
        }
    }
}
