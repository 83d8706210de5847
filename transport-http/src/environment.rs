//! Shared state: `Environment` for the whole transport, and `PeerContext` for the channels of one peer or remote.

pub(crate) mod rejections;

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::HeaderMap;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, broadcast, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_core::{
    MemberId,
    handshake::{Headers, Identity},
    raftpb::{Message, MessageType},
};
use transport_http_net::internal::LogGate;

use self::rejections::RejectionLog;
use crate::{
    config::TransportConfig,
    error::CriticalError,
    net::{PeerUrl, connection_limit::ConnectionLimit, dialer::Dialer, url_picker::UrlPicker},
    observe::{
        activity::Activity,
        link::{LinkEvent, MAX_LINK_EVENTS},
        log_fields::message_type,
        metrics::{Metrics, PeerMetrics},
    },
    queue::encoded_message::SentEntries,
    raft::{RaftCallbacks, SnapshotStatus},
    snapshot::{leader::KnownLeader, limiter::SnapshotLimiter},
};

/// Configuration, metrics, limits and tasks of a transport.
///
/// Invariant: every task of the transport is spawned here, so that [`Transport::stop`](crate::Transport::stop) can wait
/// for all of them.
pub(crate) struct Environment {
    pub(crate) config: TransportConfig,
    pub(crate) identity: Identity,
    pub(crate) dialer: Dialer,
    pub(crate) metrics: Metrics,
    pub(crate) sent_entries: SentEntries,
    pub(crate) callbacks: Arc<dyn RaftCallbacks>,
    /// The cached result of [`Raft::takes_wrapped`](crate::Raft::takes_wrapped).
    pub(crate) takes_wrapped: bool,
    pub(crate) link_events: broadcast::Sender<LinkEvent>,
    pub(crate) tracker: TaskTracker,
    pub(crate) cancel: CancellationToken,
    /// The runtime in which the transport was started. Peers may be added from threads outside it.
    pub(crate) runtime: Handle,
    /// Limits the total number of connections across this transport's peer ports.
    pub(crate) connections: ConnectionLimit,
    /// Limits the number of concurrent outgoing snapshots.
    pub(crate) snapshot_sends: Arc<Semaphore>,
    pub(crate) snapshot_limiter: SnapshotLimiter,
    pub(crate) leader: watch::Sender<KnownLeader>,
    pub(crate) rejections: RejectionLog,
}

impl Environment {
    pub(crate) fn new(
        config: TransportConfig,
        callbacks: Arc<dyn RaftCallbacks>,
        runtime: Handle,
    ) -> Environment {
        let metrics = Metrics::new(config.recorder.clone(), config.id);
        let limits = &config.limits;
        Environment {
            identity: config.identity(),
            dialer: config.dialer(),
            sent_entries: SentEntries::new(&metrics),
            metrics,
            takes_wrapped: callbacks.takes_wrapped(),
            callbacks,
            link_events: broadcast::Sender::new(MAX_LINK_EVENTS),
            tracker: TaskTracker::new(),
            cancel: CancellationToken::new(),
            runtime,
            connections: ConnectionLimit::new("peer", limits.connections),
            snapshot_sends: Arc::new(Semaphore::new(limits.snapshot_sends)),
            snapshot_limiter: SnapshotLimiter::new(limits.snapshot_bytes_per_second),
            leader: watch::Sender::default(),
            rejections: RejectionLog::new(config.identity()),
            config,
        }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // The tracker waits for the task, so its handle is not needed.
        drop(self.tracker.spawn_on(task, &self.runtime));
    }

    /// Whether a response came from a member of this cluster rather than from a proxy. Every etcd version includes the
    /// cluster ID in all responses, including errors.
    pub(crate) fn is_from_member(&self, headers: &HeaderMap) -> bool {
        let cluster = self.config.cluster_id.to_string();
        Headers::new(headers).cluster_id() == Some(&cluster)
    }

    /// Reports a snapshot failure to Raft if the lost message was a snapshot. Raft stops replicating to a member until
    /// it learns the outcome of that member's snapshot.
    pub(crate) fn report_if_snapshot(&self, to: MemberId, dropped: &Message) {
        if dropped.route_kind() == Some(MessageType::Snapshot) {
            self.callbacks.report_snapshot(to, SnapshotStatus::Failure);
        }
    }
}

/// State shared by the channels of one peer or remote.
pub(crate) struct PeerContext {
    pub(crate) id: MemberId,
    pub(crate) env: Arc<Environment>,
    pub(crate) picker: UrlPicker,
    pub(crate) metrics: PeerMetrics,
    pub(crate) activity: Activity,
    /// Whether all messages to and from the member are dropped, which only tests do. Connections stay open.
    pub(crate) paused: AtomicBool,
    pub(crate) cancel: CancellationToken,
    /// Whether a warning has been logged that the member is not ready to serve streams. Cleared when a stream opens.
    pub(crate) warned_not_ready: AtomicBool,
    dropped_wrapped_log: LogGate,
    /// Rate-limits the errors logged when the member rejects a POST as incompatible.
    pub(crate) ignored_posts_log: LogGate,
}

impl PeerContext {
    pub(crate) fn new(
        env: &Arc<Environment>,
        id: MemberId,
        urls: Vec<PeerUrl>,
        metrics: PeerMetrics,
    ) -> Arc<PeerContext> {
        Arc::new(PeerContext {
            id,
            env: Arc::clone(env),
            picker: UrlPicker::new(urls),
            activity: Activity::new(env.config.id, id, &metrics, env.link_events.clone()),
            metrics,
            paused: AtomicBool::new(false),
            cancel: env.cancel.child_token(),
            warned_not_ready: AtomicBool::new(false),
            dropped_wrapped_log: LogGate::default(),
            ignored_posts_log: LogGate::default(),
        })
    }

    /// Spawns a task that is canceled when the member is removed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let cancel = self.cancel.clone();
        self.env.spawn(async move {
            cancel.run_until_cancelled(task).await;
        });
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    /// Handles a response saying that the local member has been removed from the cluster.
    pub(crate) fn report_removed(&self) {
        let by = self.id;
        self.env
            .callbacks
            .report_critical(CriticalError::Removed { by });
    }

    /// Counts a failed send, and reports the peer unreachable to Raft.
    pub(crate) fn send_failed(&self) {
        self.count_failure();
        self.env.callbacks.report_unreachable(self.id);
    }

    /// Reports a wrapped message that was dropped because the member does not accept wrapped messages.
    #[cold]
    pub(crate) fn report_dropped_wrapped(&self, dropped: &Message) {
        self.send_failed();
        if let Some(suppressed) = self.dropped_wrapped_log.open() {
            tracing::warn!(
                "message-type" = message_type(dropped),
                "local-member-id" = %self.env.config.id,
                "remote-peer-id" = %self.id,
                "held-back" = suppressed,
                "dropped Raft message with a field that only raft-rs has, such as an entry's context or a priority; the \
                 peer needs this version of the transport, with `TransportConfig::events_take_wrapped` or `Raft::takes_wrapped`"
            );
        }
    }

    pub(crate) fn count_failure(&self) {
        self.metrics.sent_failures.increment(1);
        self.activity.send_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_sent(&self, bytes: u64) {
        self.metrics.sent_bytes.increment(bytes);
        self.activity.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn count_received(&self, bytes: u64) {
        self.metrics.received_bytes.increment(bytes);
        let received = &self.activity.received_bytes;
        received.fetch_add(bytes, Ordering::Relaxed);
    }
}
