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
    FatalError, Health, Leadership, NodeConfig, ProposeError, ReadError, Role, Status, Trouble,
    backpressure::Budget,
    inbox::Inbox,
    metrics::Metrics,
    transport::IsRemoved,
    waiters::{ReadWaiter, Refusals, Waiters},
    wal::reader::LogEnd,
};

/// Maximum number of unapplied entries when only one request is in flight. On a leader, there is one such entry. A
/// follower may also have the next entry, which arrived together with the commit index for the first.
const SINGLE_REQUEST_UNAPPLIED_MAX: usize = 2;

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
    pub refusals: Refusals,
    pub numbers: AtomicStatus,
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
    applied_waits: Mutex<Option<BTreeMap<u64, Vec<ReadWaiter>>>>,
    fatal: watch::Sender<Option<FatalError>>,
    ended: watch::Sender<bool>,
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
    /// The encoded fault of the state machine; see [`Node::report_trouble`](crate::Node::report_trouble).
    pub machine_trouble: AtomicU8,
    /// See [`Node::let_callers_wait`](crate::Node::let_callers_wait).
    pub callers_wait: AtomicBool,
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
            refusals: Refusals::default(),
            numbers: AtomicStatus::default(),
            proposal_bytes: Budget::new(config.proposal_bytes_max),
            proposals: Budget::new(config.proposals_max),
            reads: Budget::new(config.reads_max),
            leadership: watch::Sender::new(Leadership::default()),
            health: watch::Sender::new(Health::Well),
            progress: Mutex::default(),
            log_end: Mutex::default(),
            commit_gap_max: config.commit_gap_max,
            applied_waits: Mutex::new(Some(BTreeMap::new())),
            fatal: watch::Sender::new(None),
            ended: watch::Sender::new(false),
        }
    }

    pub(crate) fn status(&self) -> Status {
        let n = &self.numbers;
        let leader = n.leader.load(Ordering::Relaxed);
        Status {
            id: self.id,
            leader: (leader != 0).then_some(MemberId(leader)),
            term: n.term.load(Ordering::Relaxed),
            role: match n.role.load(Ordering::Relaxed) {
                1 => Role::PreCandidate,
                2 => Role::Candidate,
                3 => Role::Leader,
                _ => Role::Follower,
            },
            committed: n.committed.load(Ordering::Relaxed),
            applied: n.applied.load(Ordering::Acquire),
            last_index: n.last_index.load(Ordering::Relaxed),
            snapshot_index: n.snapshot_index.load(Ordering::Relaxed),
            log_lost: n.log_lost.load(Ordering::Relaxed),
        }
    }

    /// Returns the fault reported by the node's threads or by the application.
    pub(crate) fn reported_trouble(&self) -> Option<Trouble> {
        let numbers = &self.numbers;
        let is_full = numbers.log_is_full.load(Ordering::Relaxed)
            || numbers.snapshot_is_full.load(Ordering::Relaxed);
        let of_machine = Trouble::decode(numbers.machine_trouble.load(Ordering::Relaxed));
        is_full.then_some(Trouble::DiskFull).or(of_machine)
    }

    /// Returns whether the log, a snapshot file or the state machine is waiting for free space.
    pub(crate) fn disk_is_full(&self) -> bool {
        self.reported_trouble() == Some(Trouble::DiskFull)
    }

    pub(crate) fn set_health(&self, health: Health) {
        let callers_wait = self.numbers.callers_wait.load(Ordering::Relaxed);
        let refuses = |trouble: &Trouble| !callers_wait || *trouble == Trouble::DiskFull;
        let behind = Trouble::encode(health.behind().filter(refuses));
        self.numbers.behind.store(behind, Ordering::Relaxed);
        self.health.send_replace(health);
    }

    /// Returns the fault that is keeping this member behind, if requests are rejected because of it.
    pub(crate) fn behind(&self) -> Option<Trouble> {
        Trouble::decode(self.numbers.behind.load(Ordering::Relaxed))
    }

    /// Checks whether this member can currently accept a proposal. etcd: server/etcdserver/v3_server.go,
    /// `processInternalRaftRequestOnce`.
    pub(crate) fn admits_proposals(&self, space: Space) -> Result<(), ProposeError> {
        let numbers = &self.numbers;
        let lacks_space = match space {
            Space::Needed => self.disk_is_full(),
            Space::NotNeeded => numbers.log_is_full.load(Ordering::Relaxed),
        };
        if let Some(trouble) = lacks_space.then_some(Trouble::DiskFull).or(self.behind()) {
            return Err(trouble.into());
        }
        let applied = numbers.applied.load(Ordering::Relaxed);
        let behind = self.applicable().saturating_sub(applied) > self.commit_gap_max;
        if behind || numbers.backlogged.load(Ordering::Relaxed) {
            return Err(ProposeError::TooManyRequests);
        }
        Ok(())
    }

    /// Returns the index of the last entry that is both committed and durable on this member.
    pub(crate) fn applicable(&self) -> u64 {
        let committed = self.numbers.committed.load(Ordering::Relaxed);
        committed.saturating_sub(self.numbers.unpersisted.load(Ordering::Relaxed))
    }

    /// Returns the number of log entries that are not yet applied.
    pub(crate) fn unapplied(&self) -> usize {
        let last = self.numbers.last_index.load(Ordering::Relaxed);
        let applied = self.numbers.applied.load(Ordering::Relaxed);
        usize::try_from(last.saturating_sub(applied)).unwrap_or(usize::MAX)
    }

    /// Returns whether at most one request is in flight, as far as this member knows. In that case, waiting for more
    /// requests to batch would be pointless.
    pub(crate) fn is_calm(&self) -> bool {
        self.proposals.taken() <= 1
            && self.reads.taken() <= 1
            && self.unapplied() <= SINGLE_REQUEST_UNAPPLIED_MAX
    }

    /// Responds to the readers with `index` as soon as that index is applied.
    pub(crate) fn when_applied(&self, index: u64, mut waiters: Vec<ReadWaiter>) {
        if self.numbers.applied.load(Ordering::Acquire) < index {
            for waiter in waiters.extract_if(.., |waiter| !waiter.needs_state) {
                waiter.answer(Ok(index));
            }
            let mut waits = self.applied_waits.lock();
            // Check again under the lock, because the apply thread advances the index before it takes the lock.
            if self.numbers.applied.load(Ordering::Acquire) < index {
                // After shutdown the readers are dropped instead, which closes their channels.
                if let Some(waits) = &mut *waits {
                    waits.entry(index).or_default().extend(waiters);
                }
                return;
            }
        }
        for waiter in waiters {
            waiter.answer(Ok(index));
        }
    }

    /// Fails all requests that are waiting for the state machine, because this member is behind.
    pub(crate) fn send_callers_away(&self, trouble: Trouble) {
        self.waiters.fail_all(&trouble.into());
        let readers = self.applied_waits.lock().as_mut().map(mem::take);
        for reader in readers
            .into_iter()
            .flat_map(BTreeMap::into_values)
            .flatten()
        {
            reader.answer(Err(ReadError::Behind(trouble)));
        }
    }

    /// Removes cancelled readers and releases their share of the budget.
    pub(crate) fn forget_readers_that_gave_up(&self) {
        if let Some(waits) = &mut *self.applied_waits.lock() {
            waits.retain(|_, readers| {
                readers.retain(ReadWaiter::is_waiting);
                !readers.is_empty()
            });
        }
    }

    /// Records that the state machine has published all entries up to `index`, and wakes the waiting readers.
    pub(crate) fn applied(&self, index: u64) {
        self.numbers.applied.fetch_max(index, Ordering::AcqRel);
        let mut guard = self.applied_waits.lock();
        let ready = match &mut *guard {
            Some(waits) if waits.first_key_value().is_some_and(|(at, _)| *at <= index) => {
                let later = waits.split_off(&(index + 1));
                mem::replace(waits, later)
            }
            _ => return,
        };
        drop(guard);
        for (at, waiters) in ready {
            for waiter in waiters {
                waiter.answer(Ok(at));
            }
        }
    }

    /// Shuts the node down with a fatal error. Only the first error is kept.
    pub(crate) fn fail(&self, error: FatalError) {
        self.fatal.send_if_modified(|fatal| {
            let first = fatal.is_none();
            fatal.get_or_insert(error);
            first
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
    pub(crate) async fn ended(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.ended.subscribe().wait_for(|ended| *ended).await;
    }

    /// Fails all pending requests once no thread is left to respond to them.
    fn fail_waiters(&self) {
        self.waiters.fail_all(&ProposeError::Stopped);
        let readers = self.applied_waits.lock().take();
        // Drop outside the lock, because this wakes the callers.
        drop(readers);
    }
}

/// A shutdown guard held by every thread of a node. Dropping the last reference marks the node as stopped and fails all
/// pending requests.
pub(crate) struct Shutdown<R>(Arc<Shared<R>>);

impl<R> Shutdown<R> {
    pub(crate) fn new(shared: Arc<Shared<R>>) -> Self {
        Shutdown(shared)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<R>> {
        &self.0
    }
}

impl<R> Drop for Shutdown<R> {
    fn drop(&mut self) {
        self.0.fail_waiters();
        self.0.ended.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;
    use transport_core::ClusterId;

    use super::*;

    fn shared() -> Shared<()> {
        let config = NodeConfig::new(MemberId(1), ClusterId(1));
        Shared::new(&config, Arc::new(|_| false))
    }

    #[test]
    fn readers_are_answered_when_their_index_is_applied() {
        let shared = shared();
        let mut waiting: Vec<_> = [3, 5, 5, 9]
            .map(|index| {
                let (waiter, waiting) = ReadWaiter::new(shared.reads.take(1).expect("space"));
                shared.when_applied(index, vec![waiter]);
                waiting
            })
            .into();
        let mut answered = || -> Vec<_> { waiting.iter_mut().map(|w| w.try_recv().ok()).collect() };
        assert_eq!(answered(), [None, None, None, None]);
        shared.applied(5);
        assert_eq!(answered(), [Some(Ok(3)), Some(Ok(5)), Some(Ok(5)), None]);
        let (waiter, mut late) = ReadWaiter::new(shared.reads.take(1).expect("space"));
        shared.when_applied(4, vec![waiter]);
        assert_eq!(late.try_recv(), Ok(Ok(4)));
        shared.fail_waiters();
        let closed = Err(TryRecvError::Closed);
        assert_eq!(waiting[3].try_recv(), closed, "the node has stopped");
    }

    #[test]
    fn the_first_fatal_reason_is_kept() {
        let shared = shared();
        shared.fail(FatalError::LogLost("disk gone".into()));
        shared.fail(FatalError::Invalid("everything else".into()));
        let kept = shared.watch_fatal().borrow().clone();
        assert!(matches!(kept, Some(FatalError::LogLost(_))), "{kept:?}");
    }

    #[test]
    fn proposals_are_refused_when_too_much_is_committed_and_not_applied() {
        let shared = shared();
        let numbers = &shared.numbers;
        numbers.applied.store(70, Ordering::Relaxed);
        let refused = Err(ProposeError::TooManyRequests);
        for (committed, backlogged, verdict) in [
            (70, false, Ok(())),
            (5_070, false, Ok(())),
            (5_071, false, refused.clone()),
            (70, true, refused),
        ] {
            numbers.committed.store(committed, Ordering::Relaxed);
            numbers.backlogged.store(backlogged, Ordering::Relaxed);
            assert_eq!(
                shared.admits_proposals(Space::Needed),
                verdict,
                "{committed}"
            );
        }
    }

    #[test]
    fn callers_that_wait_are_refused_only_on_a_full_disk() {
        let shared = shared();
        let admits = |trouble| {
            shared.set_health(Health::Behind(trouble));
            shared.admits_proposals(Space::Needed).is_ok()
        };
        let troubles = [Trouble::DiskStalled, Trouble::Stuck, Trouble::DiskFull];
        assert_eq!(troubles.map(admits), [false; 3]);
        let numbers = &shared.numbers;
        numbers.callers_wait.store(true, Ordering::Relaxed);
        // Entries that wait for the disk are no sign of a slow state machine.
        numbers.committed.store(9000, Ordering::Relaxed);
        numbers.unpersisted.store(9000, Ordering::Relaxed);
        assert_eq!(troubles.map(admits), [true, true, false]);
    }
}
