//! Limits the open connections of a port.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use transport_http_net::internal::LogGate;

/// How often a waiting connection checks for an idle connection to evict.
const RETRY: Duration = Duration::from_millis(250);

/// Limits the open connections of one port, or of several ports together. Clones share the limit.
///
/// A connection is pending until its first request, and idle whenever it has no request in progress after that. At the
/// limit, the connection that has been idle longest is evicted to admit a new one. If no connection is idle, or more
/// than a quarter are pending, the oldest pending connection is evicted instead. This keeps a flood of silent
/// connections from displacing real clients. If all connections are in use, new ones wait.
///
/// Invariant: at most `max` permits exist.
#[derive(Clone)]
pub struct ConnectionLimit(Arc<LimitState>);

struct LimitState {
    endpoint: &'static str,
    max: usize,
    permits: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
    full: LogGate,
}

/// The connections without an open request, oldest first.
#[derive(Default)]
struct IdleConnections {
    next: u64,
    pending: BTreeMap<u64, Arc<CancellationToken>>,
    used: BTreeMap<u64, Arc<CancellationToken>>,
}

impl ConnectionLimit {
    /// Allows `max` connections. `endpoint` is the port's name in the log.
    pub fn new(endpoint: &'static str, max: usize) -> ConnectionLimit {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConnectionLimit(Arc::new(LimitState {
            endpoint,
            max,
            permits: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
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
                let mut freed = pin!(Arc::clone(&shared.permits).acquire_owned());
                loop {
                    self.make_room();
                    // The semaphore is never closed.
                    if let Ok(permit) = timeout(RETRY, &mut freed).await {
                        break permit.ok();
                    }
                }
            }
        };
        let evicted = Arc::default();
        ConnectionPermit(Arc::new(Permit {
            usage: Mutex::new(Usage::Idle(self.enter(&evicted, true))),
            has_had_request: AtomicBool::new(false),
            evicted,
            limit: self.clone(),
            _permit: permit,
        }))
    }

    /// Registers a connection as idle and returns its sequence number.
    fn enter(&self, evicted: &Arc<CancellationToken>, is_pending: bool) -> u64 {
        let mut idle = self.0.idle.lock();
        idle.next += 1;
        let number = idle.next;
        let queue = if is_pending {
            &mut idle.pending
        } else {
            &mut idle.used
        };
        queue.insert(number, Arc::clone(evicted));
        number
    }

    fn leave(&self, number: u64) {
        let mut idle = self.0.idle.lock();
        idle.used
            .remove(&number)
            .or_else(|| idle.pending.remove(&number));
    }

    /// Closes a pending or idle connection, if there is one, and logs that the limit is reached.
    fn make_room(&self) {
        let shared = &self.0;
        let mut idle = shared.idle.lock();
        let oldest = match idle.used.is_empty() || idle.pending.len() > shared.max / 4 {
            true => idle.pending.pop_first(),
            false => idle.used.pop_first(),
        };
        drop(idle);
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

/// A permit for one open connection. It is released when the last clone is dropped.
#[derive(Clone)]
pub struct ConnectionPermit(Arc<Permit>);

struct Permit {
    usage: Mutex<Usage>,
    has_had_request: AtomicBool,
    evicted: Arc<CancellationToken>,
    limit: ConnectionLimit,
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Clone, Copy)]
enum Usage {
    /// Holds the connection's sequence number in the idle list.
    Idle(u64),
    /// Holds the number of requests in progress.
    Busy(usize),
}

impl ConnectionPermit {
    /// Marks the connection as in use until it closes. May be called more than once.
    pub fn activate(&self) {
        self.0.add_request();
    }

    /// Marks the connection as in use until the returned guard is dropped.
    #[doc(hidden)]
    pub fn begin_request(&self) -> OpenRequest {
        self.0.add_request();
        OpenRequest(Arc::clone(&self.0))
    }

    /// Whether the connection has an open request.
    #[doc(hidden)]
    pub fn is_in_use(&self) -> bool {
        matches!(*self.0.usage.lock(), Usage::Busy(_))
    }

    /// Whether the connection has sent no request yet.
    pub fn is_pending(&self) -> bool {
        !self.0.has_had_request.load(Relaxed)
    }

    /// Waits until the connection is evicted to admit a newer one. A connection is never chosen for eviction while in
    /// use.
    pub async fn evicted(&self) {
        self.0.evicted.cancelled().await;
    }
}

impl Permit {
    fn add_request(&self) {
        self.has_had_request.store(true, Relaxed);
        let mut usage = self.usage.lock();
        *usage = match *usage {
            Usage::Idle(number) => {
                self.limit.leave(number);
                Usage::Busy(1)
            }
            Usage::Busy(requests) => Usage::Busy(requests.saturating_add(1)),
        };
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Usage::Idle(number) = *self.usage.get_mut() {
            self.limit.leave(number);
        }
    }
}

/// A guard that marks a connection as in use until a response is complete.
#[doc(hidden)]
pub struct OpenRequest(Arc<Permit>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let permit = &self.0;
        let mut usage = permit.usage.lock();
        *usage = match *usage {
            Usage::Busy(requests @ 2..) => Usage::Busy(requests - 1),
            _ => Usage::Idle(permit.limit.enter(&permit.evicted, false)),
        };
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
        assert!(limit.0.idle.lock().pending.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_that_has_been_idle_longest_makes_room() {
        let limit = ConnectionLimit::new("test", 2);
        let (first, second) = (limit.admit().await, limit.admit().await);
        let open = [&first, &first, &second].map(ConnectionPermit::begin_request);
        let mut admission = pin!(limit.admit());
        assert!(timeout(10 * RETRY, &mut admission).await.is_err());
        let [one, _another, of_second] = open;
        drop((one, of_second));
        tokio::select! {
            () = second.evicted() => drop(second),
            _ = &mut admission => panic!("there is no room yet"),
        }
        admission.await;
        assert!(first.evicted().now_or_never().is_none());
    }
}
