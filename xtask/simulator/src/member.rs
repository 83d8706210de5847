//! A whole member in a simulated process of its own. This file does what `main` of the server does.

mod replica;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use node_bin::{LocalClient, embed::MemberBuilder, member::upkeep::tasks::Ended, start::STOP_MAX};
use parking_lot::Mutex;
use tokio::{runtime::Builder, time::timeout};
use tokio_util::sync::CancellationToken;

pub use self::replica::{Setup, replica_id};
use crate::{
    channel::{Receiver, Sender, channel},
    disk::Drive,
    ledger::{Answer, Request},
    network::Network,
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
        builder: MemberBuilder,
        (clock, drive): (Clock, Arc<Drive>),
        network: Network,
    ) -> (Member, Receiver<Exit>) {
        Member::spawn(clock, drive, move |is_ready, jobs| async move {
            match builder.start_on(network.join(number)).await {
                Ok(member) => run(member, &is_ready, jobs).await,
                Err(error) => Exit::CannotStart(error.to_string()),
            }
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
        let ((jobs, receiver), (exit, exits)) = (channel(), channel());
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
        self.jobs.close();
    }
}

/// Serves calls until the member is asked to stop, or ends by itself.
async fn run(member: node_bin::Member, is_ready: &AtomicBool, mut jobs: Receiver<Job>) -> Exit {
    let connection = Arc::new(Mutex::new(member.client()));
    let serving = async {
        while let Some(Job::Server(job)) = jobs.receive().await {
            job(connection.clone());
        }
    };
    let living = async {
        is_ready.store(member.ready().await.is_ok(), Relaxed);
        member.ended().await
    };
    let exit = tokio::select! {
        () = serving => Exit::Stopped,
        ended = living => match ended {
            Ended::Fatal(reason) => return Exit::Failed(reason),
            Ended::Removed => Exit::Removed,
        },
    };
    is_ready.store(false, Relaxed);
    match timeout(STOP_MAX, member.stop()).await {
        Ok(Ok(())) => exit,
        Ok(Err(error)) => Exit::Failed(error.to_string()),
        Err(_) => Exit::StopTimedOut,
    }
}
