//! What the owner of a transport learns about its peers without metrics: events and statistics.

use std::time::{Duration, Instant};

use tokio::sync::broadcast::{self, error::RecvError};
use tokio_util::sync::CancellationToken;
use transport_core::MemberId;

/// Most events that wait in one [`LinkEvents`]. Beyond it, the oldest ones become one [`LinkEvent::Missed`].
pub(crate) const LINK_EVENTS_MAX: usize = 256;

/// A change of the link to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkEvent {
    /// The peer became reachable.
    Up(MemberId),
    /// The peer became unreachable, or was removed.
    Down {
        /// The peer.
        peer: MemberId,
        /// What has failed.
        cause: String,
    },
    /// A snapshot did not reach the peer. Raft sends it again, so a cause that stays keeps the peer behind.
    SnapshotFailed {
        /// The peer.
        peer: MemberId,
        /// The error, with the peer's own words if it has refused the snapshot.
        cause: String,
    },
    /// Events were not taken in time. [`peer_stats`](crate::Transport::peer_stats) has the present state.
    Missed,
}

/// The link events of a transport, from the call of [`link_events`](crate::Transport::link_events) on.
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
    /// Since when it has been reachable without interruption; `None` while it is unreachable.
    pub active_since: Option<Instant>,
    /// The smoothed round trip time; `None` before the first answer to a probe.
    pub round_trip: Option<Duration>,
    /// Bytes of messages and snapshots that were handed to its connections.
    pub sent_bytes: u64,
    /// Bytes of messages and snapshots from it.
    pub received_bytes: u64,
    /// Sends that have failed: a full queue, a broken stream or a failed request.
    pub send_failures: u64,
    /// The last error of any of its connections. It stays when the peer is reachable again.
    pub last_error: Option<String>,
}
