//! A remote is a cluster member that is not yet a peer. Messages to it use only the pipeline.
//!
//! etcd: server/etcdserver/api/rafthttp/remote.go.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use transport_core::{
    MemberId,
    priority_queue::{DropReason, NotQueued},
};
use transport_http_net::internal::LogGate;

use crate::{
    environment::{Environment, PeerContext},
    net::PeerUrl,
    observe::log_fields::{is_buffer_full, message_type},
    pipeline::Pipeline,
    queue::encoded_message::EncodedMessage,
};

/// A member that is not yet a peer. It lets the local member send replies before it knows the full membership, for
/// example while joining or catching up.
///
/// Invariant: a remote never becomes a peer. If the same ID is also a peer, the peer gets the messages.
pub(crate) struct Remote {
    pub(crate) context: Arc<PeerContext>,
    /// Whether the application added this remote. A remote learned from a request is removed when idle.
    pub(crate) pinned: bool,
    pipeline: Arc<Pipeline>,
    last_used: Mutex<Instant>,
    drop_log: LogGate,
}

impl Remote {
    /// Creates a remote. Its tasks are spawned with the first message.
    pub(crate) fn new(
        env: &Arc<Environment>,
        id: MemberId,
        urls: Vec<PeerUrl>,
        pinned: bool,
    ) -> Remote {
        let metrics = if pinned {
            env.metrics.peer(id)
        } else {
            env.metrics.discovered_remote(id)
        };
        let context = PeerContext::new(env, id, urls, metrics);
        // Reachability is tracked only for peers, so disable it for this remote.
        context.activity.close();
        Remote {
            pinned,
            pipeline: Pipeline::new(&context),
            last_used: Mutex::new(Instant::now()),
            drop_log: LogGate::default(),
            context,
        }
    }

    /// Queues a message, or passes it to `on_drop` if the queue is full. A dropped message is reported to Raft only if
    /// it is a snapshot.
    pub(crate) fn send(
        &self,
        message: EncodedMessage,
        on_drop: &mut impl FnMut(EncodedMessage, DropReason),
    ) {
        *self.last_used.lock() = Instant::now();
        if let Err(NotQueued { message, reason }) = self.pipeline.send(message) {
            let PeerContext { id, env, .. } = &*self.context;
            self.context.count_failure();
            env.report_if_snapshot(*id, message.as_ref());
            if let Some(suppressed) = self.drop_log.open() {
                let from = MemberId(message.as_ref().from);
                let is_active = self.context.activity.is_active();
                // etcd logs a different message if the remote is active.
                if is_active && is_buffer_full(reason) {
                    tracing::warn!(
                        "message-type" = message_type(message.as_ref()),
                        "local-member-id" = %env.config.id,
                        %from,
                        "remote-peer-id" = %id,
                        "remote-peer-active" = is_active,
                        "held-back" = suppressed,
                        "dropped internal Raft message since sending buffer is full (overloaded network)"
                    );
                }
                tracing::warn!(
                    "message-type" = message_type(message.as_ref()),
                    "local-member-id" = %env.config.id,
                    %from,
                    "remote-peer-id" = %id,
                    "remote-peer-active" = is_active,
                    reason = %reason,
                    "held-back" = suppressed,
                    "dropped Raft message since sending buffer is full (overloaded network)"
                );
            }
            on_drop(message, reason);
        }
    }

    /// When a message was last sent to this remote.
    pub(crate) fn last_used(&self) -> Instant {
        *self.last_used.lock()
    }

    /// Whether no message is queued or being sent.
    pub(crate) fn is_flushed(&self) -> bool {
        self.pipeline.is_flushed()
    }

    /// Cancels the workers. The transport waits for them.
    pub(crate) fn stop(&self) {
        self.context.cancel.cancel();
        self.pipeline.stop();
    }
}
