//! [`Node`], the public handle to a running raft member.
//!
//! Invariant: no method except [`Node::start`] blocks a thread, and pending requests complete when the node stops.

mod removal;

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
    ChangeError, Corruption, DurableLog, FatalError, Fault, Health, Leadership, NodeConfig,
    ProposeError, ReadError, StartError, StateMachine, Status, StepError, TransferError, Transport,
    messages::{Event, Proposal},
    metrics::PendingProposal,
    shared::{Shared, Space},
    start::assemble,
    threads::{self, LoopHandles},
    waiters::ReadWaiter,
};

/// Returns a random 64-bit request ID for [`Node::propose`], which is safe to use across members and restarts.
pub fn request_id() -> u64 {
    rand::random()
}

/// A handle to a running node. `R` is the state machine's response type. Clones share the node, which stops when the
/// last clone is dropped.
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
    loop_handles: Mutex<Option<LoopHandles>>,
}

impl<R> Clone for Node<R> {
    fn clone(&self) -> Self {
        Node {
            inner: self.inner.clone(),
        }
    }
}

impl<R: Send + 'static> Node<R> {
    /// Starts a node from its log. The state machine must belong to the same log. If the log has a newer snapshot, it
    /// is installed first, which blocks the caller. Any missing entries are then applied.
    ///
    /// Raft runs as a task on the current tokio runtime, where a blocking task can trigger an election. Give raft and
    /// the transport a dedicated single-threaded runtime, and call this inside that runtime's `enter` guard. The node's
    /// other methods work on any runtime.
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
        let loop_handles = threads::spawn(&runtime, loops)?;
        *node.inner.loop_handles.lock() = Some(loop_handles);
        Ok(node)
    }

    /// Creates a handle for loops that the caller runs itself.
    pub(crate) fn new(shared: Arc<Shared<R>>) -> Self {
        let loop_handles = Mutex::new(None);
        Node {
            inner: Arc::new(Inner {
                shared,
                loop_handles,
            }),
        }
    }

    /// Proposes an entry and returns the state machine's result. `id` must match the request ID that the state machine
    /// returns with the result. Use [`request_id`] to generate it.
    ///
    /// The call completes when the first entry with this ID is applied, not counting entries that were already in the
    /// log at startup. The ID must therefore be unique among all proposals that this member may still apply, including
    /// those from other members, canceled calls and earlier processes. A counter that restarts with each process is
    /// not sufficient.
    ///
    /// Like etcd, this waits if there is no leader, so the caller should set a deadline. Dropping the future withdraws
    /// the entry if it is still [held back](Node::holds_proposals); otherwise it may still be applied.
    pub async fn propose(&self, id: u64, data: Bytes) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, None, Space::Needed)
            .await
    }

    /// Like [`propose`](Node::propose), but for an entry that does not grow the state, such as a deletion. It is
    /// accepted even on a [full disk](Node::disk_is_full), as long as the log has space.
    pub async fn propose_on_full_disk(&self, id: u64, data: Bytes) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, None, Space::NotNeeded)
            .await
    }

    /// Like [`propose_on_full_disk`](Node::propose_on_full_disk), but fails with [`ProposeError::TermOver`] unless this
    /// member is the leader in `term`. Use it for decisions that a new leader may make differently, like lease expiry.
    pub async fn propose_in_term(
        &self,
        id: u64,
        data: Bytes,
        term: u64,
    ) -> Result<R, ProposeError> {
        self.submit(id, EntryType::Normal, data, Some(term), Space::NotNeeded)
            .await
    }

    /// Proposes a configuration change, using `change.id` as the request ID; see [`propose`](Node::propose).
    ///
    /// Returns `Ok` even if the state machine rejects the change, unlike [`change_members`](Node::change_members).
    ///
    /// Prefer an ID other than 0, which also marks the entries of a bootstrap. Crash recovery cannot tell those from
    /// consecutive changes with ID 0 that etcd or a release before 0.1.4 has appended, and could then campaign with an
    /// outdated configuration. This release separates such changes with an empty entry.
    ///
    /// A member that is removed from a two-member cluster completes its removal only when the other member confirms it.
    /// You should therefore also stop a member when its peer rejects its messages because the sender has been removed.
    pub async fn propose_conf_change(&self, change: ConfChange) -> Result<R, ProposeError> {
        self.submit_change(change, None).await
    }

    /// Like [`propose_conf_change`](Node::propose_conf_change), but fails with [`ProposeError::TermOver`] unless this
    /// member is the leader in `term`.
    pub async fn propose_conf_change_in_term(
        &self,
        change: ConfChange,
        term: u64,
    ) -> Result<R, ProposeError> {
        self.submit_change(change, Some(term)).await
    }

    async fn submit_change(
        &self,
        change: ConfChange,
        term: Option<u64>,
    ) -> Result<R, ProposeError> {
        if change.kind().is_none() {
            return Err(ProposeError::InvalidConfChange(change.change_type));
        }
        let kind = EntryType::ConfChange;
        let data = change.encode_gogo();
        self.submit(change.id, kind, data, term, Space::NotNeeded)
            .await
    }

    /// Like [`propose_conf_change`](Node::propose_conf_change), but fails if the state machine rejects the change.
    pub async fn change_members(&self, change: ConfChange) -> Result<R, ChangeError<R>> {
        let rejection_watch = self.inner.shared.rejections.watch(change.id)?;
        let response = self.propose_conf_change(change).await?;
        if rejection_watch.is_rejected() {
            Err(ChangeError::Refused(response))
        } else {
            Ok(response)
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
        shared.check_can_propose(space)?;
        let too_many_requests = || ProposeError::TooManyRequests;
        let _permit = shared
            .proposals
            .try_reserve(1)
            .ok_or_else(too_many_requests)?;
        // Add one byte so that empty entries also count against the budget.
        let bytes = shared.proposal_bytes.try_reserve(data.len() + 1);
        let reservation = bytes.ok_or_else(too_many_requests)?;
        let mut registration = shared.waiters.register(id)?;
        let proposal = Proposal {
            requester: registration.requester,
            kind,
            data,
            term,
            _reservation: Some(reservation),
        };
        let mut pending = PendingProposal::new(&shared.metrics);
        shared.inbox.push_proposal(proposal)?;
        let response = (&mut registration.response_rx).await;
        let result = response.unwrap_or(Err(ProposeError::Stopped));
        pending.has_failed = !matches!(result, Ok(_) | Err(ProposeError::Stopped));
        result
    }

    /// Returns an index that covers every write acknowledged by any member before this call (ReadIndex). On return, the
    /// index has been applied locally, so reading the local state is linearizable. Concurrent calls share one request
    /// to the leader. It is safe to retry after an error.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        if let Some(fault) = self.inner.shared.behind() {
            return Err(ReadError::Behind(fault));
        }
        self.wait(1, |shared, reader| shared.inbox.push_read(reader))
            .await
    }

    /// Waits until a majority has confirmed the leader at some point after this call started. This does not wait for
    /// the disk or the state machine, so the local state may be stale.
    pub async fn confirm_leader(&self) -> Result<(), ReadError> {
        let confirmed = self.wait(1, |shared, mut reader| {
            reader.waits_for_apply = false;
            shared.inbox.push_read(reader);
        });
        confirmed.await.map(drop)
    }

    /// Waits until `index` is applied and visible to readers. Fails if this member is [behind](Health::Behind).
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let applied = self.wait(1, |shared, reader| shared.when_applied(index, vec![reader]));
        applied.await.map(|_| ())
    }

    /// Like [`wait_applied`](Self::wait_applied), but for background tasks. The call is not counted as an in-flight
    /// request, so it does not cause raft to delay work in order to build larger batches.
    #[doc(hidden)]
    pub async fn wait_applied_in_background(&self, index: u64) -> Result<(), ReadError> {
        let applied = self.wait(0, |shared, reader| shared.when_applied(index, vec![reader]));
        applied.await.map(|_| ())
    }

    /// Passes a waiter to `start` and awaits its index. The waiter counts as `reads` pending reads.
    async fn wait(
        &self,
        reads: usize,
        start: impl FnOnce(&Shared<R>, ReadWaiter),
    ) -> Result<u64, ReadError> {
        let shared = &self.inner.shared;
        let reservation = shared
            .reads
            .try_reserve(reads)
            .ok_or(ReadError::TooManyRequests)?;
        let (reader, reply_rx) = ReadWaiter::new(reservation);
        start(shared, reader);
        reply_rx.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Passes a message from another member to raft, waiting while the inbox is full. As in etcd, this returns `Ok`
    /// even if validation later drops the message.
    ///
    /// For a snapshot message, the snapshot body must already have been received.
    pub async fn step(&self, message: Message) -> Result<(), StepError> {
        self.check_message(&message)?;
        self.inner.shared.inbox.push_message(message).await
    }

    /// Like [`step`](Node::step), but returns [`StepError::Full`] instead of waiting.
    pub fn try_step(&self, message: Message) -> Result<(), StepError> {
        self.step_now(&mut Some(message))
    }

    /// Like [`try_step`](Node::try_step), but takes the message only on success, so that the caller can retry.
    pub fn step_now(&self, message: &mut Option<Message>) -> Result<(), StepError> {
        if let Some(message) = message {
            self.check_message(message)?;
        }
        self.inner.shared.inbox.try_push_message(message)
    }

    fn check_message(&self, message: &Message) -> Result<(), StepError> {
        let from = MemberId(message.from);
        if (self.inner.shared.is_removed)(from) {
            return Err(StepError::Removed(from));
        }
        if message.to != self.inner.shared.id.0 {
            return Err(StepError::NotForUs(MemberId(message.to)));
        }
        Ok(())
    }

    /// Starts transferring leadership to `to`. Only the leader can do this, and the transfer is aborted after one
    /// election timeout. Watch [`leadership`](Node::leadership) for the outcome.
    ///
    /// Proposals on all members wait until the transfer has succeeded or timed out. A transfer to this member itself
    /// cancels the current one, but followers still wait for the timeout.
    ///
    /// After an [early election](Node::report_connection_refused), the transfer starts only once an election timeout has passed.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), TransferError> {
        let (reply, reply_rx) = oneshot::channel();
        self.send_event(Event::Transfer { to, reply });
        reply_rx.await.unwrap_or(Err(TransferError::Stopped))
    }

    /// Returns the best target for a [leadership transfer](Node::transfer_leadership): the responsive voter with the
    /// most up-to-date log, ignoring `excluded`. Returns `None` if there is none or this member is not the leader.
    ///
    /// A member that is [behind](Health::Behind) declines the transfer. After a failed transfer, add its target to
    /// `excluded` and try again.
    pub async fn successor(&self, excluded: &[MemberId]) -> Option<MemberId> {
        let (reply, reply_rx) = oneshot::channel();
        let excluded = excluded.to_vec();
        self.send_event(Event::Successor { excluded, reply });
        reply_rx.await.unwrap_or_default()
    }

    /// Reports that messages to a member were lost.
    pub fn report_unreachable(&self, id: MemberId) {
        self.send_event(Event::Unreachable(id));
    }

    /// Reports that a member has closed its connections and refuses new ones, so its process has probably exited.
    ///
    /// If a majority reports this about the leader, it elects a new one without waiting for the election timeout. This
    /// requires [`NodeConfig::pre_vote`]. A false report is safe, and delays this member's requests until the leader's
    /// next message. See also [`StateMachine::elected_early`].
    pub fn report_connection_refused(&self, id: MemberId) {
        self.send_event(Event::ConnectionRefused(id));
    }

    /// Reports whether a snapshot reached a member.
    pub fn report_snapshot(&self, id: MemberId, ok: bool) {
        self.send_event(Event::SnapshotReport { to: id, ok });
    }

    /// Subscribes to this member's health. The value is at most one tick old.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.inner.shared.health.subscribe()
    }

    /// Makes proposals and reads wait instead of failing while this member is [behind](Health::Behind), unless its disk
    /// is full. Callers must apply their own timeouts.
    #[doc(hidden)]
    pub fn wait_while_behind(&self) {
        let published = &self.inner.shared.published;
        published.wait_while_behind.store(true, Ordering::Relaxed);
    }

    /// Returns the index of the last entry that is both committed and durable on this member.
    #[doc(hidden)]
    pub fn applicable_index(&self) -> u64 {
        self.inner.shared.applicable_index()
    }

    /// Returns whether this member's disk is full, in which case [`propose`](Node::propose) fails immediately. The node
    /// resumes automatically when space becomes available.
    pub fn disk_is_full(&self) -> bool {
        self.inner.shared.disk_is_full()
    }

    /// Returns whether a leadership transfer was announced within the last election timeout. Its election leaves every
    /// member without a leader for a moment, which is no reason to fail a request.
    pub fn expects_leader(&self) -> bool {
        let published = &self.inner.shared.published;
        published.expects_leader.load(Ordering::Relaxed)
    }

    /// Returns whether new proposals are held back because there is no leader or a leadership transfer is in progress.
    pub fn holds_proposals(&self) -> bool {
        let published = &self.inner.shared.published;
        published.holds_proposals.load(Ordering::Relaxed)
    }

    /// Reports a fault in the state machine's disk or data, or clears it with `None`. The node monitors its log and
    /// snapshot files itself.
    pub fn report_fault(&self, fault: Option<Fault>) {
        let reported = &self.inner.shared.published.machine_fault;
        reported.store(Fault::encode(fault), Ordering::Relaxed);
    }

    /// Like [`report_fault`](Node::report_fault), for a state machine that only detects a full disk.
    pub fn report_full_disk(&self, is_full: bool) {
        self.report_fault(is_full.then_some(Fault::DiskFull));
    }

    /// Requests a snapshot that contains `index`. It is taken as soon as the state machine has made that entry
    /// durable.
    pub fn force_snapshot(&self, index: u64) {
        self.send_event(Event::ForceSnapshot { index });
    }

    /// Asks the log to free any disk space that it does not need. Call this when the state machine has run out of disk
    /// space. It returns immediately, and can be called as often as once per second.
    ///
    /// The log releases its preallocated space. It also removes the WAL segments that a snapshot covers, unless it is
    /// configured to retain all segments. The node takes a new snapshot if that frees more space. For the next 30
    /// seconds, the log preallocates space in small steps.
    pub fn reclaim_space(&self) {
        self.send_event(Event::ReclaimSpace);
    }

    /// Advances the election timer by `ticks`, stopping at least one tick short of the minimum election timeout. Call
    /// this once a starting member has connected to its peers. For comparison, etcd advances its timer to two ticks
    /// before the timeout.
    pub fn advance_election(&self, ticks: usize) {
        self.send_event(Event::AdvanceElection { ticks });
    }

    /// Lets the only voter elect itself as soon as it has applied its log, instead of at the next tick. Has no effect on
    /// a member of a larger cluster.
    #[doc(hidden)]
    pub fn campaign_alone(&self) {
        self.send_event(Event::CampaignAlone);
    }

    /// Returns the current status without waiting.
    pub fn status(&self) -> Status {
        self.inner.shared.status()
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership.subscribe()
    }

    /// Returns the term of the last entry in the log.
    pub fn last_term(&self) -> u64 {
        self.inner
            .shared
            .published
            .last_term
            .load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns each member's match index, at most one tick old. Empty if this member is not the leader.
    pub fn progress(&self) -> Vec<(MemberId, u64)> {
        self.inner.shared.progress.lock().clone()
    }

    /// Like [`progress`](Node::progress), but queries raft, so the result includes every acknowledgement received so
    /// far. Empty after the node has stopped.
    pub async fn current_progress(&self) -> Vec<(MemberId, u64)> {
        let (reply, reply_rx) = oneshot::channel();
        self.send_event(Event::Progress(reply));
        reply_rx.await.unwrap_or_default()
    }

    /// Like [`failure`](Node::failure), but returns only the error message.
    pub async fn fatal(&self) -> Arc<str> {
        self.failure().await.to_string().into()
    }

    /// Waits until the node fails, for example after a disk error or a panic, and returns the cause. The process should
    /// then exit. If the node never fails, this never returns.
    pub async fn failure(&self) -> FatalError {
        let mut fatal = self.inner.shared.watch_fatal();
        let reason = fatal.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // Unreachable, because this handle owns the sender.
            None => pending().await,
        }
    }

    /// Returns the corruption that made the node [fail](Node::fatal), or `None` if it is running or failed otherwise.
    pub fn corruption(&self) -> Option<Corruption> {
        self.inner
            .shared
            .watch_fatal()
            .borrow()
            .as_ref()?
            .corruption()
    }

    /// Shuts the node down because the caller has found corruption in the state machine's files. The node monitors its
    /// log files itself. Only the first failure reason is kept.
    pub fn fail(&self, corruption: Corruption, reason: impl fmt::Display) {
        let error = FatalError::Reported(corruption, reason.to_string());
        self.inner.shared.fail(error);
    }

    /// Stops the node: finishes pending writes, closes the log, and returns when all threads have exited. Later calls
    /// also wait for that, even if the first call was canceled.
    pub async fn stop(&self) {
        self.inner.shared.close();
        self.inner.shared.wait_stopped().await;
        let Some(loop_handles) = self.inner.loop_handles.lock().take() else {
            return;
        };
        // The task reports its panics itself.
        let _ = loop_handles.task.await;
        for thread in loop_handles.threads {
            // The thread has already finished its work, so this blocks only briefly.
            let _ = thread.join();
        }
    }

    fn send_event(&self, event: Event) {
        self.inner.shared.inbox.push_event(event);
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
