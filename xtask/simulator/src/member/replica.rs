//! A member that runs a replica with a ledger instead of the server.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use node_embed::internal::SHUTDOWN_TIMEOUT;
use raft_node_replica::{
    Application, Error, Fault, Health, OnDisk, Replica, ShutdownReason, StartError, Token,
};
use tokio::{sync::mpsc, time::timeout};
use transport_http::net::{Accepted, Acceptor};

use super::{Exit, Job};
use crate::{
    channel::Receiver,
    disk::LOG_MOUNT,
    ledger::{Failure, FileLedger, Ledger, Request, View},
    network::{Network, url},
    plan::Settings,
};

const DIR: &str = "/data/member";

/// The startup configuration of a replica.
pub struct Setup {
    pub machine_id: usize,
    /// The members with which it bootstraps the cluster, or which it joins.
    pub initial_members: Vec<(usize, String)>,
    /// Whether it bootstraps a new cluster from its existing directory.
    pub is_survivor: bool,
    pub settings: Settings,
    pub network: Network,
}

/// The id of the replica on a machine.
pub fn replica_id(machine_id: usize) -> u64 {
    machine_id as u64 + 1
}

/// A ledger of either kind.
trait AnyLedger: Application<Command = (u64, String), Output = (usize, u64)> {
    fn ledger(&self) -> &Ledger;
}

impl AnyLedger for Ledger {
    fn ledger(&self) -> &Ledger {
        self
    }
}

impl AnyLedger for OnDisk<FileLedger> {
    fn ledger(&self) -> &Ledger {
        self
    }
}

/// Runs the replica until it is told to stop or exits on its own. With a second disk, the ledger is stored in a file
/// there.
pub(super) async fn run(setup: Setup, is_ready: Arc<AtomicBool>, jobs: Receiver<Job>) -> Exit {
    if !setup.settings.log_disk {
        return serve(setup, Ledger::default(), &is_ready, jobs).await;
    }
    match FileLedger::open(LOG_MOUNT.as_ref()) {
        Ok(file_ledger) => serve(setup, OnDisk(file_ledger), &is_ready, jobs).await,
        Err(error) => Exit::CannotStart(error.to_string()),
    }
}

async fn start<S: AnyLedger>(setup: Setup, state: S) -> Result<Replica<S>, StartError> {
    let Setup {
        machine_id,
        initial_members: members,
        is_survivor,
        settings,
        network,
    } = setup;
    let flag = |name, default| {
        settings
            .flag(name)
            .and_then(|value| value.parse().ok())
            .unwrap_or(default)
    };
    let port = network.join(machine_id);
    let builder = Replica::builder(
        replica_id(machine_id),
        if is_survivor { "/data/recovered" } else { DIR },
    )
    .listen(url(machine_id))
    .network(
        port.connector,
        Connections(port.accepted.expect("the network accepts for its members")),
    )
    .compare_states_every(Duration::from_secs(3))
    .segment_bytes(64 << 10)
    .snapshot_after(flag("--snapshot-count", 50), u64::MAX);
    let builder = match flag("--snapshot-catchup-entries", 10) {
        0 => builder,
        commands => builder.catch_up_commands(commands),
    };
    let initial_members = members.into_iter();
    let builder = if is_survivor {
        builder
            .bootstrap([(replica_id(machine_id), url(machine_id))])
            .cluster_name("recovered")
            .recover_from(DIR)
    } else if machine_id < settings.members {
        builder.bootstrap(initial_members.map(|(machine_id, url)| (replica_id(machine_id), url)))
    } else {
        initial_members.fold(builder, |builder, (_, url)| builder.join(url))
    };
    builder.start(state).await
}

async fn serve<S: AnyLedger>(
    setup: Setup,
    state: S,
    is_ready: &AtomicBool,
    mut jobs: Receiver<Job>,
) -> Exit {
    let replica = match start(setup, state).await {
        Ok(replica) => replica,
        Err(StartError::Removed) => return Exit::Removed,
        Err(error) => return Exit::CannotStart(error.to_string()),
    };
    is_ready.store(true, Relaxed);
    let serving = async {
        while let Some(Job::Ledger(request, response_tx)) = jobs.receive().await {
            let replica = replica.clone();
            let failure = |error: Error| Failure {
                cause: error.to_string(),
                may_still_apply: error.may_still_apply(),
            };
            tokio::spawn(async move {
                tokio::select! {
                    result = handle_request(&replica, request) => response_tx.finish(result.map_err(failure)),
                    () = response_tx.closed() => {}
                }
            });
        }
    };
    let mut health = replica.health();
    let is_diverged = |health: &Health| health.fault() == Some(Fault::Diverged);
    let exit = tokio::select! {
        true = async { health.wait_for(is_diverged).await.is_ok() } => return Exit::Failed(Fault::Diverged.to_string()),
        () = serving => Exit::Stopped,
        reason = replica.wait_for_shutdown() => match reason {
            ShutdownReason::Removed => Exit::Removed,
            other => return Exit::Failed(other.to_string()),
        },
    };
    is_ready.store(false, Relaxed);
    match timeout(SHUTDOWN_TIMEOUT, replica.stop()).await {
        Ok(Ok(())) => exit,
        Ok(Err(error)) => Exit::Failed(error.to_string()),
        Err(_) => Exit::StopTimedOut,
    }
}

async fn handle_request<S: AnyLedger>(
    replica: &Replica<S>,
    request: Request,
) -> Result<View, Error> {
    let summary = |(length, hash)| View {
        length,
        hash,
        numbers: Vec::new(),
    };
    let view = |state: &S| summary((state.ledger().numbers.len(), state.ledger().hash));
    let change_result = match request {
        Request::Append {
            number,
            bytes,
            has_token,
        } => {
            let command = (number, ".".repeat(bytes));
            return Ok(summary(if has_token {
                replica
                    .propose_once(Token::from(u128::from(number)), command)
                    .await?
            } else {
                replica.propose(command).await?
            }));
        }
        Request::Read => return replica.read(view).await,
        Request::ReadLocal => return replica.read_local(view).await,
        Request::List => {
            return replica
                .read(|state| View {
                    numbers: state.ledger().numbers.clone(),
                    ..view(state)
                })
                .await;
        }
        Request::AddLearner(id, url) => replica.add_learner(id, url).await,
        Request::Promote(id) => replica.promote(id).await,
        Request::Remove(id) => replica.remove(id).await,
        Request::SetUrl(id, url) => replica.set_url(id, url).await,
        Request::HandOver(id) => replica.transfer_leadership(id).await,
    };
    change_result.map(|()| View::default())
}

/// The connections that the network has accepted for a member.
struct Connections(mpsc::Receiver<Accepted>);

impl Acceptor for Connections {
    async fn accept(&mut self, _: Duration) -> io::Result<Accepted> {
        self.0.recv().await.ok_or(io::ErrorKind::BrokenPipe.into())
    }
}
