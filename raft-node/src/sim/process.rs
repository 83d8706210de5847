//! A simulated member process: its node's loops, and its pending client requests.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use transport_core::{MemberId, raftpb::ConfState};

use super::{
    machine::{Machine, Outbox},
    received_snapshots::State,
};
use crate::{
    DurableLogError, Node, NodeConfig, ProposeError, ReadError, Status,
    durable_log::DurableLog,
    inbox::InboxPoll,
    messages::Event,
    raft_loop::Wakeup,
    start::{Loops, assemble},
    wal::WalError,
};

type RequestFuture<E> = Pin<Box<dyn Future<Output = Result<u64, E>>>>;

/// An in-flight client request.
struct PendingRequest<E> {
    /// The request id of a proposal, or the lowest valid index for a read.
    key: u64,
    future: RequestFuture<E>,
    woken: Arc<WakeFlag>,
}

/// Whether a request or the raft loop has been woken since it last ran.
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

pub(super) struct Process {
    pub node: Node<u64>,
    pub outbox: Arc<Outbox>,
    loops: Loops<Machine, Outbox>,
    next_wakeup: Wakeup,
    woken: Arc<WakeFlag>,
    /// The times until which the disk and the state machine are busy.
    pub wal_busy_until: Duration,
    pub apply_busy_until: Duration,
    /// When the installation of a snapshot started.
    pub install_started_at: Option<Duration>,
    proposals: Vec<PendingRequest<ProposeError>>,
    reads: Vec<PendingRequest<ReadError>>,
    /// The index up to which its entries have been compared with those of the other members.
    pub checked_index: u64,
    /// When it applied its own removal.
    pub removed_at: Option<Duration>,
}

impl Process {
    pub(super) fn start(
        config: NodeConfig,
        storage: DurableLog,
        machine: Machine,
        outbox: Arc<Outbox>,
        now: Duration,
    ) -> Self {
        let result = assemble(config, storage, machine, outbox.clone(), now);
        let loops = result.expect("a crash never makes a log unusable");
        Process {
            node: Node::new(loops.raft.shared().clone()),
            outbox,
            next_wakeup: loops.raft.next_wakeup(),
            woken: Arc::new(WakeFlag(true.into())),
            loops,
            wal_busy_until: Duration::ZERO,
            apply_busy_until: Duration::ZERO,
            install_started_at: None,
            proposals: Vec::new(),
            reads: Vec::new(),
            checked_index: 0,
            removed_at: None,
        }
    }

    pub(super) fn status(&self) -> Status {
        self.loops.raft.driver().status()
    }

    /// Returns the state machine's state.
    pub(super) fn state(&self) -> &State {
        &self.loops.apply.machine().state
    }

    /// Returns whether this member has fully applied the removal of `id`. From then on, the removed member may stop
    /// permanently.
    pub(super) fn has_applied_removal(&self, id: u64) -> bool {
        let state = self.state();
        let is_absent = |c: &ConfState| !c.voters.contains(&id) && !c.learners.contains(&id);
        state.removed.contains(&id) && state.conf_state.as_ref().is_none_or(is_absent)
    }

    /// Runs the raft loop once, if it was woken or is due.
    pub(super) fn run_raft(&mut self, now: Duration) {
        if !self.woken.0.swap(false, Ordering::SeqCst) && now < self.next_wakeup.deadline {
            return;
        }
        self.next_wakeup = self.loops.raft.run_once(now);
        let shared = self.loops.raft.shared();
        let fatal = shared.watch_fatal().borrow().clone();
        assert!(fatal.is_none(), "{fatal:?}");
        let waker = Waker::from(self.woken.clone());
        let context = Context::from_waker(&waker);
        match shared
            .inbox
            .poll_ready(&context, self.next_wakeup.awaits_disk)
        {
            InboxPoll::Pending => {}
            InboxPoll::Ready => waker.wake(),
            InboxPoll::Closed => panic!("the inbox is closed"),
        }
    }

    /// Returns whether the WAL loop has pending writes.
    pub(super) fn has_pending_writes(&self) -> bool {
        !self.loops.wal.is_idle()
    }

    /// Runs the WAL loop once. The process must exit after an error.
    pub(super) fn write(&mut self) -> Result<(), DurableLogError> {
        self.loops.wal.run_once()
    }

    pub(super) fn write_files(&mut self) {
        self.loops.files.run_once();
    }

    /// Returns whether the apply loop's next task is to install a snapshot.
    pub(super) fn has_pending_install(&self) -> bool {
        self.loops.apply.has_pending_install()
    }

    pub(super) fn apply(&mut self) {
        let result = self.loops.apply.run_once();
        result.expect("committed entries are valid");
    }

    pub(super) fn propose(&mut self, id: u64, future: RequestFuture<ProposeError>) {
        self.proposals.push(PendingRequest::new(id, future));
    }

    pub(super) fn transfer_leadership(&self, to: MemberId) {
        let (reply, _) = tokio::sync::oneshot::channel();
        let inbox = &self.loops.raft.shared().inbox;
        inbox.push_event(Event::Transfer { to, reply });
    }

    pub(super) fn read(&mut self, min_index: u64) {
        let node = self.node.clone();
        let future = Box::pin(async move { node.read_index().await });
        self.reads.push(PendingRequest::new(min_index, future));
    }

    /// Returns the results of completed proposals by request ID, and of completed reads by their lowest valid index.
    #[expect(clippy::type_complexity, reason = "two lists of results")]
    pub(super) fn take_responses(
        &mut self,
    ) -> (
        Vec<(u64, Result<u64, ProposeError>)>,
        Vec<(u64, Result<u64, ReadError>)>,
    ) {
        (
            take_completed(&mut self.proposals),
            take_completed(&mut self.reads),
        )
    }

    /// Stops gracefully, after finishing all pending writes.
    pub(super) fn stop(self) -> Result<State, DurableLogError> {
        let state = self.state().clone();
        let Loops {
            mut raft, mut wal, ..
        } = self.loops;
        raft.stop();
        drop(raft);
        while wal.wait(&mut std::time::Instant::now())? {
            wal.run_once()?;
        }
        if wal.full_disk_attempts > 0 {
            return Err(WalError::Failed.into());
        }
        wal.stop().map(|()| state)
    }
}

impl<E> PendingRequest<E> {
    fn new(key: u64, future: RequestFuture<E>) -> Self {
        PendingRequest {
            key,
            future,
            woken: Arc::new(WakeFlag(true.into())),
        }
    }

    /// Polls the request if it has been woken.
    fn poll(&mut self) -> Poll<Result<u64, E>> {
        if !self.woken.0.swap(false, Ordering::SeqCst) {
            return Poll::Pending;
        }
        let waker = Waker::from(self.woken.clone());
        self.future.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// Removes the completed requests, and returns their results.
fn take_completed<E>(requests: &mut Vec<PendingRequest<E>>) -> Vec<(u64, Result<u64, E>)> {
    let mut completed = Vec::new();
    requests.retain_mut(|request| match request.poll() {
        Poll::Ready(result) => {
            completed.push((request.key, result));
            false
        }
        Poll::Pending => true,
    });
    completed
}
