//! A peer: another member of the cluster, and all channels to and from it.
//!
//! etcd: server/etcdserver/api/rafthttp/peer.go.

use std::{iter, sync::Arc};

use transport_core::{
    MemberId,
    handshake::StreamKind,
    priority_queue::{DropReason, NotQueued},
    raftpb::{Message, MessageType},
    route::{Channel, pick},
};
use transport_http_net::internal::LogGate;

use crate::{
    environment::{Environment, PeerContext},
    net::PeerUrl,
    observe::{
        link::PeerStats,
        log_fields::{is_buffer_full, message_type},
    },
    pipeline::Pipeline,
    prober::Prober,
    queue::encoded_message::{EncodedMessage, EncodedMessages},
    raft::{Raft, RaftHandle},
    snapshot_sender::SnapshotSender,
    stream::{
        inbox::Inbox,
        outbox::{NotAttached, Outbox, PendingWrites},
        reader::StreamReader,
    },
};

/// The connections and queues for one peer: two send queues (outboxes), two stream readers, a pipeline, a receive queue
/// (inbox), a prober, and a snapshot sender that sends one snapshot at a time.
///
/// Invariant: [`send`](Peer::send) never waits. A message that it cannot queue is counted and reported to Raft.
pub(crate) struct Peer {
    pub(crate) context: Arc<PeerContext>,
    msgapp: Arc<Outbox>,
    message: Arc<Outbox>,
    pipeline: Arc<Pipeline>,
    /// See [`TransportConfig::merges_posted_appends`](crate::TransportConfig::merges_posted_appends).
    append_pipeline: Option<Arc<Pipeline>>,
    pub(crate) snapshots: Arc<SnapshotSender>,
    inbox: Arc<Inbox>,
    drop_log: LogGate,
}

impl Peer {
    /// A peer whose tasks have not been started.
    pub(crate) fn new(env: &Arc<Environment>, id: MemberId, urls: Vec<PeerUrl>) -> Peer {
        let context = PeerContext::new(env, id, urls, env.metrics.peer(id));
        Peer {
            msgapp: Arc::new(Outbox::new(StreamKind::MsgAppV2, &context)),
            message: Arc::new(Outbox::new(StreamKind::Message, &context)),
            pipeline: Pipeline::new(&context),
            append_pipeline: (env.config.merges_posted_appends)
                .then(|| Pipeline::for_appends(&context)),
            snapshots: SnapshotSender::new(&context),
            inbox: Arc::new(Inbox::new(&context)),
            drop_log: LogGate::default(),
            context,
        }
    }

    /// Starts all tasks of the peer.
    pub(crate) fn start<R: Raft>(&self, raft_handle: &Arc<RaftHandle<R>>) {
        self.inbox.start(raft_handle);
        for kind in StreamKind::ALL {
            let reader = StreamReader::new(kind, &self.context, &self.inbox);
            self.context.spawn(reader.run(Arc::clone(&self.message)));
        }
        let prober = Prober {
            peer: Arc::clone(&self.context),
        };
        self.context.spawn(prober.run());
    }

    /// Takes messages from the front of `messages` for as long as they are addressed to this peer, and queues each on
    /// its channel. Messages that cannot be queued are passed to `on_drop`.
    pub(crate) fn send(
        &self,
        messages: &mut EncodedMessages<'_>,
        pending_writes: &mut PendingWrites,
        on_drop: &mut impl FnMut(EncodedMessage, DropReason),
    ) {
        let PeerContext { id, env, .. } = &*self.context;
        let paused = self.context.is_paused();
        let mut msgapp_attached = self.msgapp.is_attached();
        let mut message_attached = self.message.is_attached();
        while let Some(first) = messages.first().filter(|first| first.to == id.0) {
            let channel_for = |message: &Message| {
                Some(pick(
                    message.route_kind()?,
                    msgapp_attached,
                    message_attached,
                ))
            };
            let channel = channel_for(first);
            let is_same_batch = |next: &Message| next.to == id.0 && channel_for(next) == channel;
            let batch = iter::from_fn(|| messages.next_if(is_same_batch));
            match channel {
                _ if paused => batch.for_each(|message| {
                    self.message.count_dropped(DropReason::Paused);
                    env.report_if_snapshot(*id, message.as_ref());
                    on_drop(message, DropReason::Paused);
                }),
                None => batch.for_each(|message| {
                    self.message.count_dropped(DropReason::UnknownType);
                    on_drop(message, DropReason::UnknownType);
                }),
                Some(Channel::Pipeline) => batch
                    .filter_map(|message| self.pipeline_for(message.as_ref()).send(message).err())
                    .for_each(|rejected| {
                        self.report_not_queued(Channel::Pipeline, rejected, on_drop)
                    }),
                Some(stream) => {
                    let is_msgapp = stream == Channel::MsgAppV2;
                    let outbox = if is_msgapp {
                        &self.msgapp
                    } else {
                        &self.message
                    };
                    match outbox.push_all(batch, pending_writes) {
                        Ok(rejected) => rejected.into_iter().for_each(|not_queued| {
                            self.report_not_queued(stream, not_queued, on_drop)
                        }),
                        // The stream closed after the channel was picked, so fall back to another channel.
                        Err(NotAttached) if is_msgapp => msgapp_attached = false,
                        Err(NotAttached) => message_attached = false,
                    }
                }
            }
        }
    }

    fn pipeline_for(&self, message: &Message) -> &Arc<Pipeline> {
        match (&self.append_pipeline, message.route_kind()) {
            (Some(append_pipeline), Some(MessageType::Append)) => append_pipeline,
            _ => &self.pipeline,
        }
    }

    /// Called when a stream connects. Drops the appends that are still queued on fallback channels, because newer
    /// appends on the stream would overtake them, and Raft would then resend all of them anyway.
    pub(crate) fn stream_attached(&self, kind: StreamKind) {
        if let Some(append_pipeline) = &self.append_pipeline {
            append_pipeline.drop_queued();
            if kind == StreamKind::MsgAppV2 {
                self.message.drop_appends();
            }
        }
    }

    fn report_not_queued(
        &self,
        channel: Channel,
        rejected: NotQueued<EncodedMessage>,
        on_drop: &mut impl FnMut(EncodedMessage, DropReason),
    ) {
        let message = rejected.message.as_ref();
        let PeerContext { id, env, .. } = &*self.context;
        self.context.send_failed();
        env.report_if_snapshot(*id, message);
        if let Some(suppressed) = self.drop_log.open() {
            // The first warning uses the wording of current etcd releases. The second one adds the reason.
            if is_buffer_full(rejected.reason) {
                tracing::warn!(
                    "message-type" = message_type(message),
                    "local-member-id" = %env.config.id,
                    from = %MemberId(message.from),
                    "remote-peer-id" = %id,
                    "remote-peer-name" = %channel,
                    "remote-peer-active" = self.context.activity.is_active(),
                    "held-back" = suppressed,
                    "dropped internal Raft message since sending buffer is full"
                );
            }
            tracing::warn!(
                "message-type" = message_type(message),
                "local-member-id" = %env.config.id,
                from = %MemberId(message.from),
                "remote-peer-id" = %id,
                "remote-peer-name" = %channel,
                "remote-peer-active" = self.context.activity.is_active(),
                reason = %rejected.reason,
                "held-back" = suppressed,
                "dropped internal Raft message since sending buffer is full (overloaded network)"
            );
        }
        on_drop(rejected.message, rejected.reason);
    }

    /// Returns the send queue for the given kind of stream. The connection of an accepted stream request attaches to
    /// it.
    pub(crate) fn outbox(&self, kind: StreamKind) -> &Arc<Outbox> {
        match kind {
            StreamKind::MsgAppV2 => &self.msgapp,
            StreamKind::Message => &self.message,
        }
    }

    fn pipelines(&self) -> impl Iterator<Item = &Arc<Pipeline>> {
        iter::once(&self.pipeline).chain(&self.append_pipeline)
    }

    pub(crate) fn stats(&self) -> PeerStats {
        let mut stats = self.context.activity.stats();
        let pipelines = self.pipelines().map(|pipeline| pipeline.depth());
        for (messages, bytes) in pipelines.chain([self.msgapp.depth(), self.message.depth()]) {
            stats.queued_messages += messages;
            stats.queued_bytes += bytes;
        }
        stats
    }

    /// Whether no message is queued or being sent.
    pub(crate) fn is_flushed(&self) -> bool {
        self.msgapp.is_flushed()
            && self.message.is_flushed()
            && self.pipelines().all(|pipeline| pipeline.is_flushed())
    }

    /// Replaces the URLs. Open connections are kept.
    pub(crate) fn update(&self, urls: Vec<PeerUrl>) {
        self.context.picker.update(urls);
    }

    /// Closes the streams and cancels all tasks. The transport waits for the tasks to finish.
    pub(crate) fn stop(&self) {
        self.context.activity.close();
        self.context.cancel.cancel();
        self.msgapp.stop();
        self.message.stop();
        self.pipelines().for_each(|pipeline| pipeline.stop());
        self.inbox.stop();
    }
}
