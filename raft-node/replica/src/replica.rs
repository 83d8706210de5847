//! The handle of a running member: commands, reads, and its end.
//!
//! Invariant: an error says that a request cannot apply only if no log can have it.

mod copies;
mod members;

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use raft_node::{
    Damage, Health, Leadership, MemberId, ProposeError, ReadError, Role, Status, Trouble,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    entry,
    error::{Ended, Error, ErrorKind},
    membership::Member,
    metrics::subscription_bytes,
    raft_runtime::RaftRuntime,
    shared::Answer,
    state::Application,
    subscription::Subscription,
    supervisor::Running,
    token::Token,
    watches::from_now,
};

/// Pause before a request is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a read blocks its thread while the state is being changed. Most commands take less.
const LOCK_WAIT: Duration = Duration::from_millis(1);

/// One member of a cluster, with its copy of the state `S`. Clones are handles of the same member.
///
/// Every member serves every call. A call ends within the [timeout](crate::Builder::timeout), and needs a tokio runtime
/// with timers. The member itself runs on threads of its own. It ends with [`stop`](Replica::stop), or in the background
/// when the last handle is dropped.
///
/// ```
/// use raft_node_replica::{Error, Replica, Replicated};
///
/// /// Tries each member in turn. The command applies once, even if a member fails with it.
/// async fn surely<S>(members: &[Replica<S>], command: S::Command) -> Result<S::Output, Error>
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
    running: Arc<Running<S>>,
    /// Taken by the first stop.
    runtime: Arc<Mutex<Option<RaftRuntime>>>,
}

impl<S: Application> Replica<S> {
    pub(crate) fn new(running: Arc<Running<S>>, runtime: RaftRuntime) -> Self {
        Replica {
            running,
            runtime: Arc::new(Mutex::new(Some(runtime))),
        }
    }

    /// Applies a command at all members, and returns its output here. On return the command is on the disks of a majority,
    /// and each later [`read`](Replica::read) sees it.
    ///
    /// After an error, see [`Error::may_still_apply`]. The command may also apply if this future is dropped.
    pub async fn propose(&self, command: S::Command) -> Result<S::Output, Error> {
        self.submit(None, command).await
    }

    /// As [`propose`](Replica::propose), but only the first command with this token applies. Later ones get its output,
    /// at any member and after restarts. So it is safe to repeat the call after any error, and the call itself does so
    /// when a leader is lost.
    ///
    /// Outputs of up to 4 MiB are kept, 32 MiB in all. Beyond that, a repeated call gets [`ErrorKind::OutputLost`].
    pub async fn propose_once(
        &self,
        token: Token,
        command: S::Command,
    ) -> Result<S::Output, Error> {
        self.submit(Some(token), command).await
    }

    /// A new token for [`propose_once`](Replica::propose_once). Take one for each command.
    ///
    /// A token is as old as this member's log. If the member is [`TOKENS_KEPT`](crate::TOKENS_KEPT) tokens behind, its
    /// tokens are expired at once. So [`read`](Replica::read) once after a start: that waits for the missed commands.
    pub fn token(&self) -> Token {
        Token {
            key: rand::random(),
            born: self.status().committed,
        }
    }

    /// Reads the state when it has every command that any member has acknowledged before this call: the read is
    /// linearizable. It needs a majority, and writes nothing to the log.
    ///
    /// Commands wait while `read` runs, so keep it short.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Error> {
        let deadline = self.deadline();
        while let Err(kind) = self.catch_up(deadline).await {
            self.pause_after(kind.into(), deadline).await?;
        }
        self.read_by(deadline, read).await
    }

    /// Reads the state as this member has it. That needs no other member, and may be out of date by any time.
    pub async fn read_local<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, Error> {
        self.read_by(self.deadline(), read).await
    }

    /// The commands that this member applies from now on. Call it within a read, and it begins just after the state that the
    /// read sees.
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
        let waiting = subscription_bytes(&self.running.metrics.recorder);
        self.running.shared.subscribers.subscribe(waiting)
    }

    /// The id of this member.
    pub fn id(&self) -> MemberId {
        self.running.shared.id
    }

    /// The leader as this member knows it, and its changes. When the member ends, a last value has no leader, and the watch
    /// closes.
    ///
    /// A leader that is cut off learns that up to two election timeouts later, so two members can take themselves for
    /// the leader. Let commands decide what must happen only once.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        from_now(&self.running.shared.watches.leadership)
    }

    /// Whether the disk of this member is full or hangs, or its application is stuck, and the changes of that. When the
    /// member ends, a last value has [`Trouble::Ended`], and the watch closes.
    pub fn health(&self) -> watch::Receiver<Health> {
        from_now(&self.running.shared.watches.health)
    }

    /// The role of this member and its place in the log.
    pub fn status(&self) -> Status {
        let mut status = self.running.node.status();
        if self.running.shared.end_reason().is_some() {
            (status.leader, status.role) = (None, Role::Follower);
        }
        status
    }

    /// The metrics of raft, the log and the transport, in the text format of Prometheus. It is empty if they go to your own
    /// [`recorder`](crate::Builder::recorder).
    #[cfg(feature = "prometheus")]
    pub fn metrics(&self) -> String {
        let text = self
            .running
            .metrics
            .exporter
            .as_ref()
            .map(|exporter| exporter.render());
        self.running
            .peers
            .ended_series()
            .strip(text.unwrap_or_default())
    }

    /// Returns when this member has ended: it was stopped or removed, or it has failed. All calls fail from then on.
    pub async fn ended(&self) -> Ended {
        self.running.shared.ended().await
    }

    /// The damage of this member's files, if that is why it has [failed](Ended::Failed).
    pub fn damage(&self) -> Option<Damage> {
        match self.running.has_lost_data.load(Relaxed) {
            true => Some(Damage::Mismatch),
            false => self.running.node.damage(),
        }
    }

    /// Stops this member; it stays in the cluster. A leader hands over first. On return the state is dropped, and
    /// directory and port are free. That waits for the disk and the application, without a timeout.
    ///
    /// It is an error if the member has failed, now or before.
    pub async fn stop(&self) -> Result<(), Error> {
        self.step_down().await;
        self.close().await
    }

    /// Stops without a hand-over.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.running.shared.end(Ended::Stopped);
        self.running.closed.cancelled().await;
        let runtime = self.runtime.lock().take();
        if let Some(runtime) = runtime {
            runtime.end().await;
        }
        match self.ended().await {
            Ended::Stopped | Ended::Removed => Ok(()),
            failed => Err(ErrorKind::Ended(failed).into()),
        }
    }

    async fn submit(&self, token: Option<Token>, command: S::Command) -> Result<S::Output, Error> {
        let (node, deadline) = (&self.running.node, self.deadline());
        // All tries have one id: the answer to any of them is right.
        let request = self.running.shared.request_id();
        let data = entry::command(request, token, &command);
        let data = data.map_err(|error| ErrorKind::InvalidCommand(error.to_string()))?;
        drop(command);
        let mut may_still_apply = false;
        loop {
            let mut error = match self.await_leader(deadline).await {
                Err(kind) => kind.into(),
                Ok(()) if node.disk_is_full() => ErrorKind::Unwell(Trouble::DiskFull).into(),
                Ok(()) => {
                    let until = token.map_or(deadline, |_| self.end_of_try(deadline));
                    match self
                        .outcome(until, node.propose(request, data.clone()))
                        .await
                    {
                        Ok(Some(output)) => return Ok(output),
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
            self.pause_after(error, deadline).await?;
        }
    }

    /// Waits for the answer to a proposal.
    async fn outcome(
        &self,
        until: Instant,
        proposal: impl Future<Output = Result<Answer<S>, ProposeError>>,
    ) -> Result<Option<S::Output>, Error> {
        let (kind, may_still_apply) = match timeout_at(until, proposal).await {
            Ok(Ok(Ok(output))) => return Ok(output),
            Ok(Ok(Err(kind @ (ErrorKind::TokenExpired | ErrorKind::OutputLost)))) => (kind, true),
            Ok(Ok(Err(refusal))) => (refusal, false),
            Ok(Err(error)) => match error {
                ProposeError::NoLeader => (ErrorKind::NoLeader, false),
                ProposeError::TooManyRequests | ProposeError::ConfChangePending => {
                    (ErrorKind::Busy, false)
                }
                ProposeError::Superseded => (ErrorKind::LeaderLost, false),
                ProposeError::Removed => (ErrorKind::Ended(Ended::Removed), false),
                ProposeError::DiskFull => (ErrorKind::Unwell(Trouble::DiskFull), true),
                ProposeError::Behind(trouble) => (ErrorKind::Unwell(trouble), true),
                ProposeError::Stopped => (self.why_stopped(until).await, true),
                _ => (ErrorKind::LeaderLost, true),
            },
            Err(_) => (ErrorKind::Timeout, true),
        };
        Err(Error::new(kind, may_still_apply))
    }

    /// Fails unless this member runs and knows a leader in time.
    async fn await_leader(&self, deadline: Instant) -> Result<(), ErrorKind> {
        self.check_running()?;
        if self.status().leader.is_some() {
            return Ok(());
        }
        let mut leadership = self.leadership();
        let elected = async { drop(leadership.wait_for(|now| now.leader.is_some()).await) };
        tokio::select! {
            biased;
            ended = self.ended() => Err(ErrorKind::Ended(ended)),
            elected = timeout_at(deadline, elected) => {
                self.check_running()?;
                elected.map_err(|_| ErrorKind::NoLeader)
            }
        }
    }

    /// Waits until this member has applied all that is committed now. Returns that index.
    async fn catch_up(&self, deadline: Instant) -> Result<u64, ErrorKind> {
        self.check_running()?;
        Err(
            match timeout_at(deadline, self.running.node.read_index()).await {
                Ok(Ok(index)) => return Ok(index),
                Ok(Err(ReadError::Behind(trouble))) => ErrorKind::Unwell(trouble),
                Ok(Err(ReadError::TooManyRequests)) => ErrorKind::Busy,
                Ok(Err(ReadError::Stopped)) => self.why_stopped(deadline).await,
                _ if self.status().leader.is_none() => ErrorKind::NoLeader,
                _ => ErrorKind::Timeout,
            },
        )
    }

    async fn read_by<T>(&self, deadline: Instant, read: impl FnOnce(&S) -> T) -> Result<T, Error> {
        let (shared, mut waiting) = (&self.running.shared, None);
        loop {
            self.check_running()?;
            // While any reader waits, the change is known to be slow, and no thread blocks for it.
            if let Some(slot) = match shared.state_is_free.receiver_count() {
                0 => shared.state.try_read_for(LOCK_WAIT),
                _ => shared.state.try_read(),
            } && let Some(state) = &*slot
            {
                drop(waiting);
                return Ok(read(state));
            }
            if Instant::now() >= deadline {
                return Err(ErrorKind::Timeout.into());
            }
            let is_free = waiting.get_or_insert_with(|| shared.state_is_free.subscribe());
            // Only a command wakes the readers, and it may have ended just before the subscription.
            let _ = timeout_at(
                deadline.min(Instant::now() + RETRY_PAUSE),
                is_free.changed(),
            )
            .await;
        }
    }

    /// Waits before the next try, or returns the error if another one is of no use.
    async fn pause_after(&self, error: Error, deadline: Instant) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        // A member that is behind fails each try at once.
        let mut health = self.health();
        let recovered = async { drop(health.wait_for(|now| now.behind().is_none()).await) };
        tokio::select! {
            biased;
            _ = timeout_at(deadline, recovered) => {}
            _ = self.ended() => {}
        }
        if Instant::now() + RETRY_PAUSE * 2 >= deadline {
            return Err(self.with_cause(error));
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Says why no leader is known, such as a refused certificate.
    fn with_cause(&self, mut error: Error) -> Error {
        let peers = &self.running.peers;
        let cause = |member: &Member| {
            let stats = peers.peer_stats(member.id)?;
            let cause = stats
                .last_error
                .filter(|_| peers.active_since(member.id).is_none())?;
            Some(format!(
                "member {} at {}: {cause}",
                member.id.0,
                self.running.shared.url_of(member.id, member.url.clone())
            ))
        };
        if error.kind == ErrorKind::NoLeader {
            error.causes = self.members().iter().filter_map(cause).collect();
        }
        error
    }

    fn check_running(&self) -> Result<(), ErrorKind> {
        let ended = self.running.shared.end_reason();
        ended.map_or(Ok(()), |ended| Err(ErrorKind::Ended(ended)))
    }

    /// The reason for the end of the node, which is known a moment after it.
    async fn why_stopped(&self, deadline: Instant) -> ErrorKind {
        timeout_at(deadline, self.ended())
            .await
            .map_or(ErrorKind::Timeout, ErrorKind::Ended)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.running.settings.timeout
    }

    /// When a request that is safe to repeat counts as lost. Raft does not say if a leader has dropped one.
    fn end_of_try(&self, deadline: Instant) -> Instant {
        deadline.min(Instant::now() + self.running.settings.election_timeout * 2)
    }
}

impl<S: Application> Clone for Replica<S> {
    fn clone(&self) -> Self {
        Replica {
            running: self.running.clone(),
            runtime: self.runtime.clone(),
        }
    }
}

impl<S: Application> fmt::Debug for Replica<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.status()).finish()
    }
}
