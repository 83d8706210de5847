//! A running member, and the conditions under which it terminates on its own.

use std::{sync::Arc, time::Duration};

use node_api::{client_urls::ClientUrls, local_client::LocalClient};
use node_member_core::{
    bootstrap::{
        dropper_check::{Dropper, DropperCheck, find_dropper},
        lost_data,
    },
    readiness::ReadinessGate,
    server::RunningMember,
};
use node_telemetry::metrics::Metrics;
use node_upkeep::{bootstrap_guard, tasks::ShutdownReason};
use raft_node::{FatalError, MemberId};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::net::Accepted;

/// How often a recovered sole member looks for a separately recovered member.
const RIVAL_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What a member's files showed when it started.
#[derive(Clone, Copy)]
pub(super) struct StartupState {
    /// Whether it bootstrapped its cluster alone, and has never added a member.
    pub bootstrapped_alone: bool,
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
    pub gate: Arc<ReadinessGate>,
    pub(super) clients: Arc<ClientUrls>,
    pub(super) stop_peers: CancellationToken,
    /// Tasks that are stopped after the Raft node. Tasks that serve clients are stopped before it.
    pub(super) tasks: TaskTracker,
    pub(super) shutdown_reason: Arc<watch::Sender<Option<ShutdownReason>>>,
}

/// Records why the member is terminating. Only the first reason is kept, because later ones are its consequences.
pub(super) fn report_shutdown(
    shutdown_reason: &watch::Sender<Option<ShutdownReason>>,
    reason: ShutdownReason,
) {
    shutdown_reason.send_if_modified(|current| {
        let is_first = current.is_none();
        current.get_or_insert(reason);
        is_first
    });
}

/// Returns another member that leads before this one is ready. If this member bootstrapped its cluster alone, no client
/// can have added that leader yet. This catches an old cluster that replicates its member list faster than
/// [`bootstrap_guard::watch`] polls for unknown peers.
async fn early_leader(
    member: &RunningMember,
    mut ready: watch::Receiver<bool>,
) -> Option<MemberId> {
    let mut leadership = member.node.leadership();
    tokio::select! {
        biased;
        _ = ready.wait_for(|ready| *ready) => None,
        other = leadership.wait_for(|state| state.leader.is_some() && !state.is_self) => other.ok()?.leader,
    }
}

/// Waits until the Raft node fails, the member learns that it has lost its data, or a peer reports that it was removed.
pub(super) async fn failure_or_removal(
    member: &RunningMember,
    gate: &ReadinessGate,
    startup_state: StartupState,
    ready: watch::Receiver<bool>,
) -> ShutdownReason {
    let old_member_detected = async {
        // A member that is known to be outdated serves no clients, and may still catch up.
        gate.wait_until_unblocked().await;
        tokio::select! {
            old_id = bootstrap_guard::watch(member, gate.has_bootstrapped(), startup_state.has_unapplied_requests) => old_id,
            Some(old_id) = early_leader(member, ready), if !member.config.has_members_file() => old_id,
        }
    };
    // A members file never bootstraps the same cluster ID twice.
    let cause = if member.config.has_members_file() {
        "its data is from before the cluster grew"
    } else {
        "it started empty"
    };
    let loss_reason = tokio::select! {
        failure = member.node.failure() => match failure {
            FatalError::LogLost(reason) if startup_state.bootstrapped_alone && member.reader.members().len() <= 1 => {
                format!("{reason}; {cause}")
            }
            FatalError::LogLost(reason) => reason,
            other => return ShutdownReason::Fatal(other.to_string()),
        },
        old_id = old_member_detected, if startup_state.bootstrapped_alone => {
            format!("this member has lost data: {cause}, but member {old_id} of its cluster is running")
        }
        Some(rival) = wait_for_rival(member) => return fence_dropped(member, &rival).await,
        error = member.transport.critical_error() => {
            tracing::warn!(%error, "a peer reports that this member was removed from the cluster");
            return removal_reason(member).await;
        }
    };
    let lost_error = if startup_state.is_restored {
        lost_data::fence_restored(&member.config, member.id(), loss_reason).await
    } else {
        lost_data::fence(&member.config, member.id(), loss_reason).await
    };
    ShutdownReason::Fatal(lost_error.to_string())
}

/// Finds out why a peer has reported this member as removed.
async fn removal_reason(member: &RunningMember) -> ShutdownReason {
    let url = match find_dropper(member).await {
        Some(dropper) if !dropper.is_outranked => return fence_dropped(member, &dropper).await,
        Some(dropper) => dropper.url,
        // The peer has stopped since, probably because it has fenced itself.
        None if DropperCheck::of(member).is_sole_survivor().await => {
            "the URL of an added member".into()
        }
        None => return ShutdownReason::Removed,
    };
    // The transport cannot continue after such a report. Give the other member time to ask, and to fence itself.
    sleep(2 * RIVAL_POLL_INTERVAL).await;
    ShutdownReason::Fatal(format!(
        "a member of an abandoned recovery has answered at {url}. Stop it and move its data aside, and then start this \
         member again"
    ))
}

/// Waits for a separately recovered member that outranks this one. It may start, or become reachable, at any time.
async fn wait_for_rival(member: &RunningMember) -> Option<Dropper> {
    let urls = DropperCheck::of(member).rival_urls().await;
    if urls.is_empty() {
        return None;
    }
    loop {
        sleep(RIVAL_POLL_INTERVAL).await;
        if let Some(rival) = DropperCheck::of(member).find_rival(urls.clone()).await {
            return Some(rival);
        }
    }
}

async fn fence_dropped(member: &RunningMember, dropper: &Dropper) -> ShutdownReason {
    ShutdownReason::Fatal(DropperCheck::of(member).fence(dropper).await.to_string())
}

impl Running {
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
    pub async fn ready(&self) -> Result<(), ShutdownReason> {
        let mut ready = self.clients.ready.subscribe();
        tokio::select! {
            // Cannot fail: `self` holds a sender.
            Ok(_) = ready.wait_for(|ready| *ready) => Ok(()),
            reason = self.wait_for_shutdown() => Err(reason),
        }
    }

    pub(crate) fn was_ready(&self) -> bool {
        *self.clients.ready.borrow()
    }

    /// Waits until the member terminates on its own, and returns the reason. Call [`stop`](Self::stop) afterwards.
    pub async fn wait_for_shutdown(&self) -> ShutdownReason {
        let mut reason_rx = self.shutdown_reason.subscribe();
        // Cannot fail: `self` holds a sender.
        let reason = reason_rx.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        reason.unwrap_or(ShutdownReason::Removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_shutdown_reason_is_kept() {
        let reason_tx = watch::Sender::new(None);
        let fatal = |reason: &str| ShutdownReason::Fatal(reason.into());
        report_shutdown(&reason_tx, fatal("the disk has failed"));
        let mut reason_rx = reason_tx.subscribe();
        report_shutdown(&reason_tx, fatal("the store is closed"));
        report_shutdown(&reason_tx, ShutdownReason::Removed);
        assert_eq!(
            *reason_rx.borrow_and_update(),
            Some(fatal("the disk has failed"))
        );
    }
}
