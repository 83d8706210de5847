//! A running member and its background tasks.

use std::sync::Arc;

use node_api::{client_urls::ClientUrls, local_client::LocalClient};
use node_console::Console;
use node_host::listen::Listeners;
use node_lifecycle::Mode;
use node_member_core::{
    bootstrap::lost_data, peer_port::PeerSecurity, prefix_limits::PrefixLimits,
    prefix_metrics::PrefixMetrics, raft_thread::RaftThread, readiness::ReadinessGate,
    server::RunningMember, state_machine::Followup,
};
use node_telemetry::metrics::Metrics;
use node_upkeep::{
    files, founder, space,
    tasks::{self, Ended},
    watchers,
};
use raft_node::{FatalError, MemberId};
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::net::Accepted;

/// What a member's files showed when it started.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    /// Whether it bootstrapped its cluster alone, and has never added a member.
    pub founded_alone: bool,
    /// Whether the WAL has client requests that the database is missing.
    pub has_unapplied_requests: bool,
    /// Whether the database has just been restored from a snapshot.
    pub is_restored: bool,
}

/// A running member. Dropping it leaves the member running.
pub struct Running {
    /// The core of the member, excluding its listening sockets.
    pub member: Arc<RunningMember>,
    /// What the member must wait for before it is ready.
    #[doc(hidden)]
    pub gate: Arc<ReadinessGate>,
    pub(super) clients: Arc<ClientUrls>,
    pub(super) stop_peers: CancellationToken,
    /// Tasks that are stopped after the Raft node. Tasks that serve clients are stopped before it.
    pub(super) tasks: TaskTracker,
    pub(super) ended: Arc<watch::Sender<Option<Ended>>>,
}

/// Records why the member is terminating. Only the first reason is kept, because later ones are its consequences.
pub(super) fn report_end(ended: &watch::Sender<Option<Ended>>, end: Ended) {
    ended.send_if_modified(|first| {
        let is_first = first.is_none();
        first.get_or_insert(end);
        is_first
    });
}

/// Returns another member that leads before this one is ready. If this member bootstrapped its cluster alone, no client
/// can have added that leader yet. This catches an old cluster that replicates its member list faster than
/// [`founder::watch`] polls for unknown peers.
async fn early_leader(
    member: &RunningMember,
    mut ready: watch::Receiver<bool>,
) -> Option<MemberId> {
    let mut leadership = member.node.leadership();
    tokio::select! {
        biased;
        _ = ready.wait_for(|ready| *ready) => None,
        other = leadership.wait_for(|now| now.leader.is_some() && !now.is_self) => other.ok()?.leader,
    }
}

/// Waits until the Raft node fails, the member learns that it has lost its data, or a peer reports that it was removed.
async fn failure_or_removal(
    member: &RunningMember,
    gate: &ReadinessGate,
    origin: Origin,
    ready: watch::Receiver<bool>,
) -> Ended {
    let old_member = async {
        // A member that is known to be outdated serves nobody, and may still catch up.
        gate.unblocked().await;
        tokio::select! {
            old = founder::watch(member, gate.has_bootstrapped(), origin.has_unapplied_requests) => old,
            Some(old) = early_leader(member, ready), if !member.config.has_members_file() => old,
        }
    };
    // A members file never bootstraps the same cluster ID twice.
    let cause = if member.config.has_members_file() {
        "its data is from before the cluster grew"
    } else {
        "it started empty"
    };
    let loss = tokio::select! {
        failure = member.node.failure() => match failure {
            FatalError::LogLost(reason) if origin.founded_alone && member.reader.members().len() <= 1 => {
                format!("{reason}; {cause}")
            }
            FatalError::LogLost(reason) => reason,
            other => return Ended::Fatal(other.to_string()),
        },
        old = old_member, if origin.founded_alone => {
            format!("this member has lost data: {cause}, but member {old} of its cluster is running")
        }
        error = member.transport.critical_error() => {
            tracing::warn!(%error, "a peer reports that this member was removed from the cluster");
            member.node.finish_removal().await;
            return Ended::Removed;
        }
    };
    let lost = if origin.is_restored {
        lost_data::fence_restored(&member.config, member.id(), loss).await
    } else {
        lost_data::fence(&member.config, member.id(), loss).await
    };
    Ended::Fatal(lost.to_string())
}

impl Running {
    pub(super) fn spawn(
        &self,
        listeners: Listeners,
        (raft_thread, security): (RaftThread, &PeerSecurity),
        followups: mpsc::Receiver<Followup>,
        console: Option<Console>,
        mode: &Mode,
        origin: Origin,
    ) {
        let (member, clients, tasks) = (&self.member, &self.clients, &self.tasks);
        let stop = &clients.stop;
        clients.services.gate.get_or_init(|| self.gate.clone());
        let more = console.as_ref().map(Console::peer_endpoints);
        let more = mode.peer_endpoints(member, &self.gate, more);
        raft_thread.serve(
            (member, security),
            more,
            listeners.peers,
            tasks,
            &self.stop_peers,
        );
        if let Some(console) = console {
            tasks.spawn(stop.clone().run_until_cancelled_owned(console.record()));
        }
        tasks.spawn(clients.metrics.clone().upkeep(self.stop_peers.clone()));
        for (tls, prefix) in [(clients.tls.as_ref(), ""), (security.tls(), "peer-")] {
            if let Some(tls) = tls.cloned() {
                let showing = super::certificates::show(tls, prefix, clients.metrics.recorder());
                tasks.spawn(stop.clone().run_until_cancelled_owned(showing));
            }
        }
        tasks::spawn(member, tasks, stop);
        self.keep_space();
        self.track_usage();
        let watching = watchers::drive(member.clone(), stop.clone());
        self.ends_with(async { Some(Ended::Fatal(watching.await?.to_string())) });
        self.ends_with(tasks::follow_up(member.clone(), followups, stop.clone()));
        let (watched, stop_watching) = (member.clone(), stop.clone());
        let gate = self.gate.clone();
        let ready = clients.ready.subscribe();
        self.ends_with(async move {
            let end = failure_or_removal(&watched, &gate, origin, ready);
            Some(match stop_watching.run_until_cancelled(end).await? {
                Ended::Fatal(reason) => Ended::Fatal(files::rescue(&watched, reason).await),
                removed => removed,
            })
        });
        tasks.spawn(
            stop.clone()
                .run_until_cancelled_owned(clients.clone().show_health()),
        );
        clients.serve_metrics(listeners.metrics);
        let serving = clients.clone();
        let serving = serving.serve_clients(listeners.clients, listeners.client_http);
        let ended = self.ended.clone();
        clients.tasks.spawn(async move {
            if let Err(error) = serving.await {
                report_end(&ended, Ended::Fatal(error.to_string()));
            }
        });
    }

    fn keep_space(&self) {
        let (member, clients) = (&self.member, &self.clients);
        let (recorder, stop) = (clients.metrics.recorder(), || clients.stop.clone());
        if let Some(limits) = PrefixLimits::new(&member.config, &recorder) {
            let limits = clients.services.prefix_limits.get_or_init(|| limits);
            let measuring = limits.clone().measure(member.clone());
            self.tasks
                .spawn(stop().run_until_cancelled_owned(measuring));
        }
        let keeping = space::keep(member.clone(), recorder);
        self.tasks.spawn(stop().run_until_cancelled_owned(keeping));
    }

    fn track_usage(&self) {
        let (member, clients) = (&self.member, &self.clients);
        let stop = || clients.stop.clone();
        if let Some(metrics) = PrefixMetrics::new(&member.config, &clients.metrics.recorder()) {
            let metrics = clients.services.prefix_metrics.get_or_init(|| metrics);
            let measuring = metrics.clone().measure(member.clone());
            self.tasks
                .spawn(stop().run_until_cancelled_owned(measuring));
        }
        let rotating = clients.services.clone().rotate_load();
        self.tasks.spawn(stop().run_until_cancelled_owned(rotating));
    }

    /// Spawns a task whose result can terminate the member.
    fn ends_with(&self, task: impl Future<Output = Option<Ended>> + Send + 'static) {
        let ended = self.ended.clone();
        // With a members file, a removed member can rejoin without help.
        let can_rejoin = self.member.config.has_members_file();
        self.tasks.spawn(async move {
            if let Some(end) = task.await {
                if end == Ended::Removed && !can_rejoin && ended.borrow().is_none() {
                    let error = "the member has been permanently removed from the cluster";
                    tracing::warn!(error, "server error");
                    tracing::warn!("data-dir used by this member must be removed");
                }
                report_end(&ended, end);
            }
        });
    }

    /// Returns an in-process client, which does not use a socket.
    pub fn client(&self) -> LocalClient {
        let ClientUrls {
            services,
            tasks,
            stop,
            ..
        } = &*self.clients;
        LocalClient::new(services, tasks.clone(), stop.clone())
    }

    /// Serves the client API on connections accepted by the caller. The simulator uses this for self-healing members.
    #[doc(hidden)]
    pub fn serve_connections(&self, accepted: mpsc::Receiver<Accepted>) {
        self.clients.serve_connections(accepted);
    }

    /// The metrics of this member. [`Metrics::render`] returns the text of `/metrics`.
    pub fn metrics(&self) -> &Metrics {
        &self.clients.metrics
    }

    /// Waits until the member has joined its cluster and can serve clients. This requires a quorum.
    ///
    /// # Errors
    /// Returns the reason if the member terminates first.
    pub async fn ready(&self) -> Result<(), Ended> {
        let mut ready = self.clients.ready.subscribe();
        tokio::select! {
            // Cannot fail: `self` holds a sender.
            Ok(_) = ready.wait_for(|ready| *ready) => Ok(()),
            ended = self.ended() => Err(ended),
        }
    }

    pub(crate) fn was_ready(&self) -> bool {
        *self.clients.ready.borrow()
    }

    /// Waits until the member terminates on its own, and returns the reason. Call [`stop`](Self::stop) afterwards.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.subscribe();
        // Cannot fail: `self` holds a sender.
        let end = ended.wait_for(Option::is_some).await;
        let end = end.ok().and_then(|end| end.clone());
        end.unwrap_or(Ended::Removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_cause_of_an_end_is_kept() {
        let ended = watch::Sender::new(None);
        let fatal = |reason: &str| Ended::Fatal(reason.into());
        report_end(&ended, fatal("the disk has failed"));
        let mut seen = ended.subscribe();
        report_end(&ended, fatal("the store is closed"));
        report_end(&ended, Ended::Removed);
        assert_eq!(
            *seen.borrow_and_update(),
            Some(fatal("the disk has failed"))
        );
    }
}
