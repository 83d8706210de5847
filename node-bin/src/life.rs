//! The server process lifecycle: starts a member and stops it on a signal. With `--self-heal`, the process restarts as
//! a new member whenever one of its files is missing or corrupt. With `--members-file`, it also does so after its
//! member has been removed.
//!
//! Both `main` and the simulator use this module.
//!
//! Invariant: the process runs at most one member at a time.

mod findings;

use std::{fmt::Display, future::pending, pin::pin, sync::Arc};

use futures_util::future::BoxFuture;
use node_config::{Audience, Config};
use node_host::{
    listen::{Listeners, PeerNetwork},
    tls,
};
use node_member::{
    bootstrap::boot::BootError,
    healing::{self, Cause, Finding, HealError, Healer, MembersFile},
    upkeep::tasks::Ended,
};
use node_telemetry::metrics::Metrics;
use raft_node::{Damage, Trouble};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::start::{self, EmbedError, LaunchError, Running, STOP_MAX, StartError, failure_log};

/// The reason for a clean exit.
#[derive(Clone, Copy, Debug)]
pub enum End {
    /// The process received a signal.
    Stopped,
    /// The member was removed from the cluster.
    Removed,
}

/// The reason why the process failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The member failed to start.
    #[error(transparent)]
    Start(#[from] EmbedError),
    /// Self-healing could not continue, or was unsafe to continue, before a member was started.
    #[error(transparent)]
    Healing(#[from] HealError),
    /// The member failed while running.
    #[error("{reason}")]
    Running {
        /// The cause.
        reason: String,
        /// Whether the member's data is corrupt or lost.
        is_damage: bool,
    },
    /// The member failed during shutdown. Its WAL may be missing committed entries.
    #[error("{0}")]
    Stopping(String),
    /// The member did not stop within [`STOP_MAX`].
    #[error("stopping took too long")]
    StopTimedOut,
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Failure {
        Failure::Start(error.into())
    }
}

impl Failure {
    /// Returns recovery advice for the operator if the member's data is corrupt or lost.
    pub fn help(&self) -> Option<&'static str> {
        let is_damage = match self {
            Failure::Start(EmbedError::Start(error)) => findings::at_start(error).is_some(),
            Failure::Running { is_damage, .. } => *is_damage,
            _ => false,
        };
        is_damage.then_some(
            "if a majority of the others works and has all data, replace this member: --self-heal does that for a missing \
             or damaged file, and else once you have moved its directories away. Without the others, \
             `etcdutl repair --data-dir DIR` says what is damaged, and saves what is whole",
        )
    }
}

/// Runs the member, restarting it as needed, until `signal` resolves with a signal name or the member terminates
/// permanently.
///
/// `network` is called each time the peer port is opened. `beside` is a companion task that runs concurrently with the
/// member, and is started again after each restart.
pub async fn live(
    config: Config,
    network: impl Fn() -> PeerNetwork,
    signal: impl Future<Output = &'static str>,
    beside: impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
) -> Result<End, Failure> {
    let healer = Healer::new(&config, || network().connector)?.map(Arc::new);
    if healer.is_none() {
        healing::check_none_unfinished(&config)?;
    }
    let members_file = (healer.as_ref())
        .and_then(|healer| MembersFile::new(healer, node_tools::restore_for_server));
    let starts = Starts {
        config,
        network,
        healer,
        members_file,
    };
    let rereading = async {
        match &starts.members_file {
            Some(members_file) => members_file.reread().await,
            None => pending().await,
        }
    };
    tokio::select! {
        never = rereading => match never {},
        end = Box::pin(run_members(&starts, signal, beside)) => end,
    }
}

async fn run_members(
    starts: &Starts<impl Fn() -> PeerNetwork>,
    signal: impl Future<Output = &'static str>,
    beside: impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
) -> Result<End, Failure> {
    let (mut signal, mut finding) = (pin!(signal), None);
    loop {
        let running = tokio::select! {
            started = starts.next(finding) => started.inspect_err(|failure| starts.log_failure(failure))?,
            name = &mut signal => {
                tracing::info!(signal = name, "received signal during the start");
                return Ok(End::Stopped);
            }
        };
        let accompanied = async {
            beside(&running).await;
            pending().await
        };
        let outcome = tokio::select! {
            never = accompanied => never,
            outcome = starts.watch(&running) => outcome?,
            name = &mut signal => {
                tracing::info!(signal = name, "received signal; shutting down");
                Outcome::Ends(End::Stopped)
            }
        };
        let stopped = timeout(STOP_MAX, running.stop()).await;
        finding = match (outcome, stopped.map_err(|_| Failure::StopTimedOut)?) {
            // Ignore a shutdown error here, because it only repeats the failure that self-healing is about to repair.
            (Outcome::Restarts(finding), _) => finding,
            (Outcome::Ends(end), Ok(())) => return Ok(end),
            (_, Err(EmbedError::Failed(reason))) => return Err(Failure::Stopping(reason)),
            (_, Err(error)) => return Err(Failure::Stopping(error.to_string())),
        };
    }
}

/// What to do after a member has stopped.
enum Outcome {
    Ends(End),
    /// Restart the member. Holds the damage that was found, or `None` if the next startup should check the files
    /// itself.
    Restarts(Option<Finding>),
}

struct Starts<N> {
    config: Config,
    network: N,
    healer: Option<Arc<Healer>>,
    members_file: Option<Arc<MembersFile>>,
}

impl<N: Fn() -> PeerNetwork> Starts<N> {
    /// Starts a member, retrying as often as necessary. `finding` is the reason why the previous one terminated.
    async fn next(&self, mut finding: Option<Finding>) -> Result<Running, Failure> {
        let mut is_empty = false;
        loop {
            let metrics = Metrics::new().map_err(EmbedError::from)?;
            let Some(healer) = &self.healer else {
                self.check_forced_start().await?;
                return Ok(start::start_on(self.config.clone(), metrics, (self.network)()).await?);
            };
            healer.show_on(&metrics.recorder());
            let mut has_failed = finding.is_some() || is_empty;
            if let Some(members_file) = &self.members_file {
                members_file.undo_interrupted_restore().await?;
                has_failed |= members_file.has_removed_files().await?;
            }
            let config = match has_failed {
                true => self.prepare(healer, finding, &metrics).await?,
                false => healer.restart().await?,
            };
            // After a failure, ignore writes to existing files. Otherwise, a startup that writes to its files and then
            // fails would be retried forever.
            healer.note_files(!has_failed).await?;
            let launching =
                start::launch(config, metrics, (self.network)(), self.members_file.clone());
            (is_empty, finding) = match launching.await {
                Ok(running) => return Ok(running),
                Err(LaunchError::Start(StartError::Boot(
                    BootError::Unlisted(_) | BootError::Bootstrapped(_),
                ))) => (true, None),
                Err(LaunchError::Start(error)) => {
                    match finding_of(findings::at_start(&error), &error) {
                        None => return Err(error.into()),
                        finding => (false, finding),
                    }
                }
                Err(error @ LaunchError::Backup(_)) => return Err(error.into_released().into()),
            };
        }
    }

    async fn check_forced_start(&self) -> Result<(), Failure> {
        if self.config.force_new_cluster && self.config.has_members_file() {
            let network = (self.network)();
            let listeners = Listeners::bind(&self.config, network.accepted);
            let peers = listeners.map_err(StartError::from)?.peers;
            healing::check_forced_start(&self.config, peers, network.connector).await?;
        }
        Ok(())
    }

    /// Logs etcd's messages for a failed startup. Some of them have level `fatal`, so they are only logged for a
    /// failure that will not be retried.
    fn log_failure(&self, failure: &Failure) {
        if let Failure::Start(EmbedError::Start(error)) = failure {
            failure_log::exiting(&self.config, error);
        }
    }

    /// Binds the member's sockets, runs the healer on them, and closes them again.
    async fn prepare(
        &self,
        healer: &Arc<Healer>,
        finding: Option<Finding>,
        metrics: &Metrics,
    ) -> Result<Config, Failure> {
        let listeners = Listeners::bind(&self.config, (self.network)().accepted);
        let listeners = listeners.map_err(StartError::from)?;
        drop(listeners.clients);
        let probed = listeners.metrics.into_iter().chain(listeners.client_http);
        let tls = tls::load(&self.config, Audience::Clients, &Default::default());
        let port = (&self.config, tls.map_err(StartError::from)?);
        let (shown, stop) = ((healer.clone(), metrics.clone()), CancellationToken::new());
        let probes = node_api::healing_probes::serve(probed.collect(), port, shown, stop.clone());
        let preparing = async {
            let _stop = stop.drop_guard();
            match &self.members_file {
                Some(members_file) => members_file.prepare(finding, listeners.peers).await,
                None => healer.prepare(finding, listeners.peers).await,
            }
        };
        Ok(tokio::join!(preparing, probes).0?)
    }

    async fn removed(&self, running: &Running) -> Result<Outcome, Failure> {
        match (&self.members_file, &self.healer) {
            (Some(members_file), Some(healer)) => {
                members_file.confirm_removal(&running.member).await?;
                healer.note_files(false).await?;
                Ok(Outcome::Restarts(None))
            }
            // Self-healing on another volume of this machine may have removed this member.
            (None, Some(_)) if !running.was_ready() => {
                Err(HealError::Superseded(running.member.id()).into())
            }
            _ => Ok(Outcome::Ends(End::Removed)),
        }
    }

    /// Waits until the member terminates on its own, or self-healing fails.
    async fn watch(&self, running: &Running) -> Result<Outcome, Failure> {
        let member = &*running.member;
        let healing = async {
            match (&self.members_file, &self.healer) {
                (Some(file), _) => file.follow(member, running.metrics().recorder()).await,
                (None, Some(healer)) => healer.watch(member).await.map(drop),
                (None, None) => pending().await,
            }
        };
        let spared = async {
            match (&self.members_file, &self.healer) {
                (Some(file), _) => file.until_spared(member).await,
                (None, Some(healer)) => healer.until_spared(member).await,
                (None, None) => pending().await,
            }
        };
        let failure = tokio::select! {
            ended = running.ended() => match ended {
                Ended::Removed => None,
                Ended::Fatal(reason) => Some((reason, findings::at_end(member))),
            },
            () = spared => Some((Trouble::Damaged.to_string(), Some(Damage::Corrupt))),
            result = healing => result.err().map(|error| (error.to_string(), None)),
        };
        let Some((reason, damage)) = failure else {
            return self.removed(running).await;
        };
        let members = running.member.reader.members();
        let is_alone = matches!(&members[..], [sole] if sole.id == running.member.id());
        match finding_of(damage, &reason).zip(self.healer.as_ref().filter(|_| !is_alone)) {
            // The missing files may have been replaced by intact ones in the meantime.
            Some(_) if damage == Some(Damage::Missing) => {
                tracing::error!(reason, "the member failed; starting it again");
                Ok(Outcome::Restarts(None))
            }
            Some((finding, healer)) => {
                healer.note_files(false).await?;
                Ok(Outcome::Restarts(Some(finding)))
            }
            None => Err(Failure::Running {
                reason,
                is_damage: damage.is_some(),
            }),
        }
    }
}

/// Returns a finding only if the member's own files prove the damage, because a finding causes those files to be moved
/// aside.
fn finding_of(damage: Option<Damage>, reason: &dyn Display) -> Option<Finding> {
    let (cause, reason) = (Cause::Damaged, reason.to_string());
    (damage?.is_proved_locally()).then_some(Finding { cause, reason })
}
