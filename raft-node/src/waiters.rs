//! Registries of callers waiting for a proposal result or a read index (etcd: pkg/wait).
//!
//! Invariant: each caller receives exactly one response.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{ProposeError, ReadError, backpressure::Reservation, messages::Requester};

type ResultSender<R> = oneshot::Sender<Result<R, ProposeError>>;

/// Enough shards to keep lock contention between proposers low.
const SHARDS: usize = 16;

/// Callers waiting for a proposal result, keyed by request ID.
pub(crate) struct Waiters<R> {
    shards: [Mutex<Shard<R>>; SHARDS],
}

struct Shard<R> {
    /// Each caller's serial number and channel.
    senders: HashMap<u64, (u64, ResultSender<R>)>,
    last_serial: u64,
}

impl<R> Waiters<R> {
    pub(crate) fn new() -> Self {
        let shard = |_| {
            Mutex::new(Shard {
                senders: HashMap::new(),
                last_serial: 0,
            })
        };
        Waiters {
            shards: std::array::from_fn(shard),
        }
    }

    /// Registers a caller until the returned guard is dropped.
    pub(crate) fn register(&self, id: u64) -> Result<Registration<'_, R>, ProposeError> {
        let (sender, response_rx) = oneshot::channel();
        let mut shard = self.shard(id).lock();
        if shard.senders.contains_key(&id) {
            return Err(ProposeError::DuplicateId(id));
        }
        shard.last_serial += 1;
        let serial = shard.last_serial;
        shard.senders.insert(id, (serial, sender));
        drop(shard);
        Ok(Registration {
            waiters: self,
            requester: Requester { id, serial },
            response_rx,
        })
    }

    /// Returns whether the caller is still waiting.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.shard(id).lock().senders.contains_key(&id)
    }

    /// Sends the result to the caller that is registered under this request ID, if there is one.
    pub(crate) fn respond(&self, id: u64, result: Result<R, ProposeError>) {
        let entry = self.shard(id).lock().senders.remove(&id);
        if let Some((_, sender)) = entry {
            // The caller may have canceled.
            let _ = sender.send(result);
        }
    }

    /// Sends the error to this caller, and returns whether it was still waiting.
    pub(crate) fn fail(&self, requester: Requester, error: ProposeError) -> bool {
        self.remove(requester)
            .is_some_and(|sender| sender.send(Err(error)).is_ok())
    }

    /// Fails all pending proposals.
    pub(crate) fn fail_all(&self, error: &ProposeError) {
        for shard in &self.shards {
            let drained: Vec<_> = shard.lock().senders.drain().collect();
            for (_, (_, sender)) in drained {
                let _ = sender.send(Err(error.clone()));
            }
        }
    }

    fn remove(&self, requester: Requester) -> Option<ResultSender<R>> {
        let senders = &mut self.shard(requester.id).lock().senders;
        senders
            .get(&requester.id)
            .filter(|(serial, _)| *serial == requester.serial)?;
        senders.remove(&requester.id).map(|(_, sender)| sender)
    }

    fn shard(&self, id: u64) -> &Mutex<Shard<R>> {
        // The low bits of a request ID are a counter or random, so IDs spread evenly over the shards.
        &self.shards[id as usize % SHARDS]
    }
}

/// A guard that unregisters the caller on drop.
pub(crate) struct Registration<'a, R> {
    waiters: &'a Waiters<R>,
    pub requester: Requester,
    pub response_rx: oneshot::Receiver<Result<R, ProposeError>>,
}

impl<R> Drop for Registration<'_, R> {
    fn drop(&mut self) {
        self.waiters.remove(self.requester);
    }
}

/// Records whether configuration changes were rejected, keyed by request ID. Only watched changes are tracked.
#[derive(Default)]
pub(crate) struct Rejections(Mutex<BTreeMap<u64, bool>>);

impl Rejections {
    /// Tracks whether a change is rejected, until the returned guard is dropped.
    pub(crate) fn watch(&self, id: u64) -> Result<WatchedChange<'_>, ProposeError> {
        let mut changes = self.0.lock();
        if changes.contains_key(&id) {
            return Err(ProposeError::DuplicateId(id));
        }
        changes.insert(id, false);
        Ok(WatchedChange {
            rejections: self,
            id,
        })
    }

    pub(crate) fn mark_rejected(&self, id: u64) {
        self.0
            .lock()
            .entry(id)
            .and_modify(|is_rejected| *is_rejected = true);
    }
}

/// A guard for a configuration change whose rejection is being tracked.
pub(crate) struct WatchedChange<'a> {
    rejections: &'a Rejections,
    id: u64,
}

impl WatchedChange<'_> {
    pub(crate) fn is_rejected(&self) -> bool {
        self.rejections.0.lock().get(&self.id) == Some(&true)
    }
}

impl Drop for WatchedChange<'_> {
    fn drop(&mut self) {
        self.rejections.0.lock().remove(&self.id);
    }
}

/// A caller waiting for a read index.
pub(crate) struct ReadWaiter {
    response_tx: oneshot::Sender<Result<u64, ReadError>>,
    /// Whether the caller also waits until the index is applied.
    pub waits_for_apply: bool,
    /// This read's share of the read budget.
    _reservation: Reservation,
}

impl ReadWaiter {
    pub(crate) fn new(
        _reservation: Reservation,
    ) -> (Self, oneshot::Receiver<Result<u64, ReadError>>) {
        let (response_tx, response_rx) = oneshot::channel();
        let reader = ReadWaiter {
            response_tx,
            waits_for_apply: true,
            _reservation,
        };
        (reader, response_rx)
    }

    /// Returns whether the caller is still waiting.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.response_tx.is_closed()
    }

    pub(crate) fn respond(self, result: Result<u64, ReadError>) {
        // The caller may have canceled.
        let _ = self.response_tx.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_receives_exactly_one_response() {
        let waiters: Waiters<u32> = Waiters::new();
        let mut first = waiters.register(7).expect("free");
        let duplicate = Some(ProposeError::DuplicateId(7));
        assert_eq!(waiters.register(7).err(), duplicate);
        waiters.respond(7, Ok(1));
        waiters.respond(7, Ok(2));
        assert_eq!(first.response_rx.try_recv(), Ok(Ok(1)));
        drop(first);
        assert!(waiters.register(7).is_ok());
    }

    #[test]
    fn a_failure_does_not_reach_a_later_proposal_with_the_same_id() {
        let waiters: Waiters<u32> = Waiters::new();
        let canceled = waiters.register(7).expect("free").requester;
        let mut retry = waiters.register(7).expect("free");
        assert!(!waiters.fail(canceled, ProposeError::LeaderLost));
        assert!(waiters.fail(retry.requester, ProposeError::NoLeader));
        assert_eq!(
            retry.response_rx.try_recv(),
            Ok(Err(ProposeError::NoLeader))
        );
    }
}
