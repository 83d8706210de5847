//! State shared by the threads and handles of one node.
//!
//! Invariant: a reader is woken only after the state machine has made the index that it waits for visible.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::watch;
use transport_core::MemberId;

use crate::{
    FatalError, Fault, Health, Leadership, NodeConfig, ProposeError, ReadError, Role, Status,
    backpressure::Budget,
    inbox::Inbox,
    metrics::Metrics,
    transport::IsRemoved,
    waiters::{ReadWaiter, Rejections, Waiters},
    wal::reader::LogEnd,
};

/// Maximum number of unapplied entries when only one request is in flight. On a leader, there is one such entry. A
/// follower may also have the next entry, which arrived together with the commit index for the first.
const MAX_SINGLE_REQUEST_UNAPPLIED: usize = 2;

/// Whether a proposal needs disk space in the state machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Space {
    Needed,
    /// The proposal only needs space in the log.
    NotNeeded,
}

pub(crate) struct Shared<R> {
    pub id: MemberId,
    pub is_removed: IsRemoved,
    pub metrics: Arc<Metrics>,
    pub inbox: Inbox,
    pub waiters: Waiters<R>,
    pub rejections: Rejections,
    pub published: AtomicStatus,
    pub proposal_bytes: Budget,
    pub proposals: Budget,
    pub reads: Budget,
    pub leadership: watch::Sender<Leadership>,
    pub health: watch::Sender<Health>,
    pub progress: Mutex<Vec<(MemberId, u64)>>,
    /// Where the WAL's records end. Written by the WAL thread.
    pub log_end: Mutex<LogEnd>,
    /// See [`NodeConfig::commit_gap_max`].
    commit_gap_max: u64,
    /// Readers waiting for an index to be applied, or `None` after shutdown.
    applied_waiters: Mutex<Option<BTreeMap<u64, Vec<ReadWaiter>>>>,
    fatal: watch::Sender<Option<FatalError>>,
    stopped: watch::Sender<bool>,
}

/// Node status that can be read without a lock. The raft task writes it, except for `applied` and where noted.
#[derive(Default)]
pub(crate) struct AtomicStatus {
    pub term: AtomicU64,
    pub leader: AtomicU64,
    pub role: AtomicU8,
    pub committed: AtomicU64,
    /// Number of committed entries that are not yet durable locally.
    pub unpersisted: AtomicU64,
    pub applied: AtomicU64,
    pub last_index: AtomicU64,
    pub last_term: AtomicU64,
    pub snapshot_index: AtomicU64,
    pub log_lost: AtomicBool,
    pub expects_leader: AtomicBool,
    pub backlogged: AtomicBool,
    /// Whether proposals are held back because raft cannot currently accept them.
    pub holds_proposals: AtomicBool,
    /// Whether the log is waiting for free space. Written by the WAL thread.
    pub log_is_full: AtomicBool,
    /// Whether the last `.snap` file write ran out of space. Written by the snapshot file thread.
    pub snapshot_is_full: AtomicBool,
    /// The encoded fault of the state machine; see [`Node::report_fault`](crate::Node::report_fault).
    pub machine_fault: AtomicU8,
    /// See [`Node::wait_while_behind`](crate::Node::wait_while_behind).
    pub wait_while_behind: AtomicBool,
    /// The fault that is currently causing requests to be rejected, encoded as a number. It is an atomic because every
    /// request reads it.
    behind: AtomicU8,
}

impl<R> Shared<R> {
    pub(crate) fn new(config: &NodeConfig, is_removed: IsRemoved) -> Self {
        Shared {
            id: config.id,
            is_removed,
            metrics: Arc::new(Metrics::register(&config.recorder)),
            inbox: Inbox::new(config.inbox_bytes_max),
            waiters: Waiters::new(),
            rejections: Rejections::default(),
            published: AtomicStatus::default(),
            proposal_bytes: Budget::new(config.proposal_bytes_max),
            proposals: Budget::new(config.proposals_max),
            reads: Budget::new(config.reads_max),
            leadership: watch::Sender::new(Leadership::default()),
            health: watch::Sender::new(Health::Well),
            progress: Mutex::default(),
            log_end: Mutex::default(),
            commit_gap_max: config.commit_gap_max,
            applied_waiters: Mutex::new(Some(BTreeMap::new())),
            fatal: watch::Sender::new(None),
            stopped: watch::Sender::new(false),
        }
    }

    pub(crate) fn status(&self) -> Status {
        let published = &self.published;
        let leader = published.leader.load(Ordering::Relaxed);
        Status {
            id: self.id,
            leader: (leader != 0).then_some(MemberId(leader)),
            term: published.term.load(Ordering::Relaxed),
            role: match published.role.load(Ordering::Relaxed) {
                1 => Role::PreCandidate,
                2 => Role::Candidate,
                3 => Role::Leader,
                _ => Role::Follower,
            },
            committed: published.committed.load(Ordering::Relaxed),
            applied: published.applied.load(Ordering::Acquire),
            last_index: published.last_index.load(Ordering::Relaxed),
            snapshot_index: published.snapshot_index.load(Ordering::Relaxed),
            log_lost: published.log_lost.load(Ordering::Relaxed),
        }
    }

    /// Returns the fault reported by the node's threads or by the application.
    pub(crate) fn reported_fault(&self) -> Option<Fault> {
        let published = &self.published;
        let is_full = published.log_is_full.load(Ordering::Relaxed)
            || published.snapshot_is_full.load(Ordering::Relaxed);
        let machine_fault = Fault::decode(published.machine_fault.load(Ordering::Relaxed));
        is_full.then_some(Fault::DiskFull).or(machine_fault)
    }

    /// Returns whether the log, a snapshot file or the state machine is waiting for free space.
    pub(crate) fn disk_is_full(&self) -> bool {
        self.reported_fault() == Some(Fault::DiskFull)
    }

    pub(crate) fn set_health(&self, health: Health) {
        let wait_while_behind = self.published.wait_while_behind.load(Ordering::Relaxed);
        let rejects = |fault: &Fault| !wait_while_behind || *fault == Fault::DiskFull;
        let behind = Fault::encode(health.behind().filter(rejects));
        self.published.behind.store(behind, Ordering::Relaxed);
        self.health.send_replace(health);
    }

    /// Returns the fault that is keeping this member behind, if requests are rejected because of it.
    pub(crate) fn behind(&self) -> Option<Fault> {
        Fault::decode(self.published.behind.load(Ordering::Relaxed))
    }

    /// Checks whether this member can currently accept a proposal. etcd: server/etcdserver/v3_server.go,
    /// `processInternalRaftRequestOnce`.
    pub(crate) fn check_can_propose(&self, space: Space) -> Result<(), ProposeError> {
        let published = &self.published;
        let is_out_of_space = match space {
            Space::Needed => self.disk_is_full(),
            Space::NotNeeded => published.log_is_full.load(Ordering::Relaxed),
        };
        if let Some(fault) = is_out_of_space.then_some(Fault::DiskFull).or(self.behind()) {
            return Err(fault.into());
        }
        let applied = published.applied.load(Ordering::Relaxed);
        let is_lagging = self.applicable_index().saturating_sub(applied) > self.commit_gap_max;
        if is_lagging || published.backlogged.load(Ordering::Relaxed) {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    /// Returns the index of the last entry that is both committed and durable on this member.
    pub(crate) fn applicable_index(&self) -> u64 {
        let committed = self.published.committed.load(Ordering::Relaxed);
        committed.saturating_sub(self.published.unpersisted.load(Ordering::Relaxed))
    }

    /// Returns the number of log entries that are not yet applied.
    pub(crate) fn unapplied(&self) -> usize {
        let last_index = self.published.last_index.load(Ordering::Relaxed);
        let applied = self.published.applied.load(Ordering::Relaxed);
        usize::try_from(last_index.saturating_sub(applied)).unwrap_or(usize::MAX)
    }

    /// Returns whether at most one request is in flight, as far as this member knows. In that case, waiting for more
    /// requests to batch would be pointless.
    pub(crate) fn is_lightly_loaded(&self) -> bool {
        self.proposals.reserved() <= 1
            && self.reads.reserved() <= 1
            && self.unapplied() <= MAX_SINGLE_REQUEST_UNAPPLIED
    }

    /// Responds to the readers with `index` as soon as that index is applied.
    pub(crate) fn when_applied(&self, index: u64, mut waiters: Vec<ReadWaiter>) {
        if self.published.applied.load(Ordering::Acquire) < index {
            for waiter in waiters.extract_if(.., |waiter| !waiter.waits_for_apply) {
                waiter.respond(Ok(index));
            }
            let mut by_index = self.applied_waiters.lock();
            // Check again under the lock, because the apply thread advances the index before it takes the lock.
            if self.published.applied.load(Ordering::Acquire) < index {
                // After shutdown the readers are dropped instead, which closes their channels.
                if let Some(by_index) = &mut *by_index {
                    by_index.entry(index).or_default().extend(waiters);
                }
                return;
            }
        }
        for waiter in waiters {
            waiter.respond(Ok(index));
        }
    }

    /// Fails all requests that are waiting for the state machine, because this member is behind.
    pub(crate) fn reject_pending_requests(&self, fault: Fault) {
        self.waiters.fail_all(&fault.into());
        let readers = self.applied_waiters.lock().as_mut().map(mem::take);
        for reader in readers
            .into_iter()
            .flat_map(BTreeMap::into_values)
            .flatten()
        {
            reader.respond(Err(ReadError::Behind(fault)));
        }
    }

    /// Removes canceled readers and releases their share of the budget.
    pub(crate) fn remove_canceled_readers(&self) {
        if let Some(by_index) = &mut *self.applied_waiters.lock() {
            by_index.retain(|_, readers| {
                readers.retain(ReadWaiter::is_waiting);
                !readers.is_empty()
            });
        }
    }

    /// Records that the state machine has published all entries up to `index`, and wakes the waiting readers.
    pub(crate) fn advance_applied(&self, index: u64) {
        self.published.applied.fetch_max(index, Ordering::AcqRel);
        let mut guard = self.applied_waiters.lock();
        let ready = match &mut *guard {
            Some(by_index)
                if by_index
                    .first_key_value()
                    .is_some_and(|(wait_index, _)| *wait_index <= index) =>
            {
                let later = by_index.split_off(&(index + 1));
                mem::replace(by_index, later)
            }
            _ => return,
        };
        drop(guard);
        for (wait_index, waiters) in ready {
            for waiter in waiters {
                waiter.respond(Ok(wait_index));
            }
        }
    }

    /// Shuts the node down with a fatal error. Only the first error is kept.
    pub(crate) fn fail(&self, error: FatalError) {
        self.fatal.send_if_modified(|fatal| {
            let is_first = fatal.is_none();
            fatal.get_or_insert(error);
            is_first
        });
        self.close();
    }

    pub(crate) fn watch_fatal(&self) -> watch::Receiver<Option<FatalError>> {
        self.fatal.subscribe()
    }

    /// Closes the inbox, which stops the raft task and then the threads.
    pub(crate) fn close(&self) {
        self.inbox.close();
    }

    /// Waits until all threads have exited and the files are closed.
    pub(crate) async fn wait_stopped(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.stopped.subscribe().wait_for(|stopped| *stopped).await;
    }

    /// Fails all pending requests once no thread is left to respond to them.
    fn fail_waiters(&self) {
        self.waiters.fail_all(&ProposeError::Stopped);
        let readers = self.applied_waiters.lock().take();
        // Drop outside the lock, because this wakes the callers.
        drop(readers);
    }
}

/// A shutdown guard held by every thread of a node. Dropping the last reference marks the node as stopped and fails all
/// pending requests.
pub(crate) struct ShutdownGuard<R>(Arc<Shared<R>>);

impl<R> ShutdownGuard<R> {
    pub(crate) fn new(shared: Arc<Shared<R>>) -> Self {
        ShutdownGuard(shared)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<R>> {
        &self.0
    }
}

impl<R> Drop for ShutdownGuard<R> {
    fn drop(&mut self) {
        self.0.fail_waiters();
        self.0.stopped.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::sync::oneshot::error::TryRecvError;
    use transport_core::ClusterId;

    use super::*;

    fn shared() -> Shared<()> {
        let config = NodeConfig::new(MemberId(1), ClusterId(1));
        Shared::new(&config, Arc::new(|_| false))
    }

    #[test]
    fn reads_complete_when_their_index_is_applied() {
        let shared = shared();
        let mut receivers: Vec<_> = [3, 5, 5, 9]
            .map(|index| {
                let (waiter, rx) = ReadWaiter::new(shared.reads.try_reserve(1).expect("space"));
                shared.when_applied(index, vec![waiter]);
                rx
            })
            .into();
        let mut responses =
            || -> Vec<_> { receivers.iter_mut().map(|rx| rx.try_recv().ok()).collect() };
        assert_eq!(responses(), [None, None, None, None]);
        shared.advance_applied(5);
        assert_eq!(responses(), [Some(Ok(3)), Some(Ok(5)), Some(Ok(5)), None]);
        let (waiter, mut late_rx) = ReadWaiter::new(shared.reads.try_reserve(1).expect("space"));
        shared.when_applied(4, vec![waiter]);
        assert_eq!(late_rx.try_recv(), Ok(Ok(4)));
        shared.fail_waiters();
        let closed = Err(TryRecvError::Closed);
        assert_eq!(receivers[3].try_recv(), closed, "the node has stopped");
    }

    #[test]
    fn the_first_fatal_reason_is_kept() {
        let shared = shared();
        shared.fail(FatalError::LogLost("disk gone".into()));
        shared.fail(FatalError::Invalid("everything else".into()));
        let error = shared.watch_fatal().borrow().clone();
        assert_matches!(error, Some(FatalError::LogLost(_)));
    }

    #[test]
    fn proposals_are_rejected_when_apply_lags_too_far_behind_commit() {
        let shared = shared();
        let published = &shared.published;
        published.applied.store(70, Ordering::Relaxed);
        let rejected = Err(ProposeError::TooManyRequests);
        for (committed, backlogged, expected) in [
            (70, false, Ok(())),
            (5_070, false, Ok(())),
            (5_071, false, rejected.clone()),
            (70, true, rejected),
        ] {
            published.committed.store(committed, Ordering::Relaxed);
            published.backlogged.store(backlogged, Ordering::Relaxed);
            assert_eq!(
                shared.check_can_propose(Space::Needed),
                expected,
                "{committed}"
            );
        }
    }

    #[test]
    fn with_wait_while_behind_set_only_a_full_disk_rejects_proposals() {
        let shared = shared();
        let admits = |fault| {
            shared.set_health(Health::Behind(fault));
            shared.check_can_propose(Space::Needed).is_ok()
        };
        let faults = [Fault::DiskStalled, Fault::Stuck, Fault::DiskFull];
        assert_eq!(faults.map(admits), [false; 3]);
        let published = &shared.published;
        published.wait_while_behind.store(true, Ordering::Relaxed);
        // Entries that are waiting for the disk do not indicate a slow state machine.
        published.committed.store(9000, Ordering::Relaxed);
        published.unpersisted.store(9000, Ordering::Relaxed);
        assert_eq!(faults.map(admits), [true, true, false]);
    }
}
