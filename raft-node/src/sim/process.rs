//! The process of one member: the loops of its node, and the clients that wait for it.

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
    received::State,
};
use crate::{
    DurableLogError, Node, NodeConfig, ProposeError, ReadError, Status,
    durable_log::DurableLog,
    exchange::Event,
    inbox::Arrived,
    raft_loop::Next,
    start::{Loops, assemble},
    wal::WalError,
};

type Call<E> = Pin<Box<dyn Future<Output = Result<u64, E>>>>;

/// A client's call in progress.
struct Waiting<E> {
    /// The request id of a proposal, or the lowest valid index for a read.
    number: u64,
    call: Call<E>,
    woken: Arc<Woken>,
}

/// Whether a call or the raft loop was woken since it last ran.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

pub(super) struct Process {
    pub node: Node<u64>,
    pub outbox: Arc<Outbox>,
    loops: Loops<Machine, Outbox>,
    next: Next,
    woken: Arc<Woken>,
    /// Until when the disk and the state machine are busy.
    pub wal_until: Duration,
    pub apply_until: Duration,
    /// When the installation of a snapshot began.
    pub installing: Option<Duration>,
    proposals: Vec<Waiting<ProposeError>>,
    reads: Vec<Waiting<ReadError>>,
    /// Index up to which its entries were compared with those of the others.
    pub checked: u64,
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
        let assembled = assemble(config, storage, machine, outbox.clone(), now);
        let loops = assembled.expect("a crash never makes a log unusable");
        Process {
            node: Node::new(loops.raft.shared().clone()),
            outbox,
            next: loops.raft.next(),
            woken: Arc::new(Woken(true.into())),
            loops,
            wal_until: Duration::ZERO,
            apply_until: Duration::ZERO,
            installing: None,
            proposals: Vec::new(),
            reads: Vec::new(),
            checked: 0,
            removed_at: None,
        }
    }

    pub(super) fn status(&self) -> Status {
        self.loops.raft.driver().status()
    }

    /// Locks the state machine.
    pub(super) fn state(&self) -> &State {
        &self.loops.apply.machine().state
    }

    /// Whether the removal of `id` is complete here. From then on, the removed member may be gone for good.
    pub(super) fn has_left(&self, id: u64) -> bool {
        let state = self.state();
        let gone = |c: &ConfState| !c.voters.contains(&id) && !c.learners.contains(&id);
        state.removed.contains(&id) && state.conf_state.as_ref().is_none_or(gone)
    }

    /// Runs the raft loop once, if it was woken or is due.
    pub(super) fn raft(&mut self, now: Duration) {
        if !self.woken.0.swap(false, Ordering::SeqCst) && now < self.next.at {
            return;
        }
        self.next = self.loops.raft.run_once(now);
        let shared = self.loops.raft.shared();
        let fatal = shared.watch_fatal().borrow().clone();
        assert!(fatal.is_none(), "{fatal:?}");
        let waker = Waker::from(self.woken.clone());
        let context = Context::from_waker(&waker);
        match shared
            .inbox
            .wake_when_arrived(&context, self.next.awaits_disk)
        {
            Arrived::Nothing => {}
            Arrived::Something => waker.wake(),
            Arrived::Closed => panic!("the inbox is closed"),
        }
    }

    /// Whether the disk has work.
    pub(super) fn writes(&self) -> bool {
        !self.loops.wal.is_idle()
    }

    /// Runs the WAL loop once. The process must end after an error.
    pub(super) fn write(&mut self) -> Result<(), DurableLogError> {
        self.loops.wal.run_once()
    }

    pub(super) fn write_files(&mut self) {
        self.loops.files.run_once();
    }

    /// Whether the next work of the apply loop is the installation of a snapshot.
    pub(super) fn installs_next(&self) -> bool {
        self.loops.apply.installs_next()
    }

    pub(super) fn apply(&mut self) {
        let applied = self.loops.apply.run_once();
        applied.expect("committed entries are valid");
    }

    pub(super) fn propose(&mut self, id: u64, call: Call<ProposeError>) {
        self.proposals.push(Waiting::new(id, call));
    }

    pub(super) fn transfer_leadership(&self, to: MemberId) {
        let (reply, _) = tokio::sync::oneshot::channel();
        let inbox = &self.loops.raft.shared().inbox;
        inbox.event(Event::Transfer { to, reply });
    }

    pub(super) fn read(&mut self, floor: u64) {
        let node = self.node.clone();
        let call = Box::pin(async move { node.read_index().await });
        self.reads.push(Waiting::new(floor, call));
    }

    /// The results of proposals by request id, and of reads by their lowest valid index.
    #[expect(clippy::type_complexity, reason = "two lists of results")]
    pub(super) fn answers(
        &mut self,
    ) -> (
        Vec<(u64, Result<u64, ProposeError>)>,
        Vec<(u64, Result<u64, ReadError>)>,
    ) {
        (ready(&mut self.proposals), ready(&mut self.reads))
    }

    /// Stops in order: writes everything that is left.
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
        if wal.tries > 0 {
            return Err(WalError::Failed.into());
        }
        wal.stop().map(|()| state)
    }
}

impl<E> Waiting<E> {
    fn new(number: u64, call: Call<E>) -> Self {
        Waiting {
            number,
            call,
            woken: Arc::new(Woken(true.into())),
        }
    }

    /// The result, if the call has ended.
    fn poll(&mut self) -> Poll<Result<u64, E>> {
        if !self.woken.0.swap(false, Ordering::SeqCst) {
            return Poll::Pending;
        }
        let waker = Waker::from(self.woken.clone());
        self.call.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// Removes the calls that have ended, and returns their results.
fn ready<E>(calls: &mut Vec<Waiting<E>>) -> Vec<(u64, Result<u64, E>)> {
    let mut ended = Vec::new();
    calls.retain_mut(|waiting| match waiting.poll() {
        Poll::Ready(result) => {
            ended.push((waiting.number, result));
            false
        }
        Poll::Pending => true,
    });
    ended
}
