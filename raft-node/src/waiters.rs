//! Registries of callers waiting for a proposal result or a read index (etcd: pkg/wait).
//!
//! Invariant: each caller receives exactly one response.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{ProposeError, ReadError, backpressure::Reservation};

type ResultSender<R> = oneshot::Sender<Result<R, ProposeError>>;

/// Enough shards to keep lock contention between proposers low.
const SHARDS: usize = 16;

/// Callers waiting for a proposal result, keyed by request ID.
pub(crate) struct Waiters<R> {
    shards: [Mutex<HashMap<u64, ResultSender<R>>>; SHARDS],
}

impl<R> Waiters<R> {
    pub(crate) fn new() -> Self {
        Waiters {
            shards: Default::default(),
        }
    }

    /// Registers a caller until the returned guard is dropped.
    pub(crate) fn register(&self, id: u64) -> Result<Registered<'_, R>, ProposeError> {
        let (sender, answer) = oneshot::channel();
        let mut shard = self.shard(id).lock();
        if shard.contains_key(&id) {
            return Err(ProposeError::DuplicateId(id));
        }
        shard.insert(id, sender);
        drop(shard);
        let waiters = self;
        Ok(Registered {
            waiters,
            id,
            answer,
        })
    }

    /// Returns whether the caller is still waiting.
    pub(crate) fn has(&self, id: u64) -> bool {
        self.shard(id).lock().contains_key(&id)
    }

    /// Sends the result to the caller, if it is still waiting.
    pub(crate) fn answer(&self, id: u64, result: Result<R, ProposeError>) {
        let waiting = self.shard(id).lock().remove(&id);
        if let Some(waiting) = waiting {
            // The caller may have cancelled.
            let _ = waiting.send(result);
        }
    }

    /// Fails all pending proposals.
    pub(crate) fn fail_all(&self, error: &ProposeError) {
        for shard in &self.shards {
            let all: Vec<_> = shard.lock().drain().collect();
            for (_, waiting) in all {
                let _ = waiting.send(Err(error.clone()));
            }
        }
    }

    fn shard(&self, id: u64) -> &Mutex<HashMap<u64, ResultSender<R>>> {
        // The low bits of a request ID are a counter or random, so IDs spread evenly over the shards.
        &self.shards[id as usize % SHARDS]
    }
}

/// A guard that unregisters the caller on drop.
pub(crate) struct Registered<'a, R> {
    waiters: &'a Waiters<R>,
    id: u64,
    pub answer: oneshot::Receiver<Result<R, ProposeError>>,
}

impl<R> Drop for Registered<'_, R> {
    fn drop(&mut self) {
        self.waiters.shard(self.id).lock().remove(&self.id);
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
}
