//! A keep-alive stream that stays open between renewals (etcd: client/v3/lease.go).
//!
//! During its graceful shutdown, Go's server refuses new streams for 7 s, but serves those that are open. A client with one
//! endpoint has no other way to keep a short lease.
//!
//! Invariant: each request on the stream belongs to a renewal in the queue. So a response never counts for a later renewal.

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

use crate::{Call, Client, Result, call::decode, client::Flow};

/// Longest wait for the member to end a stream that is dropped.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// Time for which Go's server serves open streams after SIGTERM, with the default election timeout.
const DRAIN: Duration = Duration::from_secs(7);

/// Time after which a renewal leaves a silent member.
fn silence_max(ttl: i64) -> Duration {
    time_to_live(ttl) / 4
}

pub(crate) fn for_renewal(client: &Client, ttl: i64) -> Client {
    let mut client = client.clone();
    if ttl > 0 && client.has_other_members() {
        client.attempt_timeout = silence_max(ttl);
    }
    client
}

pub(crate) fn time_to_live(ttl: i64) -> Duration {
    Duration::from_secs(ttl.clamp(0, u32::MAX.into()).unsigned_abs())
}

/// A queue of renewals, which are pipelined on one stream.
#[derive(Default)]
pub struct KeepAliveStream {
    /// The open stream, and how many of the queue's first renewals it has carried.
    open: Option<(Call, usize)>,
    queue: VecDeque<i64>,
}

impl KeepAliveStream {
    /// Replaces the queue with renewals of these leases.
    pub fn begin(&mut self, ids: impl Into<VecDeque<i64>>) {
        self.open.take_if(|(_, sent)| *sent > 0);
        self.queue = ids.into();
    }

    /// Whether all renewals have their responses.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Sends the queue, which must not be empty, and returns the next response. A stream that fails is replaced. If it is
    /// silent, another one is tried beside it (a hedged request).
    ///
    /// # Errors
    /// As [`Client::renew`].
    pub async fn next(&mut self, client: &Client, ttl: i64) -> Result<LeaseKeepAliveResponse> {
        let request = |&id: &i64| LeaseKeepAliveRequest { id }.encode_to_vec();
        let reopen = || async {
            let (client, first) = (for_renewal(client, ttl), request(&self.queue[0]).into());
            let opening = client.exchange(LeaseKeepAliveRequest::PATH, first, Flow::KeepAlive);
            opening.await.map(|(call, response)| (call, 1, response))
        };
        let mut renewed = None;
        if let Some((mut call, sent)) = self.open.take() {
            let connection = call.responses.slot.connection.clone();
            // An error that lasts comes again on the new stream.
            let renewal = async {
                for id in self.queue.range(sent..) {
                    call.requests.send(&request(id)).await.ok()?;
                }
                let response = call.responses.next_encoded().await.ok()??;
                Some((call, self.queue.len(), response))
            };
            let hedge = async {
                sleep(silence_max(ttl).min(client.timeout)).await;
                client.leave(&connection);
                let opened = reopen().await;
                // After a GOAWAY, only the open stream can still renew the lease.
                if opened.is_err() && connection.is_draining() {
                    sleep(DRAIN).await;
                }
                opened
            };
            renewed = tokio::select! {
                biased;
                renewed = renewal => renewed,
                opened = hedge => Some(opened?),
            };
        }
        let (call, sent, response) = match renewed {
            Some(renewed) => renewed,
            None => reopen().await?,
        };
        let response: LeaseKeepAliveResponse = decode(response)?;
        // Go's gRPC proxy answers in any order.
        let answered = self.queue.range(..sent).position(|id| *id == response.id);
        self.queue.remove(answered.unwrap_or(0));
        self.open = Some((call, sent - 1));
        Ok(response)
    }
}

/// Go's server counts a cancelled stream as a failure, so a task awaits its end.
impl Drop for KeepAliveStream {
    fn drop(&mut self) {
        if let (Some((mut call, _)), Ok(runtime)) = (self.open.take(), Handle::try_current()) {
            call.requests.finish();
            runtime.spawn(async move { timeout(CLOSE_MAX, call.responses.next_bytes()).await });
        }
    }
}
