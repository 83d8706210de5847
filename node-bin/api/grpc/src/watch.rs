//! The Watch service (etcd: v3rpc/watch.go).
//!
//! kvstore selects the events for each watcher, and this module writes them to the stream, encoding them directly from
//! the store's rows.
//!
//! Invariant: requests are read only while the stream's queue has room for their responses.

use std::{iter, pin::pin};

use bytes::{Bytes, BytesMut};
use go_fmt::grpc_code_name;
use kvstore::{
    ApplyError, Reader,
    auth::{Access, Identity},
    pb::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse, watch_request::RequestUnion},
    watch::{Content, LargeRevision, MessageCursor, Notification, WatchMessage, WatchStream},
};
use node_admission::in_flight::{Kind, SMALL_BYTES};
use node_member_core::backend::ServerBackend;
use raft_node::Fault;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Code;

use super::{
    chunked::ChunkedResponse,
    error::{Result, ServerError},
    kv_response::{check_length, max_unchunked_bytes},
    metrics::MethodMetrics,
    services::Rpc,
    stream::{Encode, Requests, Responses},
};

/// The events of a larger revision are read from the store as they are sent. This size fits the largest default request
/// together with its previous value.
pub const MAX_IN_MEMORY_REVISION_BYTES: usize = 4 << 20;
/// Maximum number of messages to send before checking for client requests again.
const MAX_MESSAGES_PER_ITERATION: usize = 256;
/// Maximum jitter added to each stream's progress notification interval, as a fraction of the interval. The jitter
/// keeps streams from all sending their notifications at once.
const PROGRESS_JITTER: f64 = 0.1;

impl<B: ServerBackend> Rpc<'_, B> {
    /// Serves one watch stream. It stays open after the client half-closes it.
    /// At shutdown, the client receives the queued events and the progress notifications that it needs to resume.
    pub async fn watch(
        &self,
        mut requests: Requests<WatchRequest>,
        responses: Responses<WatchResponse>,
    ) -> Result<()> {
        let stream = self.backend.watch_hub().open();
        let mut progress = self.progress_ticks();
        let mut is_receiving = true;
        // Polling a token takes its lock, so each stream uses its own child token.
        let mut shutdown = pin!(self.services.stop.child_token().cancelled_owned());
        while is_receiving || !self.client.closes_idle_watch || !stream.is_idle() {
            tokio::select! {
                biased;
                () = &mut shutdown => {
                    stream.finish();
                    while let Some(notification) = stream.try_next() {
                        self.send_events(&stream, notification, &responses).await?;
                    }
                    return Err(ServerError::Stopped);
                }
                request = requests.next(), if is_receiving && !stream.is_full() => match self.count_stream_failure("receive", "watch", request)? {
                    Some(request) => self.handle_watch_request(responses.method(), &stream, request).await,
                    None => is_receiving = false,
                },
                notification = stream.next_or_broken() => {
                    // This error makes the client resume its watches, on another member if it knows one.
                    let notification = notification.ok_or(ServerError::from(Fault::Damaged))?;
                    let send_result = self.send_events(&stream, notification, &responses).await;
                    self.count_stream_failure("send", "watch", send_result)?;
                }
                _ = progress.tick() => stream.report_progress(),
            }
        }
        Ok(())
    }

    async fn handle_watch_request(
        &self,
        method: &MethodMetrics,
        stream: &WatchStream,
        request: WatchRequest,
    ) {
        let mut counted_request = self.count(method, prost::Message::encoded_len(&request));
        counted_request.record_request(&request);
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let user = self.identify().await;
                let _span = self.start_step_span(&request);
                let name = self.client.verified_user().unwrap_or_default();
                stream.set_client(self.client.remote().ip(), name);
                stream.set_user(self.client.permission_holder());
                let is_created = stream.try_create(request, |key, range_end| {
                    self.check_watch_permission(user, key, range_end)
                        .map_err(cancel_reason)
                });
                if !is_created {
                    return;
                }
            }
            Some(RequestUnion::CancelRequest(request)) => stream.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => stream.request_progress(),
            None => {}
        }
        counted_request.record_success(0);
    }

    /// Checks that the user may read these keys. The store checks again after every auth change.
    fn check_watch_permission(
        &self,
        user: Result<Identity>,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<()> {
        let user = user?;
        let auth = self.backend.reader().auth();
        let bytes = Bytes::copy_from_slice;
        Ok(auth.check_range(&user, Access::Read, &bytes(key), &bytes(range_end))?)
    }

    /// Sends a notification and those queued behind it.
    async fn send_events(
        &self,
        stream: &WatchStream,
        first: Notification,
        responses: &Responses<WatchResponse>,
    ) -> Result<()> {
        let header = self.backend.header();
        let is_large =
            |bytes| bytes > SMALL_BYTES && bytes > max_unchunked_bytes(self.client.account());
        let mut next = Some(first);
        let mut sent_count = 0;
        while let Some(notification) = next {
            self.count_events(responses.method(), &notification);
            let latency = self.services.metrics.watch.as_ref();
            let timing = latency.map(|latency| (latency, std::time::Instant::now()));
            #[cfg(feature = "failpoints")]
            node_failpoints::reached("beforeSendWatchResponse").await;
            match &notification.content {
                Content::Events { batch, .. } if is_large(batch.weight()) => {
                    Box::pin(self.send_large_batch(&notification, header, responses)).await?;
                }
                Content::LargeRevision(events) => {
                    let send = Box::pin(self.send_large_revision(events, header, responses));
                    send.await.map_err(resumable_error)?;
                }
                _ => {
                    let messages =
                        notification.messages(&header, self.services.options.receive_max);
                    responses.send_all(messages.iter()).await?;
                }
            }
            if let Some((latency, started)) = timing {
                latency.sent(&notification, started.elapsed());
            }
            sent_count += 1 + notification.others.len();
            next = (sent_count < MAX_MESSAGES_PER_ITERATION)
                .then(|| stream.try_next())
                .flatten();
        }
        Ok(())
    }

    /// Sends a large batch to each of its watchers in chunks, at the pace at which the client reads.
    async fn send_large_batch(
        &self,
        notification: &Notification,
        header: ResponseHeader,
        responses: &Responses<WatchResponse>,
    ) -> Result<()> {
        let account = self.client.account();
        let fragment_bytes = self.services.options.receive_max;
        for &watch_id in iter::once(&notification.watch_id).chain(&notification.others) {
            let single_notification = Notification {
                watch_id,
                others: Vec::new(),
                revision: notification.revision,
                content: notification.content.clone(),
            };
            for message in single_notification.messages(&header, fragment_bytes).iter() {
                let mut cursor = MessageCursor::new(&message);
                let read = |bytes, buf: &mut BytesMut| cursor.read(bytes, buf);
                (responses.send_chunked(account, message.encoded_len(), read)).await?;
            }
        }
        Ok(())
    }

    /// Sends a revision from the store, at the pace at which the client reads.
    async fn send_large_revision(
        &self,
        events: &LargeRevision,
        header: ResponseHeader,
        responses: &Responses<WatchResponse>,
    ) -> Result<()> {
        let account = self.client.account();
        let fragment_bytes = self.services.options.receive_max;
        let mut rest = Some(events.clone());
        while let Some(events) = rest {
            let plan = move |reader: &Reader| events.message(reader, &header, fragment_bytes);
            let message = self.read_with_permit(plan).await?;
            check_length(&message.response)?;
            self.count_large_message(responses.method(), &message);
            rest = message.rest;
            let permit = account.charge(Kind::Retained, 0);
            let chunks = ChunkedResponse::new(message.response, permit, self.backend.offload());
            responses.send_from_store(account, *chunks).await?;
        }
        Ok(())
    }

    fn progress_ticks(&self) -> Interval {
        let interval = self.services.options.watch_progress_interval;
        let interval = interval.mul_f64(1.0 + PROGRESS_JITTER * rand::random::<f64>());
        let mut ticks = interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    }
}

impl Encode for WatchMessage<'_> {
    fn encoded_len(&self) -> usize {
        WatchMessage::encoded_len(self)
    }

    fn encode(&self, buf: &mut BytesMut) {
        WatchMessage::encode(self, buf);
    }
}

/// Converts an error of the store into one after which the client resumes the stream's watches.
fn resumable_error(error: ServerError) -> ServerError {
    match error {
        ServerError::Apply(ApplyError::Compacted) => ServerError::Grpc(
            Code::Unavailable,
            "etcdserver: the watch events were compacted because the client read them too slowly"
                .into(),
        ),
        ServerError::Apply(ApplyError::Backend(_)) => Fault::Damaged.into(),
        error => error,
    }
}

/// Formats an error the way etcd does when it rejects a watcher.
fn cancel_reason(error: ServerError) -> String {
    let code = grpc_code_name(error.code().into());
    format!("rpc error: code = {code} desc = {error}")
}
