//! The supervisor task, which runs for a member's lifetime. It announces the member to the cluster, watches for reasons
//! to shut down, and then closes all components.

mod comparison;
mod turns;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt;
use raft_node::{Damage, FatalError, Health, MemberId, Node, Role, Trouble};
use raft_node_runtime::{founder, marker::MarkerKind};
use tokio::time::{sleep, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    directory, entry,
    error::{Ended, REPLACE, StartError},
    membership::Change,
    metrics::Metrics,
    port::{self, Listener, Report},
    settings::Settings,
    shared::{Answer, HashAgreement, Shared},
    snapshots::Snapshots,
    state::Application,
    wire::Peers,
};

/// Interval between checks for connections from members of an older cluster.
const FOUNDER_CHECK: Duration = Duration::from_millis(100);
/// Interval between checks that the snapshot needed for a restart still exists.
const FILES_CHECK: Duration = Duration::from_secs(2);

/// The components of a running member.
pub(crate) struct Running<S: Application> {
    pub settings: Settings,
    pub shared: Arc<Shared<S>>,
    pub node: Arc<Node<Answer<S>>>,
    pub peers: Peers<S>,
    pub metrics: Metrics,
    pub snapshots: Snapshots,
    /// Set once the log is known to be inconsistent with the cluster.
    pub has_lost_data: AtomicBool,
    /// The commands, reads and membership changes in progress. A graceful stop closes it, which rejects new ones.
    pub requests: TaskTracker,
    /// Cancelled when a graceful stop starts to wait for `requests`.
    pub stopping: CancellationToken,
    /// Cancelled when the files and the port are closed.
    pub closed: CancellationToken,
}

impl<S: Application> Running<S> {
    /// Serves requests from the other members until this member shuts down. The `refused` future resolves if a status
    /// report that arrives after startup fails one of the startup checks.
    pub(crate) async fn supervise(
        self: Arc<Self>,
        listener: Listener,
        refused: impl Future<Output = StartError>,
    ) {
        let _closed = self.closed.clone().drop_guard();
        let stop = CancellationToken::new();
        let port =
            tokio::spawn(listener.serve(self.shared.clone(), self.peers.clone(), stop.clone()));
        let ended = self.end(refused).await;
        let id = self.shared.id;
        match &ended {
            Ended::Failed(reason) => {
                tracing::error!(local_member_id = %id, reason, "the replica has failed")
            }
            reason => {
                tracing::info!(local_member_id = %id, %reason, "the replica is shutting down")
            }
        }
        self.shared.end(ended.clone());
        if ended == Ended::Removed && self.node.status().role == Role::Leader {
            // Keep leading for a while, because the other members still have to learn that the removal is committed.
            sleep(self.settings.election_timeout).await;
        }
        self.node.stop().await;
        if let Some(reason) = self.node.fatal().now_or_never() {
            self.shared.end(Ended::Failed(reason.to_string()));
        }
        self.peers.stop().await;
        stop.cancel();
        // Fails only if the runtime is shutting down.
        let _ = port.await;
    }

    /// Handles another member's report that this one was removed.
    async fn removed(&self) -> Ended {
        self.node.finish_removal().await;
        Ended::Removed
    }

    /// Runs the background tasks until there is a reason to shut down.
    async fn end(&self, refused: impl Future<Output = StartError>) -> Ended {
        let background = async {
            tokio::join!(
                self.announce(),
                self.record_address(),
                self.follow_node(),
                self.take_turns(),
                self.compare_states(),
                self.metrics.keep_up(),
                self.watch_snapshot()
            );
            pending().await
        };
        let mut note = MarkerKind::Lost;
        let lost = tokio::select! {
            biased;
            failure = self.node.failure() => match failure {
                FatalError::LogLost(reason) => reason,
                other if other.damage().is_some() => {
                    return Ended::Failed(format!("{}. {REPLACE}", directory::without_advice(other)));
                }
                other => return Ended::Failed(other.to_string()),
            },
            ended = self.shared.ended() => return ended,
            () = self.drained() => return Ended::Stopped,
            _ = self.peers.critical_error() => return self.removed().await,
            refusal = refused => match refusal {
                StartError::LostData(reason) => reason,
                StartError::Replaced(reason) => {
                    note = MarkerKind::Replaced;
                    reason
                }
                StartError::Removed => return self.removed().await,
                other => return Ended::Failed(other.to_string()),
            },
            stranger = founder::watch(FOUNDER_CHECK, || self.shared.is_alone(), || self.shared.yields_to_strangers(), || self.stranger()) => {
                format!("this member has lost data: it bootstrapped a new cluster, but member {} of its previous \
                    cluster is still running", stranger.0)
            }
            never = background => return never,
        };
        self.shared.watches.close();
        self.has_lost_data.store(note == MarkerKind::Lost, Relaxed);
        let settings = self.settings.clone();
        let reason = lost.clone();
        let noted =
            tokio::task::spawn_blocking(move || directory::keep_down(&settings, note, &reason));
        // Stop the node without waiting for the marker file to be written, because no further command may be
        // acknowledged.
        self.node.stop().await;
        // Fails only if the runtime is shutting down.
        let _ = noted.await;
        Ended::Failed(lost)
    }

    /// Waits for a graceful stop, and then for the requests in progress. Without a quorum, they would not finish.
    async fn drained(&self) {
        self.stopping.cancelled().await;
        let _ = timeout(self.settings.election_timeout, self.requests.wait()).await;
    }

    /// Fetches reports from the URLs of the other members for which `chosen` returns true.
    pub(crate) async fn ask(&self, chosen: impl Fn(MemberId) -> bool) -> Vec<Report> {
        let membership = self.shared.membership();
        let others = membership
            .members()
            .filter(|other| other.id != self.shared.id && chosen(other.id));
        let urls = Vec::from_iter(others.map(|other| self.shared.url_of(other.id, other.url)));
        let answers = port::ask(
            &self.peers.config().client(),
            &urls,
            self.settings.report_timeout(),
        )
        .await;
        answers.into_iter().flatten().collect()
    }

    /// Like [`ask`](Running::ask), but discards reports from other clusters.
    async fn ask_members(&self, chosen: impl Fn(MemberId) -> bool) -> Vec<Report> {
        let mut reports = self.ask(chosen).await;
        reports.retain(|report| report.cluster == self.shared.cluster.0);
        reports
    }

    /// If the `addresses` setting gives this member a new URL, records that URL in the membership. This waits until the
    /// cluster is available and no other member has that URL.
    async fn record_address(&self) {
        let id = self.shared.id;
        let pause = self.settings.election_timeout;
        let Some(change) = self.shared.addresses.get(&id).cloned().map(Change::Move) else {
            return;
        };
        loop {
            let is_current = self.node.read_index().await.is_ok();
            let now = self.shared.membership();
            if is_current && now.has(id, &change) {
                return;
            } else if is_current && now.after(id, &change).is_ok() {
                let change = change.encode(self.shared.request_id(), id, Some(now.version));
                // The next iteration checks whether this succeeded.
                let _ = timeout(pause * 2, self.node.propose_conf_change(change)).await;
            }
            sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    /// Forwards the node's leadership and health to the application.
    async fn follow_node(&self) {
        let mut leadership = self.node.leadership();
        let mut health = self.node.health();
        let mut standing = self.shared.standing.subscribe();
        loop {
            let shown = match (*health.borrow_and_update(), *standing.borrow_and_update()) {
                (Health::Well, HashAgreement::Tied | HashAgreement::Outvoted) => {
                    Health::Unwell(Trouble::Diverged)
                }
                (health, _) => health,
            };
            self.shared
                .watches
                .show(*leadership.borrow_and_update(), shown);
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(()) = health.changed() => {}
                Ok(()) = standing.changed() => {}
                else => return,
            }
        }
    }

    /// Fails the node if the snapshot needed for a restart, or its directory, disappears. The node monitors the log
    /// itself.
    async fn watch_snapshot(&self) {
        loop {
            sleep(FILES_CHECK).await;
            let index = self.node.status().snapshot_index;
            let path = match index > 0 && !S::HAS_DISK {
                true => self.snapshots.path(index),
                false => self.snapshots.dir.clone(),
            };
            let disk = self.snapshots.disk.clone();
            let needed = path.clone();
            let exists = tokio::task::spawn_blocking(move || disk.exists(&needed)).await;
            // The file may simply have been superseded. The node removes a snapshot only after its status shows a newer
            // one, so check that the index is still current.
            if matches!(exists, Ok(Ok(false))) && self.node.status().snapshot_index == index {
                let reason = format!(
                    "{} was deleted or moved while the member ran; if it was moved, move it back before the next start",
                    path.display()
                );
                return self.node.fail(Damage::Missing, reason);
            }
        }
    }

    /// Announces to the cluster that this member has a log, retrying until the membership records it.
    async fn announce(&self) {
        let id = self.shared.id;
        let pause = self.settings.election_timeout;
        while !self
            .shared
            .membership()
            .member(id)
            .is_some_and(|own| own.has_started)
        {
            // Wait for a leader first, because raft would otherwise queue up every attempt.
            drop(
                self.node
                    .leadership()
                    .wait_for(|now| now.leader.is_some())
                    .await,
            );
            // Before announcing, make sure that the log contains an entry from a leader. Otherwise, after a crash, this
            // member would be mistaken for one whose directory was wiped.
            if self.node.read_index().await.is_err() {
                sleep(pause / 10).await;
                continue;
            }
            let request = self.shared.request_id();
            let proposal = self.node.propose(request, entry::started(request, id));
            if !matches!(timeout(pause * 2, proposal).await, Ok(Ok(_))) {
                sleep(pause / 10).await;
            }
        }
    }

    /// Waits until the member has replayed its log and may serve requests, or has shut down.
    pub(crate) async fn settle(&self) {
        let settled = async {
            let committed = self.node.status().committed;
            let mut applied = None;
            // A membership change may have to wait for other members, so keep waiting only while there is progress.
            while applied < Some(self.node.status().applied) {
                applied = Some(self.node.status().applied);
                if timeout(self.settings.timeout, self.node.wait_applied(committed))
                    .await
                    .is_ok()
                {
                    break;
                }
            }
            if self.shared.past.has_founded_alone {
                founder::listen(|| self.shared.yields_to_strangers(), || self.stranger()).await;
            }
            if self.node.fatal().now_or_never().is_some() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            _ = self.shared.ended() => {}
            () = settled => {}
        }
    }

    /// Returns a connected peer that belongs to an older cluster with the same cluster ID, if there is one.
    fn stranger(&self) -> Option<MemberId> {
        let leader = self.shared.other_leader.get().copied();
        let caller = leader.or_else(|| self.peers.remotes().first().copied());
        caller.filter(|_| self.shared.is_alone())
    }
}

impl<S: Application> Drop for Running<S> {
    /// Runs once the last handle and the supervisor are gone.
    fn drop(&mut self) {
        self.shared.end(Ended::Stopped);
    }
}
