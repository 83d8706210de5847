//! Declarative membership (`--members-file`): the cluster follows a list of members that is kept in a file.
//!
//! Every process publishes a `report` on its peer port. A process without usable data is `waiting`: it chooses a random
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

mod admission;
mod forced_start;
mod list;
mod reconcile;
mod report;
mod root_user;
mod rules;
mod waiting;

use std::{
    convert::Infallible,
    future::pending,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Method, StatusCode};
use node_config::{Config, healing::MembersFileConfig};
use node_go::http::{JSON, build_response};
use node_host::listen::PeerListener;
use node_telemetry::metrics::{SharedRecorder, chores::MembersFileMetrics};
use tokio::time::sleep;

pub use self::forced_start::check_forced_start;
use self::{
    list::ListFile,
    reconcile::Reconciler,
    report::{Report, Survey},
    waiting::Waiter,
};
use super::{Finding, HealError, Healer, RETRY, callers::Callers, others::Others, plan::Files};
use crate::{
    backend::ServerBackend, peer_port::MoreEndpoints, peers::endpoints::REPORT,
    server::RunningMember,
};

/// Delay before a member restarts because a peer rejected it, if no other member confirms its removal.
const UNCONFIRMED_PAUSE: Duration = Duration::from_secs(5);

/// Restores a snapshot file into the directories of a configuration, for the members of its `initial_cluster`.
#[doc(hidden)]
pub type RestoreSnapshot =
    fn(&Path, &Config) -> Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// The state of `--members-file` that outlives the members that run in this process.
#[doc(hidden)]
pub struct MembersFile {
    healer: Arc<Healer>,
    settings: MembersFileConfig,
    file: ListFile,
    restore: RestoreSnapshot,
    /// Whether the running member is a learner that has caught up and compared its hash.
    is_verified: AtomicBool,
    /// Whether the files belong to a member whose removal has been confirmed.
    is_removed: AtomicBool,
}

impl MembersFile {
    /// Returns `None` without `--members-file`.
    pub fn new(healer: &Arc<Healer>, restore: RestoreSnapshot) -> Option<Arc<MembersFile>> {
        let settings = healer.settings.members_file.clone()?;
        Some(Arc::new(MembersFile {
            healer: healer.clone(),
            file: ListFile::new(settings.path.clone(), healer.config.upkeep_speed),
            settings,
            restore,
            is_verified: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
        }))
    }

    /// Keeps the list up to date until the future is dropped.
    pub async fn reread(&self) -> Infallible {
        self.file.poll().await
    }

    /// Sets aside the WAL of a restore that was interrupted before its database was in place.
    pub async fn undo_interrupted_restore(&self) -> Result<(), HealError> {
        if self.settings.snapshot_file.is_none() {
            return Ok(());
        }
        self.healer.files.run(Files::undo_interrupted_restore).await
    }

    /// Whether the files belong to a member that is known to have been removed, and must not be started again.
    pub async fn has_removed_files(&self) -> Result<bool, HealError> {
        let is_replaced = self.healer.files.run(Files::are_replaced).await?;
        Ok(self.is_removed.fetch_or(is_replaced, Relaxed) || is_replaced)
    }

    /// Like [`Healer::prepare`], but leaves all membership changes to the leader.
    pub async fn prepare(
        &self,
        finding: Option<Finding>,
        listeners: Vec<PeerListener>,
    ) -> Result<Config, HealError> {
        self.is_verified.store(false, Relaxed);
        let is_removed = self.is_removed.swap(false, Relaxed);
        let security = self.healer.peer_security()?;
        let others = Others::new(&self.healer, security.connector());
        let callers = Callers::default();
        let waiting = async {
            let waiter = Waiter::new(self, &others, &callers, finding, is_removed).await?;
            waiter.until_start().await
        };
        (self.healer)
            .listen_during(waiting, &callers, listeners, security)
            .await
    }

    /// Returns a peer endpoint handler that serves the running member's report, and passes other requests to `next`.
    pub fn endpoints(
        self: Arc<Self>,
        member: Arc<RunningMember>,
        next: Option<MoreEndpoints>,
    ) -> MoreEndpoints {
        Arc::new(move |method, path| {
            let asker = path.strip_prefix(REPORT);
            let asker = asker.and_then(|id| id.parse().ok());
            let Some(asker) = asker.filter(|_| method == Method::GET) else {
                return next.as_ref()?(method, path);
            };
            let (this, member) = (self.clone(), member.clone());
            Some(Box::pin(async move {
                let (list, is_verified) = (this.file.current(), this.is_verified.load(Relaxed));
                let report = Report::of_running(&member, list.ok(), is_verified, asker).await;
                build_response(StatusCode::OK, JSON, report.json())
            }))
        })
    }

    /// Runs alongside the member. Returns `Ok` when another member reports that this one has been removed.
    pub async fn follow(
        &self,
        member: &RunningMember,
        recorder: SharedRecorder,
    ) -> Result<(), HealError> {
        self.healer.note_running(member);
        let reconciler = Reconciler::new(member, &self.file, MembersFileMetrics::new(recorder));
        let joining = async {
            admission::admit(member, &self.file, &self.settings).await;
            self.become_voter(member).await?;
            pending().await
        };
        tokio::select! {
            () = reconciler.until_removed() => Ok(()),
            failed = joining => failed,
        }
    }

    async fn become_voter(&self, member: &RunningMember) -> Result<(), HealError> {
        let healer = &self.healer;
        while !admission::has_published(member) || member.try_linearizable().await.is_err() {
            sleep(RETRY).await;
        }
        if member.is_learner() {
            healer.catch_up(member).await;
            self.is_verified.store(true, Relaxed);
            healer.show("learning", "waiting for the leader to promote this learner");
            while super::awaits_promotion(member) {
                sleep(RETRY).await;
            }
            tracing::info!(id = %member.id(), "members file: this member is now a voter");
        }
        healer.shown.lock().1.enter(None);
        if let Some(plan) = healer.files.run(Files::unfinished).await? {
            healer.files.run(Files::finish).await?;
            if plan.is_moved {
                healer.shown.lock().1.healed(&plan.cause);
            }
        }
        Ok(())
    }

    /// Checks whether a member that appears to have been removed really was, in which case it next waits to be added
    /// again. A rejected Raft request alone proves nothing, because a proxy can also respond with status 403.
    pub async fn confirm_removal(&self, member: &RunningMember) -> Result<(), HealError> {
        let (survey, cluster) = (self.survey(member).await, member.ids.cluster_id);
        survey.check_not_dropped(cluster)?;
        let is_confirmed =
            member.reader.is_removed(member.id()) || survey.confirms_removal(cluster);
        self.is_removed.store(is_confirmed, Relaxed);
        if is_confirmed {
            tracing::warn!(id = %member.id(), "members file: this member was removed; it keeps its files, and rejoins under a new ID if it is listed");
        } else {
            tracing::warn!(
                "members file: a peer has rejected this member, but no member confirms its removal; restarting"
            );
            sleep(UNCONFIRMED_PAUSE / self.healer.config.upkeep_speed).await;
        }
        Ok(())
    }

    /// Like [`Healer::until_spared`], but uses only the peer ports.
    pub async fn until_spared(&self, member: &RunningMember) {
        super::watch::until_damaged(member).await;
        loop {
            // A snapshot from the leader may have replaced the corrupt file in the meantime.
            if member.reader.has_found_corruption() {
                let survey = self.survey(member).await;
                if let Ok(list) = self.file.current()
                    && reconcile::view(member, &list, &member.reader.members(), &survey)
                        .can_replace_local()
                {
                    return;
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn survey(&self, member: &RunningMember) -> Survey {
        Survey::by_member(member, self.file.current().ok().as_deref()).await
    }
}
