//! The work queue for the background threads: changes waiting to be flushed, and compactions waiting to run.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use transport_core::{failpoint, raftpb::ConfState};

use super::{defragment::Blockers, policy::CommitPolicy};
use crate::{
    backend::{Batch, CommitOutcome},
    config::StoreConfig,
    error::FatalError,
    metrics::StoreMetrics,
    mvcc::{compact::CompactionJob, tombstones::Tombstones},
    position::Position,
};

/// Memory overhead of a batched operation, in addition to its key and value.
const OP_OVERHEAD_BYTES: usize = 128;
/// Maximum number of queued compactions. If the queue is full, a new compaction is merged into the last one, which has
/// the same end result.
const MAX_COMPACTIONS: usize = 64;

/// Called with the result of a defragmentation.
type OnDefragmented = Box<dyn FnOnce(Result<(), FatalError>) + Send>;

/// Everything that the next commit writes.
#[derive(Default)]
pub(super) struct Pending {
    pub batch: Batch,
    /// The remaining rows of the large deletes in `batch`.
    pub tombstones: Vec<Arc<Tombstones>>,
    bytes: usize,
    /// The last entry whose changes are in `batch`. `revision` is the store's main revision after that entry.
    pub position: Option<Position>,
    pub revision: i64,
    /// Compactions scheduled by these entries. They start after the commit.
    pub jobs: Vec<CompactionJob>,
    pub deletes: Option<Deletes>,
}

/// A batch of deletes from a compaction.
#[derive(Default)]
pub(crate) struct Deletes {
    pub batch: Batch,
    /// The compaction's revision, if this is its final batch.
    pub finished_revision: Option<i64>,
}

struct State {
    pending: Pending,
    /// Decides when `pending` is committed.
    policy: CommitPolicy,
    in_flight_bytes: usize,
    /// When the flush thread started its current work, if it is busy.
    working_since: Option<Instant>,
    /// The raft configuration as of the last entry that was enqueued.
    conf_state: Option<Arc<ConfState>>,
    /// Number of batches that the flush thread has taken. `batches_committed` counts those that it has also committed.
    batches_taken: u64,
    batches_committed: u64,
    /// Compactions that have been recorded in the backend and are ready to run.
    compactions: VecDeque<CompactionJob>,
    /// The outcome of the last batch of deletes.
    delete_outcome: Option<CommitOutcome>,
    /// Callbacks for the pending defragmentation requests, oldest first.
    defrag_callbacks: Vec<OnDefragmented>,
    fatal_error: Option<FatalError>,
}

/// What the flush thread does next.
#[derive(Debug, PartialEq)]
enum Action {
    /// Wait for the backlog to change, with an optional timeout.
    Wait(Option<Duration>),
    Commit,
    Defragment,
    Stop,
}

/// Work for the flush thread.
pub(super) enum Work {
    Commit(Pending),
    Defragment,
}

/// Carries changes from the apply and compaction threads to the flush thread.
pub(crate) struct Backlog {
    state: Mutex<State>,
    /// Wakes the flush thread.
    work: Condvar,
    /// Signalled when a batch was taken or committed.
    progress: Condvar,
    /// Whether the store is closing. Only set while `state` is locked.
    closing: AtomicBool,
    pub blockers: Blockers,
}

impl Backlog {
    pub(crate) fn new(config: &StoreConfig) -> Self {
        let state = State {
            pending: Pending::default(),
            policy: CommitPolicy::new(config),
            in_flight_bytes: 0,
            working_since: None,
            conf_state: None,
            batches_taken: 0,
            batches_committed: 0,
            compactions: VecDeque::new(),
            delete_outcome: None,
            defrag_callbacks: Vec::new(),
            fatal_error: None,
        };
        Backlog {
            state: Mutex::new(state),
            work: Condvar::new(),
            progress: Condvar::new(),
            closing: AtomicBool::new(false),
            blockers: Blockers::default(),
        }
    }

    /// Enqueues the changes up to `position`, leaving `batch`, `tombstones` and `jobs` empty. Never blocks.
    pub(crate) fn enqueue(
        &self,
        batch: &mut Batch,
        tombstones: &mut Vec<Arc<Tombstones>>,
        position: Position,
        revision: i64,
        jobs: &mut Vec<CompactionJob>,
    ) {
        let mut rows = batch.len();
        let mut bytes = batch.bytes() + rows * OP_OVERHEAD_BYTES;
        for run in tombstones.iter() {
            rows += run.len();
            bytes += run.row_bytes();
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        let was_due_in = state.policy.due_in(now);
        state.policy.add(now, rows, bytes);
        // Both of these need the file. A new member waits for a database snapshot that includes it, and a compaction
        // only starts once it has been committed.
        if state.conf_state != position.conf_state || !jobs.is_empty() {
            state.conf_state.clone_from(&position.conf_state);
            state.policy.request();
        }
        let pending = &mut state.pending;
        pending.batch.ops.append(&mut batch.ops);
        pending.tombstones.append(tombstones);
        pending.bytes += bytes;
        pending.position = Some(position);
        pending.revision = revision;
        pending.jobs.append(jobs);
        // Unless the deadline has moved, the flush thread's timer wakes it.
        if state.policy.due_in(now) != was_due_in {
            self.work.notify_one();
        }
    }

    /// Asks the flush thread to commit the pending changes immediately.
    fn request_commit(&self, state: &mut State) {
        state.policy.request();
        self.work.notify_one();
    }

    /// Blocks while the backlog holds more than `bytes_max`. Returns the time spent waiting, or `None` if it did not
    /// wait.
    pub(crate) fn wait_for_capacity(
        &self,
        bytes_max: usize,
    ) -> Result<Option<Duration>, FatalError> {
        let mut state = self.state.lock();
        let mut wait_started = None;
        loop {
            state.check()?;
            if state.bytes() <= bytes_max {
                return Ok(wait_started.map(|wait_started: Instant| wait_started.elapsed()));
            }
            wait_started.get_or_insert_with(Instant::now);
            self.request_commit(&mut state);
            self.progress.wait(&mut state);
        }
    }

    /// Enqueues a compaction's deletes and waits until they have been committed or declined.
    pub(crate) fn delete(&self, deletes: Deletes) -> Result<CommitOutcome, FatalError> {
        let mut state = self.state.lock();
        // At most one such batch is pending, because the compaction thread waits for each one.
        debug_assert!(state.pending.deletes.is_none());
        state.policy.add(Instant::now(), deletes.batch.len(), 0);
        state.pending.deletes = Some(deletes);
        self.wait_for_commit(state)?;
        self.state
            .lock()
            .delete_outcome
            .take()
            .ok_or(FatalError::Closed)
    }

    /// Commits everything enqueued so far and waits for the commit to finish.
    pub(crate) fn flush(&self) -> Result<(), FatalError> {
        self.wait_for_commit(self.state.lock())
    }

    /// Like [`flush`](Self::flush), but returns the sequence number of the last batch instead of waiting for it.
    pub(crate) fn start_flush(&self) -> u64 {
        let mut state = self.state.lock();
        self.request_commit(&mut state);
        state.last_batch()
    }

    /// Returns whether the batch with this sequence number has been committed.
    pub(crate) fn is_committed(&self, batch: u64) -> Result<bool, FatalError> {
        self.state.lock().is_committed(batch, self.is_closing())
    }

    /// Returns how long the current commit has been running, or zero if the flush thread is idle.
    pub(crate) fn commit_duration(&self) -> Duration {
        let since = self.state.lock().working_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Restarts the clock of [`Self::commit_duration`].
    pub(super) fn record_progress(&self) {
        self.state.lock().working_since = Some(Instant::now());
    }

    /// Requests a commit, and waits until all changes that are currently pending or in flight have been committed.
    fn wait_for_commit(&self, mut state: MutexGuard<'_, State>) -> Result<(), FatalError> {
        let last = state.last_batch();
        self.request_commit(&mut state);
        while !state.is_committed(last, self.is_closing())? {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Requests a defragmentation and returns immediately. `on_done` is called with the result. If a defragmentation is
    /// already running, the request waits for the next one, because the running one may already have processed the
    /// pages that the caller wants freed.
    pub(crate) fn defragment(&self, on_done: OnDefragmented) {
        failpoint!("defragOpenFileError", |text| {
            return on_done(Err(FatalError::Commit(text)));
        });
        failpoint!("defragdbFail", |text| {
            return on_done(Err(FatalError::Commit(text)));
        });
        let mut state = self.state.lock();
        if self.is_closing() || state.fatal_error.is_some() {
            drop(state);
            return on_done(Err(FatalError::Closed));
        }
        state.defrag_callbacks.push(on_done);
        self.request_commit(&mut state);
    }

    /// Returns the number of pending [`Self::defragment`] requests.
    pub(super) fn pending_defrag_requests(&self) -> usize {
        self.state.lock().defrag_callbacks.len()
    }

    /// Completes pending [`Self::defragment`] requests. `Ok(n)` completes the oldest `n`, and an error fails all of
    /// them.
    pub(super) fn complete_defrag_requests(&self, outcome: Result<usize, FatalError>) {
        let completed_callbacks: Vec<_> = {
            let callbacks = &mut self.state.lock().defrag_callbacks;
            let count = *outcome.as_ref().unwrap_or(&callbacks.len());
            callbacks.drain(..count).collect()
        };
        for on_done in completed_callbacks {
            on_done(outcome.clone().map(drop));
        }
    }

    /// Tells the background threads to stop. Pending changes are committed first, unless `discard` is set.
    pub(crate) fn close(&self, discard: bool) {
        let mut state = self.state.lock();
        if discard {
            state.take_pending(Instant::now());
        }
        self.closing.store(true, Relaxed);
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// Returns whether the background threads should stop.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Returns the size in bytes of the changes that are enqueued but not yet committed.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes()
    }

    /// Updates the backlog size gauge. The lock is held during the update, so that the apply thread cannot set the
    /// gauge to a value that it read before a commit.
    pub(crate) fn update_metrics(&self, metrics: &StoreMetrics) {
        let state = self.state.lock();
        metrics.set_backlog_bytes(state.bytes());
    }

    /// Records a fatal error, after which nothing more can be written. Only the first error is kept.
    pub(crate) fn fail(&self, error: FatalError) {
        let mut state = self.state.lock();
        state.fatal_error.get_or_insert(error);
        self.progress.notify_all();
    }

    /// Returns the error that stopped a thread, if any.
    pub(crate) fn check(&self) -> Result<(), FatalError> {
        self.state.lock().check()
    }
}

/// Methods used by the background threads.
impl Backlog {
    /// Waits for the flush thread's next work item, or returns `None` if the thread should stop. No defragmentation
    /// step is returned before `next_step_at`.
    pub(super) fn next_work(&self, next_step_at: Instant) -> Option<Work> {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            let action = state.decide(now, next_step_at, self.is_closing());
            state.working_since =
                matches!(action, Action::Commit | Action::Defragment).then_some(now);
            match action {
                Action::Wait(None) => self.work.wait(&mut state),
                Action::Wait(Some(timeout)) => drop(self.work.wait_for(&mut state, timeout)),
                Action::Commit => {
                    let pending = state.take_pending(now);
                    state.in_flight_bytes = pending.bytes;
                    state.batches_taken += 1;
                    self.progress.notify_all();
                    return Some(Work::Commit(pending));
                }
                Action::Defragment => return Some(Work::Defragment),
                Action::Stop => return None,
            }
        }
    }

    /// Marks the last batch as committed, which allows the compactions that it scheduled to start. If the batch
    /// included a compaction's deletes, `delete_outcome` says whether they were committed too.
    pub(super) fn mark_committed(
        &self,
        jobs: Vec<CompactionJob>,
        delete_outcome: Option<CommitOutcome>,
    ) {
        let mut state = self.state.lock();
        state.delete_outcome = delete_outcome.or(state.delete_outcome);
        state.in_flight_bytes = 0;
        state.batches_committed += 1;
        for job in jobs {
            let is_full = state.compactions.len() >= MAX_COMPACTIONS;
            match state.compactions.back_mut().filter(|_| is_full) {
                Some(last) => (last.revision, last.hash) = (job.revision, false),
                None => state.compactions.push_back(job),
            }
        }
        self.progress.notify_all();
    }

    /// Waits for the next compaction, or returns `None` if the thread should stop.
    pub(crate) fn next_compaction(&self) -> Option<CompactionJob> {
        let mut state = self.state.lock();
        while !self.is_closing() {
            if let Some(job) = state.compactions.pop_front() {
                return Some(job);
            }
            self.progress.wait(&mut state);
        }
        None
    }

    /// Sleeps for `duration`. Returns `false` early if the thread should stop.
    pub(crate) fn sleep(&self, duration: Duration) -> bool {
        let deadline = Instant::now() + duration;
        let mut state = self.state.lock();
        while !self.is_closing() && !self.progress.wait_until(&mut state, deadline).timed_out() {}
        !self.is_closing()
    }
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.position.is_none() && self.deletes.is_none()
    }
}

impl State {
    fn bytes(&self) -> usize {
        self.pending.bytes + self.in_flight_bytes
    }

    fn check(&self) -> Result<(), FatalError> {
        self.fatal_error.clone().map_or(Ok(()), Err)
    }

    /// Returns the sequence number of the last batch that is currently pending or in flight.
    fn last_batch(&self) -> u64 {
        self.batches_taken + u64::from(!self.pending.is_empty())
    }

    fn is_committed(&self, batch: u64, closing: bool) -> Result<bool, FatalError> {
        self.check()?;
        if closing && self.batches_taken < batch {
            return Err(FatalError::Closed);
        }
        Ok(self.batches_committed >= batch)
    }

    fn take_pending(&mut self, now: Instant) -> Pending {
        self.policy.begin_commit(now);
        mem::take(&mut self.pending)
    }

    /// Decides what the flush thread does at time `now`.
    fn decide(&self, now: Instant, next_step_at: Instant, closing: bool) -> Action {
        let mut wait = self.policy.due_in(now);
        match wait {
            Some(remaining) if remaining.is_zero() || closing => return Action::Commit,
            None if closing => return Action::Stop,
            _ => {}
        }
        if !self.defrag_callbacks.is_empty() {
            let step_delay = next_step_at.saturating_duration_since(now);
            if step_delay.is_zero() {
                return Action::Defragment;
            }
            wait = Some(wait.map_or(step_delay, |wait| wait.min(step_delay)));
        }
        Action::Wait(wait)
    }
}

#[cfg(test)]
mod tests;
