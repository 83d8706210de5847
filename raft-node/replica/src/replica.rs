//! [`Replica`], the handle to a running member: commands, reads and shutdown.
//!
//! Invariant: an error claims that a request will never be applied only if the request cannot be in any member's log.

mod backup;
mod members;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use raft_node::{
    Corruption, Fault, Health, Leadership, MemberId, ProposeError, ReadError, Role, Status,
};
use raft_node_runtime::RaftRuntime;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    entry,
    error::{Error, ErrorKind, ShutdownReason},
    membership::Member,
    metrics::subscription_bytes,
    shared::ProposalResult,
    state::Application,
    subscription::Subscription,
    supervisor::Supervisor,
    token::Token,
    watches::clone_unchanged,
};

/// Delay before retrying a request.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a read may block its thread while the state is being modified. Most commands finish sooner.
const LOCK_WAIT: Duration = Duration::from_millis(1);

/// One member of a cluster, with its copy of the state `S`. Clones are handles to the same member.
///
/// Any member can serve any request. Requests complete within the [timeout](crate::Builder::timeout), and need a tokio
/// runtime with timers enabled. The member itself runs on its own threads. It shuts down when you call
/// [`stop`](Replica::stop), or in the background when the last handle is dropped.
///
/// ```
/// use raft_node_replica::{Error, Replica, Replicated};
///
/// /// Tries each member in turn. The command is applied at most once, even if a member fails while handling it.
/// async fn propose_with_failover<S>(members: &[Replica<S>], command: S::Command) -> Result<S::Output, Error>
/// where
///     S: Replicated<Command: Clone>,
/// {
///     let token = members[0].token();
///     for member in &members[1..] {
///         if let Ok(output) = member.propose_once(token, command.clone()).await {
///             return Ok(output);
///         }
///     }
///     members[0].propose_once(token, command).await
/// }
/// ```
pub struct Replica<S: Application> {
    supervisor: Arc<Supervisor<S>>,
    /// Taken by the first call to `stop`.
    runtime: Arc<Mutex<Option<RaftRuntime>>>,
}

impl<S: Application> Replica<S> {
    pub(crate) fn new(supervisor: Arc<Supervisor<S>>, runtime: RaftRuntime) -> Self {
        Replica {
            supervisor,
            runtime: Arc::new(Mutex::new(Some(runtime))),
        }
    }

    /// Applies a command on all members and returns its output. On return, the command is durable on a majority of
    /// members, and every later [`read`](Replica::read) sees it.
    ///
    /// After an error, check [`Error::may_still_apply`]. The command may also be applied if this future is dropped.
    pub async fn propose(&self, command: S::Command) -> Result<S::Output, Error> {
        self.submit(None, command).await
    }

    /// Like [`propose`](Replica::propose), but idempotent: only the first command with this token is applied. Later
    /// calls return the first command's output, on any member and across restarts. It is therefore safe to retry after
    /// any error, and this method retries automatically if the leader changes.
    ///
    /// Outputs of up to 4 MiB each are retained, up to 32 MiB in total. If the output was not retained, a retry fails
    /// with [`ErrorKind::OutputLost`].
    pub async fn propose_once(
        &self,
        token: Token,
        command: S::Command,
    ) -> Result<S::Output, Error> {
        self.submit(Some(token), command).await
    }

    /// Creates a token for [`propose_once`](Replica::propose_once). Use a new token for each command.
    ///
    /// A token's age is based on this member's commit index. If the cluster has used
    /// [`MAX_RETAINED_TOKENS`](crate::MAX_RETAINED_TOKENS) tokens since that index, the tokens that this member creates are already
    /// expired. To avoid this, call [`read`](Replica::read) once after startup, which waits for the member to catch up.
    pub fn token(&self) -> Token {
        Token {
            key: rand::random(),
            created_index: self.status().committed,
        }
    }

    /// Performs a linearizable read: runs `read` once the state includes every command that any member acknowledged
    /// before this call. This requires a quorum, but writes nothing to the log.
    ///
    /// Commands are blocked while `read` runs, so keep it short.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Error> {
        let _request = self.track_request()?;
        let deadline = self.deadline();
        while let Err(kind) = self.catch_up(deadline).await {
            self.wait_before_retry(kind.into(), deadline).await?;
        }
        self.read_with_deadline(deadline, read).await
    }

    /// Reads this member's local state. This does not contact other members, so the result may be arbitrarily stale.
    pub async fn read_local<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Error> {
        self.read_with_deadline(self.deadline(), read).await
    }

    /// Subscribes to the commands that this member applies from now on. If you call this inside a read, the
    /// subscription starts immediately after the state that the read sees.
    ///
    /// ```
    /// use raft_node_replica::{Error, Replica, Replicated};
    ///
    /// async fn follow<S>(replica: &Replica<S>) -> Result<(), Error>
    /// where
    ///     S: Replicated + Clone,
    /// {
    ///     loop {
    ///         let (mut copy, mut commands) = replica.read_local(|state| (state.clone(), replica.subscribe())).await?;
    ///         while let Ok((_index, command)) = commands.next().await {
    ///             copy.apply(command);
    ///         }
    ///     }
    /// }
    /// ```
    pub fn subscribe(&self) -> Subscription<S::Command> {
        let backlog_gauge = subscription_bytes(&self.supervisor.metrics.recorder);
        self.supervisor.shared.subscribers.subscribe(backlog_gauge)
    }

    /// Returns this member's ID.
    pub fn id(&self) -> MemberId {
        self.supervisor.shared.id
    }

    /// Subscribes to this member's view of the leader. When the member shuts down, it sends a final value with no
    /// leader and closes the channel.
    ///
    /// A leader takes up to two election timeouts to notice that it is partitioned, so two members can both believe
    /// that they are the leader. If something must happen only once, decide it with a command instead of relying on
    /// leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        clone_unchanged(&self.supervisor.shared.watches.leadership)
    }

    /// Subscribes to this member's health, which shows whether its disk is full or stalled or the application is stuck.
    /// When the member shuts down, it sends a final value with [`Fault::Ended`] and closes the channel.
    pub fn health(&self) -> watch::Receiver<Health> {
        clone_unchanged(&self.supervisor.shared.watches.health)
    }

    /// Returns this member's role and its position in the log.
    pub fn status(&self) -> Status {
        let mut status = self.supervisor.node.status();
        if self.supervisor.shared.shutdown_reason().is_some() {
            status.leader = None;
            status.role = Role::Follower;
        }
        status
    }

    /// Renders the replica, raft, WAL and transport metrics in the Prometheus text format. The result is empty if you supplied
    /// your own [`recorder`](crate::Builder::recorder).
    #[cfg(feature = "prometheus")]
    pub fn metrics(&self) -> String {
        let text = self
            .supervisor
            .metrics
            .exporter
            .as_ref()
            .map(|exporter| exporter.render());
        self.supervisor
            .peers
            .stale_series()
            .strip(text.unwrap_or_default())
    }

    /// Waits until this member shuts down because it was stopped, was removed or has failed. All later requests fail.
    pub async fn wait_for_shutdown(&self) -> ShutdownReason {
        self.supervisor.shared.wait_for_shutdown().await
    }

    /// Returns the corruption in this member's files, if that is why it [failed](ShutdownReason::Failed).
    pub fn corruption(&self) -> Option<Corruption> {
        if self.supervisor.has_lost_data.load(Relaxed) {
            Some(Corruption::Mismatch)
        } else {
            self.supervisor.node.corruption()
        }
    }

    /// Stops this member without removing it from the cluster. A leader transfers leadership first. Requests in
    /// progress then get up to an election timeout to finish. New ones fail with [`ErrorKind::Ended`]. It is safe to send a
    /// failed command to another member unless [`Error::may_still_apply`] returns true.
    ///
    /// On return, the state has been dropped and the directory and port are released. This waits for the disk and the
    /// application, with no timeout.
    ///
    /// Returns an error if the member failed, either earlier or during shutdown.
    pub async fn stop(&self) -> Result<(), Error> {
        let was_leader = self.supervisor.node.status().role == raft_node::Role::Leader;
        self.step_down().await;
        if was_leader && self.supervisor.node.expects_leader() {
            // Keep relaying late proposals until the new leader has committed an entry.
            let _ = self
                .catch_up(Instant::now() + self.supervisor.settings.election_timeout)
                .await;
        }
        // The supervisor completes the shutdown, so that it finishes even if this future is dropped.
        self.supervisor.requests.close();
        self.supervisor.stopping.cancel();
        self.supervisor.closed.cancelled().await;
        self.close().await
    }

    /// Stops the member without transferring leadership.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.supervisor.shared.shut_down(ShutdownReason::Stopped);
        self.supervisor.closed.cancelled().await;
        let runtime = self.runtime.lock().take();
        if let Some(runtime) = runtime {
            runtime.shutdown().await;
        }
        match self.wait_for_shutdown().await {
            ShutdownReason::Stopped | ShutdownReason::Removed => Ok(()),
            reason => Err(ErrorKind::Ended(reason).into()),
        }
    }

    async fn submit(&self, token: Option<Token>, command: S::Command) -> Result<S::Output, Error> {
        let _request = self.track_request()?;
        let node = &self.supervisor.node;
        let started = Instant::now();
        let deadline = started + self.supervisor.settings.timeout;
        // All attempts use the same request ID, so that a response to any attempt completes the call.
        let request_id = self.supervisor.shared.request_id();
        let data = entry::encode_command(request_id, token, &command);
        let data = data.map_err(|error| ErrorKind::InvalidCommand(error.to_string()))?;
        drop(command);
        let mut may_still_apply = false;
        loop {
            let mut error = match self.await_leader(deadline).await {
                Err(kind) => kind.into(),
                Ok(()) if node.disk_is_full() => ErrorKind::Unwell(Fault::DiskFull).into(),
                Ok(()) => {
                    let attempt_deadline =
                        token.map_or(deadline, |_| self.attempt_deadline(deadline));
                    match self
                        .await_outcome(attempt_deadline, node.propose(request_id, data.clone()))
                        .await
                    {
                        Ok(Some(output)) => {
                            let latencies = &self.supervisor.shared.latencies;
                            latencies.proposal.record(started.elapsed());
                            return Ok(output);
                        }
                        Ok(None) => Error::new(ErrorKind::OutputLost, true),
                        Err(error) => error,
                    }
                }
            };
            may_still_apply |= error.may_still_apply;
            error.may_still_apply = may_still_apply;
            if may_still_apply && token.is_none() {
                return Err(error);
            }
            self.wait_before_retry(error, deadline).await?;
        }
    }

    /// Waits for the outcome of a proposal.
    async fn await_outcome(
        &self,
        attempt_deadline: Instant,
        proposal: impl Future<Output = Result<ProposalResult<S>, ProposeError>>,
    ) -> Result<Option<S::Output>, Error> {
        let (kind, may_still_apply) = match timeout_at(attempt_deadline, proposal).await {
            Ok(Ok(Ok(output))) => return Ok(output),
            Ok(Ok(Err(kind @ (ErrorKind::TokenExpired | ErrorKind::OutputLost)))) => (kind, true),
            Ok(Ok(Err(rejection))) => (rejection, false),
            Ok(Err(error)) => match error {
                ProposeError::NoLeader => (ErrorKind::NoLeader, false),
                ProposeError::TooManyRequests | ProposeError::ConfChangePending => {
                    (ErrorKind::Busy, false)
                }
                ProposeError::Superseded => (ErrorKind::LeaderLost, false),
                ProposeError::Removed => (ErrorKind::Ended(ShutdownReason::Removed), false),
                ProposeError::DiskFull => (ErrorKind::Unwell(Fault::DiskFull), true),
                ProposeError::Behind(fault) => (ErrorKind::Unwell(fault), true),
                ProposeError::Timeout => (ErrorKind::Timeout, true),
                ProposeError::Stopped => (self.stop_reason(attempt_deadline).await, true),
                _ => (ErrorKind::LeaderLost, true),
            },
            Err(_) => (ErrorKind::Timeout, true),
        };
        Err(Error::new(kind, may_still_apply))
    }

    /// Waits until a leader is known. Fails if the deadline passes or this member shuts down.
    async fn await_leader(&self, deadline: Instant) -> Result<(), ErrorKind> {
        self.check_running()?;
        if self.status().leader.is_some() {
            return Ok(());
        }
        let mut leadership = self.leadership();
        let leader_elected = async {
            drop(
                leadership
                    .wait_for(|current| current.leader.is_some())
                    .await,
            )
        };
        tokio::select! {
            biased;
            reason = self.wait_for_shutdown() => Err(ErrorKind::Ended(reason)),
            result = timeout_at(deadline, leader_elected) => {
                self.check_running()?;
                result.map_err(|_| ErrorKind::NoLeader)
            }
        }
    }

    /// Waits until this member has applied everything that is currently committed, and returns that index.
    async fn catch_up(&self, deadline: Instant) -> Result<u64, ErrorKind> {
        self.check_running()?;
        Err(
            match timeout_at(deadline, self.supervisor.node.read_index()).await {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(ReadError::Behind(fault))) => ErrorKind::Unwell(fault),
                Ok(Err(ReadError::TooManyRequests)) => ErrorKind::Busy,
                Ok(Err(ReadError::Stopped)) => self.stop_reason(deadline).await,
                _ if self.status().leader.is_none() => ErrorKind::NoLeader,
                _ => ErrorKind::Timeout,
            },
        )
    }

    async fn read_with_deadline<T>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&S) -> T,
    ) -> Result<T, Error> {
        let shared = &self.supervisor.shared;
        let mut unlocked_rx = None;
        loop {
            self.check_running()?;
            // If other readers are already waiting, the current update is slow, so do not block the thread on it.
            if let Some(slot) = match shared.state_unlocked.receiver_count() {
                0 => shared.state.try_read_for(LOCK_WAIT),
                _ => shared.state.try_read(),
            } && let Some(state) = &*slot
            {
                drop(unlocked_rx);
                return Ok(read(state));
            }
            if Instant::now() >= deadline {
                return Err(ErrorKind::Timeout.into());
            }
            let unlocked = unlocked_rx.get_or_insert_with(|| shared.state_unlocked.subscribe());
            // Wait with a timeout rather than relying on the notification. Only commands notify readers, and the
            // command may have finished just before we subscribed.
            let _ = timeout_at(
                deadline.min(Instant::now() + RETRY_DELAY),
                unlocked.changed(),
            )
            .await;
        }
    }

    /// Waits before the next attempt, or returns the error if retrying is pointless.
    async fn wait_before_retry(&self, mut error: Error, deadline: Instant) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        // Wait for the member to recover, because every attempt fails immediately while it is behind.
        let mut health = self.health();
        let recovered = async { drop(health.wait_for(|current| current.behind().is_none()).await) };
        tokio::select! {
            biased;
            _ = timeout_at(deadline, recovered) => {}
            _ = self.wait_for_shutdown() => {}
        }
        if Instant::now() + RETRY_DELAY * 2 >= deadline {
            if error.kind == ErrorKind::LeaderLost && error.may_still_apply {
                // `LeaderLost` promises that nothing is committed later, but an earlier attempt may still be in flight.
                error.kind = ErrorKind::Timeout;
            }
            return Err(self.with_cause(error));
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Adds peer connection errors, such as a rejected certificate, to explain why there is no leader.
    fn with_cause(&self, mut error: Error) -> Error {
        let peers = &self.supervisor.peers;
        let cause = |member: &Member| {
            let stats = peers.peer_stats(member.id)?;
            let cause = stats
                .last_error
                .filter(|_| peers.active_since(member.id).is_none())?;
            Some(format!(
                "member {} at {}: {cause}",
                member.id.0,
                self.supervisor
                    .shared
                    .member_url(member.id, member.url.clone())
            ))
        };
        if error.kind == ErrorKind::NoLeader {
            error.causes = self.members().iter().filter_map(cause).collect();
        }
        error
    }

    /// Registers a request that a graceful stop must wait for.
    fn track_request(&self) -> Result<TaskTrackerToken, ErrorKind> {
        // Register before checking, so that a concurrent stop either waits for the request or rejects it.
        let request = self.supervisor.requests.token();
        if self.supervisor.requests.is_closed() {
            self.check_running()?;
            return Err(ErrorKind::Ended(ShutdownReason::Stopped));
        }
        Ok(request)
    }

    fn check_running(&self) -> Result<(), ErrorKind> {
        let reason = self.supervisor.shared.shutdown_reason();
        reason.map_or(Ok(()), |reason| Err(ErrorKind::Ended(reason)))
    }

    /// Waits for the reason why the node stopped, which is published shortly after it stops.
    async fn stop_reason(&self, deadline: Instant) -> ErrorKind {
        timeout_at(deadline, self.wait_for_shutdown())
            .await
            .map_or(ErrorKind::Timeout, ErrorKind::Ended)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.supervisor.settings.timeout
    }

    /// Returns the time after which an attempt at an idempotent request is presumed lost. A timeout is needed because
    /// raft does not report proposals that a leader dropped.
    fn attempt_deadline(&self, deadline: Instant) -> Instant {
        deadline.min(Instant::now() + self.supervisor.settings.election_timeout * 2)
    }
}

impl<S: Application> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Replica {
            supervisor: self.supervisor.clone(),
            runtime: self.runtime.clone(),
        }
    }
}

impl<S: Application> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.status()).finish()
    }
}
