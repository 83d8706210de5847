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
    shutdown_tx: oneshot::Sender<()>,
    /// Closed when the thread has dropped its tasks.
    exited_rx: oneshot::Receiver<()>,
}

impl RaftRuntime {
    /// Starts the thread. `uses_sockets` is false only for a simulated network.
    pub fn start(uses_sockets: bool) -> io::Result<RaftRuntime> {
        let mut builder = Builder::new_current_thread();
        builder.thread_name("raft-blocking").enable_time();
        if uses_sockets {
            builder.enable_io();
        }
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        let (exited_tx, exited_rx) = oneshot::channel();
        let (handle_tx, handle_rx) = std::sync::mpsc::sync_channel(1);
        let thread = thread::Builder::new().name("raft".into()).spawn(move || {
            // Build the runtime on this thread, because a runtime must not be dropped inside another runtime.
            let runtime = match builder.build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(handle_tx.send(Err(error))),
            };
            let _ = handle_tx.send(Ok(runtime.handle().clone()));
            let _ = runtime.block_on(shutdown_rx);
            // Do not wait for blocking tasks, because a DNS lookup cannot be canceled.
            runtime.shutdown_background();
            drop(exited_tx);
        })?;
        let handle = handle_rx.recv().map_err(io::Error::other)??;
        Ok(RaftRuntime {
            handle,
            thread,
            shutdown_tx,
            exited_rx,
        })
    }

    /// Returns a handle to the thread's runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Stops the thread and waits for it to exit.
    pub async fn shutdown(self) {
        drop(self.shutdown_tx);
        let _ = self.exited_rx.await;
        // The thread has already finished its work, so this blocks only briefly.
        let _ = self.thread.join();
    }
}
