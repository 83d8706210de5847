//! A complete member in its own simulated process. This file takes the place of the server's `main`.

mod replica;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use node_config as config;
use node_embed::{
    LocalClient,
    internal::{ExitReason, Failure, Running},
};
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

pub use self::replica::{Setup, replica_id};
use crate::{
    channel::{Receiver, Sender, channel},
    disk::Drive,
    ledger::{Request, Response},
    network::{Network, PortKind, client_url, url},
    scheduler::Clock,
    system::Process,
};

/// Number of worker threads that serve a member's clients.
const WORKERS: usize = 2;

/// The client through which all requests reach a member. It holds the token of the last login.
pub type Connection = Arc<Mutex<LocalClient>>;

/// Work for the member's runtime.
enum Job {
    Server(Box<dyn FnOnce(Connection) + Send>),
    Ledger(Request, Sender<Response>),
}

/// A member that was started.
pub struct Member {
    pub process: Process,
    pub drive: Arc<Drive>,
    /// Canceled when the process has exited.
    pub exited: CancellationToken,
    is_ready: Arc<AtomicBool>,
    jobs: Sender<Job>,
}

/// Why a member's process exits.
#[derive(Debug, thiserror::Error)]
pub enum Exit {
    #[error("has stopped")]
    Stopped,
    #[error("does not stop in time")]
    StopTimedOut,
    #[error("ends because it was removed")]
    Removed,
    #[error("cannot start: {0}")]
    CannotStart(String),
    #[error("fails: {0}")]
    Failed(String),
}

impl Member {
    /// Starts a member on the network. The channel reports when it wants to exit; the caller must then kill it.
    pub fn start(
        machine_id: usize,
        flags: Vec<String>,
        clock: Clock,
        drive: Arc<Drive>,
        network: Network,
    ) -> (Member, Receiver<Exit>) {
        Member::spawn(clock, drive, move |is_ready, jobs| {
            let port = ClientPort {
                machine_id,
                network,
                is_ready,
                connection: Mutex::default(),
            };
            run(flags, Arc::new(port), jobs)
        })
    }

    /// Like [`start`](Member::start), but for a replica with a ledger.
    pub fn start_replica(
        setup: Setup,
        clock: Clock,
        drive: Arc<Drive>,
    ) -> (Member, Receiver<Exit>) {
        Member::spawn(clock, drive, |is_ready, jobs| {
            replica::run(setup, is_ready, jobs)
        })
    }

    fn spawn<F: Future<Output = Exit> + Send + 'static>(
        clock: Clock,
        drive: Arc<Drive>,
        main: impl FnOnce(Arc<AtomicBool>, Receiver<Job>) -> F + Send + 'static,
    ) -> (Member, Receiver<Exit>) {
        let (jobs, receiver) = channel();
        let (exit_tx, exit_rx) = channel();
        let is_ready = Arc::<AtomicBool>::default();
        let ready_flag = is_ready.clone();
        let process = Process::start(clock, drive.clone(), move || {
            let mut runtime = Builder::new_multi_thread();
            let runtime = runtime.worker_threads(WORKERS).enable_time().build();
            let runtime = runtime.expect("a runtime without sockets needs nothing of the system");
            runtime.block_on(async {
                let result = tokio::spawn(main(ready_flag, receiver)).await;
                exit_tx.send(result.unwrap_or_else(|panic| Exit::Failed(panic.to_string())));
            });
            runtime.shutdown_background();
        });
        let exited = CancellationToken::new();
        (
            Member {
                process,
                drive,
                exited,
                is_ready,
                jobs,
            },
            exit_rx,
        )
    }

    /// Whether the member's client port is open.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Relaxed)
    }

    /// Runs a request handler on the member's runtime. The channel receives whatever the handler sends, followed by its
    /// result.
    ///
    /// Dropping the channel cancels the handler, as closing a connection would.
    pub fn call<T, F>(
        &self,
        handler: impl FnOnce(Connection, Sender<T>) -> F + Send + 'static,
    ) -> Receiver<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let (response_tx, response_rx) = channel();
        self.jobs.send(Job::Server(Box::new(move |connection| {
            tokio::spawn(async move {
                tokio::select! {
                    result = handler(connection, response_tx.clone()) => response_tx.finish(result),
                    () = response_tx.closed() => {}
                }
            });
        })));
        response_rx
    }

    /// Like [`call`](Member::call), but for a replica.
    pub fn request(&self, request: Request) -> Receiver<Response> {
        let (response_tx, response_rx) = channel();
        self.jobs.send(Job::Ledger(request, response_tx));
        response_rx
    }

    /// Requests a graceful shutdown, like SIGTERM.
    pub fn stop(&self) {
        self.is_ready.store(false, Relaxed);
        self.jobs.close();
    }
}

/// The flags that every member needs.
pub fn flags(name: &str, machine_id: usize) -> Vec<String> {
    let url = url(machine_id);
    vec![
        format!("--name={name}"),
        "--data-dir=/data".into(),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--advertise-client-urls={}", client_url(machine_id)),
    ]
}

/// Where clients reach the member that currently runs in a process. A self-healing process runs several members in
/// succession.
struct ClientPort {
    machine_id: usize,
    network: Network,
    is_ready: Arc<AtomicBool>,
    connection: Mutex<Option<Connection>>,
}

/// Closes the port when it is dropped.
struct OpenPortGuard(Arc<ClientPort>);

impl Drop for OpenPortGuard {
    fn drop(&mut self) {
        self.0.is_ready.store(false, Relaxed);
        self.0.connection.lock().take();
    }
}

impl ClientPort {
    /// Keeps the port open until it is dropped.
    async fn serve(self: Arc<Self>, running: &Running) {
        if running.ready().await.is_err() {
            return;
        }
        *self.connection.lock() = Some(Arc::new(Mutex::new(running.client())));
        self.is_ready.store(true, Relaxed);
        running.serve_connections(self.network.listen(self.machine_id, PortKind::Clients));
        let _guard = OpenPortGuard(self);
        pending().await
    }
}

/// Serves requests until the member is told to stop or exits on its own.
async fn run(flags: Vec<String>, port: Arc<ClientPort>, mut jobs: Receiver<Job>) -> Exit {
    let config = match config::embedded(&flags, &mut Vec::new()) {
        Ok(config) => config,
        Err(error) => return Exit::CannotStart(error.to_string()),
    };
    let signal = async {
        while let Some(Job::Server(job)) = jobs.receive().await {
            let connection = port.connection.lock().clone();
            if let Some(connection) = connection {
                job(connection);
            }
        }
        "terminated"
    };
    let network = || port.network.join(port.machine_id);
    let lifecycle = node_bin::process::run(config, network, signal, |running| {
        Box::pin(port.clone().serve(running))
    });
    match lifecycle.await {
        Ok(ExitReason::Stopped) => Exit::Stopped,
        Ok(ExitReason::Removed) => Exit::Removed,
        Err(Failure::StopTimedOut) => Exit::StopTimedOut,
        Err(error @ (Failure::Start(_) | Failure::Healing(_))) => {
            Exit::CannotStart(error.to_string())
        }
        Err(error) => Exit::Failed(error.to_string()),
    }
}
