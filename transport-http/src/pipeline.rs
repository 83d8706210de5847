//! The pipeline sends each message in its own POST request. It is used for remotes and for peers without a stream.
//!
//! etcd: server/etcdserver/api/rafthttp/pipeline.go.

mod merge;
pub(crate) mod post_error;
mod queue;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, StatusCode, header, response::Parts};
use transport_core::{
    handshake::RAFT_PATH,
    priority_queue::{DropReason, NotQueued},
    raftpb::{Message, MessageType},
    status::{Action, Source},
};

use self::{
    merge::MergedBody,
    post_error::{PostError, check_response},
    queue::PipelineQueue,
};
use crate::{
    environment::PeerContext,
    net::{
        dialer::Dialer,
        http_connection::{HttpConnection, MAX_RESPONSE_BYTES, is_connection_closed},
    },
    queue::{encoded_message::EncodedMessage, metered_queue::InFlightMessages},
    raft::SnapshotStatus,
    wrapped,
};

/// Posts the messages for one peer or remote.
///
/// Up to four workers run concurrently. A worker is spawned when a message arrives and none is idle, and exits after an
/// idle timeout.
///
/// Invariant: delivery is at most once, because a duplicated proposal would be applied twice. After a failure the
/// message is dropped and the peer is reported unreachable. Only a pipeline [for appends](Self::for_appends) may retry.
pub(crate) struct Pipeline {
    peer: Arc<PeerContext>,
    dialer: Dialer,
    queue: PipelineQueue,
    /// Whether the peer has confirmed that it accepts wrapped messages, and no request has failed since.
    takes_wrapped: AtomicBool,
}

impl Pipeline {
    /// Creates a pipeline. Workers are spawned on demand.
    pub(crate) fn new(peer: &Arc<PeerContext>) -> Arc<Pipeline> {
        Pipeline::with_queue(peer, "pipeline", false)
    }

    /// Creates a single-worker pipeline for appends. It preserves their order and merges queued appends.
    pub(crate) fn for_appends(peer: &Arc<PeerContext>) -> Arc<Pipeline> {
        Pipeline::with_queue(peer, "pipelineMsgApp", true)
    }

    fn with_queue(peer: &Arc<PeerContext>, name: &'static str, is_ordered: bool) -> Arc<Pipeline> {
        Arc::new(Pipeline {
            peer: Arc::clone(peer),
            dialer: Dialer {
                // On a slow network, a snapshot chunk can take longer than the stream write timeout.
                write_timeout: peer.env.config.limits.post_timeout,
                ..peer.env.dialer.clone()
            },
            queue: PipelineQueue::new(&peer.env.config, peer.metrics.queue(name), is_ordered),
            takes_wrapped: AtomicBool::new(false),
        })
    }

    /// Queues a message, or returns it with the reason.
    #[allow(clippy::result_large_err)] // the message is returned by move
    pub(crate) fn send(
        self: &Arc<Self>,
        message: EncodedMessage,
    ) -> Result<(), NotQueued<EncodedMessage>> {
        let start_worker = || self.peer.spawn(Arc::clone(self).run_worker());
        self.queue.push(message, start_worker)
    }

    /// Returns the number of queued messages and their size in bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        self.queue.depth()
    }

    /// Whether no message is queued or being sent.
    pub(crate) fn is_flushed(&self) -> bool {
        self.queue.is_flushed()
    }

    /// Drops the queued appends and reports the peer unreachable.
    pub(crate) fn drop_queued(&self) {
        if self.queue.clear(DropReason::ConnectionLost) > 0 {
            self.peer.env.callbacks.report_unreachable(self.peer.id);
        }
    }

    /// Drops the queued messages, and rejects new ones.
    pub(crate) fn stop(&self) {
        for message in self.queue.stop() {
            self.peer
                .env
                .report_if_snapshot(self.peer.id, message.as_ref());
        }
    }

    /// Runs one worker until it is idle for too long.
    async fn run_worker(self: Arc<Self>) {
        let mut cached_connection = None;
        let mut messages = Vec::new();
        let mut in_flight = InFlightMessages {
            remaining: 0,
            dropped: &self.queue.dropped,
        };
        while self.queue.pop(&mut messages).await {
            in_flight.remaining = messages.len();
            let mut rest = messages.drain(..).peekable();
            while let Some(first) = rest.next() {
                let merged = merge::encode(&first, &mut rest);
                let count = merged.messages;
                self.post_and_report(&mut cached_connection, first, merged)
                    .await;
                in_flight.remaining -= count;
            }
        }
    }

    /// Posts the request body `merged` and reports the outcome. `message` is the first message in that body.
    async fn post_and_report(
        &self,
        cached_connection: &mut Option<HttpConnection>,
        message: EncodedMessage,
        merged: MergedBody,
    ) {
        let PeerContext { env, activity, .. } = &*self.peer;
        let mut snapshot = PostedSnapshot::new(&self.peer, message.as_ref());
        if self.peer.is_paused() {
            return self
                .queue
                .dropped
                .count(DropReason::Paused, merged.messages);
        }
        let bytes = merged.body.len();
        if merged.encoded_entries > 0 {
            env.metrics.entry_encodes.increment(merged.encoded_entries);
        }
        let limits = &env.config.limits;
        let response_timeout = match snapshot {
            Some(_) => limits.snapshot_answer_timeout,
            None => limits.post_timeout,
        };
        let is_wrapped = message.as_ref().is_wrapped();
        let may_retry = self.queue.is_ordered && cached_connection.is_some();
        let body = merged.body;
        let result = match self
            .post(
                cached_connection,
                body.clone(),
                is_wrapped,
                response_timeout,
            )
            .await
        {
            // A proxy may close a connection between requests. Retrying is safe because duplicate appends are harmless.
            Err(PostError::Client(error)) if may_retry && is_connection_closed(&error) => {
                self.post(cached_connection, body, is_wrapped, response_timeout)
                    .await
            }
            result => result,
        };
        match result {
            Ok(()) => {
                activity.activate();
                if let Some(snapshot) = &mut snapshot {
                    snapshot.status = SnapshotStatus::Finish;
                }
                self.peer.count_sent(bytes as u64);
            }
            Err(PostError::WrappedNotAccepted) => {
                self.queue.dropped.count(DropReason::UnknownType, 1);
                self.peer.report_dropped_wrapped(message.as_ref());
            }
            Err(error) => {
                self.takes_wrapped.store(false, Relaxed);
                if matches!(error, PostError::Removed) {
                    self.peer.report_removed();
                }
                activity.deactivate(Source::Pipeline, Action::Write, &error);
                self.peer.send_failed();
                self.queue
                    .dropped
                    .count(DropReason::RequestFailed, merged.messages);
                if self.queue.is_ordered {
                    // The failed append leaves a gap in the peer's log, so the peer would reject the queued ones.
                    self.drop_queued();
                } else if matches!(error, PostError::Client(_)) {
                    for dropped in self.queue.drop_backlog() {
                        env.report_if_snapshot(self.peer.id, dropped.as_ref());
                    }
                }
            }
        }
    }

    /// Posts a message. Before posting the first wrapped message, checks that the peer accepts wrapped messages.
    async fn post(
        &self,
        cached_connection: &mut Option<HttpConnection>,
        message: Bytes,
        is_wrapped: bool,
        response_timeout: Duration,
    ) -> Result<(), PostError> {
        let env = &self.peer.env;
        if is_wrapped && !self.takes_wrapped.load(Relaxed) {
            let check = |head: &Parts, body: &[u8]| match head.status {
                StatusCode::NOT_FOUND => Ok(false),
                _ => check_response(&self.peer, head, body)
                    .map(|()| wrapped::is_accepted(&head.headers)),
            };
            let time_limit = env.config.limits.post_timeout;
            if !self
                .request(cached_connection, wrapped::PATH, None, time_limit, check)
                .await?
            {
                return Err(PostError::WrappedNotAccepted);
            }
            self.takes_wrapped.store(true, Relaxed);
        }
        let path = if is_wrapped { wrapped::PATH } else { RAFT_PATH };
        let check = |head: &Parts, body: &[u8]| check_response(&self.peer, head, body);
        self.request(
            cached_connection,
            path,
            Some(message),
            response_timeout,
            check,
        )
        .await
    }

    /// Sends a POST, or a GET if there is no message, reusing the cached connection if possible. After a failure the
    /// picker advances to the next URL.
    async fn request<T>(
        &self,
        cached_connection: &mut Option<HttpConnection>,
        path: &str,
        message: Option<Bytes>,
        time_limit: Duration,
        check: impl FnOnce(&Parts, &[u8]) -> Result<T, PostError>,
    ) -> Result<T, PostError> {
        let PeerContext { env, picker, .. } = &*self.peer;
        let mut connection = match HttpConnection::reuse(cached_connection, &picker.pick()).await {
            Some(connection) => connection,
            None => self.dialer.connect_any(picker).await?,
        };
        let mut headers = env.identity.request_headers(None);
        let protobuf = HeaderValue::from_static("application/protobuf");
        headers.insert(header::CONTENT_TYPE, protobuf);
        let method = message.as_ref().map_or(Method::GET, |_| Method::POST);
        let exchange = async {
            let response_future = connection.send(
                &method,
                path,
                headers,
                message.unwrap_or_default(),
                time_limit,
            );
            let head = response_future.await?;
            check(
                &head,
                &connection.collect(time_limit, MAX_RESPONSE_BYTES).await?,
            )
        };
        let result = exchange.await;
        let result = result.inspect_err(|_| picker.mark_unreachable(connection.url()))?;
        *cached_connection = Some(connection);
        Ok(result)
    }
}

/// A guard that reports a posted snapshot's outcome to Raft when dropped, even if the worker is canceled.
struct PostedSnapshot<'a> {
    peer: &'a PeerContext,
    status: SnapshotStatus,
}

impl<'a> PostedSnapshot<'a> {
    /// Returns `None` if the message is not a snapshot.
    fn new(peer: &'a PeerContext, message: &Message) -> Option<Self> {
        let is_snapshot = message.route_kind() == Some(MessageType::Snapshot);
        let status = SnapshotStatus::Failure;
        is_snapshot.then(|| PostedSnapshot { peer, status })
    }
}

impl Drop for PostedSnapshot<'_> {
    fn drop(&mut self) {
        let PeerContext { env, id, .. } = self.peer;
        env.callbacks.report_snapshot(*id, self.status);
    }
}
