//! Limits the open connections of a port.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use transport_http_net::internal::LogGate;

/// Limits the open connections of one port, or of several ports together. Clones share the limit.
///
/// A connection is pending until its first request, and then active. When the limit is reached, the oldest pending
/// connection is closed for a new one. Active connections are never closed: if all are active, new connections wait.
///
/// Invariant: at most `max` permits exist.
#[derive(Clone)]
pub struct ConnectionLimit(Arc<LimitState>);

struct LimitState {
    endpoint: &'static str,
    max: usize,
    permits: Arc<Semaphore>,
    pending: Mutex<PendingConnections>,
    full: LogGate,
}

/// The pending connections, oldest first.
#[derive(Default)]
struct PendingConnections {
    next: u64,
    evictions: BTreeMap<u64, CancellationToken>,
}

impl ConnectionLimit {
    /// Allows `max` connections. `endpoint` is the port's name in the log.
    pub fn new(endpoint: &'static str, max: usize) -> ConnectionLimit {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConnectionLimit(Arc::new(LimitState {
            endpoint,
            max,
            permits: Arc::new(Semaphore::new(max)),
            pending: Mutex::default(),
            full: LogGate::default(),
        }))
    }

    /// Waits until an accepted connection may be served. Cancel-safe.
    pub async fn admit(&self) -> ConnectionPermit {
        let shared = &self.0;
        let free = Arc::clone(&shared.permits).try_acquire_owned().ok();
        let permit = match free {
            Some(permit) => Some(permit),
            None => {
                self.make_room();
                // The semaphore is never closed.
                Arc::clone(&shared.permits).acquire_owned().await.ok()
            }
        };
        let evicted = CancellationToken::new();
        let mut pending = shared.pending.lock();
        let number = pending.next;
        pending.next += 1;
        pending.evictions.insert(number, evicted.clone());
        drop(pending);
        ConnectionPermit(Arc::new(Permit {
            number,
            is_active: AtomicBool::new(false),
            evicted,
            limit: self.clone(),
            _permit: permit,
        }))
    }

    /// Closes the oldest pending connection, if there is one, and logs that the limit is reached.
    fn make_room(&self) {
        let shared = &self.0;
        let oldest = shared.pending.lock().evictions.pop_first();
        let outcome = match &oldest {
            Some((_, evicted)) => {
                evicted.cancel();
                "closed the oldest without a request"
            }
            None => "all of them are in use; new ones wait until one ends",
        };
        if let Some(held_back) = shared.full.open() {
            tracing::warn!(
                endpoint = shared.endpoint,
                limit = shared.max,
                outcome,
                "held-back" = held_back,
                "too many connections"
            );
        }
    }
}

/// The permission for one connection to be open. It ends when its last clone is dropped.
#[derive(Clone)]
pub struct ConnectionPermit(Arc<Permit>);

struct Permit {
    number: u64,
    is_active: AtomicBool,
    evicted: CancellationToken,
    limit: ConnectionLimit,
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionPermit {
    /// Marks the connection as active. Call it for each request; only the first call takes a lock.
    pub fn activate(&self) {
        if self.is_pending() {
            self.0.is_active.store(true, Relaxed);
            self.0.remove_from_pending();
        }
    }

    /// Whether the connection has sent no request yet.
    pub fn is_pending(&self) -> bool {
        !self.0.is_active.load(Relaxed)
    }

    /// Waits until the connection must be closed for a newer one. This never happens to an active connection.
    pub async fn evicted(&self) {
        self.0.evicted.cancelled().await;
    }
}

impl Permit {
    fn remove_from_pending(&self) {
        let mut pending = self.limit.0.pending.lock();
        pending.evictions.remove(&self.number);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.remove_from_pending();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_oldest_pending_connection_makes_room() {
        let limit = ConnectionLimit::new("test", 3);
        let active = limit.admit().await;
        active.activate();
        let (older, newer) = (limit.admit().await, limit.admit().await);
        let mut admission = Box::pin(limit.admit());
        assert!(admission.as_mut().now_or_never().is_none(), "no room yet");
        older.evicted().await;
        assert!(active.evicted().now_or_never().is_none());
        assert!(newer.evicted().now_or_never().is_none());
        drop(older);
        assert!(admission.await.is_pending());
    }

    #[tokio::test]
    async fn active_connections_stay_and_new_ones_wait() {
        let limit = ConnectionLimit::new("test", 1);
        let active = limit.admit().await;
        active.activate();
        assert!(!active.is_pending());
        let mut admission = Box::pin(limit.admit());
        assert!(admission.as_mut().now_or_never().is_none());
        assert!(active.evicted().now_or_never().is_none());
        drop(active);
        admission.await;
        assert!(limit.0.pending.lock().evictions.is_empty());
    }
}
