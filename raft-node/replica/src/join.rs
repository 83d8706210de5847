//! What joins `raft-node` with `transport-http`, for this crate and for the server. It may change in any version.

use std::{io, thread};

use raft_node::{Message, Node, StepError};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};
use transport_core::raftpb::MessageType;
use transport_http::{ProcessError, Tried};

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

/// [`Raft::process`](transport_http::Raft::process) for a node. Check the file of a snapshot first.
pub async fn step<R: Send + 'static>(node: &Node<R>, message: Message) -> Result<(), ProcessError> {
    node.step(message).await.map_err(refused)
}

/// [`Raft::try_process`](transport_http::Raft::try_process) for a node, if it runs. A snapshot waits for its check.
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
