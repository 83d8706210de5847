//! The changes that wait for the flush thread, and the compactions that wait for theirs.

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

use super::defragment::Obstacles;
use crate::{
    backend::{Batch, Bucket, Fit, Op},
    config::StoreConfig,
    error::FatalError,
    metrics::StoreMetrics,
    mvcc::compact::Job,
    position::Position,
};

/// Memory of an operation in a batch besides its key and value.
const OP_OVERHEAD_BYTES: usize = 128;
/// Longest delay of a compaction's deletes. etcd pauses as long between two of its batches.
const DELETES_INTERVAL: Duration = Duration::from_millis(10);
/// Delay of the first change after a pause, so that the next ones share its commit; etcd's batch interval.
const CHANGE_DELAY: Duration = Duration::from_millis(100);
/// Most compactions that wait. If there are more, a new one is merged with the last, which deletes the same rows.
const COMPACTIONS_MAX: usize = 64;

/// Called with the result of a defragmentation.
type OnDefragmented = Box<dyn FnOnce(Result<(), FatalError>) + Send>;

/// Everything that the next commit writes.
#[derive(Default)]
pub(super) struct Pending {
    pub batch: Batch,
    bytes: usize,
    /// The last entry whose changes are in `batch`, and the main revision after it.
    pub position: Option<Position>,
    pub revision: i64,
    /// Compactions decided by these entries. They begin after the commit.
    pub jobs: Vec<Job>,
    pub deletes: Option<Deletes>,
}

/// Deletes of a compaction.
#[derive(Default)]
pub(crate) struct Deletes {
    pub batch: Batch,
    /// Set if the compaction at this revision is complete with them.
    pub finished: Option<i64>,
}

#[derive(Default)]
struct State {
    pending: Pending,
    /// When the flush thread first saw the pending batch.
    since: Option<Instant>,
    /// When the flush thread took the last batch. The commits of a start do not count, so that a new member's first keys
    /// reach the file as soon as in etcd; its tests kill the member and look for them.
    taken_at: Option<Instant>,
    /// Whether the pending batch must be written at once.
    urgent: bool,
    in_flight_bytes: usize,
    /// When the flush thread began the work that it has not finished.
    working_since: Option<Instant>,
    /// The raft configuration of the last position.
    configuration: Option<Arc<ConfState>>,
    /// Number of batches that the flush thread has taken, and of those that it has committed.
    taken: u64,
    committed: u64,
    /// Compactions whose decision is in the backend.
    compactions: VecDeque<Job>,
    /// The outcome of the last deletes.
    deleted: Option<Fit>,
    /// The callers that wait for a defragmentation, the oldest first.
    defragmenting: Vec<OnDefragmented>,
    failed: Option<FatalError>,
}

/// What the flush thread does next.
#[derive(Debug, PartialEq)]
enum Action {
    /// Wait for a change of the backlog, at most for this time.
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

/// Changes on their way from apply and compaction to the flush thread.
#[derive(Default)]
pub(crate) struct Backlog {
    state: Mutex<State>,
    /// Wakes the flush thread.
    work: Condvar,
    /// Signalled when a batch was taken or committed.
    progress: Condvar,
    /// Set while `state` is locked.
    closing: AtomicBool,
    pub obstacles: Obstacles,
}

impl Backlog {
    /// Hands over the changes up to `position` and leaves `batch` and `jobs` empty. Never blocks.
    pub(crate) fn hand_over(
        &self,
        config: &StoreConfig,
        batch: &mut Batch,
        (position, revision): (Position, i64),
        jobs: &mut Vec<Job>,
    ) {
        let bytes = batch.bytes() + batch.len() * OP_OVERHEAD_BYTES;
        let mut state = self.state.lock();
        let was_idle = state.pending.position.is_none();
        let was_full = state.pending.is_full(config);
        // A snapshot contains the last commit. A new member waits for one that names it.
        let configures = state.configuration != position.conf_state;
        if configures {
            state.configuration.clone_from(&position.conf_state);
        }
        let pending = &mut state.pending;
        pending.batch.ops.append(&mut batch.ops);
        pending.bytes += bytes;
        (pending.position, pending.revision) = (Some(position), revision);
        // Clients wait for a compaction.
        let urgent = configures || !jobs.is_empty();
        pending.jobs.append(jobs);
        // Wake the thread for the first changes, for those that fill a batch, and for urgent ones. Otherwise the thread
        // wakes by its timer.
        let filled = !was_full && pending.is_full(config);
        state.urgent |= urgent;
        if was_idle || filled || urgent {
            self.work.notify_one();
        }
    }

    /// Waits while the backlog holds more than `bytes_max`. Returns how long that took, or `None` if it did not wait.
    pub(crate) fn wait_for_room(&self, bytes_max: usize) -> Result<Option<Duration>, FatalError> {
        let mut state = self.state.lock();
        let mut began = None;
        loop {
            state.check()?;
            if state.bytes() <= bytes_max {
                return Ok(began.map(|began: Instant| began.elapsed()));
            }
            began.get_or_insert_with(Instant::now);
            self.work.notify_one();
            self.progress.wait(&mut state);
        }
    }

    /// Hands over deletes of a compaction and waits until they are in the backend, or refused.
    pub(crate) fn delete(&self, deletes: Deletes) -> Result<Fit, FatalError> {
        let mut state = self.state.lock();
        // There is only one such batch at a time: the compaction thread waits for each.
        debug_assert!(state.pending.deletes.is_none());
        state.pending.deletes = Some(deletes);
        self.wait_for_commit(state)?;
        self.state.lock().deleted.take().ok_or(FatalError::Closed)
    }

    /// Commits everything handed over so far and waits for it.
    pub(crate) fn flush(&self) -> Result<(), FatalError> {
        let mut state = self.state.lock();
        state.urgent |= !state.pending.is_empty();
        self.wait_for_commit(state)
    }

    /// As [`flush`](Self::flush), but returns the number of the last batch instead of waiting for it.
    pub(crate) fn begin_flush(&self) -> u64 {
        let mut state = self.state.lock();
        state.urgent |= !state.pending.is_empty();
        self.work.notify_one();
        state.last_batch()
    }

    /// Whether the batch with this number is in the backend.
    pub(crate) fn is_committed(&self, batch: u64) -> Result<bool, FatalError> {
        self.state.lock().is_committed(batch, self.is_closing())
    }

    /// How long the flush thread has been busy with one commit; zero if it is idle.
    pub(crate) fn commit_duration(&self) -> Duration {
        let since = self.state.lock().working_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Waits until nothing is left of what is pending or being written now.
    fn wait_for_commit(&self, mut state: MutexGuard<'_, State>) -> Result<(), FatalError> {
        let last = state.last_batch();
        self.work.notify_one();
        while !state.is_committed(last, self.is_closing())? {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    /// Requests a defragmentation and returns at once. `ended` is called with the result. A request that arrives during
    /// a defragmentation gets the next one, because that one may have passed the pages that the caller wants freed.
    pub(crate) fn defragment(&self, ended: OnDefragmented) {
        failpoint!("defragOpenFileError", |text| {
            return ended(Err(FatalError::Commit(text)));
        });
        failpoint!("defragdbFail", |text| {
            return ended(Err(FatalError::Commit(text)));
        });
        let mut state = self.state.lock();
        if self.is_closing() || state.failed.is_some() {
            drop(state);
            return ended(Err(FatalError::Closed));
        }
        state.defragmenting.push(ended);
        self.work.notify_one();
    }

    /// Number of the callers of [`Self::defragment`] that wait.
    pub(super) fn defragmenting(&self) -> usize {
        self.state.lock().defragmenting.len()
    }

    /// Reports a failure to all callers of [`Self::defragment`], and a success to as many of the oldest as it says.
    pub(super) fn defragmented(&self, outcome: Result<usize, FatalError>) {
        let waiting: Vec<_> = {
            let all = &mut self.state.lock().defragmenting;
            let callers = *outcome.as_ref().unwrap_or(&all.len());
            all.drain(..callers).collect()
        };
        for ended in waiting {
            ended(outcome.clone().map(drop));
        }
    }

    /// Ends the threads. Pending changes are written first, or dropped if `discard` is set.
    pub(crate) fn close(&self, discard: bool) {
        let mut state = self.state.lock();
        if discard {
            state.pending = Pending::default();
        }
        self.closing.store(true, Relaxed);
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// Whether the threads must end.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Bytes that are handed over and not in the backend yet.
    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes()
    }

    /// Sets the gauge of those bytes. The lock keeps apply from overwriting it with a value from before a commit.
    pub(crate) fn measure(&self, metrics: &StoreMetrics) {
        let state = self.state.lock();
        metrics.backlog(state.bytes());
    }

    /// Records that nothing can be written any more. The first error is kept.
    pub(crate) fn fail(&self, error: FatalError) {
        let mut state = self.state.lock();
        state.failed.get_or_insert(error);
        self.progress.notify_all();
    }

    /// Returns the error that stopped a thread, if any.
    pub(crate) fn check(&self) -> Result<(), FatalError> {
        self.state.lock().check()
    }
}

/// For the background threads.
impl Backlog {
    /// Waits for the next work of the flush thread; `None` ends the thread. A defragmentation rests until `rest_until`.
    pub(super) fn next(&self, config: &StoreConfig, rest_until: Instant) -> Option<Work> {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            let action = state.decide(now, config, rest_until, self.is_closing());
            state.working_since =
                matches!(action, Action::Commit | Action::Defragment).then_some(now);
            match action {
                Action::Wait(None) => self.work.wait(&mut state),
                Action::Wait(Some(time)) => drop(self.work.wait_for(&mut state, time)),
                Action::Commit => {
                    let pending = mem::take(&mut state.pending);
                    state.urgent = false;
                    state.in_flight_bytes = pending.bytes;
                    state.taken += 1;
                    self.progress.notify_all();
                    return Some(Work::Commit(pending));
                }
                Action::Defragment => return Some(Work::Defragment),
                Action::Stop => return None,
            }
        }
    }

    /// The last work is committed, and the compactions that it decided may begin. `deleted` is the outcome of its deletes.
    pub(super) fn committed(&self, jobs: Vec<Job>, deleted: Option<Fit>) {
        let mut state = self.state.lock();
        state.deleted = deleted.or(state.deleted);
        state.in_flight_bytes = 0;
        state.committed += 1;
        for job in jobs {
            let is_full = state.compactions.len() >= COMPACTIONS_MAX;
            match state.compactions.back_mut().filter(|_| is_full) {
                Some(last) => (last.at, last.hash) = (job.at, false),
                None => state.compactions.push_back(job),
            }
        }
        self.progress.notify_all();
    }

    /// Waits for the next compaction; `None` ends the thread.
    pub(crate) fn next_compaction(&self) -> Option<Job> {
        let mut state = self.state.lock();
        while !self.is_closing() {
            if let Some(job) = state.compactions.pop_front() {
                return Some(job);
            }
            self.progress.wait(&mut state);
        }
        None
    }

    /// Waits for `time`. Returns false if the thread must end.
    pub(crate) fn pause(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let mut state = self.state.lock();
        while !self.is_closing() && !self.progress.wait_until(&mut state, until).timed_out() {}
        !self.is_closing()
    }
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.position.is_none() && self.deletes.is_none()
    }

    fn has_keys(&self) -> bool {
        let is_key = |op: &Op| matches!(op, Op::Put { bucket, .. } if *bucket == Bucket::Key);
        self.batch.ops.iter().any(is_key)
    }

    /// Whether the batch has reached a size limit.
    fn is_full(&self, config: &StoreConfig) -> bool {
        self.bytes >= config.flush_bytes || self.batch.len() >= config.flush_rows
    }
}

impl State {
    fn bytes(&self) -> usize {
        self.pending.bytes + self.in_flight_bytes
    }

    fn check(&self) -> Result<(), FatalError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Number of the batch after which nothing is left of what is pending or being written now.
    fn last_batch(&self) -> u64 {
        self.taken + u64::from(!self.pending.is_empty())
    }

    fn is_committed(&self, batch: u64, closing: bool) -> Result<bool, FatalError> {
        self.check()?;
        if closing && self.taken < batch {
            return Err(FatalError::Closed);
        }
        Ok(self.committed >= batch)
    }

    /// Decides what the flush thread does at time `now`.
    fn decide(
        &mut self,
        now: Instant,
        config: &StoreConfig,
        rest_until: Instant,
        closing: bool,
    ) -> Action {
        let mut wait = None;
        if !self.pending.is_empty() {
            let since = *self.since.get_or_insert(now);
            let left_of = |time: Duration, from| time.saturating_sub(now.duration_since(from));
            let interval = config.flush_interval;
            let left = match self.pending.deletes {
                // The compaction thread waits for its deletes.
                Some(_) => left_of(interval.min(DELETES_INTERVAL), since),
                None => {
                    let delay = interval.min(CHANGE_DELAY).max(interval / 10);
                    let held = self.taken_at.map(|at| left_of(interval, at));
                    left_of(delay, since).max(held.unwrap_or_default())
                }
            };
            if left.is_zero() || self.pending.is_full(config) || self.urgent || closing {
                self.since = None;
                if self.taken_at.is_some() || self.pending.has_keys() {
                    self.taken_at = Some(now);
                }
                return Action::Commit;
            }
            wait = Some(left);
        } else if closing {
            return Action::Stop;
        }
        if !self.defragmenting.is_empty() {
            let rest = rest_until.saturating_duration_since(now);
            if rest.is_zero() {
                return Action::Defragment;
            }
            wait = Some(wait.map_or(rest, |wait| wait.min(rest)));
        }
        Action::Wait(wait)
    }
}

#[cfg(test)]
mod tests;
