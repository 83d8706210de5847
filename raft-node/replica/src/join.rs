//! What this crate shares with the server: the adapter between `raft-node` and `transport-http`, its thread, and the guards
//! against split brain. It may change in any version.

pub mod founder;
pub mod marker;

use std::{
    io,
    sync::{Arc, OnceLock, Weak},
    thread,
};

use raft_node::{MemberId, Message, Node, Snapshot, StepError};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};
use transport_core::raftpb::MessageType;
use transport_http::{
    OutgoingSnapshot, ProcessError, Raft, SnapshotSource, SnapshotStatus, Transport, Tried,
};

/// The thread for raft and the sockets to the other members. Whatever blocks it can cost an election.
///
/// When this is dropped, the thread drops its tasks and ends.
pub struct RaftRuntime {
    handle: Handle,
    thread: thread::JoinHandle<()>,
    /// The thread ends when this is dropped.
    runs: oneshot::Sender<()>,
    /// Closed when the thread has dropped its tasks.
    ended: oneshot::Receiver<()>,
}

impl RaftRuntime {
    /// Starts the thread. A simulation has no sockets.
    pub fn start(uses_sockets: bool) -> io::Result<RaftRuntime> {
        let mut runtime = Builder::new_current_thread();
        runtime.thread_name("raft-blocking").enable_time();
        if uses_sockets {
            runtime.enable_io();
        }
        let (runs, dropped) = oneshot::channel();
        let (ends, ended) = oneshot::channel();
        let (built, handle) = std::sync::mpsc::sync_channel(1);
        let thread = thread::Builder::new().name("raft".into()).spawn(move || {
            // Built here, because a runtime must not be dropped within another.
            let runtime = match runtime.build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(built.send(Err(error))),
            };
            let _ = built.send(Ok(runtime.handle().clone()));
            let _ = runtime.block_on(dropped);
            // A look-up of a name cannot be cancelled.
            runtime.shutdown_background();
            drop(ends);
        })?;
        let handle = handle.recv().map_err(io::Error::other)??;
        Ok(RaftRuntime {
            handle,
            thread,
            runs,
            ended,
        })
    }

    /// The runtime of the thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Ends the thread, and waits for it.
    pub async fn end(self) {
        drop(self.runs);
        let _ = self.ended.await;
        // The thread only has to return.
        let _ = self.thread.join();
    }
}

/// The methods of [`Raft`] for a node. The transport starts first, so the node may not run yet.
pub struct NodeAdapter<'a, R>(pub &'a OnceLock<Weak<Node<R>>>);

impl<R: Send + 'static> NodeAdapter<'_, R> {
    fn node(&self) -> Option<Arc<Node<R>>> {
        self.0.get()?.upgrade()
    }

    /// [`Raft::process`]. For a new snapshot, `check` gets the `files` and the applied index on a blocking thread. Without
    /// a sound file, raft would record the snapshot, and the member would end.
    pub async fn process<F: Clone + Send + 'static>(
        self,
        message: Message,
        files: &F,
        check: fn(F, &Snapshot, u64) -> Result<(), ProcessError>,
    ) -> Result<(), ProcessError> {
        let node = self.node().ok_or(ProcessError::Stopped)?;
        if message.kind() == Some(MessageType::Snapshot) {
            let snapshot = message.snapshot.clone().unwrap_or_default();
            let (files, applied) = (files.clone(), node.status().applied);
            // Raft ignores an old snapshot, and replies with this member's log position.
            if snapshot.index() > applied {
                let checked = tokio::task::spawn_blocking(move || check(files, &snapshot, applied));
                checked.await.map_err(|error| {
                    ProcessError::Dropped(format!(
                        "the check of a received snapshot panicked: {error}"
                    ))
                })??;
            }
        }
        step(&node, message).await
    }

    /// [`Raft::try_process`].
    pub fn try_process(self, message: Message) -> Tried {
        try_step(self.node().as_deref(), message)
    }

    /// [`Raft::report_unreachable`].
    pub fn report_unreachable(self, id: MemberId) {
        if let Some(node) = self.node() {
            node.report_unreachable(id);
        }
    }

    /// [`Raft::report_snapshot`].
    pub fn report_snapshot(self, id: MemberId, status: SnapshotStatus) {
        if let Some(node) = self.node() {
            node.report_snapshot(id, status == SnapshotStatus::Finish);
        }
    }
}

/// Sends a snapshot of a node. Its outcome arrives at [`Raft::report_snapshot`].
pub fn send_snapshot<R: Raft>(
    peers: &Transport<R>,
    message: Message,
    source: impl SnapshotSource + 'static,
) {
    peers.send_snapshot(OutgoingSnapshot {
        message,
        source: Box::new(source),
        done: None,
    });
}

/// [`Raft::process`] for a node. Check the file of a snapshot first.
pub async fn step<R: Send + 'static>(node: &Node<R>, message: Message) -> Result<(), ProcessError> {
    node.step(message).await.map_err(refused)
}

/// [`Raft::try_process`] for a node, if it runs. A snapshot waits for its check.
pub fn try_step<R: Send + 'static>(node: Option<&Node<R>>, message: Message) -> Tried {
    if message.kind() == Some(MessageType::Snapshot) {
        return Tried::Busy(message);
    }
    let Some(node) = node else {
        return Tried::Done(Err(ProcessError::Stopped));
    };
    let mut message = Some(message);
    match (node.step_now(&mut message), message) {
        (Err(StepError::Full), Some(message)) => Tried::Busy(message),
        (outcome, _) => Tried::Done(outcome.map_err(refused)),
    }
}

fn refused(error: StepError) -> ProcessError {
    match error {
        StepError::Removed(id) => ProcessError::Removed(id),
        StepError::NotForUs(id) => ProcessError::NotForUs(id),
        StepError::Stopped => ProcessError::Stopped,
        other => ProcessError::Dropped(other.to_string()),
    }
}
