//! Registries of callers waiting for a proposal result or a read index (etcd: pkg/wait).
//!
//! Invariant: each caller receives exactly one response.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{ProposeError, ReadError, backpressure::Reservation, exchange::Caller};

type ResultSender<R> = oneshot::Sender<Result<R, ProposeError>>;

/// Enough shards to keep lock contention between proposers low.
const SHARDS: usize = 16;

/// Callers waiting for a proposal result, keyed by request ID.
pub(crate) struct Waiters<R> {
    shards: [Mutex<Shard<R>>; SHARDS],
}

struct Shard<R> {
    /// Each caller's serial number and channel.
    callers: HashMap<u64, (u64, ResultSender<R>)>,
    last_serial: u64,
}

impl<R> Waiters<R> {
    pub(crate) fn new() -> Self {
        let shard = |_| {
            Mutex::new(Shard {
                callers: HashMap::new(),
                last_serial: 0,
            })
        };
        Waiters {
            shards: std::array::from_fn(shard),
        }
    }

    /// Registers a caller until the returned guard is dropped.
    pub(crate) fn register(&self, id: u64) -> Result<Registered<'_, R>, ProposeError> {
        let (sender, answer) = oneshot::channel();
        let mut shard = self.shard(id).lock();
        if shard.callers.contains_key(&id) {
            return Err(ProposeError::DuplicateId(id));
        }
        shard.last_serial += 1;
        let serial = shard.last_serial;
        shard.callers.insert(id, (serial, sender));
        drop(shard);
        Ok(Registered {
            waiters: self,
            caller: Caller { id, serial },
            answer,
        })
    }

    /// Returns whether the caller is still waiting.
    pub(crate) fn has(&self, id: u64) -> bool {
        self.shard(id).lock().callers.contains_key(&id)
    }

    /// Sends the result to the caller that is registered under this request ID, if there is one.
    pub(crate) fn answer(&self, id: u64, result: Result<R, ProposeError>) {
        let waiting = self.shard(id).lock().callers.remove(&id);
        if let Some((_, waiting)) = waiting {
            // The caller may have cancelled.
            let _ = waiting.send(result);
        }
    }

    /// Sends the error to this caller, and returns whether it was still waiting.
    pub(crate) fn fail(&self, caller: Caller, error: ProposeError) -> bool {
        self.remove(caller)
            .is_some_and(|waiting| waiting.send(Err(error)).is_ok())
    }

    /// Fails all pending proposals.
    pub(crate) fn fail_all(&self, error: &ProposeError) {
        for shard in &self.shards {
            let all: Vec<_> = shard.lock().callers.drain().collect();
            for (_, (_, waiting)) in all {
                let _ = waiting.send(Err(error.clone()));
            }
        }
    }

    fn remove(&self, caller: Caller) -> Option<ResultSender<R>> {
        let callers = &mut self.shard(caller.id).lock().callers;
        callers
            .get(&caller.id)
            .filter(|(serial, _)| *serial == caller.serial)?;
        callers.remove(&caller.id).map(|(_, waiting)| waiting)
    }

    fn shard(&self, id: u64) -> &Mutex<Shard<R>> {
        // The low bits of a request ID are a counter or random, so IDs spread evenly over the shards.
        &self.shards[id as usize % SHARDS]
    }
}

/// A guard that unregisters the caller on drop.
pub(crate) struct Registered<'a, R> {
    waiters: &'a Waiters<R>,
    pub caller: Caller,
    pub answer: oneshot::Receiver<Result<R, ProposeError>>,
}

impl<R> Drop for Registered<'_, R> {
    fn drop(&mut self) {
        self.waiters.remove(self.caller);
    }
}

/// Records whether configuration changes were rejected, keyed by request ID. Only watched changes are tracked.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<u64, bool>>);

impl Refusals {
    /// Tracks whether a change is rejected, until the returned guard is dropped.
    pub(crate) fn watch(&self, id: u64) -> Result<WatchedChange<'_>, ProposeError> {
        let mut changes = self.0.lock();
        if changes.contains_key(&id) {
            return Err(ProposeError::DuplicateId(id));
        }
        changes.insert(id, false);
        Ok(WatchedChange { refusals: self, id })
    }

    pub(crate) fn refused(&self, id: u64) {
        self.0.lock().entry(id).and_modify(|is| *is = true);
    }
}

/// A guard for a configuration change whose rejection is being tracked.
pub(crate) struct WatchedChange<'a> {
    refusals: &'a Refusals,
    id: u64,
}

impl WatchedChange<'_> {
    pub(crate) fn is_refused(&self) -> bool {
        self.refusals.0.lock().get(&self.id) == Some(&true)
    }
}

impl Drop for WatchedChange<'_> {
    fn drop(&mut self) {
        self.refusals.0.lock().remove(&self.id);
    }
}

/// A caller waiting for a read index.
pub(crate) struct ReadWaiter {
    answer: oneshot::Sender<Result<u64, ReadError>>,
    /// Whether the caller also waits until the index is applied.
    pub needs_state: bool,
    /// This read's share of the read budget.
    _reservation: Reservation,
}

impl ReadWaiter {
    pub(crate) fn new(
        _reservation: Reservation,
    ) -> (Self, oneshot::Receiver<Result<u64, ReadError>>) {
        let (answer, waiting) = oneshot::channel();
        let reader = ReadWaiter {
            answer,
            needs_state: true,
            _reservation,
        };
        (reader, waiting)
    }

    /// Returns whether the caller is still waiting.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.answer.is_closed()
    }

    pub(crate) fn answer(self, result: Result<u64, ReadError>) {
        // The caller may have cancelled.
        let _ = self.answer.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_answered_once() {
        let waiters: Waiters<u32> = Waiters::new();
        let mut first = waiters.register(7).expect("free");
        let duplicate = Some(ProposeError::DuplicateId(7));
        assert_eq!(waiters.register(7).err(), duplicate);
        waiters.answer(7, Ok(1));
        waiters.answer(7, Ok(2));
        assert_eq!(first.answer.try_recv(), Ok(Ok(1)));
        drop(first);
        assert!(waiters.register(7).is_ok());
    }

    #[test]
    fn a_failure_does_not_reach_a_later_call_with_the_same_id() {
        let waiters: Waiters<u32> = Waiters::new();
        let cancelled = waiters.register(7).expect("free").caller;
        let mut retry = waiters.register(7).expect("free");
        assert!(!waiters.fail(cancelled, ProposeError::LeaderLost));
        assert!(waiters.fail(retry.caller, ProposeError::NoLeader));
        assert_eq!(retry.answer.try_recv(), Ok(Err(ProposeError::NoLeader)));
    }
}
