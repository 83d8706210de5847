//! The limit of one kind, its shares, and the wait for one.
//!
//! The gate counts each account's bytes rounded down to whole steps. So most small shares change only their account.
//! Invariant: a call waits only while some account holds a whole step, and giving back a step serves every line that
//! gains room by it.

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

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::oneshot,
    time::{Instant, Sleep, sleep},
};

use super::{
    Account, Budget, Holder, Kind, MEMORY, SMALL_BYTES,
    line::{Line, Ticket},
    metrics::{KindMetrics, OnceAMinute},
};
use crate::error::{MemberError, Result};

/// Shorter waits are part of taking turns, and are not logged.
const LOGGED_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Rules {
    /// Bytes of all accounts at which calls wait. For memory, this is only the reserve.
    pub(super) limit: usize,
    /// For memory, the size of the budget.
    pub(super) shared: Option<usize>,
    /// A power of two.
    pub(super) step: usize,
    pub(super) patience: Duration,
}

pub(super) struct Gate {
    rules: Rules,
    limit: AtomicUsize,
    /// Below zero for a moment if one thread gives back a step before another has added it.
    used: AtomicIsize,
    /// When a waiter was last served.
    served: Mutex<Instant>,
    /// The largest account that has grown while there was no room, for the log.
    largest: Mutex<Weak<Holder>>,
    /// The length of the line.
    waiting: AtomicUsize,
    /// Number of waits and refusals so far.
    shortages: AtomicU64,
    line: Mutex<Line<Waiter>>,
    logged: OnceAMinute,
    metrics: KindMetrics,
}

struct Waiter {
    account: Account,
    granted: oneshot::Sender<Share>,
}

impl Gate {
    pub(super) fn new(rules: Rules, metrics: KindMetrics) -> Gate {
        metrics
            .limit
            .set(rules.shared.unwrap_or(rules.limit) as f64);
        Gate {
            limit: rules.limit.into(),
            rules,
            used: AtomicIsize::new(0),
            served: Mutex::new(Instant::now()),
            largest: Mutex::default(),
            waiting: AtomicUsize::new(0),
            shortages: AtomicU64::new(0),
            line: Mutex::new(Line::new()),
            logged: OnceAMinute::default(),
            metrics,
        }
    }

    pub(super) fn step(&self) -> usize {
        self.rules.step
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

    /// Waiters see a higher limit when the next step is given back.
    pub(super) fn set_limit(&self, limit: usize) {
        if self.limit.swap(limit, Relaxed) != limit {
            self.metrics.limit.set(limit as f64);
        }
    }

    fn counted(&self, held: usize) -> usize {
        held & !(self.rules.step - 1)
    }

    /// A share that completes no step. A counted account gets none while others wait, or it could keep its steps for ever.
    fn take_within_step(&self, account: &Account, kind: Kind, bytes: usize) -> Option<Share> {
        let add = |held: usize| {
            let (before, after) = (self.counted(held), self.counted(held.checked_add(bytes)?));
            (before == after && (before == 0 || !self.has_waiters())).then_some(held + bytes)
        };
        let added = account.held(kind).fetch_update(Relaxed, Relaxed, add);
        added.ok().map(|_| Share::counted(account, kind, bytes))
    }

    pub(super) fn try_take(&self, account: &Account, kind: Kind, bytes: usize) -> Option<Share> {
        self.take_within_step(account, kind, bytes).or_else(|| {
            let line = self.line.lock();
            // With room, only accounts at their own limit are in the line.
            let share = (account.has_room(kind)).then(|| self.add(account, kind, bytes));
            self.serve(line, &account.0.budget, kind);
            share
        })
    }

    /// Adds a share while the line is locked.
    fn add(&self, account: &Account, kind: Kind, bytes: usize) -> Share {
        let before = account.held(kind).fetch_add(bytes, Relaxed);
        self.count(account, kind, before, before + bytes);
        Share::counted(account, kind, bytes)
    }

    /// Counts that the bytes of an account have changed.
    fn changed(&self, account: &Account, kind: Kind, before: usize, after: usize) {
        if self.counted(after) == self.counted(before) {
            return;
        }
        let (line, budget) = (self.line.lock(), &account.0.budget);
        self.count(account, kind, before, after);
        self.serve(line, budget, kind);
        if after < before && self.rules.shared.is_some() {
            for other in MEMORY.into_iter().filter(|other| *other != kind) {
                let gate = budget.gate(other);
                if gate.has_waiters() {
                    gate.serve(gate.line.lock(), budget, other);
                }
            }
        }
    }

    /// As [`changed`](Self::changed), while the line is locked.
    fn count(&self, account: &Account, kind: Kind, before: usize, after: usize) {
        let (before, after) = (self.counted(before), self.counted(after));
        (self.used).fetch_add(after as isize - before as isize, SeqCst);
        if after > before && !account.has_room(kind) {
            let mut largest = self.largest.lock();
            let held = |holder: Arc<Holder>| holder.held[kind as usize].load(Relaxed);
            if largest.upgrade().map_or(0, held) < after {
                *largest = Arc::downgrade(&account.0);
            }
        }
    }

    /// Lets waiters in while there is room.
    fn serve(&self, mut line: MutexGuard<'_, Line<Waiter>>, budget: &Budget, kind: Kind) {
        let mut served = Vec::new();
        while line.len() > 0
            && budget.free(kind) > 0
            && let Some(turn) = line.pop(|waiter| waiter.account.has_room(kind))
        {
            let Waiter { account, granted } = turn.waiter;
            account.0.next_turns[kind as usize][flow(turn.bytes)].store(turn.place, Relaxed);
            served.push((granted, self.add(&account, kind, turn.bytes)));
            *self.served.lock() = Instant::now();
        }
        if self.waiting.swap(line.len(), SeqCst) != line.len() {
            self.metrics.waiting.set(line.len() as f64);
        }
        self.metrics.used.set(self.used() as f64);
        drop(line);
        for (granted, share) in served {
            // The share of a waiter that has just left is dropped here, which takes the lock.
            let _ = granted.send(share);
        }
    }

    fn join(&self, account: &Account, kind: Kind, bytes: usize) -> Waiting {
        let (granted, share) = oneshot::channel();
        let waiter = Waiter {
            account: account.clone(),
            granted,
        };
        self.shortages.fetch_add(1, Relaxed);
        let mut line = self.line.lock();
        let place = account.0.next_turns[kind as usize][flow(bytes)].load(Relaxed);
        let ticket = line.push(2 * account.0.id + flow(bytes) as u64, place, bytes, waiter);
        // Before the look for room, so that another kind that gives some back sees this waiter.
        self.metrics
            .waiting
            .set((self.waiting.fetch_add(1, SeqCst) + 1) as f64);
        self.serve(line, &account.0.budget, kind);
        Waiting {
            account: account.clone(),
            kind,
            ticket: Some(ticket),
            share,
            begun: Instant::now(),
            timer: Box::pin(sleep(self.rules.patience)),
        }
    }

    pub(super) fn refused(&self, account: &Account, waited: Duration) {
        self.shortages.fetch_add(1, Relaxed);
        self.metrics.refused.increment(1);
        self.log(account, waited);
    }

    fn log(&self, account: &Account, waited: Duration) {
        if !self.logged.is_due() {
            return;
        }
        let largest = self.largest.lock().upgrade();
        let holder = largest.map_or(account.0.remote, |largest| largest.remote);
        tracing::warn!(
            remote = %account.0.remote, %holder, kind = self.metrics.name, waited = node_go::duration::format(waited),
            in_flight_bytes = self.used(), limit_bytes = self.rules.shared.unwrap_or(self.limit()),
            waiting = self.waiting.load(Relaxed),
            "a client is held back because too much is in flight"
        );
    }
}

/// The flow of a share within its account: 0 for a small one, 1 for a large one.
fn flow(bytes: usize) -> usize {
    usize::from(bytes > 2 * SMALL_BYTES)
}

/// Bytes of the budget. Dropping the share gives them back.
#[must_use]
pub struct Share {
    pub(super) account: Account,
    pub(super) kind: Kind,
    bytes: usize,
}

impl Share {
    /// The share for bytes that the account has counted.
    pub(super) fn counted(account: &Account, kind: Kind, bytes: usize) -> Share {
        Share {
            account: account.clone(),
            kind,
            bytes,
        }
    }

    /// Its size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The account that holds it.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Changes its size without waiting, even beyond the limit. For the true size after an estimate.
    pub fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if old != bytes {
            let change = bytes.wrapping_sub(old);
            let before = self.account.held(self.kind).fetch_add(change, Relaxed);
            let gate = self.account.gate(self.kind);
            gate.changed(
                &self.account,
                self.kind,
                before,
                before.wrapping_add(change),
            );
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The future of [`Account::take`]. It has its place in the line from its creation on.
#[must_use]
pub struct Taking(State);

enum State {
    Granted(Option<Share>),
    /// Boxed, because the space for it would be part of every call.
    Waiting(Box<Waiting>),
}

struct Waiting {
    account: Account,
    kind: Kind,
    /// `None` once the turn has come.
    ticket: Option<Ticket>,
    share: oneshot::Receiver<Share>,
    begun: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Taking {
    pub(super) fn new(account: &Account, kind: Kind, bytes: usize) -> Taking {
        let gate = account.gate(kind);
        Taking(match gate.try_take(account, kind, bytes) {
            Some(share) => State::Granted(Some(share)),
            None => State::Waiting(Box::new(gate.join(account, kind, bytes))),
        })
    }

    /// Waits until the account has room, and takes none of it. So such waiters do not hold each other up.
    pub(super) fn of_room(account: &Account, kind: Kind) -> Taking {
        Taking(State::Waiting(Box::new(
            account.gate(kind).join(account, kind, 0),
        )))
    }
}

impl Future for Taking {
    type Output = Result<Share>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<Share>> {
        let share = match &mut self.0 {
            State::Granted(share) => share.take(),
            State::Waiting(waiting) => ready!(waiting.poll(cx)),
        };
        self.0 = State::Granted(None);
        Poll::Ready(share.ok_or(MemberError::TooManyRequests))
    }
}

impl Waiting {
    /// The share, or `None` if the line has stood still for too long.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Share>> {
        if let Poll::Ready(share) = Pin::new(&mut self.share).poll(cx) {
            self.ticket = None;
            return Poll::Ready(share.ok());
        }
        let gate = self.account.gate(self.kind);
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let still = gate.served.lock().elapsed();
            if still >= gate.rules.patience {
                break;
            }
            self.timer.set(sleep(gate.rules.patience - still));
        }
        gate.refused(&self.account, self.begun.elapsed());
        Poll::Ready(None)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let gate = self.account.gate(self.kind);
        if let Some(ticket) = self.ticket {
            let mut line = gate.line.lock();
            line.remove(ticket);
            gate.serve(line, &self.account.0.budget, self.kind);
        }
        let waited = self.begun.elapsed();
        gate.metrics.waits.record(waited.as_secs_f64());
        if waited >= LOGGED_WAIT {
            gate.log(&self.account, waited);
        }
    }
}
