//! Tracks whether a peer is reachable. Each transition is logged and counted once.
//!
//! etcd: server/etcdserver/api/rafthttp/peer_status.go.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::broadcast;
use transport_core::{
    MemberId,
    metrics::{Counter, Gauge},
    status::{Action, PeerStatus, Source, Transition},
};

use super::{
    link::{LinkEvent, PeerStats},
    metrics::PeerMetrics,
};

/// The status of a peer, shared by all its channels.
///
/// Invariant: a peer with an [`OpenStream`] stays active even if its other channels fail. This matters because a dial
/// started during an outage can time out seconds after the streams have reconnected. After [`close`](Activity::close)
/// the peer is permanently inactive, although its tasks may still be running.
pub(crate) struct Activity {
    local: MemberId,
    peer: MemberId,
    status: Mutex<CloseableStatus>,
    active: Gauge,
    disconnected: Counter,
    /// Publishes link events. They are sent while `status` is locked, so subscribers see them in the order of the
    /// status changes.
    link_events: broadcast::Sender<LinkEvent>,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) send_failures: AtomicU64,
}

#[derive(Default)]
struct CloseableStatus {
    peer: PeerStatus,
    open_streams: usize,
    is_closed: bool,
    round_trip: Option<Duration>,
    last_error: Option<String>,
}

/// A guard that keeps the peer marked active while a stream from it is open. Even an idle stream carries link
/// heartbeats.
pub(crate) struct OpenStream<'a>(&'a Activity);

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.0.status.lock().open_streams -= 1;
    }
}

impl Activity {
    pub(crate) fn new(
        local: MemberId,
        peer: MemberId,
        metrics: &PeerMetrics,
        link_events: broadcast::Sender<LinkEvent>,
    ) -> Self {
        Activity {
            local,
            peer,
            status: Mutex::default(),
            active: metrics.active.clone(),
            disconnected: metrics.disconnected.clone(),
            link_events,
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            send_failures: AtomicU64::new(0),
        }
    }

    /// Marks the peer active after a successful message or request.
    pub(crate) fn activate(&self) {
        let mut status = self.status.lock();
        if status.is_closed || status.peer.activate(Instant::now()) != Transition::Activated {
            return;
        }
        self.active.increment(1.0);
        self.publish(LinkEvent::Up(self.peer));
        drop(status);
        tracing::info!("local-member-id" = %self.local, "peer-id" = %self.peer, "peer became active");
    }

    /// Records that a stream from the peer has opened. Drop the returned guard when it closes.
    pub(crate) fn stream_opened(&self) -> OpenStream<'_> {
        self.status.lock().open_streams += 1;
        self.activate();
        OpenStream(self)
    }

    /// Records a failed message, request or stream.
    pub(crate) fn deactivate(&self, source: Source, action: Action, reason: &dyn fmt::Display) {
        if self.record_failure(reason) == Transition::Deactivated {
            tracing::warn!(
                "local-member-id" = %self.local,
                "peer-id" = %self.peer,
                source = %source,
                action = %action,
                error = %reason,
                "peer became inactive (message send to peer failed)"
            );
        } else {
            let is_active = self.is_active();
            tracing::debug!(
                "peer-id" = %self.peer,
                "peer-active" = is_active,
                source = %source,
                action = %action,
                error = %reason,
                "message send to peer failed"
            );
        }
    }

    /// Like [`deactivate`](Self::deactivate), for a failure that the caller logs itself.
    pub(crate) fn deactivate_quietly(&self, reason: &dyn fmt::Display) {
        let _ = self.record_failure(reason);
    }

    fn record_failure(&self, reason: &dyn fmt::Display) -> Transition {
        let mut status = self.status.lock();
        if status.is_closed {
            return Transition::Unchanged;
        }
        let cause = reason.to_string();
        status.last_error = Some(cause.clone());
        if status.open_streams > 0 || status.peer.deactivate() == Transition::Unchanged {
            return Transition::Unchanged;
        }
        self.active.decrement(1.0);
        self.disconnected.increment(1);
        let peer = self.peer;
        self.publish(LinkEvent::Down { peer, cause });
        Transition::Deactivated
    }

    pub(crate) fn has_open_stream(&self) -> bool {
        self.status.lock().open_streams > 0
    }

    pub(crate) fn is_active(&self) -> bool {
        self.status.lock().peer.is_active()
    }

    pub(crate) fn active_since(&self) -> Option<Instant> {
        self.status.lock().peer.active_since()
    }

    /// Marks the peer permanently inactive after its removal.
    pub(crate) fn close(&self) {
        let mut status = self.status.lock();
        if !status.is_closed && status.peer.deactivate() == Transition::Deactivated {
            self.active.decrement(1.0);
            let peer = self.peer;
            let cause = "the peer was removed, or the transport was stopped".into();
            self.publish(LinkEvent::Down { peer, cause });
        }
        status.is_closed = true;
    }

    pub(crate) fn publish(&self, event: LinkEvent) {
        // Fails only if nobody has subscribed to link events.
        let _ = self.link_events.send(event);
    }

    pub(crate) fn record_round_trip(&self, round_trip: Duration) {
        self.status.lock().round_trip = Some(round_trip);
    }

    /// Returns the statistics, except for the queue depth, which the caller fills in.
    pub(crate) fn stats(&self) -> PeerStats {
        let status = self.status.lock();
        PeerStats {
            active_since: status.peer.active_since(),
            round_trip: status.round_trip,
            sent_bytes: self.sent_bytes.load(Relaxed),
            received_bytes: self.received_bytes.load(Relaxed),
            send_failures: self.send_failures.load(Relaxed),
            queued_messages: 0,
            queued_bytes: 0,
            last_error: status.last_error.clone(),
        }
    }
}
