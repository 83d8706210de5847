//! Attributes requests, responses and events to their sources in the [`LoadMeter`](crate::load::LoadMeter).
//!
//! Load is weighted by requests and bytes. Weighting it by time would blame the clients that an overload slows down.
//!
//! Invariant: counting changes no response, and keeps nothing of a request except its key group and a verified user
//! name.

use std::{
    any::{Any, TypeId},
    future::poll_fn,
    net::SocketAddr,
    pin::Pin,
};

use kvstore::{
    grouping::group,
    pb::{
        etcdserverpb::{request_op::Request as Op, watch_request::RequestUnion, *},
        nodebinpb::{Counts, LoadRequest},
        v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
        v3lockpb::{LockRequest, UnlockRequest},
    },
    watch::{Content, LargeMessage, Notification},
};
use tonic::Code;

use super::{
    error::{Result, ServerError},
    kv_response::MAX_MESSAGE_BYTES,
    metrics::MethodMetrics,
    services::{Rpc, Services},
};
use crate::load::source::Source;

/// The weight of a request, in addition to the bytes that it transfers.
pub(super) const REQUEST_WEIGHT: u64 = 1024;

/// A request that is counted when this guard is dropped. It counts as failed unless it is marked as successful, which
/// covers cancellation.
pub(super) struct CountedRequest<'a, B> {
    rpc: &'a Rpc<'a, B>,
    source: Source,
    counts: Counts,
}

impl<B> Rpc<'_, B> {
    /// Starts counting a request of `length` bytes.
    #[inline]
    pub(super) fn count(&self, method: &MethodMetrics, length: usize) -> CountedRequest<'_, B> {
        CountedRequest {
            rpc: self,
            source: Source::new(self.client.remote().ip(), method.index),
            counts: failed_request(length as u64),
        }
    }

    /// Counts the events of a notification under the groups of their keys.
    pub(super) fn count_events(&self, method: &MethodMetrics, notification: &Notification) {
        let Content::Events { batch, prev_kv, .. } = &notification.content else {
            return;
        };
        let events = batch
            .events()
            .iter()
            .map(|event| event.key_and_size(*prev_kv));
        let mut events = events.map(|(key, bytes)| (group(key), bytes)).peekable();
        while let Some((prefix, mut bytes)) = events.next() {
            while let Some((_, next_bytes)) = events.next_if(|(next, _)| *next == prefix) {
                bytes += next_bytes;
            }
            self.count_sent(method, prefix, bytes * (1 + notification.others.len()));
        }
    }

    /// Counts a message of a large revision under the group of its first key.
    pub(super) fn count_large_message(&self, method: &MethodMetrics, message: &LargeMessage) {
        let bytes = message.response.bytes_left() as usize;
        self.count_sent(method, group(&message.first_key), bytes);
    }

    fn count_sent(&self, method: &MethodMetrics, prefix: &[u8], bytes: usize) {
        let mut source = Source::new(self.client.remote().ip(), method.index);
        source.prefix.fill(prefix);
        self.add_load(&mut source, sent_counts(bytes));
    }

    #[inline]
    fn add_load(&self, source: &mut Source, counts: Counts) {
        if let Some(user) = self.client.verified_user()
            && source.user.as_bytes().is_empty()
        {
            source.user.fill(user);
        }
        self.services.load.add(source, counts);
    }
}

impl<B> CountedRequest<'_, B> {
    /// Attributes the request to its first key. Call this at most once.
    #[inline]
    pub(super) fn record_request<Q: Any>(&mut self, request: &Q) {
        if let Some(key) = first_key(request) {
            self.source.prefix.fill(group(key));
            if let Some(metrics) = &self.rpc.services.prefix_metrics {
                metrics.count_request(key);
            }
        }
    }

    #[inline]
    pub(super) fn record_success(&mut self, response_bytes: usize) {
        self.counts.failed = 0;
        self.counts += sent_counts(response_bytes);
    }

    /// Records the success of a unary request. Requests from the `top` command are not counted, because it would
    /// otherwise rank first on a quiet cluster.
    #[inline]
    pub(super) fn record_unary_success<Q: Any>(&mut self, response_bytes: usize) {
        if TypeId::of::<Q>() == TypeId::of::<LoadRequest>() {
            self.counts = Counts::default();
        } else {
            self.record_success(response_bytes);
        }
    }

    /// Records a handler's error. A response that is too large to send is among the most expensive to prepare, so it
    /// weighs as much as the largest one that can be sent.
    pub(super) fn record_failure(&mut self, error: &ServerError) {
        if matches!(error, ServerError::Grpc(Code::ResourceExhausted, _)) {
            self.counts.weight += MAX_MESSAGE_BYTES;
        }
    }

    /// Runs the handler of a server stream. A stream can last for hours, so its responses are counted as they are sent,
    /// and the request counts as successful with the first one. `take_sent` returns the bytes sent since its last call.
    pub(super) async fn run_stream(
        &mut self,
        mut handler: Pin<&mut impl Future<Output = Result<()>>>,
        take_sent: impl Fn() -> usize,
    ) -> Result<()> {
        poll_fn(|context| {
            let polled = handler.as_mut().poll(context);
            if let bytes @ 1.. = take_sent() {
                self.record_success(bytes);
                self.rpc
                    .add_load(&mut self.source, std::mem::take(&mut self.counts));
            }
            polled
        })
        .await
    }
}

impl<B> Drop for CountedRequest<'_, B> {
    #[inline]
    fn drop(&mut self) {
        if self.counts.weight > 0 {
            self.rpc.add_load(&mut self.source, self.counts);
        }
    }
}

impl<B> Services<B> {
    /// Counts a request that was rejected before it was read, so that its user and key are unknown.
    pub fn count_unread(&self, path: &str, remote: SocketAddr) {
        if let Some(method) = self.metrics.method(path) {
            self.load
                .add(&Source::new(remote.ip(), method.index), failed_request(0));
        }
    }
}

#[inline]
fn failed_request(bytes: u64) -> Counts {
    Counts {
        requests: 1,
        failed: 1,
        received_bytes: bytes,
        weight: REQUEST_WEIGHT + bytes,
        ..Counts::default()
    }
}

#[inline]
fn sent_counts(bytes: usize) -> Counts {
    Counts {
        sent_bytes: bytes as u64,
        weight: bytes as u64,
        ..Counts::default()
    }
}

/// Returns the first key that a request names. The type tests are resolved at compile time.
#[inline]
fn first_key<Q: Any>(request: &Q) -> Option<&[u8]> {
    let request: &dyn Any = request;
    macro_rules! by_type {
        ($($name:ident: $type:ty => $key:expr,)*) => {
            $(if let Some($name) = request.downcast_ref::<$type>() {
                return Some($key);
            })*
        };
    }
    by_type! {
        range: RangeRequest => &range.key,
        put: PutRequest => &put.key,
        txn: TxnRequest => first_key_of_txn(txn)?,
        delete: DeleteRangeRequest => &delete.key,
        lock: LockRequest => &lock.name,
        unlock: UnlockRequest => &unlock.key,
        campaign: CampaignRequest => &campaign.name,
        leader: LeaderRequest => &leader.name,
        proclaim: ProclaimRequest => &proclaim.leader.as_ref()?.name,
        resign: ResignRequest => &resign.leader.as_ref()?.name,
    }
    match &request.downcast_ref::<WatchRequest>()?.request_union {
        Some(RequestUnion::CreateRequest(create)) => Some(&create.key),
        _ => None,
    }
}

/// Returns the key of the first operation, or else of the first comparison. Operations take precedence because a
/// comparison often only checks a lock.
fn first_key_of_txn(txn: &TxnRequest) -> Option<&[u8]> {
    let Some(operation) = txn.success.first().or(txn.failure.first()) else {
        return Some(&txn.compare.first()?.key);
    };
    match operation.request.as_ref()? {
        Op::RequestRange(range) => Some(&range.key),
        Op::RequestPut(put) => Some(&put.key),
        Op::RequestDeleteRange(delete) => Some(&delete.key),
        Op::RequestTxn(nested) => first_key_of_txn(nested),
    }
}
