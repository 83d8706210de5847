//! A runtime with one thread, for raft and its transport.

use std::{io, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// The thread for raft and the sockets to the other members. Whatever blocks it can cost an election.
///
/// When this is dropped, the thread drops its tasks and ends.
#[derive(Debug)]
pub struct RaftRuntime {
    handle: Handle,
    thread: thread::JoinHandle<()>,
    /// The thread ends when this is dropped.
    runs: oneshot::Sender<()>,
    /// Closed when the thread has dropped its tasks.
    ended: oneshot::Receiver<()>,
}

impl RaftRuntime {
    /// Starts the thread. `uses_sockets` is false only for a simulated network.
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
