//! Limits the open connections of a port.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use transport_http_net::internal::LogGate;

/// How often a waiting connection checks for an idle connection to evict.
const RETRY: Duration = Duration::from_millis(250);
/// How long a client may accept nothing of its responses before its connection counts as idle.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// Reports whether a connection's responses have reached its client.
#[doc(hidden)]
pub trait Delivery: Send + Sync {
    /// Returns how long the client has accepted none of the data that is waiting for it, or `None` if no data is
    /// waiting.
    fn waiting_for(&self) -> Option<Duration>;
}

/// Limits the open connections of one port, or of several ports together. Clones share the limit.
///
/// A connection is pending until its first request, and idle whenever it has no request in progress after that. At the
/// limit, the connection that has been idle longest is evicted to admit a new one. If no connection is idle, or more
/// than a quarter are pending, the oldest pending connection is evicted instead. This keeps a flood of silent
/// connections from displacing real clients. If all connections are in use, new ones wait.
///
/// A port may also report which connections are still delivering a response. Such a connection is not idle, and is
/// evicted only if its client has stopped reading: after two seconds if no connection is idle, and otherwise after 30.
///
/// Invariant: at most `max` permits exist.
#[derive(Clone)]
pub struct ConnectionLimit(Arc<LimitState>);

struct LimitState {
    endpoint: &'static str,
    max: usize,
    permits: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
    /// The connections that report their [`Delivery`], by admission number.
    reporting: Mutex<BTreeMap<u64, Arc<Connection>>>,
    /// When a stalled connection was last evicted.
    stall_evicted_at: Mutex<Option<Instant>>,
    full: LogGate,
}

/// The connections without an open request, oldest first.
#[derive(Default)]
struct IdleConnections {
    next: u64,
    pending: BTreeMap<u64, Arc<Connection>>,
    used: BTreeMap<u64, Arc<Connection>>,
}

/// A candidate for eviction.
struct Connection {
    admitted_at: Instant,
    evicted: CancellationToken,
    delivery: OnceLock<Weak<dyn Delivery>>,
}

impl Connection {
    fn waiting_for(&self) -> Option<Duration> {
        self.delivery.get()?.upgrade()?.waiting_for()
    }
}

impl ConnectionLimit {
    /// How long a client may accept nothing of its responses before it counts as stalled. A new connection can wait this
    /// long for each port's worth of stalled clients ahead of it.
    #[doc(hidden)]
    pub const STALLED_AFTER: Duration = Duration::from_secs(2);

    /// Allows `max` connections. `endpoint` is the port's name in the log.
    pub fn new(endpoint: &'static str, max: usize) -> ConnectionLimit {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConnectionLimit(Arc::new(LimitState {
            endpoint,
            max,
            permits: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
            reporting: Mutex::default(),
            stall_evicted_at: Mutex::default(),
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
        let connection = Arc::new(Connection {
            admitted_at: Instant::now(),
            evicted: CancellationToken::new(),
            delivery: OnceLock::new(),
        });
        let number = self.enter(&connection, true);
        ConnectionPermit(Arc::new(Permit {
            usage: Mutex::new(Usage::Idle(number)),
            has_had_request: AtomicBool::new(false),
            number,
            connection,
            limit: self.clone(),
            _permit: permit,
        }))
    }

    /// Registers a connection as idle and returns its sequence number.
    fn enter(&self, connection: &Arc<Connection>, is_pending: bool) -> u64 {
        let mut idle = self.0.idle.lock();
        idle.next += 1;
        let number = idle.next;
        let queue = if is_pending {
            &mut idle.pending
        } else {
            &mut idle.used
        };
        queue.insert(number, Arc::clone(connection));
        number
    }

    fn leave(&self, number: u64) {
        let mut idle = self.0.idle.lock();
        idle.used
            .remove(&number)
            .or_else(|| idle.pending.remove(&number));
    }

    /// Evicts a connection, if there is a suitable one, and logs that the limit is reached.
    fn make_room(&self) {
        let shared = &self.0;
        let outcome = match shared.choose() {
            Some((connection, outcome)) => {
                connection.evicted.cancel();
                outcome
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

impl LimitState {
    /// Chooses the connection to evict, and describes the choice for the log.
    fn choose(&self) -> Option<(Arc<Connection>, &'static str)> {
        const OLDEST: &str = "closed the oldest without a request";
        const STALLED: &str = "closed one whose client does not read its responses";
        let is_recent = |at: Instant| at.elapsed() < ConnectionLimit::STALLED_AFTER;
        // Clients that stall together are replaced together. The resulting burst of pending connections is not a flood.
        let is_replacing = self.stall_evicted_at.lock().is_some_and(is_recent);
        let oldest = {
            let mut idle = self.idle.lock();
            if idle.pending.len() > self.max / 4 && !is_replacing {
                idle.pending.pop_first().map(|(_, oldest)| oldest)
            } else {
                idle.pop_delivered()
            }
        };
        if let Some(oldest) = oldest {
            return Some((oldest, OLDEST));
        }
        let slowest = self.slowest_delivery();
        let is_delivering = slowest.is_some();
        if let Some((waiting, stalled)) = slowest
            && waiting >= ConnectionLimit::STALLED_AFTER
        {
            *self.stall_evicted_at.lock() = Some(Instant::now());
            return Some((stalled, STALLED));
        }
        // A delivery will finish or stall, so wait for that instead of evicting a client that has only just connected.
        let mut idle = self.idle.lock();
        let oldest = idle.pending.first_entry()?;
        let is_spared = (is_delivering || is_replacing) && is_recent(oldest.get().admitted_at);
        (!is_spared).then(|| (oldest.remove(), OLDEST))
    }

    /// Finds the connection whose client has gone longest without accepting data, whether or not it has open requests.
    fn slowest_delivery(&self) -> Option<(Duration, Arc<Connection>)> {
        let reporting = self.reporting.lock();
        let (waiting, slowest) = reporting
            .values()
            .filter(|connection| !connection.evicted.is_cancelled())
            .filter_map(|connection| Some((connection.waiting_for()?, connection)))
            .max_by_key(|(waiting, _)| *waiting)?;
        Some((waiting, Arc::clone(slowest)))
    }
}

impl IdleConnections {
    /// Removes the oldest used connection whose responses have been delivered or abandoned.
    fn pop_delivered(&mut self) -> Option<Arc<Connection>> {
        let (&number, _) = self.used.iter().find(|(_, connection)| {
            let waiting = connection.waiting_for();
            waiting.is_none_or(|waiting| waiting >= ABANDONED_AFTER)
        })?;
        self.used.remove(&number)
    }
}

/// A permit for one open connection. It is released when the last clone is dropped.
#[derive(Clone)]
pub struct ConnectionPermit(Arc<Permit>);

struct Permit {
    usage: Mutex<Usage>,
    has_had_request: AtomicBool,
    /// The sequence number that the connection got when it was admitted.
    number: u64,
    connection: Arc<Connection>,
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

    /// Lets the limit check whether the connection is still delivering a response. Only the first call has an effect.
    #[doc(hidden)]
    pub fn report(&self, delivery: Weak<dyn Delivery>) {
        let permit = &self.0;
        if permit.connection.delivery.set(delivery).is_ok() {
            let mut reporting = permit.limit.0.reporting.lock();
            reporting.insert(permit.number, Arc::clone(&permit.connection));
        }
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
    /// use, unless its port reports that the client has stopped reading.
    pub async fn evicted(&self) {
        self.0.connection.evicted.cancelled().await;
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
        self.limit.0.reporting.lock().remove(&self.number);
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
            _ => Usage::Idle(permit.limit.enter(&permit.connection, false)),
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

    /// A client that has accepted nothing since this time.
    struct Silent(Instant);

    impl Delivery for Silent {
        fn waiting_for(&self) -> Option<Duration> {
            Some(self.0.elapsed())
        }
    }

    /// Admits a connection whose only request has ended, but whose client does not read the response.
    async fn unread(limit: &ConnectionLimit) -> (ConnectionPermit, Arc<dyn Delivery>) {
        let permit = limit.admit().await;
        let delivery: Arc<dyn Delivery> = Arc::new(Silent(Instant::now()));
        permit.report(Arc::downgrade(&delivery));
        drop(permit.begin_request());
        (permit, delivery)
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_make_room_before_stalled_ones_until_those_are_abandoned() {
        for (pause, is_abandoned) in [(ABANDONED_AFTER / 2, false), (ABANDONED_AFTER, true)] {
            let limit = ConnectionLimit::new("test", 2);
            let (stalled, _delivery) = unread(&limit).await;
            let idle = limit.admit().await;
            drop(idle.begin_request());
            tokio::time::sleep(pause).await;
            limit.make_room();
            assert_eq!(is_evicted(&stalled), is_abandoned);
            assert_eq!(is_evicted(&idle), !is_abandoned);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_connections_make_room_and_their_successors_may_send_a_request() {
        let limit = ConnectionLimit::new("test", 4);
        let mut crowd = Vec::new();
        for _ in 0..4 {
            crowd.push(unread(&limit).await);
        }
        let open = crowd[0].0.begin_request();
        limit.make_room();
        assert!(!crowd.iter().any(|(permit, _)| is_evicted(permit)));

        tokio::time::sleep(ConnectionLimit::STALLED_AFTER).await;
        let (mut open, mut successors) = (Some(open), Vec::new());
        for left in (0..4).rev() {
            limit.make_room();
            open.take_if(|_| is_evicted(&crowd[0].0));
            crowd.retain(|(permit, _)| !is_evicted(permit));
            assert_eq!(crowd.len(), left);
            successors.push(limit.admit().await);
        }
        limit.make_room();
        assert!(!successors.iter().any(is_evicted));
        assert!(limit.0.reporting.lock().is_empty());

        tokio::time::sleep(ConnectionLimit::STALLED_AFTER).await;
        limit.make_room();
        assert!(is_evicted(&successors[0]));
    }
}
