//! The interface between the process and the mode in which its membership is managed.

use std::{future::pending, sync::Arc};

use node_config::Config;
use node_host::listen::PeerListener;
use node_member_core::{
    bootstrap::plan::BootPlan, peer_port::MoreEndpoints, readiness::ReadinessGate,
    server::RunningMember,
};
use node_telemetry::metrics::{SharedRecorder, upkeep::HealMetrics};
use raft_node::Fault;
use tokio::time::sleep;
use transport_http::net::Connector;

use super::{
    client,
    context::{Context, RETRY_DELAY},
    data::DataState,
    data_dir::DataDir,
    error::HealError,
    members_file::{Interruption, MembersFile, accept_forced_data},
    restore::RestoreSnapshot,
    self_healing::SelfHealing,
    startup,
    stored::StoredMember,
};

/// How the membership of this process is managed.
///
/// For each start, call [`recover`](Self::recover), then [`plan`](Self::plan) unless the data is
/// [unopened](DataState::Unopened), and then [`prepare`](Self::prepare). Once the files are open, and before
/// Raft starts, call [`check_stored`](Self::check_stored). While the member runs, poll
/// [`supervise`](Self::supervise) and [`wait_until_replaceable`](Self::wait_until_replaceable).
#[derive(Clone)]
pub enum MembershipMode {
    /// An operator manages it, and the member starts as etcd does.
    Static,
    /// The member replaces itself if it loses its data (`--self-heal`).
    SelfHealing(Arc<SelfHealing>),
    /// The leader makes it match a list (`--members-file`).
    MembersFile(Arc<MembersFile>),
}

impl MembershipMode {
    /// Determines the mode. `--force-new-cluster` makes it static, since the operator has chosen to keep this data.
    ///
    /// # Errors
    /// Fails if a file named by the self-heal flags is unusable, so that this is noticed before healing is needed.
    pub fn new(
        config: &Config,
        network: impl FnOnce() -> Arc<dyn Connector>,
    ) -> Result<MembershipMode, HealError> {
        let Some(settings) = config.healing.clone().filter(|_| !config.force_new_cluster) else {
            return Ok(MembershipMode::Static);
        };
        let cx = Context::new(config, settings, network());
        Ok(match cx.settings.members_file.clone() {
            Some(settings) => MembershipMode::MembersFile(MembersFile::new(cx, settings).into()),
            None => {
                client::check_files(&cx.settings)?;
                MembershipMode::SelfHealing(SelfHealing { cx }.into())
            }
        })
    }

    fn context(&self) -> Option<&Context> {
        match self {
            MembershipMode::Static => None,
            MembershipMode::SelfHealing(mode) => Some(&mode.cx),
            MembershipMode::MembersFile(mode) => Some(&mode.cx),
        }
    }

    /// Runs for the lifetime of the process, and keeps the list of members up to date.
    pub async fn run_in_background(&self) -> ! {
        match self {
            MembershipMode::MembersFile(mode) => mode.poll_file().await,
            MembershipMode::Static | MembershipMode::SelfHealing(_) => pending().await,
        }
    }

    /// Registers the healing metrics. Each start of a member has a new recorder.
    pub fn register_metrics(&self, recorder: &SharedRecorder) {
        if let Some(cx) = self.context() {
            *cx.metrics.lock() = HealMetrics::register(recorder);
        }
    }

    /// Describes what the process is waiting for.
    pub fn status(&self) -> String {
        let status = |cx: &Context| format!("{}: {}", cx.log_prefix(), cx.status.lock());
        self.context().map(status).unwrap_or_default()
    }

    /// Accounts for file operations that a crash has interrupted, and returns the condition of the data.
    pub async fn recover(&self, data: DataState) -> Result<DataState, HealError> {
        match self {
            MembershipMode::MembersFile(mode) => mode.recover(data).await,
            MembershipMode::Static | MembershipMode::SelfHealing(_) => Ok(data),
        }
    }

    /// Queries the other members until a start with this data is proven safe. Serves the peer port meanwhile.
    pub async fn plan(
        &self,
        data: DataState,
        sockets: Vec<PeerListener>,
        restore: RestoreSnapshot,
    ) -> Result<BootPlan, HealError> {
        match self {
            MembershipMode::Static => Ok(BootPlan::FromFlags),
            MembershipMode::SelfHealing(mode) => {
                startup::run(&mode.cx, None, data, sockets, restore).await
            }
            MembershipMode::MembersFile(mode) => {
                startup::run(&mode.cx, Some(mode), data, sockets, restore).await
            }
        }
    }

    /// Checks that any unfinished healing can be resumed, and creates the member's readiness gate.
    pub async fn prepare(&self) -> Result<ReadinessGate, HealError> {
        let mut record = None;
        if let Some(cx) = self.context() {
            let pinned_cluster = cx.settings.cluster_id;
            record = cx
                .dir
                .run_blocking(move |dir| dir.resumable_record(pinned_cluster))
                .await?;
        }
        Ok(match self {
            MembershipMode::MembersFile(_) => ReadinessGate::closed(),
            MembershipMode::Static | MembershipMode::SelfHealing(_) => {
                ReadinessGate::open(record.is_some_and(|record| !record.stays_learner))
            }
        })
    }

    /// Returns the condition of intact files if Raft must not start on them under this plan.
    pub async fn check_stored(
        &self,
        config: &Config,
        plan: &BootPlan,
        stored: StoredMember,
    ) -> Result<Option<DataState>, HealError> {
        match self {
            MembershipMode::MembersFile(mode) => mode.check_stored(plan, stored).await,
            MembershipMode::Static if config.force_new_cluster && config.has_members_file() => {
                accept_forced_data(config, &stored).await.map(|()| None)
            }
            MembershipMode::Static | MembershipMode::SelfHealing(_) => Ok(None),
        }
    }

    /// Records which files a member is about to open or close, so that a later plan is not applied to other files.
    /// With `detect_writes`, a file that is modified counts as another file.
    pub async fn record_files(&self, detect_writes: bool) -> Result<(), HealError> {
        match self.context() {
            Some(cx) => cx.record_files(detect_writes).await,
            None => Ok(()),
        }
    }

    /// Adds the mode's peer endpoints in front of `next`.
    pub fn peer_endpoints(
        &self,
        member: &Arc<RunningMember>,
        gate: &Arc<ReadinessGate>,
        next: Option<MoreEndpoints>,
    ) -> Option<MoreEndpoints> {
        match self {
            MembershipMode::MembersFile(mode) => {
                Some(mode.clone().endpoints(member.clone(), gate.clone(), next))
            }
            MembershipMode::Static | MembershipMode::SelfHealing(_) => next,
        }
    }

    /// Runs alongside the member, and returns only if the member must stop.
    pub async fn supervise(
        &self,
        member: &RunningMember,
        gate: &ReadinessGate,
        recorder: SharedRecorder,
    ) -> Result<Interruption, HealError> {
        if let Some(cx) = self.context() {
            cx.record_running(member.ids);
        }
        match self {
            MembershipMode::Static => {}
            MembershipMode::SelfHealing(mode) => {
                node_telemetry::metrics::upkeep::set_heal_denied(&recorder, false);
                mode.complete(member).await?;
                mode.check_access(member, &recorder).await;
            }
            MembershipMode::MembersFile(mode) => {
                return mode.supervise(member, gate, recorder).await;
            }
        }
        pending().await
    }

    /// Resolves once a read has hit corruption and the other members form a quorum without this one. Until then, the
    /// member keeps voting.
    pub async fn wait_until_replaceable(&self, member: &RunningMember) {
        if let MembershipMode::Static = self {
            return pending().await;
        }
        let mut health = member.node.health();
        let _ = health
            .wait_for(|health| health.fault() == Some(Fault::Damaged))
            .await;
        tracing::warn!(
            "healing: the database is damaged; this member will replace itself once the others have a quorum \
             without it"
        );
        // A snapshot from the leader may replace the corrupt file in the meantime.
        while !(member.reader.has_found_corruption() && self.is_replaceable(member).await) {
            sleep(RETRY_DELAY).await;
        }
    }

    async fn is_replaceable(&self, member: &RunningMember) -> bool {
        match self {
            MembershipMode::Static => false,
            MembershipMode::SelfHealing(mode) => mode.is_replaceable(member).await,
            MembershipMode::MembersFile(mode) => mode.is_replaceable(member).await,
        }
    }

    /// Handles the apparent removal of the running member. Returns the data to start again with, or `None` if the
    /// process should exit successfully.
    pub async fn handle_removal(
        &self,
        member: &RunningMember,
        was_ready: bool,
    ) -> Result<Option<DataState>, HealError> {
        match self {
            MembershipMode::MembersFile(mode) => mode.confirm_removal(member).await.map(Some),
            // Self-healing on another volume of this machine may have removed this member.
            MembershipMode::SelfHealing(_) if !was_ready => Err(HealError::Superseded(member.id())),
            MembershipMode::Static | MembershipMode::SelfHealing(_) => Ok(None),
        }
    }
}

/// Refuses to start without `--self-heal` while self-healing is unfinished, because the member could otherwise run
/// under its old ID with an empty log.
pub fn check_no_unfinished_healing(config: &Config) -> Result<(), HealError> {
    let data_dir = DataDir::from_config(config);
    let error = HealError::Unfinished(data_dir.record_path());
    match data_dir.unfinished_record()? {
        Some(_) if !data_dir.has_wal() => return Err(error),
        Some(_) => tracing::warn!("{error}"),
        None => {}
    }
    Ok(())
}
