//! The pipeline: posts messages one by one, for peers without a stream and for remotes.
//!
//! etcd: server/etcdserver/api/rafthttp/pipeline.go.

pub(crate) mod post_error;
mod queue;

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Method, header};
use transport_core::{
    handshake::RAFT_PATH,
    lane::{DropReason, NotQueued},
    raftpb::{Message, MessageType},
    status::{Action, Source},
};

use self::{
    post_error::{PostError, check_answer},
    queue::PipelineQueue,
};
use crate::{
    environment::PeerContext,
    net::{
        dialer::Dialer,
        http_connection::{ANSWER_BYTES_MAX, HttpConnection},
    },
    queue::{encoded_message::EncodedMessage, metered_lane::TakenOut},
    raft::SnapshotStatus,
};

/// Posts the messages for one peer or remote.
///
/// Up to four workers run at the same time. A worker starts when a message finds no idle one, and ends when no message
/// comes for a while.
///
/// Invariant: a message arrives at most once, because a proposal that arrives twice is applied twice. After a failure it
/// is dropped, and the peer is reported unreachable.
pub(crate) struct Pipeline {
    peer: Arc<PeerContext>,
    dialer: Dialer,
    queue: PipelineQueue,
}

impl Pipeline {
    /// A pipeline without workers.
    pub(crate) fn new(peer: &Arc<PeerContext>) -> Arc<Pipeline> {
        Arc::new(Pipeline {
            peer: Arc::clone(peer),
            dialer: Dialer {
                // A slow network can take longer for a part of a snapshot than a stream may be blocked.
                write_timeout: peer.env.config.limits.post_timeout,
                ..peer.env.dialer.clone()
            },
            queue: PipelineQueue::new(&peer.env.config, peer.metrics.queue("pipeline")),
        })
    }

    /// Queues a message, or returns it with the reason.
    #[allow(clippy::result_large_err)] // the message is returned by move
    pub(crate) fn send(
        self: &Arc<Self>,
        message: EncodedMessage,
    ) -> Result<(), NotQueued<EncodedMessage>> {
        let start_worker = || self.peer.spawn(Arc::clone(self).work());
        self.queue.push(message, start_worker)
    }

    /// Drops the queued messages, and refuses new ones.
    pub(crate) fn stop(&self) {
        for message in self.queue.stop() {
            self.peer
                .env
                .report_if_snapshot(self.peer.id, message.as_ref());
        }
    }

    /// Runs one worker until it is idle for too long.
    async fn work(self: Arc<Self>) {
        let mut kept = None;
        let mut messages = Vec::new();
        let mut taken = TakenOut {
            left: 0,
            dropped: &self.queue.dropped,
        };
        while self.queue.pop(&mut messages).await {
            taken.left = messages.len();
            for message in messages.drain(..) {
                self.post_and_report(&mut kept, message).await;
                taken.left -= 1;
            }
        }
    }

    async fn post_and_report(&self, kept: &mut Option<HttpConnection>, message: EncodedMessage) {
        let PeerContext { env, activity, .. } = &*self.peer;
        let mut snapshot = PostedSnapshot::new(&self.peer, message.as_ref());
        if self.peer.is_paused() {
            return self.queue.dropped.count(DropReason::Paused, 1);
        }
        let bytes = message.encoded_len();
        let mut body = BytesMut::with_capacity(bytes);
        message.encode(&mut body);
        if message.own_entries() > 0 {
            env.metrics.entry_encodes.increment(message.own_entries());
        }
        let limits = &env.config.limits;
        let answer_timeout = match snapshot {
            Some(_) => limits.snapshot_answer_timeout,
            None => limits.post_timeout,
        };
        match self.post(kept, body.freeze(), answer_timeout).await {
            Ok(()) => {
                activity.activate();
                if let Some(snapshot) = &mut snapshot {
                    snapshot.status = SnapshotStatus::Finish;
                }
                self.peer.count_sent(bytes as u64);
            }
            Err(error) => {
                if matches!(error, PostError::Removed) {
                    self.peer.says_removed();
                }
                activity.deactivate(Source::Pipeline, Action::Write, &error);
                self.peer.send_failed();
                self.queue.dropped.count(DropReason::RequestFailed, 1);
            }
        }
    }

    /// Posts a message on the kept connection, or on a new one if the server has closed it. After a failure the picker
    /// moves to the next URL.
    async fn post(
        &self,
        kept: &mut Option<HttpConnection>,
        message: Bytes,
        answer_timeout: Duration,
    ) -> Result<(), PostError> {
        let PeerContext { env, picker, .. } = &*self.peer;
        let mut connection = match HttpConnection::reuse(kept, &picker.pick()).await {
            Some(connection) => connection,
            None => self.dialer.connect_any(picker).await?,
        };
        let mut headers = env.identity.request_headers(None);
        let protobuf = HeaderValue::from_static("application/protobuf");
        headers.insert(header::CONTENT_TYPE, protobuf);
        let posting = async {
            let sent = connection.send(&Method::POST, RAFT_PATH, headers, message, answer_timeout);
            let head = sent.await?;
            let body = connection.collect(answer_timeout, ANSWER_BYTES_MAX).await?;
            check_answer(env, &head, &body)
        };
        posting
            .await
            .inspect_err(|_| picker.unreachable(connection.url()))?;
        *kept = Some(connection);
        Ok(())
    }
}

/// A snapshot that is being posted. Raft is told how it ended when this is dropped, also if the worker is cancelled.
struct PostedSnapshot<'a> {
    peer: &'a PeerContext,
    status: SnapshotStatus,
}

impl<'a> PostedSnapshot<'a> {
    /// Returns `None` if the message is not a snapshot.
    fn new(peer: &'a PeerContext, message: &Message) -> Option<Self> {
        let is_snapshot = message.kind() == Some(MessageType::Snapshot);
        let status = SnapshotStatus::Failure;
        is_snapshot.then(|| PostedSnapshot { peer, status })
    }
}

impl Drop for PostedSnapshot<'_> {
    fn drop(&mut self) {
        let PeerContext { env, id, .. } = self.peer;
        env.reports.report_snapshot(*id, self.status);
    }
}
