//! A single-threaded runtime for raft and its transport.

use std::{io, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// A dedicated thread for raft and the peer sockets. Anything that blocks it can trigger an election.
///
/// When this value is dropped, the thread drops its tasks and exits.
#[derive(Debug)]
pub struct RaftRuntime {
    handle: Handle,
    thread: thread::JoinHandle<()>,
    /// Dropping this sender makes the thread exit.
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
            // Build the runtime on this thread, because a runtime must not be dropped inside another runtime.
            let runtime = match runtime.build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(built.send(Err(error))),
            };
            let _ = built.send(Ok(runtime.handle().clone()));
            let _ = runtime.block_on(dropped);
            // Do not wait for blocking tasks, because a DNS lookup cannot be cancelled.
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

    /// Returns a handle to the thread's runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Stops the thread and waits for it to exit.
    pub async fn end(self) {
        drop(self.runs);
        let _ = self.ended.await;
        // The thread has already finished its work, so this blocks only briefly.
        let _ = self.thread.join();
    }
}
