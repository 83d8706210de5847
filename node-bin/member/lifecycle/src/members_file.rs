//! Declarative membership (`--members-file`): the cluster follows a list of members that is kept in a file.
//!
//! Every process publishes a `report` on its peer port. A process without usable data chooses a random
//! member ID, and asks in its report to be added under that ID. The leader collects the reports (`reconcile`) and makes
//! the next change that the `rules` allow. Nothing is carried over from one change to the next, so a new leader
//! continues where the previous one stopped.
//!
//! Invariants, checked by `cargo xtask simulate --members-file`:
//! 1. A cluster is bootstrapped only if all listed members respond, are empty and hold the same list.
//! 2. Only the leader changes the membership, and only while a majority of the voters, and every listed voter that
//!    responds, hold its list. A stale copy of the file therefore never undoes a change.
//! 3. A member is added as a learner, and only at its own request. An ID that has started is never reused.
//! 4. A voter is removed only because the list omits it or because it reports its data lost, never because it is
//!    silent, and only if the remaining voters have a live majority.
//! 5. A list that is unusable, names no current member or changes a member's URL changes nothing.
//! 6. No data is deleted. Files are set aside only after the cluster has added their replacement.
//! 7. A member whose stored peer URLs are not the advertised ones contacts only listed URLs, and starts no transport.
//! 8. A starting member that has seen another cluster serve stays unready, even if that cluster falls silent.
//! 9. A starting member serves no client while a listed member reports a newer membership.

mod admission;
mod forced_start;
mod observer;
mod reconcile;
mod root_user;
mod rules;

use std::{future::pending, sync::Arc, time::Duration};

use http::{Method, StatusCode};
use node_config::healing::MembersFileConfig;
use node_go::http::{JSON, build_response};
use node_member_core::{
    backend::ServerBackend, bootstrap::plan::BootPlan, peer_port::MoreEndpoints,
    peers::endpoints::REPORT_PATH, readiness::ReadinessGate, server::RunningMember,
};
use node_telemetry::metrics::{SharedRecorder, upkeep::MembersFileMetrics};
use parking_lot::Mutex;
use raft_node::wal::Metadata;
use tokio::time::sleep;

pub use self::forced_start::listed_urls;
use self::reconcile::Reconciler;
pub(super) use self::{forced_start::accept_forced_data, observer::Observer};
use super::{
    context::{Context, RETRY_DELAY},
    data::DataState,
    data_dir::DataDir,
    decision::{admission::AdmissionCheck, members_file::classify},
    error::HealError,
    learner,
    list::ListFile,
    report::{Checks, PeerResponses, Report},
    stored::StoredMember,
};

/// Delay before a member restarts because a peer rejected it, if no other member confirms its removal.
const UNCONFIRMED_REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// Why the members file stops a running member, although the process continues.
#[derive(Clone, Copy, Debug)]
pub enum Interruption {
    /// Another member reports that this one has been removed.
    Removed,
    /// The member must close its client ports, and go through admission again.
    NotAdmitted,
}

/// The state of `--members-file` that outlives the members that run in this process.
pub struct MembersFile {
    pub(super) cx: Context,
    settings: MembersFileConfig,
    file: ListFile,
    checks: Mutex<Checks>,
    /// The responses that a member had received when it was [interrupted](Interruption::NotAdmitted).
    interrupted_check: Mutex<Option<(Metadata, AdmissionCheck)>>,
}

impl MembersFile {
    pub(super) fn new(cx: Context, settings: MembersFileConfig) -> MembersFile {
        MembersFile {
            file: ListFile::new(settings.path.clone(), cx.config.upkeep_speed),
            cx,
            settings,
            checks: Mutex::default(),
            interrupted_check: Mutex::default(),
        }
    }

    /// Keeps the list up to date until the future is dropped.
    pub(super) async fn poll_file(&self) -> ! {
        self.file.poll().await
    }

    /// Accounts for a restore or a replacement that was interrupted, and returns the condition of the data.
    pub(super) async fn recover(&self, data: DataState) -> Result<DataState, HealError> {
        let dir = &self.cx.dir;
        if self.settings.snapshot_file.is_some() {
            dir.run_blocking(DataDir::undo_interrupted_restore).await?;
        }
        let is_replaced = !matches!(data, DataState::Corrupt(_))
            && dir.run_blocking(DataDir::is_replace_interrupted).await?;
        Ok(if is_replaced {
            DataState::Removed
        } else {
            data
        })
    }

    /// Returns the condition of intact files if Raft must not start on them. Otherwise, prepares their admission.
    pub(super) async fn check_stored(
        &self,
        plan: &BootPlan,
        mut stored_member: StoredMember,
    ) -> Result<Option<DataState>, HealError> {
        let dir = &self.cx.dir;
        let id = stored_member.ids.node_id;
        if stored_member.peer_urls.is_none() {
            let record = dir.run_blocking(DataDir::unfinished_record).await?;
            stored_member.peer_urls = record
                .filter(|record| record.new_id == Some(id.0))
                .map(|record| record.peer_urls);
        }
        let conflicts = dir.run_blocking(move |dir| dir.conflicts(id)).await?;
        *self.checks.lock() = Checks {
            stored_index: stored_member.membership_index,
            stored_urls: stored_member.member_urls.clone(),
            conflicts,
            ..Checks::default()
        };
        let is_confirmed = matches!(plan, BootPlan::RestartMoved(ids) | BootPlan::Join(ids, _) if *ids == stored_member.ids);
        Ok(classify(&self.cx.config, &stored_member).filter(|_| !is_confirmed))
    }

    /// Returns a peer endpoint handler that serves the running member's report, and passes other requests to `next`.
    pub(super) fn endpoints(
        self: Arc<Self>,
        member: Arc<RunningMember>,
        gate: Arc<ReadinessGate>,
        next: Option<MoreEndpoints>,
    ) -> MoreEndpoints {
        Arc::new(move |method, path| {
            let requester = path.strip_prefix(REPORT_PATH);
            let requester = requester.and_then(|id| id.parse().ok());
            let Some(requester) = requester.filter(|_| method == Method::GET) else {
                return next.as_ref()?(method, path);
            };
            let this = self.clone();
            let member = member.clone();
            let gate = gate.clone();
            Some(Box::pin(async move {
                let list = this.file.current();
                let report =
                    Report::for_running_member(&member, &gate, list.ok(), &this.checks, requester)
                        .await;
                build_response(StatusCode::OK, JSON, report.json())
            }))
        })
    }

    /// Runs alongside the member.
    pub(super) async fn supervise(
        &self,
        member: &RunningMember,
        gate: &ReadinessGate,
        recorder: SharedRecorder,
    ) -> Result<Interruption, HealError> {
        let reconciler = Reconciler::new(member, &self.file, MembersFileMetrics::new(recorder));
        let join = async {
            if !admission::admit(self, member, gate).await? {
                return Ok(Interruption::NotAdmitted);
            }
            self.become_voter(member, gate).await?;
            pending().await
        };
        tokio::select! {
            () = reconciler.run_until_removed(gate) => Ok(Interruption::Removed),
            result = join => result,
        }
    }

    async fn become_voter(
        &self,
        member: &RunningMember,
        gate: &ReadinessGate,
    ) -> Result<(), HealError> {
        let cx = &self.cx;
        while !admission::has_published(member) || member.wait_linearizable().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        if member.is_learner() {
            learner::catch_up(cx, member).await;
            self.checks.lock().is_verified = true;
            cx.set_status("learning", "waiting for the leader to promote this learner");
            while gate.awaits_promotion(member) {
                sleep(RETRY_DELAY).await;
            }
            tracing::info!(id = %member.id(), "members file: this member is now a voter");
        }
        cx.metrics.lock().enter(None);
        if let Some(record) = cx.dir.run_blocking(DataDir::unfinished_record).await? {
            cx.dir.run_blocking(DataDir::finish).await?;
            if record.is_moved {
                cx.metrics.lock().healed(&record.cause);
            }
        }
        Ok(())
    }

    /// Checks whether a member that appears to have been removed really was, in which case it next waits to be added
    /// again. A rejected Raft request alone proves nothing, because a proxy can also respond with status 403.
    pub(super) async fn confirm_removal(
        &self,
        member: &RunningMember,
    ) -> Result<DataState, HealError> {
        let peer_responses = self.query_peers(member).await;
        let cluster = member.ids.cluster_id;
        if let Err(error) = peer_responses.check_not_dropped(cluster) {
            self.cx.fence_if_dropped(member.id(), &error).await;
            return Err(error);
        }
        let is_confirmed =
            member.reader.is_removed(member.id()) || peer_responses.confirms_removal(cluster);
        if is_confirmed {
            tracing::warn!(id = %member.id(), "members file: this member was removed; it keeps its files, and rejoins under a new ID if it is listed");
            Ok(DataState::Removed)
        } else {
            tracing::warn!(
                "members file: a peer has rejected this member, but no member confirms its removal; restarting"
            );
            sleep(UNCONFIRMED_REMOVAL_DELAY / self.cx.config.upkeep_speed).await;
            Ok(DataState::Unopened)
        }
    }

    /// Whether the leader could replace this member immediately if it stopped.
    pub(super) async fn is_replaceable(&self, member: &RunningMember) -> bool {
        let peer_responses = self.query_peers(member).await;
        self.file.current().is_ok_and(|list| {
            reconcile::view(member, &list, &member.reader.members(), &peer_responses)
                .can_replace_local()
        })
    }

    async fn query_peers(&self, member: &RunningMember) -> PeerResponses {
        PeerResponses::query_from_member(member, self.file.current().ok().as_deref()).await
    }
}
