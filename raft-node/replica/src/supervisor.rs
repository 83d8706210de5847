//! The supervisor task, which runs for a member's lifetime. It announces the member to the cluster, watches for reasons
//! to shut down, and then closes all components.

mod comparison;
mod snapshot_stagger;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt;
use raft_node::{Corruption, FatalError, Fault, Health, MemberId, Node, Role};
use raft_node_runtime::{bootstrap_guard, marker::MarkerKind};
use tokio::time::{sleep, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    directory, entry,
    error::{REPLACE_MEMBER_ADVICE, ShutdownReason, StartError},
    membership::Change,
    metrics::Metrics,
    port::{self, Listener, StatusReport},
    settings::Settings,
    shared::{HashAgreement, ProposalResult, Shared},
    snapshots::Snapshots,
    state::Application,
    wire::Peers,
};

/// Interval between checks for connections from members of an older cluster.
const OLDER_CLUSTER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks that the snapshot needed for a restart still exists.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The components of a running member.
pub(crate) struct Supervisor<S: Application> {
    pub settings: Settings,
    pub shared: Arc<Shared<S>>,
    pub node: Arc<Node<ProposalResult<S>>>,
    pub peers: Peers<S>,
    pub metrics: Metrics,
    pub snapshots: Snapshots,
    /// Set once the log is known to be inconsistent with the cluster.
    pub has_lost_data: AtomicBool,
    /// The commands, reads and membership changes in progress. A graceful stop closes it, which rejects new ones.
    pub requests: TaskTracker,
    /// Canceled when a graceful stop starts to wait for `requests`.
    pub stopping: CancellationToken,
    /// Canceled when the files and the port are closed.
    pub closed: CancellationToken,
}

impl<S: Application> Supervisor<S> {
    /// Serves requests from the other members until this member shuts down. The `late_rejection` future resolves if a status
    /// report that arrives after startup fails one of the startup checks.
    pub(crate) async fn supervise(
        self: Arc<Self>,
        listener: Listener,
        late_rejection: impl Future<Output = StartError>,
    ) {
        let _closed = self.closed.clone().drop_guard();
        let stop = CancellationToken::new();
        let listener_task =
            tokio::spawn(listener.serve(self.shared.clone(), self.peers.clone(), stop.clone()));
        let shutdown_reason = self.run_until_shutdown(late_rejection).await;
        let id = self.shared.id;
        match &shutdown_reason {
            ShutdownReason::Failed(reason) => {
                tracing::error!(local_member_id = %id, reason, "the replica has failed")
            }
            reason => {
                tracing::info!(local_member_id = %id, %reason, "the replica is shutting down")
            }
        }
        self.shared.shut_down(shutdown_reason.clone());
        if shutdown_reason == ShutdownReason::Removed && self.node.status().role == Role::Leader {
            // Keep leading for a while, because the other members still have to learn that the removal is committed.
            sleep(self.settings.election_timeout).await;
        }
        self.node.stop().await;
        if let Some(reason) = self.node.fatal().now_or_never() {
            self.shared
                .shut_down(ShutdownReason::Failed(reason.to_string()));
        }
        self.peers.stop().await;
        stop.cancel();
        // Fails only if the runtime is shutting down.
        let _ = listener_task.await;
    }

    /// Handles another member's report that this one was removed.
    async fn handle_removal(&self) -> ShutdownReason {
        self.node.finish_removal().await;
        ShutdownReason::Removed
    }

    /// Runs the background tasks until there is a reason to shut down.
    async fn run_until_shutdown(
        &self,
        late_rejection: impl Future<Output = StartError>,
    ) -> ShutdownReason {
        let background = async {
            tokio::join!(
                self.announce(),
                self.record_address(),
                self.forward_node_status(),
                self.grant_snapshot_slots(),
                self.compare_states(),
                self.metrics.run_upkeep(),
                self.watch_snapshot()
            );
            pending().await
        };
        let mut marker_kind = MarkerKind::Lost;
        let loss_reason = tokio::select! {
            biased;
            failure = self.node.failure() => match failure {
                FatalError::LogLost(reason) => reason,
                other if other.corruption().is_some() => {
                    return ShutdownReason::Failed(format!("{}. {REPLACE_MEMBER_ADVICE}", directory::without_advice(other)));
                }
                other => return ShutdownReason::Failed(other.to_string()),
            },
            reason = self.shared.wait_for_shutdown() => return reason,
            () = self.wait_drained() => return ShutdownReason::Stopped,
            _ = self.peers.critical_error() => return self.handle_removal().await,
            rejection = late_rejection => match rejection {
                StartError::LostData(reason) => reason,
                StartError::Replaced(reason) => {
                    marker_kind = MarkerKind::Replaced;
                    reason
                }
                StartError::Removed => return self.handle_removal().await,
                other => return ShutdownReason::Failed(other.to_string()),
            },
            unknown_peer = bootstrap_guard::watch(OLDER_CLUSTER_CHECK_INTERVAL, || self.shared.is_sole_member(), || self.shared.stops_if_older_cluster_found(), || self.peer_from_older_cluster()) => {
                format!("this member has lost data: it bootstrapped a new cluster, but member {} of its previous \
                    cluster is still running", unknown_peer.0)
            }
            never = background => return never,
        };
        self.shared.watches.close();
        self.has_lost_data
            .store(marker_kind == MarkerKind::Lost, Relaxed);
        let settings = self.settings.clone();
        let reason = loss_reason.clone();
        let marker_write = tokio::task::spawn_blocking(move || {
            directory::prevent_restart(&settings, marker_kind, &reason)
        });
        // Stop the node without waiting for the marker file to be written, because no further command may be
        // acknowledged.
        self.node.stop().await;
        // Fails only if the runtime is shutting down.
        let _ = marker_write.await;
        ShutdownReason::Failed(loss_reason)
    }

    /// Waits for a graceful stop, and then for the requests in progress. Without a quorum, they would not finish.
    async fn wait_drained(&self) {
        self.stopping.cancelled().await;
        let _ = timeout(self.settings.election_timeout, self.requests.wait()).await;
    }

    /// Fetches reports from the URLs of the other members for which `is_selected` returns true.
    pub(crate) async fn fetch_reports(
        &self,
        is_selected: impl Fn(MemberId) -> bool,
    ) -> Vec<StatusReport> {
        let membership = self.shared.membership();
        let others = membership
            .members()
            .filter(|other| other.id != self.shared.id && is_selected(other.id));
        let urls = Vec::from_iter(others.map(|other| self.shared.member_url(other.id, other.url)));
        let responses = port::fetch_reports(
            &self.peers.config().client(),
            &urls,
            self.settings.report_timeout(),
        )
        .await;
        responses.into_iter().flatten().collect()
    }

    /// Like [`fetch_reports`](Supervisor::fetch_reports), but discards reports from other clusters.
    async fn fetch_member_reports(
        &self,
        is_selected: impl Fn(MemberId) -> bool,
    ) -> Vec<StatusReport> {
        let mut reports = self.fetch_reports(is_selected).await;
        reports.retain(|report| report.cluster == self.shared.cluster.0);
        reports
    }

    /// If the `addresses` setting gives this member a new URL, records that URL in the membership. This waits until the
    /// cluster is available and no other member has that URL.
    async fn record_address(&self) {
        let id = self.shared.id;
        let election_timeout = self.settings.election_timeout;
        let Some(change) = self
            .shared
            .addresses
            .get(&id)
            .cloned()
            .map(Change::UpdateUrl)
        else {
            return;
        };
        loop {
            let is_current = self.node.read_index().await.is_ok();
            let membership = self.shared.membership();
            if is_current && membership.reflects(id, &change) {
                return;
            } else if is_current && membership.with_change(id, &change).is_ok() {
                let change = change.encode(self.shared.request_id(), id, Some(membership.version));
                // The next iteration checks whether this succeeded.
                let _ = timeout(election_timeout * 2, self.node.propose_conf_change(change)).await;
            }
            sleep(election_timeout.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Forwards the node's leadership and health to the application.
    async fn forward_node_status(&self) {
        let mut leadership = self.node.leadership();
        let mut health = self.node.health();
        let mut agreement = self.shared.hash_agreement.subscribe();
        loop {
            let effective_health =
                match (*health.borrow_and_update(), *agreement.borrow_and_update()) {
                    (Health::Well, HashAgreement::Tied | HashAgreement::Outvoted) => {
                        Health::Unwell(Fault::Diverged)
                    }
                    (health, _) => health,
                };
            self.shared
                .watches
                .publish(*leadership.borrow_and_update(), effective_health);
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(()) = health.changed() => {}
                Ok(()) = agreement.changed() => {}
                else => return,
            }
        }
    }

    /// Fails the node if the snapshot needed for a restart, or its directory, disappears. The node monitors the log
    /// itself.
    async fn watch_snapshot(&self) {
        loop {
            sleep(SNAPSHOT_CHECK_INTERVAL).await;
            let index = self.node.status().snapshot_index;
            let path = if index > 0 && !S::HAS_DISK {
                self.snapshots.path(index)
            } else {
                self.snapshots.dir.clone()
            };
            let disk = self.snapshots.disk.clone();
            let required_path = path.clone();
            let exists = tokio::task::spawn_blocking(move || disk.exists(&required_path)).await;
            // The file may simply have been superseded. The node removes a snapshot only after its status shows a newer
            // one, so check that the index is still current.
            if matches!(exists, Ok(Ok(false))) && self.node.status().snapshot_index == index {
                let reason = format!(
                    "{} was deleted or moved while the member ran; if it was moved, move it back before the next start",
                    path.display()
                );
                return self.node.fail(Corruption::Missing, reason);
            }
        }
    }

    /// Announces to the cluster that this member has a log, retrying until the membership records it.
    async fn announce(&self) {
        let id = self.shared.id;
        let election_timeout = self.settings.election_timeout;
        while !self
            .shared
            .membership()
            .member(id)
            .is_some_and(|member| member.has_started)
        {
            // Wait for a leader first, because raft would otherwise queue up every attempt.
            drop(
                self.node
                    .leadership()
                    .wait_for(|leadership| leadership.leader.is_some())
                    .await,
            );
            // Before announcing, make sure that the log contains an entry from a leader. Otherwise, after a crash, this
            // member would be mistaken for one whose directory was wiped.
            if self.node.read_index().await.is_err() {
                sleep(election_timeout / 10).await;
                continue;
            }
            let request_id = self.shared.request_id();
            let proposal = self
                .node
                .propose(request_id, entry::encode_started(request_id, id));
            if !matches!(timeout(election_timeout * 2, proposal).await, Ok(Ok(_))) {
                sleep(election_timeout / 10).await;
            }
        }
    }

    /// Waits until the member has replayed its log and may serve requests, or has shut down.
    pub(crate) async fn wait_ready(&self) {
        let ready = async {
            let committed = self.node.status().committed;
            let mut last_applied = None;
            // A membership change may have to wait for other members, so keep waiting only while there is progress.
            while last_applied < Some(self.node.status().applied) {
                last_applied = Some(self.node.status().applied);
                if timeout(self.settings.timeout, self.node.wait_applied(committed))
                    .await
                    .is_ok()
                {
                    break;
                }
            }
            if self.shared.startup.has_bootstrapped_alone {
                bootstrap_guard::listen(
                    bootstrap_guard::LISTEN_PERIOD,
                    || self.shared.stops_if_older_cluster_found(),
                    || self.peer_from_older_cluster(),
                )
                .await;
            }
            if self.node.fatal().now_or_never().is_some() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            _ = self.shared.wait_for_shutdown() => {}
            () = ready => {}
        }
    }

    /// Returns a connected peer that belongs to an older cluster with the same cluster ID, if there is one.
    fn peer_from_older_cluster(&self) -> Option<MemberId> {
        let leader = self.shared.other_leader.get().copied();
        let peer = leader.or_else(|| self.peers.remotes().first().copied());
        peer.filter(|_| self.shared.is_sole_member())
    }
}

impl<S: Application> Drop for Supervisor<S> {
    /// Runs once the last handle and the supervisor are gone.
    fn drop(&mut self) {
        self.shared.shut_down(ShutdownReason::Stopped);
    }
}
