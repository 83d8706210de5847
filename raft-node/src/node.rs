//! The public handle of a node.
//!
//! Invariant: no call blocks a thread except [`Node::start`], and every future ends when the node does.

use std::{
    fmt,
    future::pending,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
};
use transport_core::{
    MemberId,
    raftpb::{ConfChange, EntryType, Message},
};

use crate::{
    ChangeError, Damage, DurableLog, FatalError, Health, Leadership, NodeConfig, ProposeError,
    ReadError, StartError, StateMachine, Status, StepError, TransferError, Transport, Trouble,
    exchange::{Event, Proposal},
    metrics::Metrics,
    shared::{Shared, Space},
    start::assemble,
    threads::{self, Running},
    waiters::ReadWaiter,
};

/// An id for [`Node::propose`] that is safe across members and restarts. It has 64 random bits.
pub fn request_id() -> u64 {
    rand::random()
}

/// A running node; `R` is the state machine's response. Clones share the node, which stops when the last one is
/// dropped.
///
/// ```
/// use raft_node::{ConfChange, ConfChangeType, Node};
///
/// /// Adds a learner, and waits until a read of the local state is linearizable.
/// async fn grow(node: &Node<()>, request: u64) -> Result<(), Box<dyn std::error::Error>> {
///     let change_type = ConfChangeType::AddLearnerNode as i32;
///     let context = "http://10.0.0.4:2380".into();
///     node.change_members(ConfChange { id: request, change_type, node_id: 4, context }).await?;
///     node.read_index().await?;
///     Ok(())
/// }
/// ```
pub struct Node<R> {
    inner: Arc<Inner<R>>,
}

struct Inner<R> {
    shared: Arc<Shared<R>>,
    /// Taken by the first [`Node::stop`].
    running: Mutex<Option<Running>>,
}

impl<R> Clone for Node<R> {
    fn clone(&self) -> Self {
        Node {
            inner: self.inner.clone(),
        }
    }
}

impl<R: Send + 'static> Node<R> {
    /// Starts a node from its log. The state machine must belong to the same log: missing entries are applied to it,
    /// and a newer snapshot is installed first. That installation blocks the caller.
    ///
    /// Raft runs as a task on the current tokio runtime, and a task that blocks there can cost an election. So give raft
    /// and the transport a runtime of their own, with one thread, and call this within its `enter`. The methods of the node
    /// work on any runtime.
    pub fn start<S, T>(
        config: NodeConfig,
        storage: DurableLog,
        machine: S,
        transport: Arc<T>,
    ) -> Result<Self, StartError>
    where
        S: StateMachine<Response = R>,
        T: Transport<S::Image>,
    {
        let runtime = Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let loops = assemble(config, storage, machine, transport, Duration::ZERO)?;
        let node = Node::new(loops.raft.shared().clone());
        let running = threads::spawn(&runtime, loops)?;
        *node.inner.running.lock() = Some(running);
        Ok(node)
    }

    /// A handle for loops that the caller runs.
    pub(crate) fn new(shared: Arc<Shared<R>>) -> Self {
        let running = Mutex::new(None);
        Node {
            inner: Arc::new(Inner { shared, running }),
        }
    }

    /// Proposes an entry and returns the state machine's result. `id` must be the id that the state machine returns
    /// with the result. Take it from [`request_id`].
    ///
    /// The first applied entry with this id answers the call, unless the log had it when the node started. So the id must
    /// differ from that of every proposal that this member may still apply: of any member, also after its caller has given
    /// up or its process has ended. A counter that begins anew in each process is not enough.
    ///
    /// Waits for a leader if there is none, as etcd does. The caller should set a deadline. Dropping the future
    /// withdraws an entry that is still [held](Node::holds_proposals); any other may still be applied.
    pub async fn propose(&self, id: u64, data: Bytes) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, None, Space::Needed)
            .await
    }

    /// As [`propose`](Node::propose), for an entry that does not make the state larger, such as a deletion. It is taken on
    /// a [full disk](Node::disk_is_full), too, as long as the log has space.
    pub async fn propose_on_full_disk(&self, id: u64, data: Bytes) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, None, Space::NotNeeded)
            .await
    }

    /// As [`propose_on_full_disk`](Node::propose_on_full_disk), but only if this member leads in `term`; otherwise it fails with
    /// [`ProposeError::TermOver`]. For decisions that a new leader may take differently, such as the end of a lease.
    pub async fn propose_in_term(
        &self,
        id: u64,
        data: Bytes,
        term: u64,
    ) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, Some(term), Space::NotNeeded)
            .await
    }

    /// Proposes a configuration change, with the change's own id as request id; see [`propose`](Node::propose).
    ///
    /// A change that the state machine refuses is `Ok`, too. [`change_members`](Node::change_members) makes it an error.
    ///
    /// A member that is removed from a cluster of two completes its removal only when the other one confirms it. End it
    /// also when that member refuses it as removed.
    pub async fn propose_conf_change(&self, change: ConfChange) -> Result<R, ProposeError> {
        if change.kind().is_none() {
            return Err(ProposeError::InvalidConfChange(change.change_type));
        }
        let data = change.encode_gogo();
        self.submit(
            change.id,
            EntryType::ConfChange,
            data,
            None,
            Space::NotNeeded,
        )
        .await
    }

    /// As [`propose_conf_change`](Node::propose_conf_change), but a change that the state machine refuses is an error.
    pub async fn change_members(&self, change: ConfChange) -> Result<R, ChangeError<R>> {
        let watched = self.inner.shared.refusals.watch(change.id)?;
        let response = self.propose_conf_change(change).await?;
        match watched.is_refused() {
            true => Err(ChangeError::Refused(response)),
            false => Ok(response),
        }
    }

    async fn submit(
        &self,
        id: u64,
        kind: EntryType,
        data: Bytes,
        term: Option<u64>,
        space: Space,
    ) -> Result<R, ProposeError> {
        let shared = &self.inner.shared;
        shared.admits_proposals(space)?;
        let full = || ProposeError::TooManyRequests;
        let _seat = shared.proposals.take(1).ok_or_else(full)?;
        // An empty entry also needs space.
        let bytes = shared.proposal_bytes.take(data.len() + 1);
        let proposal = Proposal {
            id,
            kind,
            data,
            term,
            _reservation: Some(bytes.ok_or_else(full)?),
        };
        let mut registered = shared.waiters.register(id)?;
        let mut pending = Pending::new(&shared.metrics);
        shared.inbox.proposal(proposal)?;
        let answer = (&mut registered.answer).await;
        let result = answer.unwrap_or(Err(ProposeError::Stopped));
        pending.has_failed = !matches!(result, Ok(_) | Err(ProposeError::Stopped));
        result
    }

    /// Returns an index that covers every write acknowledged before this call, by any member. That index is applied
    /// here on return, so a read of the local state is linearizable. Concurrent calls share a request to the leader.
    /// After an error, the call can be repeated.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        if let Some(trouble) = self.inner.shared.behind() {
            return Err(ReadError::Behind(trouble));
        }
        self.wait(1, |shared, reader| shared.inbox.read(reader))
            .await
    }

    /// Returns when a majority has confirmed the leader since this call began. It waits for no disk and not for the state
    /// machine, so the local state may be older.
    pub async fn confirm_leader(&self) -> Result<(), ReadError> {
        let confirmed = self.wait(1, |shared, mut reader| {
            reader.needs_state = false;
            shared.inbox.read(reader);
        });
        confirmed.await.map(drop)
    }

    /// Waits until `index` is applied and visible to readers. Fails if this member is [behind](Health::Behind).
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let applied = self.wait(1, |shared, reader| shared.when_applied(index, vec![reader]));
        applied.await.map(|_| ())
    }

    /// As [`wait_applied`](Self::wait_applied), for a background task of the member. It does not count as a
    /// request in progress, which would make raft wait for further ones.
    #[doc(hidden)]
    pub async fn wait_applied_in_background(&self, index: u64) -> Result<(), ReadError> {
        let applied = self.wait(0, |shared, reader| shared.when_applied(index, vec![reader]));
        applied.await.map(|_| ())
    }

    /// Passes a reader to `start`, and waits for its index. It counts as this many open `reads`.
    async fn wait(
        &self,
        reads: usize,
        start: impl FnOnce(&Shared<R>, ReadWaiter),
    ) -> Result<u64, ReadError> {
        let shared = &self.inner.shared;
        let reservation = shared.reads.take(reads).ok_or(ReadError::TooManyRequests)?;
        let (reader, waiting) = ReadWaiter::new(reservation);
        start(shared, reader);
        waiting.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Passes a message from another member to raft. Waits while the inbox is full. As in etcd, a message that a rule
    /// drops later is `Ok`.
    ///
    /// The body of a snapshot must have arrived before its message.
    pub async fn step(&self, message: Message) -> Result<(), StepError> {
        self.check(&message)?;
        self.inner.shared.inbox.message(message).await
    }

    /// As [`step`](Node::step), but returns [`StepError::Full`] instead of waiting.
    pub fn try_step(&self, message: Message) -> Result<(), StepError> {
        self.step_now(&mut Some(message))
    }

    /// As [`try_step`](Node::try_step), but takes the message only on success, so that the caller can retry.
    pub fn step_now(&self, message: &mut Option<Message>) -> Result<(), StepError> {
        if let Some(message) = message {
            self.check(message)?;
        }
        self.inner.shared.inbox.try_message(message)
    }

    fn check(&self, message: &Message) -> Result<(), StepError> {
        let from = MemberId(message.from);
        if (self.inner.shared.is_removed)(from) {
            return Err(StepError::Removed(from));
        }
        if message.to != self.inner.shared.id.0 {
            return Err(StepError::NotForUs(MemberId(message.to)));
        }
        Ok(())
    }

    /// Starts a transfer of leadership to `to`; only the leader can do this. The transfer fails after an election
    /// timeout. Watch [`leadership`](Node::leadership) for the outcome.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), TransferError> {
        let (reply, waiting) = oneshot::channel();
        self.event(Event::Transfer { to, reply });
        waiting.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// The best member to [transfer the leadership](Node::transfer_leadership) to, other than `excluded`: of the voters that
    /// answer, the one that has the most of the log. `None` if there is none, or if this member does not lead.
    ///
    /// A member that is [behind](Health::Behind) declines. So after a failed transfer, exclude its target and ask again.
    pub async fn successor(&self, excluded: &[MemberId]) -> Option<MemberId> {
        let ((reply, waiting), excluded) = (oneshot::channel(), excluded.to_vec());
        self.event(Event::Successor { excluded, reply });
        waiting.await.unwrap_or_default()
    }

    /// Reports that messages to a member were lost.
    pub fn report_unreachable(&self, id: MemberId) {
        self.event(Event::Unreachable(id));
    }

    /// Reports whether a snapshot reached a member.
    pub fn report_snapshot(&self, id: MemberId, ok: bool) {
        self.event(Event::SnapshotReport { to: id, ok });
    }

    /// The health of this member and its changes. It is at most a tick old.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.inner.shared.health.subscribe()
    }

    /// From now on, proposals and reads wait while this member is [behind](Health::Behind), unless its disk is full. The
    /// caller must limit their time.
    #[doc(hidden)]
    pub fn let_callers_wait(&self) {
        let numbers = &self.inner.shared.numbers;
        numbers.callers_wait.store(true, Ordering::Relaxed);
    }

    /// The last entry that is committed and on this member's disk.
    #[doc(hidden)]
    pub fn applicable(&self) -> u64 {
        self.inner.shared.applicable()
    }

    /// Whether the disk of this member is full. [`propose`](Node::propose) then fails at once. Everything continues when
    /// there is space again.
    pub fn disk_is_full(&self) -> bool {
        self.inner.shared.disk_is_full()
    }

    /// Whether new proposals wait before raft, because there is no leader or the leadership is being transferred.
    pub fn holds_proposals(&self) -> bool {
        let numbers = &self.inner.shared.numbers;
        numbers.holds_proposals.load(Ordering::Relaxed)
    }

    /// Reports a trouble of the state machine's disk or data, or its end. The node watches the log and its snapshot files by
    /// itself.
    pub fn report_trouble(&self, trouble: Option<Trouble>) {
        let reported = &self.inner.shared.numbers.machine_trouble;
        reported.store(Trouble::encode(trouble), Ordering::Relaxed);
    }

    /// As [`report_trouble`](Node::report_trouble), for a state machine that only notices a full disk.
    pub fn report_full_disk(&self, is_full: bool) {
        self.report_trouble(is_full.then_some(Trouble::DiskFull));
    }

    /// Requests a snapshot that contains `index`. It is taken as soon as the state machine has made that entry
    /// durable.
    pub fn force_snapshot(&self, index: u64) {
        self.event(Event::ForceSnapshot { index });
    }

    /// Makes the log free the disk space that it can spare, for a state machine that waits for space. Returns at once,
    /// and may be called every second.
    ///
    /// The log removes the segments that a snapshot covers, unless it is to keep all, and the space that it has
    /// reserved in advance. It takes a snapshot if that frees more. For half a minute, it reserves little at a time.
    pub fn give_back_space(&self) {
        self.event(Event::GiveBackSpace);
    }

    /// Shortens the time to the first election by some ticks, at most to one tick before the shortest timeout. Call
    /// it when a starting member has met its peers; etcd leaves two ticks.
    pub fn advance_election(&self, ticks: usize) {
        self.event(Event::AdvanceElection { ticks });
    }

    /// The current status; does not wait.
    pub fn status(&self) -> Status {
        self.inner.shared.status()
    }

    /// The current leader and its changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership.subscribe()
    }

    /// The term of the last entry in the log.
    #[doc(hidden)]
    pub fn last_term(&self) -> u64 {
        self.inner
            .shared
            .numbers
            .last_term
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// At the leader, the index up to which each member's log matches, at most a tick old; empty at other members.
    pub fn progress(&self) -> Vec<(MemberId, u64)> {
        self.inner.shared.progress.lock().clone()
    }

    /// As [`progress`](Node::progress), but asks raft, so that it contains everything that members have acknowledged so
    /// far. Empty after a stop.
    pub async fn current_progress(&self) -> Vec<(MemberId, u64)> {
        let (reply, waiting) = oneshot::channel();
        self.event(Event::Progress(reply));
        waiting.await.unwrap_or_default()
    }

    /// The text of [`failure`](Node::failure).
    pub async fn fatal(&self) -> Arc<str> {
        self.failure().await.to_string().into()
    }

    /// Returns the cause when the node cannot continue, for example after a disk error or a panic. The process
    /// should then exit. Otherwise this never returns.
    pub async fn failure(&self) -> FatalError {
        let mut fatal = self.inner.shared.watch_fatal();
        let reason = fatal.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // Impossible: this handle owns the sender.
            None => pending().await,
        }
    }

    /// The damage that has [ended](Node::fatal) the node. `None` while it runs, and after any other failure.
    pub fn damage(&self) -> Option<Damage> {
        self.inner.shared.watch_fatal().borrow().as_ref()?.damage()
    }

    /// Ends the node, because the caller has found damage in the files of the state machine. The node watches the files
    /// of its log itself. Only the first reason for an end is kept.
    pub fn fail(&self, damage: Damage, reason: impl fmt::Display) {
        let error = FatalError::Reported(damage, reason.to_string());
        self.inner.shared.fail(error);
    }

    /// Stops the node. Writes what is in progress, closes the log, and returns when all threads have ended. Further
    /// calls wait for that, too, even if the first one was cancelled.
    pub async fn stop(&self) {
        self.inner.shared.close();
        self.inner.shared.ended().await;
        let Some(running) = self.inner.running.lock().take() else {
            return;
        };
        // The task reports its panics itself.
        let _ = running.task.await;
        for thread in running.threads {
            // The thread has finished its work and only has to return.
            let _ = thread.join();
        }
    }

    fn event(&self, event: Event) {
        self.inner.shared.inbox.event(event);
    }
}

impl<R> Drop for Inner<R> {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl<R> fmt::Debug for Node<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.inner.shared.id)
            .finish_non_exhaustive()
    }
}

/// Counts a pending proposal, and a failed one at the end. A proposal whose caller gives up counts as failed.
struct Pending<'a> {
    metrics: &'a Metrics,
    has_failed: bool,
}

impl<'a> Pending<'a> {
    fn new(metrics: &'a Metrics) -> Self {
        metrics.proposals_pending.increment(1.0);
        Pending {
            metrics,
            has_failed: true,
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.metrics.proposals_pending.decrement(1.0);
        if self.has_failed {
            self.metrics.proposals_failed.increment(1);
        }
    }
}
