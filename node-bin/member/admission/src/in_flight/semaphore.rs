//! A weighted semaphore with a fair queue. Each resource kind has one, and [`Permit`] is its permit type.
//!
//! Usage is counted in steps of a fixed size: the semaphore rounds each account's usage down to a multiple of the step.
//! Most small permits therefore update only their own account, and no shared state. Invariant: a request only waits
//! while some account holds at least a full step. Releasing a step serves the waiters of every queue that gains room as
//! a result.

use std::{
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{
            AtomicIsize, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use node_member_error::{Result, ServerError};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::oneshot,
    time::{Instant, Sleep, sleep},
};

use super::{
    Account, AccountState, Budget, Kind, MEMORY_KINDS, SMALL_BYTES,
    fair_queue::{FairQueue, Ticket},
    metrics::{KindMetrics, LogRateLimiter},
};

/// Minimum wait that is logged. Shorter waits are normal under fair queuing.
const MIN_LOGGED_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Limits {
    /// Total bytes across all accounts at which requests start to wait. For a memory kind, this is only its reserve,
    /// and it may also use free shared memory.
    pub(super) limit: usize,
    /// For memory kinds, the upper limit including shared memory.
    pub(super) shared: Option<usize>,
    /// The accounting granularity, which must be a power of two.
    pub(super) step: usize,
    pub(super) timeout: Duration,
}

pub(super) struct Semaphore {
    limits: Limits,
    limit: AtomicUsize,
    /// Total counted usage. This can be briefly negative if one thread subtracts a step before another thread has added
    /// it.
    used: AtomicIsize,
    /// When a waiter was last served.
    last_served_at: Mutex<Instant>,
    /// The largest of the accounts whose usage grew until they had no room left. Log messages name it as the holder.
    largest_holder: Mutex<Weak<AccountState>>,
    /// The length of the queue.
    waiting: AtomicUsize,
    /// Total number of waits and rejections.
    shortages: AtomicU64,
    queue: Mutex<FairQueue<Waiter>>,
    log_limiter: LogRateLimiter,
    metrics: KindMetrics,
}

struct Waiter {
    account: Account,
    permit_tx: oneshot::Sender<Permit>,
}

impl Semaphore {
    pub(super) fn new(limits: Limits, metrics: KindMetrics) -> Semaphore {
        metrics
            .limit
            .set(limits.shared.unwrap_or(limits.limit) as f64);
        Semaphore {
            limit: limits.limit.into(),
            limits,
            used: AtomicIsize::new(0),
            last_served_at: Mutex::new(Instant::now()),
            largest_holder: Mutex::default(),
            waiting: AtomicUsize::new(0),
            shortages: AtomicU64::new(0),
            queue: Mutex::new(FairQueue::new()),
            log_limiter: LogRateLimiter::default(),
            metrics,
        }
    }

    pub(super) fn step(&self) -> usize {
        self.limits.step
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(SeqCst).max(0) as usize
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(SeqCst) > 0
    }

    pub(super) fn shortages(&self) -> u64 {
        self.shortages.load(Relaxed)
    }

    /// Sets the limit. An increase takes effect for waiters when the next step is released.
    pub(super) fn set_limit(&self, limit: usize) {
        if self.limit.swap(limit, Relaxed) != limit {
            self.metrics.limit.set(limit as f64);
        }
    }

    fn round_down(&self, held: usize) -> usize {
        held & !(self.limits.step - 1)
    }

    /// Fast path for a permit that leaves the account's rounded-down usage unchanged. While others are waiting, an
    /// account that holds a full step or more cannot use this path, because it could otherwise keep its share of the
    /// budget forever.
    fn try_acquire_within_step(
        &self,
        account: &Account,
        kind: Kind,
        bytes: usize,
    ) -> Option<Permit> {
        let add = |held: usize| {
            let before = self.round_down(held);
            let after = self.round_down(held.checked_add(bytes)?);
            (before == after && (before == 0 || !self.has_waiters())).then_some(held + bytes)
        };
        let update = account.held(kind).try_update(Relaxed, Relaxed, add);
        update.ok().map(|_| Permit::counted(account, kind, bytes))
    }

    pub(super) fn try_acquire(
        &self,
        account: &Account,
        kind: Kind,
        bytes: usize,
    ) -> Option<Permit> {
        self.try_acquire_within_step(account, kind, bytes)
            .or_else(|| {
                let queue = self.queue.lock();
                // This does not jump the queue: if there is room, the only waiters are accounts that have reached their own
                // limit.
                let permit = (account.has_capacity(kind)).then(|| self.grant(account, kind, bytes));
                self.serve(queue, &account.0.budget, kind);
                permit
            })
    }

    /// Grants a permit. The queue must be locked.
    fn grant(&self, account: &Account, kind: Kind, bytes: usize) -> Permit {
        let before = account.held(kind).fetch_add(bytes, Relaxed);
        self.update_usage(account, kind, before, before + bytes);
        Permit::counted(account, kind, bytes)
    }

    /// Records a change in an account's usage, and serves any waiters that now fit.
    fn on_usage_changed(&self, account: &Account, kind: Kind, before: usize, after: usize) {
        if self.round_down(after) == self.round_down(before) {
            return;
        }
        let queue = self.queue.lock();
        let budget = &account.0.budget;
        self.update_usage(account, kind, before, after);
        self.serve(queue, budget, kind);
        if after < before && self.limits.shared.is_some() {
            for other in MEMORY_KINDS.into_iter().filter(|other| *other != kind) {
                let semaphore = budget.semaphore(other);
                if semaphore.has_waiters() {
                    semaphore.serve(semaphore.queue.lock(), budget, other);
                }
            }
        }
    }

    /// The accounting part of [`on_usage_changed`](Self::on_usage_changed). The queue must be locked.
    fn update_usage(&self, account: &Account, kind: Kind, before: usize, after: usize) {
        let before = self.round_down(before);
        let after = self.round_down(after);
        (self.used).fetch_add(after as isize - before as isize, SeqCst);
        if after > before && !account.has_capacity(kind) {
            let mut largest = self.largest_holder.lock();
            let held = |holder: Arc<AccountState>| holder.held[kind as usize].load(Relaxed);
            if largest.upgrade().map_or(0, held) < after {
                *largest = Arc::downgrade(&account.0);
            }
        }
    }

    /// Grants permits to waiters while there is room.
    fn serve(&self, mut queue: MutexGuard<'_, FairQueue<Waiter>>, budget: &Budget, kind: Kind) {
        let mut grants = Vec::new();
        while queue.len() > 0
            && budget.free(kind) > 0
            && let Some(next) = queue.pop(|waiter| waiter.account.has_capacity(kind))
        {
            let Waiter { account, permit_tx } = next.waiter;
            account.0.start_tags[kind as usize][flow(next.bytes)].store(next.start_tag, Relaxed);
            grants.push((permit_tx, self.grant(&account, kind, next.bytes)));
            *self.last_served_at.lock() = Instant::now();
        }
        if self.waiting.swap(queue.len(), SeqCst) != queue.len() {
            self.metrics.waiting.set(queue.len() as f64);
        }
        self.metrics.used.set(self.used() as f64);
        drop(queue);
        for (permit_tx, permit) in grants {
            // If the waiter has just been canceled, its permit is dropped here. Dropping a permit takes the queue
            // lock, so the lock must already be released.
            let _ = permit_tx.send(permit);
        }
    }

    fn enqueue(&self, account: &Account, kind: Kind, bytes: usize) -> Queued {
        let (permit_tx, permit_rx) = oneshot::channel();
        let waiter = Waiter {
            account: account.clone(),
            permit_tx,
        };
        self.shortages.fetch_add(1, Relaxed);
        let mut queue = self.queue.lock();
        let start_tag = account.0.start_tags[kind as usize][flow(bytes)].load(Relaxed);
        let ticket = queue.push(
            2 * account.0.id + flow(bytes) as u64,
            start_tag,
            bytes,
            waiter,
        );
        // Register as a waiter before checking for room, so that a thread that concurrently releases another kind of
        // memory sees this waiter.
        self.metrics
            .waiting
            .set((self.waiting.fetch_add(1, SeqCst) + 1) as f64);
        self.serve(queue, &account.0.budget, kind);
        Queued {
            account: account.clone(),
            kind,
            ticket: Some(ticket),
            permit_rx,
            queued_at: Instant::now(),
            timer: Box::pin(sleep(self.limits.timeout)),
        }
    }

    pub(super) fn record_rejection(&self, account: &Account, waited: Duration) {
        self.shortages.fetch_add(1, Relaxed);
        self.metrics.rejected.increment(1);
        self.log(account, waited);
    }

    fn log(&self, account: &Account, waited: Duration) {
        if !self.log_limiter.should_log() {
            return;
        }
        let largest = self.largest_holder.lock().upgrade();
        let holder = largest.map_or(account.0.remote, |largest| largest.remote);
        tracing::warn!(
            remote = %account.0.remote, %holder, kind = self.metrics.name, waited = node_go::duration::format(waited),
            in_flight_bytes = self.used(), limit_bytes = self.limits.shared.unwrap_or(self.limit()),
            waiting = self.waiting.load(Relaxed),
            "a client is held back because too much is in flight"
        );
    }
}

/// The flow that a permit belongs to within its account: 0 if it is small, 1 if it is large.
fn flow(bytes: usize) -> usize {
    usize::from(bytes > 2 * SMALL_BYTES)
}

/// A permit for a number of bytes of the budget. Dropping it releases them.
#[must_use]
pub struct Permit {
    pub(super) account: Account,
    pub(super) kind: Kind,
    bytes: usize,
}

impl Permit {
    /// Creates a permit for bytes that have already been added to the account.
    pub(super) fn counted(account: &Account, kind: Kind, bytes: usize) -> Permit {
        Permit {
            account: account.clone(),
            kind,
            bytes,
        }
    }

    /// The size of the permit.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The account that holds the permit.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Resizes the permit without waiting, even beyond the limit. Use this to replace an estimate with the actual size.
    pub fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if old != bytes {
            let change = bytes.wrapping_sub(old);
            let before = self.account.held(self.kind).fetch_add(change, Relaxed);
            let semaphore = self.account.semaphore(self.kind);
            semaphore.on_usage_changed(
                &self.account,
                self.kind,
                before,
                before.wrapping_add(change),
            );
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The future returned by [`Account::acquire`]. It joins the queue when it is created, not when it is first polled.
#[must_use]
pub struct Acquire(State);

enum State {
    Granted(Option<Permit>),
    /// Boxed so that it does not enlarge the future of every request.
    Queued(Box<Queued>),
}

struct Queued {
    account: Account,
    kind: Kind,
    /// `None` once the permit has been granted.
    ticket: Option<Ticket>,
    permit_rx: oneshot::Receiver<Permit>,
    queued_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Acquire {
    pub(super) fn new(account: &Account, kind: Kind, bytes: usize) -> Acquire {
        let semaphore = account.semaphore(kind);
        Acquire(match semaphore.try_acquire(account, kind, bytes) {
            Some(permit) => State::Granted(Some(permit)),
            None => State::Queued(Box::new(semaphore.enqueue(account, kind, bytes))),
        })
    }

    /// Waits until the account has room. No bytes are acquired, so such waiters do not block each other.
    pub(super) fn for_capacity(account: &Account, kind: Kind) -> Acquire {
        Acquire(State::Queued(Box::new(
            account.semaphore(kind).enqueue(account, kind, 0),
        )))
    }
}

impl Future for Acquire {
    type Output = Result<Permit>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<Permit>> {
        let permit = match &mut self.0 {
            State::Granted(permit) => permit.take(),
            State::Queued(queued) => ready!(queued.poll(cx)),
        };
        self.0 = State::Granted(None);
        Poll::Ready(permit.ok_or(ServerError::TooManyRequests))
    }
}

impl Queued {
    /// Resolves to the permit, or to `None` if the queue has made no progress for too long.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Permit>> {
        if let Poll::Ready(permit) = Pin::new(&mut self.permit_rx).poll(cx) {
            self.ticket = None;
            return Poll::Ready(permit.ok());
        }
        let semaphore = self.account.semaphore(self.kind);
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let idle_time = semaphore.last_served_at.lock().elapsed();
            if idle_time >= semaphore.limits.timeout {
                break;
            }
            self.timer.set(sleep(semaphore.limits.timeout - idle_time));
        }
        semaphore.record_rejection(&self.account, self.queued_at.elapsed());
        Poll::Ready(None)
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let semaphore = self.account.semaphore(self.kind);
        if let Some(ticket) = self.ticket {
            let mut queue = semaphore.queue.lock();
            queue.remove(ticket);
            semaphore.serve(queue, &self.account.0.budget, self.kind);
        }
        let waited = self.queued_at.elapsed();
        semaphore.metrics.waits.record(waited.as_secs_f64());
        if waited >= MIN_LOGGED_WAIT {
            semaphore.log(&self.account, waited);
        }
    }
}
