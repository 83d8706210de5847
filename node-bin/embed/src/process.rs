//! The server process lifecycle: starts a member and stops it on a signal. With `--self-heal`, the process restarts as
//! a new member whenever one of its files is missing or corrupt. With `--members-file`, it also does so after its
//! member has been removed.
//!
//! Both the server and the simulator use this module.
//!
//! Invariant: the process runs at most one member at a time.

mod classify;

use std::{fmt::Display, future::pending, pin::pin, sync::Arc};

use futures_util::future::BoxFuture;
use node_api::healing_probes::serve_status;
use node_config::{Audience, Config};
use node_host::{
    listen::{Listeners, PeerNetwork},
    tls,
};
use node_lifecycle::{
    Cause, DataState, Finding, HealError, Interruption, MembershipMode, RestoreSnapshot,
};
use node_member_core::bootstrap::{boot::BootError, lost_data, plan::BootPlan};
use node_telemetry::metrics::Metrics;
use node_upkeep::tasks::ShutdownReason;
use raft_node::{Corruption, DurableLogError, Fault};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::start::{
    self, EarlyProbes, EmbedError, PortZero, Running, SHUTDOWN_TIMEOUT, StartError, StartOptions,
    failure_log,
};

/// The reason for a clean exit.
#[derive(Clone, Copy, Debug)]
pub enum ExitReason {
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
        /// Whether the member's data is corrupt or lost, and `reason` does not already say what to do.
        needs_repair: bool,
    },
    /// The member failed during shutdown. Its WAL may be missing committed entries.
    #[error("{0}")]
    Stopping(String),
    /// The member did not stop within [`SHUTDOWN_TIMEOUT`].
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
    pub fn recovery_advice(&self) -> Option<&'static str> {
        let is_data_corrupt = match self {
            // These errors name their own next step.
            Failure::Start(EmbedError::Start(
                StartError::Log(DurableLogError::Rescued(_))
                | StartError::Boot(BootError::Log(
                    DurableLogError::Rescued(_) | DurableLogError::Lost(_),
                )),
            )) => false,
            Failure::Start(EmbedError::Start(error)) => classify::startup_failure(error).is_some(),
            Failure::Running { needs_repair, .. } => *needs_repair,
            _ => false,
        };
        is_data_corrupt.then_some(
            "run `etcdutl repair --data-dir DIR`, which changes no files, and prints what is damaged and the next step",
        )
    }
}

/// Runs the member, restarting it as needed, until `signal` resolves with a signal name or the member terminates
/// permanently.
///
/// `network` is called each time the peer port is opened. `companion` is a companion task that runs concurrently with the
/// member, and is started again after each restart. `restore` creates the data directory from a snapshot if a members file
/// asks for that.
pub async fn run_process(
    mut config: Config,
    network: impl Fn() -> PeerNetwork,
    signal: impl Future<Output = &'static str>,
    companion: impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
    restore: RestoreSnapshot,
) -> Result<ExitReason, Failure> {
    let mut signal = pin!(signal);
    loop {
        let process = Process {
            mode: MembershipMode::new(&config, || network().connector)?,
            config: config.clone(),
            network: &network,
            restore,
        };
        let exit_reason = tokio::select! {
            never = process.mode.run_in_background() => match never {},
            exit_reason = Box::pin(run_members(&process, &mut signal, &companion)) => exit_reason?,
        };
        if let Some(exit_reason) = exit_reason {
            return Ok(exit_reason);
        }
        tracing::warn!(
            "ignoring --force-new-cluster, because the cluster has a quorum; remove the setting"
        );
        config.force_new_cluster = false;
    }
}

/// Returns `None` if the process must start again without `--force-new-cluster`, which decides its mode.
async fn run_members(
    process: &Process<impl Fn() -> PeerNetwork>,
    mut signal: impl Future<Output = &'static str> + Unpin,
    companion: &impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
) -> Result<Option<ExitReason>, Failure> {
    let mut data = DataState::Unopened;
    let mut early_probes = EarlyProbes::Wait;
    loop {
        let running = tokio::select! {
            result = process.start(data, early_probes) => result.inspect_err(|failure| process.log_failure(failure))?,
            name = &mut signal => {
                tracing::info!(signal = name, "received signal during the start");
                return Ok(Some(ExitReason::Stopped));
            }
        };
        let Some(running) = running else {
            return Ok(None);
        };
        early_probes = EarlyProbes::Respond;
        let companion_task = async {
            companion(&running).await;
            pending().await
        };
        let outcome = tokio::select! {
            never = companion_task => never,
            outcome = process.wait_for_outcome(&running) => outcome?,
            name = &mut signal => {
                tracing::info!(signal = name, "received signal; shutting down");
                Outcome::Exit(ExitReason::Stopped)
            }
        };
        let stop_result = timeout(SHUTDOWN_TIMEOUT, running.stop()).await;
        data = match (outcome, stop_result.map_err(|_| Failure::StopTimedOut)?) {
            // Ignore a shutdown error here, because it only repeats the failure that self-healing is about to repair.
            (Outcome::Restart(data), _) => data,
            (Outcome::Exit(exit_reason), Ok(())) => return Ok(Some(exit_reason)),
            (_, Err(EmbedError::Failed(reason))) => return Err(Failure::Stopping(reason)),
            (_, Err(error)) => return Err(Failure::Stopping(error.to_string())),
        };
    }
}

/// What to do after a member has stopped.
enum Outcome {
    Exit(ExitReason),
    /// Start a member again, with data in this condition.
    Restart(DataState),
}

struct Process<N> {
    config: Config,
    network: N,
    mode: MembershipMode,
    restore: RestoreSnapshot,
}

impl<N: Fn() -> PeerNetwork> Process<N> {
    /// Starts a member, retrying as often as necessary. Returns `None` if `--force-new-cluster` must be ignored.
    async fn start(
        &self,
        mut data: DataState,
        mut early_probes: EarlyProbes,
    ) -> Result<Option<Running>, Failure> {
        let mode = &self.mode;
        loop {
            let config = self.config.clone();
            let metrics = Metrics::new().map_err(EmbedError::from)?;
            if let MembershipMode::Static = mode {
                node_lifecycle::check_no_unfinished_healing(&config)?;
                let options = StartOptions {
                    awaits_majority: true,
                    ..StartOptions::unsupervised()
                };
                return match start::start(config, metrics, (self.network)(), options).await {
                    Err(StartError::QuorumExists) => Ok(None),
                    result => Ok(Some(result?)),
                };
            }
            mode.register_metrics(&metrics.recorder());
            let (plan, is_first_attempt) = match mode.recover(data).await? {
                DataState::Unopened => (BootPlan::Restart, true),
                data => (self.plan(data, &metrics).await?, false),
            };
            if !is_first_attempt {
                early_probes = EarlyProbes::Respond;
            }
            let options = StartOptions {
                mode: mode.clone(),
                plan,
                gate: mode.prepare().await?.into(),
                early_probes,
                port_zero: PortZero::Keep,
                awaits_majority: true,
            };
            // After a failure, ignore writes to existing files. Otherwise, a startup that writes to its files and then
            // fails would be retried forever.
            mode.record_files(is_first_attempt).await?;
            data = match start::start(config, metrics, (self.network)(), options).await {
                Ok(running) => return Ok(Some(running)),
                Err(StartError::QuorumExists) => return Ok(None),
                Err(StartError::Boot(BootError::Unlisted(_) | BootError::Bootstrapped(_))) => {
                    DataState::Empty
                }
                Err(StartError::Unconfirmed(data)) => data,
                Err(StartError::Lifecycle(error)) => return Err(error.into()),
                Err(error) => DataState::Corrupt(
                    finding_for(classify::startup_failure(&error), &error).ok_or(error)?,
                ),
            };
        }
    }

    /// Logs etcd's messages for a failed startup. Some of them have level `fatal`, so they are only logged for a
    /// failure that will not be retried.
    fn log_failure(&self, failure: &Failure) {
        if let Failure::Start(EmbedError::Start(error)) = failure {
            failure_log::startup_failed(&self.config, error);
        }
    }

    /// Waits for a plan, and serves the probes and the peer port meanwhile.
    async fn plan(&self, data: DataState, metrics: &Metrics) -> Result<BootPlan, Failure> {
        let listeners = Listeners::bind(&self.config, (self.network)().accepted);
        let listeners = listeners.map_err(StartError::from)?;
        drop(listeners.clients);
        let probe_listeners = listeners.metrics.into_iter().chain(listeners.client_http);
        let tls = tls::load(&self.config, Audience::Clients, &Default::default());
        let port = (&self.config, tls.map_err(StartError::from)?);
        let mode = self.mode.clone();
        let stop = CancellationToken::new();
        let status = Arc::new(move || mode.status());
        let probes = serve_status(
            probe_listeners.collect(),
            port,
            status,
            metrics.clone(),
            stop.clone(),
        );
        let wait_for_plan = async {
            let _stop = stop.drop_guard();
            self.mode.plan(data, listeners.peers, self.restore).await
        };
        Ok(tokio::join!(wait_for_plan, probes).0?)
    }

    async fn restart_with(&self, data: DataState) -> Result<Outcome, Failure> {
        self.mode.record_files(false).await?;
        Ok(Outcome::Restart(data))
    }

    /// Waits until the member terminates on its own, or its mode stops it.
    async fn wait_for_outcome(&self, running: &Running) -> Result<Outcome, Failure> {
        let member = &*running.member;
        let mode = &self.mode;
        let supervisor = mode.supervise(member, &running.gate, running.metrics().recorder());
        let failure = tokio::select! {
            shutdown_reason = running.wait_for_shutdown() => match shutdown_reason {
                ShutdownReason::Removed => None,
                ShutdownReason::Fatal(reason) => Some((reason, classify::runtime_failure(member))),
            },
            () = mode.wait_until_replaceable(member) => Some((Fault::Damaged.to_string(), Some(Corruption::Corrupt))),
            result = supervisor => match result {
                Ok(Interruption::Removed) => None,
                Ok(Interruption::NotAdmitted) => return Ok(Outcome::Restart(DataState::Unopened)),
                Err(error) => Some((error.to_string(), None)),
            },
        };
        let Some((reason, corruption)) = failure else {
            return match mode.handle_removal(member, running.was_ready()).await? {
                Some(data) => self.restart_with(data).await,
                None => Ok(Outcome::Exit(ExitReason::Removed)),
            };
        };
        let members = running.member.reader.members();
        let is_sole_member = matches!(&members[..], [sole] if sole.id == running.member.id());
        match finding_for(corruption, &reason)
            .filter(|_| !is_sole_member && !matches!(mode, MembershipMode::Static))
        {
            // The missing files may have been replaced by intact ones in the meantime.
            Some(_) if corruption == Some(Corruption::Missing) => {
                tracing::error!(reason, "the member failed; starting it again");
                Ok(Outcome::Restart(DataState::Unopened))
            }
            Some(finding) => self.restart_with(DataState::Corrupt(finding)).await,
            None => Err(Failure::Running {
                reason,
                needs_repair: corruption.is_some()
                    && !lost_data::has_marker(&member.config, member.id()),
            }),
        }
    }
}

/// Returns a finding only if the member's own files prove the corruption, because a finding causes those files to be
/// moved aside.
fn finding_for(corruption: Option<Corruption>, reason: &dyn Display) -> Option<Finding> {
    let cause = Cause::Corrupt;
    let reason = reason.to_string();
    (corruption?.is_proved_locally()).then_some(Finding { cause, reason })
}
