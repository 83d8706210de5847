//! Link events and statistics, which let an application monitor its peers without metrics.

use std::time::{Duration, Instant};

use tokio::sync::broadcast::{self, error::RecvError};
use tokio_util::sync::CancellationToken;
use transport_core::MemberId;

/// Maximum number of events buffered in one [`LinkEvents`]. On overflow, the oldest are replaced by one
/// [`LinkEvent::Missed`].
pub(crate) const MAX_LINK_EVENTS: usize = 256;

/// A change in the state of the link to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkEvent {
    /// The peer became reachable.
    Up(MemberId),
    /// The peer became unreachable, or was removed.
    Down {
        /// The peer.
        peer: MemberId,
        /// A description of the failure.
        cause: String,
    },
    /// A snapshot did not reach the peer. Raft retries, but the peer cannot catch up while the cause persists.
    SnapshotFailed {
        /// The peer.
        peer: MemberId,
        /// The error, including the peer's message if it rejected the snapshot.
        cause: String,
    },
    /// Events were dropped because the receiver lagged. Call [`peer_stats`](crate::Transport::peer_stats) for the
    /// current state.
    Missed,
}

/// Receives the link events that occur after the call to [`link_events`](crate::Transport::link_events).
///
/// ```
/// use transport_http::{LinkEvent, LinkEvents};
///
/// async fn report(mut links: LinkEvents) {
///     while let Some(event) = links.recv().await {
///         if let LinkEvent::Down { peer, cause } = event {
///             eprintln!("lost member {peer}: {cause}");
///         }
///     }
/// }
/// ```
#[derive(Debug)]
pub struct LinkEvents {
    pub(crate) events: broadcast::Receiver<LinkEvent>,
    pub(crate) stopped: CancellationToken,
}

impl LinkEvents {
    /// Waits for the next event. Returns `None` when the transport is stopped and no event is left. Cancel-safe.
    pub async fn recv(&mut self) -> Option<LinkEvent> {
        tokio::select! {
            biased;
            event = self.events.recv() => match event {
                Ok(event) => Some(event),
                Err(RecvError::Lagged(_)) => Some(LinkEvent::Missed),
                Err(RecvError::Closed) => None,
            },
            () = self.stopped.cancelled() => None,
        }
    }
}

/// The state of a peer, and its traffic since it was added.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStats {
    /// When the peer last became reachable, or `None` while it is unreachable.
    pub active_since: Option<Instant>,
    /// The smoothed round-trip time, or `None` until the first probe succeeds.
    pub round_trip: Option<Duration>,
    /// Bytes of messages and snapshots passed to the peer's connections.
    pub sent_bytes: u64,
    /// Bytes of messages and snapshots received from the peer.
    pub received_bytes: u64,
    /// Number of sends that failed because of a full queue, a broken stream or a failed request.
    pub send_failures: u64,
    /// Number of messages in the peer's send queues, excluding those that are being written. Use it for backpressure.
    pub queued_messages: usize,
    /// In-memory size of the queued messages in bytes, as counted against the [`Limits`](crate::Limits).
    pub queued_bytes: usize,
    /// The most recent error on any connection to the peer. It is not cleared when the peer becomes reachable again.
    pub last_error: Option<String>,
}
