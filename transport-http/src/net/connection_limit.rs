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
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a client may accept no response data before its connection counts as idle. This is long because a receiver
/// reopens its TCP window only after it has freed a large part of its buffer, so a slow reader can appear stalled for
/// many seconds.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
/// How long a delivery may take on a probe port that is at its connection limit. A probe waits this long for each full
/// set of slow clients ahead of it.
const MAX_PROBE_PORT_DELIVERY: Duration = Duration::from_secs(2);

/// Reports whether a connection's responses have reached its client.
pub trait Delivery: Send + Sync {
    /// Returns how long data has been waiting for the client, or `None` if none is waiting.
    fn undelivered(&self) -> Option<Undelivered>;
}

/// How long data has been waiting for a client.
#[derive(Clone, Copy)]
pub struct Undelivered {
    /// The time since the delivery started.
    pub age: Duration,
    /// The time since the client last accepted any data.
    pub stalled_for: Duration,
}

/// The state of a connection's output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeliveryState {
    /// No data is waiting for the client.
    Done,
    /// Data is waiting, and the connection must stay open for it.
    InProgress,
    /// Data has been waiting for longer than a full port allows.
    Overdue,
}

/// Limits the open connections of one port, or of several ports together. Clones share the limit.
///
/// A connection is pending until its first request, and idle whenever it has no request in progress after that. At the
/// limit, the connection that has been idle longest is evicted to admit a new one. If no connection is idle, or more
/// than a quarter are pending, the oldest pending connection is evicted instead. This keeps a flood of silent
/// connections from displacing real clients. If all connections are in use, new ones wait.
///
/// A port may also report which connections are still delivering a response. Such a connection is not idle
/// until its client has accepted nothing for 30 seconds.
///
/// Invariant: at most `max` permits exist.
#[derive(Clone)]
pub struct ConnectionLimit(Arc<LimitState>);

struct LimitState {
    endpoint: &'static str,
    max: usize,
    is_for_probes: bool,
    permits: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
    /// The connections that may be evicted during a request, by admission number. Empty unless the port is for probes.
    interruptible: Mutex<BTreeMap<u64, Arc<Connection>>>,
    /// When one of those connections was last evicted.
    interrupted_at: Mutex<Option<Instant>>,
    limit_reached_log: LogGate,
}

/// The connections without an open request, oldest first.
#[derive(Default)]
struct IdleConnections {
    last_sequence: u64,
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
    fn undelivered(&self) -> Option<Undelivered> {
        self.delivery.get()?.upgrade()?.undelivered()
    }
}

impl ConnectionLimit {
    /// Allows `max` connections. `endpoint` is the port's name in the log.
    pub fn new(endpoint: &'static str, max: usize) -> ConnectionLimit {
        ConnectionLimit::build(endpoint, max, false)
    }

    /// Like [`new`](Self::new), for a port whose requests can be repeated and whose probes must not wait. At the limit,
    /// a delivery that has taken two seconds is interrupted, even if it is making progress.
    #[doc(hidden)]
    pub fn for_probes(endpoint: &'static str, max: usize) -> ConnectionLimit {
        ConnectionLimit::build(endpoint, max, true)
    }

    fn build(endpoint: &'static str, max: usize, is_for_probes: bool) -> ConnectionLimit {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConnectionLimit(Arc::new(LimitState {
            endpoint,
            max,
            is_for_probes,
            permits: Arc::new(Semaphore::new(max)),
            idle: Mutex::default(),
            interruptible: Mutex::default(),
            interrupted_at: Mutex::default(),
            limit_reached_log: LogGate::default(),
        }))
    }

    /// Waits until an accepted connection may be served. Cancel-safe.
    pub async fn admit(&self) -> ConnectionPermit {
        let shared = &self.0;
        let available = Arc::clone(&shared.permits).try_acquire_owned().ok();
        let permit = match available {
            Some(permit) => Some(permit),
            None => {
                let mut acquire = pin!(Arc::clone(&shared.permits).acquire_owned());
                loop {
                    self.evict_one();
                    // The semaphore is never closed.
                    if let Ok(permit) = timeout(RETRY_INTERVAL, &mut acquire).await {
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
        let sequence = self.mark_idle(&connection, true);
        ConnectionPermit(Arc::new(Permit {
            usage: Mutex::new(Usage::Idle(sequence)),
            has_had_request: AtomicBool::new(false),
            sequence,
            connection,
            limit: self.clone(),
            _permit: permit,
        }))
    }

    /// Registers a connection as idle and returns its sequence number.
    fn mark_idle(&self, connection: &Arc<Connection>, is_pending: bool) -> u64 {
        let mut idle = self.0.idle.lock();
        idle.last_sequence += 1;
        let sequence = idle.last_sequence;
        let queue = if is_pending {
            &mut idle.pending
        } else {
            &mut idle.used
        };
        queue.insert(sequence, Arc::clone(connection));
        sequence
    }

    fn unmark_idle(&self, sequence: u64) {
        let mut idle = self.0.idle.lock();
        idle.used
            .remove(&sequence)
            .or_else(|| idle.pending.remove(&sequence));
    }

    /// Evicts a connection, if there is a suitable one, and logs that the limit is reached.
    fn evict_one(&self) {
        let shared = &self.0;
        let outcome = match shared.choose_victim() {
            Some((connection, outcome)) => {
                connection.evicted.cancel();
                outcome
            }
            None => "all connections are in use; new ones wait until one closes",
        };
        if let Some(suppressed) = shared.limit_reached_log.open() {
            tracing::warn!(
                endpoint = shared.endpoint,
                limit = shared.max,
                outcome,
                "held-back" = suppressed,
                "too many connections"
            );
        }
    }
}

impl LimitState {
    /// Chooses the connection to evict, and describes the choice for the log.
    fn choose_victim(&self) -> Option<(Arc<Connection>, &'static str)> {
        const CLOSED_OLDEST: &str = "closed the oldest idle connection";
        const CLOSED_SLOW: &str = "closed a connection whose client reads too slowly";
        let is_recent = |instant: Instant| instant.elapsed() < RETRY_INTERVAL;
        // Slow clients are replaced together. The resulting burst of pending connections is not a flood.
        let is_replacing = self.interrupted_at.lock().is_some_and(is_recent);
        let oldest = {
            let mut idle = self.idle.lock();
            if idle.pending.len() > self.max / 4 && !is_replacing {
                idle.pending.pop_first().map(|(_, oldest)| oldest)
            } else {
                let evictable = idle.used.iter().find(|(_, connection)| {
                    match self.delivery_state(connection.undelivered()) {
                        DeliveryState::Done => true,
                        DeliveryState::InProgress => false,
                        // A port for probes interrupts a delivery only if no connection is idle.
                        DeliveryState::Overdue => !self.is_for_probes,
                    }
                });
                let sequence = evictable.map(|(sequence, _)| *sequence);
                sequence.and_then(|sequence| idle.used.remove(&sequence))
            }
        };
        if let Some(oldest) = oldest {
            return Some((oldest, CLOSED_OLDEST));
        }
        let longest = self.longest_delivery();
        let is_delivering = longest.is_some();
        if let Some((undelivered, slow_connection)) = longest
            && self.delivery_state(Some(undelivered)) == DeliveryState::Overdue
        {
            *self.interrupted_at.lock() = Some(Instant::now());
            return Some((slow_connection, CLOSED_SLOW));
        }
        // Give a probe that has only just connected time to send its request, because a slot will be free soon.
        let mut idle = self.idle.lock();
        let oldest = idle.pending.first_entry()?;
        let is_spared = (is_delivering || is_replacing) && is_recent(oldest.get().admitted_at);
        (!is_spared).then(|| (oldest.remove(), CLOSED_OLDEST))
    }

    /// Finds the oldest delivery on a port for probes, whether or not its request is still open.
    fn longest_delivery(&self) -> Option<(Undelivered, Arc<Connection>)> {
        let interruptible = self.interruptible.lock();
        let (undelivered, connection) = interruptible
            .values()
            .filter(|connection| !connection.evicted.is_cancelled())
            .filter_map(|connection| Some((connection.undelivered()?, connection)))
            .max_by_key(|(undelivered, _)| undelivered.age)?;
        Some((undelivered, Arc::clone(connection)))
    }

    fn delivery_state(&self, undelivered: Option<Undelivered>) -> DeliveryState {
        let Some(Undelivered { age, stalled_for }) = undelivered else {
            return DeliveryState::Done;
        };
        if stalled_for >= ABANDONED_AFTER || (self.is_for_probes && age >= MAX_PROBE_PORT_DELIVERY)
        {
            DeliveryState::Overdue
        } else {
            DeliveryState::InProgress
        }
    }
}

/// A permit for one open connection. It is released when the last clone is dropped.
#[derive(Clone)]
pub struct ConnectionPermit(Arc<Permit>);

struct Permit {
    usage: Mutex<Usage>,
    has_had_request: AtomicBool,
    /// The sequence number that the connection got when it was admitted.
    sequence: u64,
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
    pub fn start_request(&self) -> OpenRequest {
        self.0.add_request();
        OpenRequest(Arc::clone(&self.0))
    }

    /// Lets the limit check whether the connection is still delivering a response. Only the first call has an effect.
    #[doc(hidden)]
    pub fn track_delivery(&self, delivery: Weak<dyn Delivery>) {
        let permit = &self.0;
        if permit.connection.delivery.set(delivery).is_ok() && permit.limit.0.is_for_probes {
            let mut interruptible = permit.limit.0.interruptible.lock();
            interruptible.insert(permit.sequence, Arc::clone(&permit.connection));
        }
    }

    /// Whether the connection is still delivering a response.
    #[doc(hidden)]
    pub fn delivery(&self) -> DeliveryState {
        self.0
            .limit
            .0
            .delivery_state(self.0.connection.undelivered())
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
    /// use, except for a slow delivery on a port for probes.
    pub async fn evicted(&self) {
        self.0.connection.evicted.cancelled().await;
    }
}

impl Permit {
    fn add_request(&self) {
        self.has_had_request.store(true, Relaxed);
        let mut usage = self.usage.lock();
        *usage = match *usage {
            Usage::Idle(sequence) => {
                self.limit.unmark_idle(sequence);
                Usage::Busy(1)
            }
            Usage::Busy(requests) => Usage::Busy(requests.saturating_add(1)),
        };
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Usage::Idle(sequence) = *self.usage.get_mut() {
            self.limit.unmark_idle(sequence);
        }
        self.limit.0.interruptible.lock().remove(&self.sequence);
    }
}

/// A guard that marks a connection as in use until a response is complete.
pub struct OpenRequest(Arc<Permit>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let permit = &self.0;
        let mut usage = permit.usage.lock();
        *usage = match *usage {
            Usage::Busy(requests @ 2..) => Usage::Busy(requests - 1),
            _ => Usage::Idle(permit.limit.mark_idle(&permit.connection, false)),
        };
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_oldest_pending_connection_is_evicted() {
        let limit = ConnectionLimit::new("test", 3);
        let active = limit.admit().await;
        active.activate();
        let older = limit.admit().await;
        let newer = limit.admit().await;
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
    async fn the_longest_idle_connection_is_evicted() {
        let limit = ConnectionLimit::new("test", 2);
        let first = limit.admit().await;
        let second = limit.admit().await;
        let requests = [&first, &first, &second].map(ConnectionPermit::start_request);
        let mut admission = pin!(limit.admit());
        assert!(timeout(10 * RETRY_INTERVAL, &mut admission).await.is_err());
        let [first_request, _still_open, second_request] = requests;
        drop((first_request, second_request));
        tokio::select! {
            () = second.evicted() => drop(second),
            _ = &mut admission => panic!("there is no room yet"),
        }
        admission.await;
        assert!(first.evicted().now_or_never().is_none());
    }

    /// A client that has not read any data since the given instant.
    struct StalledClient(Instant);

    impl Delivery for StalledClient {
        fn undelivered(&self) -> Option<Undelivered> {
            let age = self.0.elapsed();
            Some(Undelivered {
                age,
                stalled_for: age,
            })
        }
    }

    /// Admits a connection whose only request has ended, but whose client does not read the response.
    async fn admit_stalled(limit: &ConnectionLimit) -> (ConnectionPermit, Arc<dyn Delivery>) {
        let permit = limit.admit().await;
        let delivery: Arc<dyn Delivery> = Arc::new(StalledClient(Instant::now()));
        permit.track_delivery(Arc::downgrade(&delivery));
        drop(permit.start_request());
        (permit, delivery)
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.evicted().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_connection_is_evicted_before_an_idle_one_only_after_a_timeout() {
        for (delay, is_abandoned) in [(ABANDONED_AFTER / 2, false), (ABANDONED_AFTER, true)] {
            let limit = ConnectionLimit::new("test", 2);
            let (stalled, _delivery) = admit_stalled(&limit).await;
            let idle = limit.admit().await;
            drop(idle.start_request());
            tokio::time::sleep(delay).await;
            limit.evict_one();
            assert_eq!(is_evicted(&stalled), is_abandoned);
            assert_eq!(is_evicted(&idle), !is_abandoned);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_health_probe_port_evicts_slow_readers_but_not_new_connections() {
        let limit = ConnectionLimit::for_probes("test", 4);
        let mut slow_clients = Vec::new();
        for _ in 0..4 {
            slow_clients.push(admit_stalled(&limit).await);
        }
        let request = slow_clients[0].0.start_request();
        limit.evict_one();
        assert!(!slow_clients.iter().any(|(permit, _)| is_evicted(permit)));

        tokio::time::sleep(MAX_PROBE_PORT_DELIVERY).await;
        let mut request = Some(request);
        let mut probes = Vec::new();
        for remaining in (0..4).rev() {
            limit.evict_one();
            request.take_if(|_| is_evicted(&slow_clients[0].0));
            slow_clients.retain(|(permit, _)| !is_evicted(permit));
            assert_eq!(slow_clients.len(), remaining);
            probes.push(limit.admit().await);
        }
        limit.evict_one();
        assert!(!probes.iter().any(is_evicted));
        assert!(limit.0.interruptible.lock().is_empty());

        tokio::time::sleep(MAX_PROBE_PORT_DELIVERY).await;
        limit.evict_one();
        assert!(is_evicted(&probes[0]));
    }
}
