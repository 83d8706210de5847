//! The limit of one kind, its shares, and the wait for one.
//!
//! The gate counts each account's bytes rounded down to whole steps. So most small shares change only their account.
//! Invariant: a call waits only while some account holds a whole step, and giving back a step serves the line.

use std::{
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicIsize, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::oneshot,
    time::{Sleep, sleep},
};

use super::{
    Account, Holder, Kind,
    line::{Line, Ticket},
    metrics::{KindMetrics, OnceAMinute},
};
use crate::error::{MemberError, Result};

/// Shorter waits are part of taking turns, and are not logged.
const LOGGED_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Rules {
    /// Bytes of all accounts at which calls wait.
    pub(super) limit: usize,
    /// Bytes of one account at which its calls wait.
    pub(super) account_max: usize,
    /// A power of two.
    pub(super) step: usize,
    pub(super) patience: Duration,
}

pub(super) struct Gate {
    rules: Rules,
    limit: AtomicUsize,
    /// Below zero for a moment if one thread gives back a step before another has added it.
    used: AtomicIsize,
    /// The part of `used` that accounts hold beyond their own limit.
    excess: AtomicIsize,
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
        metrics.limit.set(rules.limit as f64);
        Gate {
            limit: rules.limit.into(),
            rules,
            used: AtomicIsize::new(0),
            excess: AtomicIsize::new(0),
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

    pub(super) fn patience(&self) -> Duration {
        self.rules.patience
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed).max(0) as usize
    }

    /// As [`used`](Self::used), but each account counts at most up to its own limit.
    pub(super) fn used_within_limits(&self) -> usize {
        (self.used.load(Relaxed) - self.excess.load(Relaxed)).max(0) as usize
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Relaxed) > 0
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

    fn has_room(&self) -> bool {
        self.used_within_limits() < self.limit().max(1)
    }

    pub(super) fn may_go(&self, account: &Account, kind: Kind) -> bool {
        self.counted(account.held(kind).load(Relaxed)) < self.rules.account_max.max(1)
    }

    pub(super) fn has_room_for(&self, account: &Account, kind: Kind) -> bool {
        self.has_room() && self.may_go(account, kind)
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
            let has_room = self.has_room_for(account, kind);
            let share = has_room.then(|| self.add(account, kind, bytes));
            self.serve(line, kind);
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
        if self.counted(after) != self.counted(before) {
            let line = self.line.lock();
            self.count(account, kind, before, after);
            self.serve(line, kind);
        }
    }

    /// As [`changed`](Self::changed), while the line is locked.
    fn count(&self, account: &Account, kind: Kind, before: usize, after: usize) {
        let (before, after) = (self.counted(before), self.counted(after));
        let excess = |held: usize| held.saturating_sub(self.rules.account_max) as isize;
        (self.used).fetch_add(after as isize - before as isize, Relaxed);
        (self.excess).fetch_add(excess(after) - excess(before), Relaxed);
        if after > before && !self.has_room_for(account, kind) {
            let mut largest = self.largest.lock();
            let held = |holder: Arc<Holder>| holder.held[kind as usize].load(Relaxed);
            if largest.upgrade().map_or(0, held) < after {
                *largest = Arc::downgrade(&account.0);
            }
        }
    }

    /// Lets waiters in while there is room.
    fn serve(&self, mut line: MutexGuard<'_, Line<Waiter>>, kind: Kind) {
        let mut served = Vec::new();
        while self.has_room()
            && let Some(turn) = line.pop(|waiter| self.may_go(&waiter.account, kind))
        {
            let Waiter { account, granted } = turn.waiter;
            account.0.next_turns[kind as usize].store(turn.place, Relaxed);
            served.push((granted, self.add(&account, kind, turn.bytes)));
        }
        if self.waiting.swap(line.len(), Relaxed) != line.len() {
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
        let place = account.0.next_turns[kind as usize].load(Relaxed);
        let ticket = line.push(account.0.id, place, bytes, waiter);
        self.serve(line, kind);
        Waiting {
            account: account.clone(),
            kind,
            ticket: Some(ticket),
            share,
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
            in_flight_bytes = self.used(), limit_bytes = self.limit(), waiting = self.waiting.load(Relaxed),
            "a client is held back because too much is in flight"
        );
    }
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
    /// The share, or `None` when the wait is over.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Share>> {
        if let Poll::Ready(share) = Pin::new(&mut self.share).poll(cx) {
            self.ticket = None;
            return Poll::Ready(share.ok());
        }
        ready!(self.timer.as_mut().poll(cx));
        let gate = self.account.gate(self.kind);
        gate.refused(&self.account, gate.rules.patience);
        Poll::Ready(None)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let gate = self.account.gate(self.kind);
        if let Some(ticket) = self.ticket {
            let mut line = gate.line.lock();
            line.remove(ticket);
            gate.serve(line, self.kind);
        }
        let waited = (self.timer.deadline() - gate.rules.patience).elapsed();
        gate.metrics.waits.record(waited.as_secs_f64());
        if waited >= LOGGED_WAIT {
            gate.log(&self.account, waited);
        }
    }
}
