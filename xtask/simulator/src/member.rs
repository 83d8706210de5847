//! A whole member in a simulated process of its own. This file stands for `main` of the server.

mod replica;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use node_bin::{
    LocalClient, config,
    life::{self, End, Failure},
    start::Running,
};
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

pub use self::replica::{Setup, replica_id};
use crate::{
    channel::{Receiver, Sender, channel},
    disk::Drive,
    ledger::{Answer, Request},
    network::{Door, Network, client_url, url},
    scheduler::Clock,
    system::Process,
};

/// Threads of a member that serve its clients.
const WORKERS: usize = 2;

/// The client through which all calls reach a member, with the token of the last login.
pub type Connection = Arc<Mutex<LocalClient>>;

/// Work for the member's runtime.
enum Job {
    Server(Box<dyn FnOnce(Connection) + Send>),
    Ledger(Request, Sender<Answer>),
}

/// A member that was started.
pub struct Member {
    pub process: Process,
    pub drive: Arc<Drive>,
    /// Cancelled when the process is gone.
    pub gone: CancellationToken,
    is_ready: Arc<AtomicBool>,
    jobs: Sender<Job>,
}

/// Why the process of a member ends.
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
    /// Starts a member on the network. The channel tells when it wants to exit; kill it then.
    pub fn start(
        number: usize,
        flags: Vec<String>,
        (clock, drive): (Clock, Arc<Drive>),
        network: Network,
    ) -> (Member, Receiver<Exit>) {
        Member::spawn(clock, drive, move |is_ready, jobs| {
            let port = ClientPort {
                number,
                network,
                is_ready,
                connection: Mutex::default(),
            };
            run(flags, Arc::new(port), jobs)
        })
    }

    /// As [`start`](Member::start), for a replica with a ledger.
    pub fn start_replica(
        setup: Setup,
        (clock, drive): (Clock, Arc<Drive>),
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
        let (exit, exits) = channel();
        let is_ready = Arc::<AtomicBool>::default();
        let ready = is_ready.clone();
        let process = Process::start(clock, drive.clone(), move || {
            let mut runtime = Builder::new_multi_thread();
            let runtime = runtime.worker_threads(WORKERS).enable_time().build();
            let runtime = runtime.expect("a runtime without sockets needs nothing of the system");
            runtime.block_on(async {
                let ended = tokio::spawn(main(ready, receiver)).await;
                exit.send(ended.unwrap_or_else(|panic| Exit::Failed(panic.to_string())));
            });
            runtime.shutdown_background();
        });
        let gone = CancellationToken::new();
        (
            Member {
                process,
                drive,
                gone,
                is_ready,
                jobs,
            },
            exits,
        )
    }

    /// Whether its port for clients is open.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Relaxed)
    }

    /// Runs a call on the member's runtime. The channel gets what the call sends, and then its result.
    ///
    /// Dropping the channel cancels the call, like the end of a connection.
    pub fn call<T, F>(
        &self,
        call: impl FnOnce(Connection, Sender<T>) -> F + Send + 'static,
    ) -> Receiver<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let (answer, answers) = channel();
        self.jobs.send(Job::Server(Box::new(move |connection| {
            tokio::spawn(async move {
                tokio::select! {
                    result = call(connection, answer.clone()) => answer.finish(result),
                    () = answer.closed() => {}
                }
            });
        })));
        answers
    }

    /// As [`call`](Member::call), at a replica.
    pub fn ask(&self, request: Request) -> Receiver<Answer> {
        let (answer, answers) = channel();
        self.jobs.send(Job::Ledger(request, answer));
        answers
    }

    /// Asks the member to stop in order, like SIGTERM.
    pub fn stop(&self) {
        self.is_ready.store(false, Relaxed);
        self.jobs.close();
    }
}

/// The flags that each member needs.
pub fn flags(name: &str, number: usize) -> Vec<String> {
    let url = url(number);
    vec![
        format!("--name={name}"),
        "--data-dir=/data".into(),
        format!("--listen-peer-urls={url}"),
        format!("--initial-advertise-peer-urls={url}"),
        format!("--advertise-client-urls={}", client_url(number)),
    ]
}

/// Where clients reach the member that runs in a process now. A process that heals has several, one after the other.
struct ClientPort {
    number: usize,
    network: Network,
    is_ready: Arc<AtomicBool>,
    connection: Mutex<Option<Connection>>,
}

/// Closes the port when it is dropped.
struct Open(Arc<ClientPort>);

impl Drop for Open {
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
        running.serve_connections(self.network.listen(self.number, Door::Clients));
        let _open = Open(self);
        pending().await
    }
}

/// Serves calls until the member is asked to stop, or ends by itself.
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
    let network = || port.network.join(port.number);
    let living = life::live(config, network, signal, |running| {
        Box::pin(port.clone().serve(running))
    });
    match living.await {
        Ok(End::Stopped) => Exit::Stopped,
        Ok(End::Removed) => Exit::Removed,
        Err(Failure::StopTimedOut) => Exit::StopTimedOut,
        Err(error @ (Failure::Start(_) | Failure::Healing(_))) => {
            Exit::CannotStart(error.to_string())
        }
        Err(error) => Exit::Failed(error.to_string()),
    }
}
